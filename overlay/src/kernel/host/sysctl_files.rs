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
    reads_since_sweep: usize,
}

impl SysctlFiles {
    /// Reads a sysctl of at most 256 bytes, without its newline.
    ///
    /// # Errors
    /// The sysctl does not exist or cannot be read.
    pub fn read(&mut self, path: impl AsRef<Path>) -> io::Result<String> {
        let path = path.as_ref();
        self.reads_since_sweep += 1;
        if self.reads_since_sweep > POLLS_PER_SWEEP * self.open.len() {
            // Close the files of deleted interfaces. Each container's start can leave some.
            self.open.retain(|_, file| value(file).is_ok());
            self.reads_since_sweep = 0;
        }
        match self.open.get(path).map(value) {
            Some(Ok(value)) => return Ok(value),
            // Reopen the file. Its interface was deleted or renamed, and another interface may have
            // the name now.
            Some(Err(_)) => drop(self.open.remove(path)),
            None => {}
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
/// A sweep costs about as much as a poll.
const POLLS_PER_SWEEP: usize = 8;

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::NetnsKey;
    use crate::kernel::netns::Mounts;

    fn in_new_namespace<T: Send>(work: impl FnOnce() -> T + Send) -> T {
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mounts = Mounts::new(dir.path()).expect("a directory for mounts");
        let key = NetnsKey::Sandbox("ovt-sysctls".into());
        let ns = mounts.create(&key).expect("a namespace");
        mounts.unmount(&key).expect("it is mounted");
        ns.run(work).expect("entered")
    }

    #[test]
    #[ignore = "needs root"]
    fn open_file_follows_changes_and_a_recreated_interface() {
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
        let read = in_new_namespace(|| scripts.map(read_after));
        assert_eq!(read.each_ref().map(Option::as_deref), [Some("1"), Some("2"), Some("3"), None]);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_deleted_interfaces_file_is_closed_without_being_read_again() {
        let link = |arguments: &str| {
            let status = Command::new("ip").arg("link").args(arguments.split(' ')).status();
            assert!(status.expect("ip").success());
        };
        let mut files = SysctlFiles::default();
        in_new_namespace(|| {
            link("add ovt-a type bridge");
            files.read("/proc/sys/net/ipv4/conf/ovt-a/arp_ignore").expect("it exists");
            link("del ovt-a");
            for _ in 0..20 {
                files.read("/proc/sys/net/ipv4/ip_forward").expect("it exists");
            }
        });
        assert_eq!(files.open.len(), 1);
    }
}
