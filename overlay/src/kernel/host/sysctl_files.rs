//! Keeps polled sysctls open, because a path lookup below `/proc/sys/net` gets slower with the
//! number of network namespaces.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// Open sysctl files. A file belongs to the network namespace in which it was opened, so use each
/// `SysctlFiles` in only one namespace.
#[derive(Debug, Default)]
pub struct SysctlFiles {
    open: HashMap<PathBuf, File>,
    opens: u64,
}

impl SysctlFiles {
    /// Reads a sysctl of at most 256 bytes, without its newline.
    ///
    /// # Errors
    /// The sysctl does not exist or cannot be read.
    pub fn read(&mut self, path: impl AsRef<Path>) -> io::Result<String> {
        let path = path.as_ref();
        match self.open.get(path).map(value) {
            Some(Ok(value)) => return Ok(value),
            // Reopen the file. Its interface was deleted or renamed, and another interface may have
            // the name now.
            Some(Err(_)) => drop(self.open.remove(path)),
            None => {}
        }
        self.opens += 1;
        if self.opens.is_multiple_of(8 * MAX_FILES as u64) {
            // Close the files of deleted interfaces.
            self.open.retain(|_, file| value(file).is_ok());
        }
        let file = File::open(path)?;
        let value = value(&file)?;
        if self.open.len() < MAX_FILES {
            self.open.insert(path.to_owned(), file);
        }
        Ok(value)
    }
}

fn value(file: &File) -> io::Result<String> {
    let mut bytes = [0; MAX_LEN];
    let len = file.read_at(&mut bytes, 0)?;
    Ok(String::from_utf8_lossy(&bytes[..len]).trim().to_owned())
}

const MAX_LEN: usize = 256;
const MAX_FILES: usize = 128;

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::NetnsKey;
    use crate::kernel::netns::Mounts;

    #[test]
    #[ignore = "needs root"]
    fn open_file_follows_changes_and_a_recreated_interface() {
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mounts = Mounts::new(dir.path()).expect("a directory for mounts");
        let key = NetnsKey::Sandbox("ovt-sysctls".into());
        let ns = mounts.create(&key).expect("a namespace");
        mounts.unmount(&key).expect("it is mounted");
        let path = "/proc/sys/net/ipv4/conf/ovt-a/arp_ignore";
        let mut files = SysctlFiles::default();
        let read_after = |script: String| {
            assert!(Command::new("sh").args(["-ec", &script]).status().expect("sh").success());
            files.read(path).ok()
        };
        let scripts = [
            format!("ip link add ovt-a type bridge; echo 1 >{path}"),
            format!("echo 2 >{path}"),
            format!("ip link set ovt-a name ovt-b; ip link add ovt-a type bridge; echo 3 >{path}"),
            "ip link del ovt-a".into(),
        ];
        let read = ns.run(|| scripts.map(read_after)).expect("entered");
        assert_eq!(read.each_ref().map(Option::as_deref), [Some("1"), Some("2"), Some("3"), None]);
    }
}
