//! Opens the output of `overlayd capture` and `overlayd bugreport`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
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
    if fs::metadata(path).is_ok_and(|found| is_own_stream(&found)) {
        let file = OpenOptions::new().write(true).open(path)?;
        // The path may have been replaced since the check.
        if is_own_stream(&file.metadata()?) {
            return Ok(file);
        }
    }
    // An old file is replaced, not truncated, because another user may own it or have it open.
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_file() => fs::remove_file(path)?,
        Ok(_) => {
            return Err(io::Error::other(
                "it is a directory, a symbolic link or another user's pipe",
            ));
        }
        Err(_) => {}
    }
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Whether this is a pipe or device of root or of the caller. Another user could create a pipe in
/// `/tmp` and read the data.
fn is_own_stream(found: &fs::Metadata) -> bool {
    let sudo_user = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    let owners = [Some(0), Some(rustix::process::geteuid().as_raw()), sudo_user];
    let kind = found.file_type();
    (kind.is_fifo() || kind.is_char_device()) && owners.contains(&Some(found.uid()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn another_users_pipe_is_refused() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let pipe = temp.path().join("pipe");
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).expect("a pipe");
        let _reader = OpenOptions::new().read(true).write(true).open(&pipe).expect("our pipe");
        assert!(open(&pipe).is_ok());
        std::os::unix::fs::chown(&pipe, Some(54_321), None).expect("root may");
        assert!(open(&pipe).is_err());
    }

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
