//! Opens the output of `overlayd capture` and `overlayd bugreport`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;

use api::error::Failure;

/// The path that means standard output.
pub(super) const STDOUT: &str = "-";

/// Creates a file with mode 0600, or opens a pipe, a character device or standard output.
pub(super) fn create(path: &Path) -> Result<File, Failure> {
    let file = open(path).map_err(|error| {
        Failure::new(format!("cannot write {}", path.display()))
            .because_of(error)
            .hint("name a regular file in a writable directory")
    })?;
    if file.is_terminal() {
        return Err(Failure::new("cannot write binary data to a terminal")
            .hint("name a file, or pipe the output to another program"));
    }
    Ok(file)
}

fn open(path: &Path) -> io::Result<File> {
    if path == Path::new(STDOUT) {
        return Ok(io::stdout().as_fd().try_clone_to_owned()?.into());
    }
    let is_stream = |kind: fs::FileType| kind.is_fifo() || kind.is_char_device();
    if fs::metadata(path).is_ok_and(|found| is_stream(found.file_type())) {
        let file = OpenOptions::new().write(true).open(path)?;
        // The path may have been replaced since the check.
        if is_stream(file.metadata()?.file_type()) {
            return Ok(file);
        }
    }
    // An old file is replaced, not truncated, because another user may own it or have it open.
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_file() => fs::remove_file(path)?,
        Ok(_) => return Err(io::Error::other("it is a directory, a symbolic link or a device")),
        Err(_) => {}
    }
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn an_old_file_is_replaced_by_a_private_one_and_a_link_is_refused() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let [file, link] = ["file", "link"].map(|name| temp.path().join(name));
        fs::write(&file, "old").expect("a new file");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o666)).expect("our file");
        symlink(&file, &link).expect("a new link");
        create(&link).expect_err("a link");
        assert_eq!(fs::read_to_string(&file).expect("it still exists"), "old");
        let new = create(&file).expect("a regular file").metadata().expect("it is open");
        assert_eq!((new.len(), new.permissions().mode() & 0o777), (0, 0o600));
    }
}
