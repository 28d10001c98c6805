//! Finds and edits the files that Docker mounts at its containers' `/etc/hosts`.
//!
//! Docker tells a plugin nothing about the container, and its API does not respond while it starts
//! containers after a boot. A file is therefore found by its content. A container can write to its
//! own file, so reads are bounded, and every file that matches is edited, not only the first.

mod gate;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use keeper::process::{Process, ProcessExt as _};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use tracing::warn;

pub(crate) use self::gate::{Gate, Hold};

/// A container's `/etc/hosts`.
#[derive(Clone, Debug)]
pub(crate) struct HostsFile {
    /// The container's directory in Docker's data directory.
    directory: PathBuf,
    /// The file's size in bytes after the last edit.
    pub(crate) edited_size: u64,
}

/// A change to the lines that map a container's host name to one of its endpoints. Docker's entries
/// for `extra_hosts` and all other lines stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edit {
    /// Writes `ipv4` in dotted form, and removes the line of `omitted`.
    Correct { ipv4: Ipv4Addr, omitted: Option<Ipv6Addr> },
    /// Removes the line of this address.
    Remove(Ipv4Addr),
}

impl HostsFile {
    /// The file of a container, by its full ID.
    pub(crate) fn for_container(root_dir: &Path, id: &str) -> Self {
        Self { directory: root_dir.join(CONTAINERS).join(id), edited_size: 0 }
    }

    /// The files of all containers.
    pub(crate) fn all(root_dir: &Path) -> io::Result<Vec<Self>> {
        let entries = fs::read_dir(root_dir.join(CONTAINERS))?.flatten();
        Ok(entries.map(|entry| Self { directory: entry.path(), edited_size: 0 }).collect())
    }

    /// The file's current size in bytes, or 0 if it is gone.
    pub(crate) fn size(&self) -> u64 {
        fs::metadata(self.path()).map_or(0, |metadata| metadata.len())
    }

    /// Applies `edit`, and returns whether the file listed its endpoint. The file is changed in
    /// place, because it is bind-mounted.
    ///
    /// # Errors
    /// The file needs a change, and cannot be read again or written.
    fn apply(&mut self, edit: Edit) -> io::Result<bool> {
        // A container that has never started has no file.
        let Some(before) = read(&self.path()) else { return Ok(false) };
        self.edited_size = before.len() as u64;
        let Some(after) = self.edited(&before, edit) else { return Ok(false) };
        if after != before {
            let file = open(&self.path(), OFlags::RDWR)?;
            let _one_at_a_time = EDITING.lock();
            // The gate may have edited the file meanwhile.
            let current =
                read_rest(&file).ok_or_else(|| io::Error::other("cannot read it again"))?;
            self.edited_size = current.len() as u64;
            if let Some(after) = self.edited(&current, edit).filter(|after| *after != current) {
                overwrite(&file, &after)?;
                self.edited_size = after.len() as u64;
            }
        }
        Ok(true)
    }

    /// The file's `content` after an edit, if it lists the endpoint.
    fn edited(&self, content: &[u8], edit: Edit) -> Option<Vec<u8>> {
        if !lines(content).filter_map(entry).any(|(address, _)| edit.concerns(address)) {
            return None;
        }
        let hostname = read(&self.directory.join("hostname"));
        edit.apply(content, hostname.as_deref())
    }

    fn path(&self) -> PathBuf {
        self.directory.join("hosts")
    }
}

impl Edit {
    /// Edits `files`, and returns those that listed the endpoint. A failure is only logged, so that
    /// one container cannot prevent the edit of another's file.
    pub(crate) fn apply_to_all(self, files: Vec<HostsFile>) -> Vec<HostsFile> {
        let mut found = Vec::new();
        for mut file in files {
            match file.apply(self) {
                Ok(true) => found.push(file),
                Ok(false) => {}
                Err(error) => {
                    let path = file.path();
                    warn!(path = %path.display(), %error, "cannot write a container's /etc/hosts");
                }
            }
        }
        found
    }

    fn concerns(self, address: IpAddr) -> bool {
        let (Self::Correct { ipv4, .. } | Self::Remove(ipv4)) = self;
        address.to_canonical() == ipv4
    }

    /// The new content of `hosts`, if it lists the endpoint. Before version 28, Docker writes the
    /// file `hostname` only after a new container has joined its networks.
    ///
    /// Docker appends an endpoint's IPv4 line after the `extra_hosts`, and its IPv6 line directly
    /// after that. Only this pair changes, so a repeated correction deletes no further line.
    fn apply(self, hosts: &[u8], hostname: Option<&[u8]>) -> Option<Vec<u8>> {
        let is_own = |(address, names): (IpAddr, &str)| {
            self.concerns(address) && hostname.is_none_or(|own| starts_with_name(names, own))
        };
        let all: Vec<&[u8]> = lines(hosts).collect();
        let index = all.iter().rposition(|line| entry(line).is_some_and(is_own))?;
        let (_, names) = entry(all[index])?;
        let mut edited: Vec<u8> = all[..index].concat();
        let mut rest = &all[index + 1..];
        if let Self::Correct { ipv4, omitted } = self {
            edited.extend(format!("{ipv4}\t{names}").bytes());
            if let Some(ipv6) = omitted
                && let Some((next, others)) = rest.split_first()
                && entry(next) == Some((IpAddr::V6(ipv6), names))
            {
                rest = others;
            }
        }
        edited.extend(rest.iter().copied().flatten());
        Some(edited)
    }
}

/// The data directory of a running daemon, as the agent can reach it. The daemon keeps its volume
/// database open there from before it starts any container.
pub(crate) fn root_dir(daemon: Process) -> Option<PathBuf> {
    if !daemon.is_alive() {
        return None;
    }
    let process = PathBuf::from(format!("/proc/{}", daemon.pid));
    let descriptors = fs::read_dir(process.join("fd")).ok()?.flatten();
    let mut open = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    let database = open.find(|path| path.ends_with("volumes/metadata.db"))?;
    let root_dir = database.parent()?.parent()?.strip_prefix("/").ok()?;
    Some(process.join("root").join(root_dir))
}

/// Opens a container's file without waiting. A lease that the container holds on the file would
/// otherwise block the call for 45 s.
fn open(path: &Path, access: OFlags) -> io::Result<File> {
    let flags = access | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

fn read(path: &Path) -> Option<Vec<u8>> {
    read_rest(&open(path, OFlags::RDONLY).ok()?)
}

/// Reads to the end of a file, unless that is more than [`MAX_BYTES`].
fn read_rest(file: &File) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    file.take(MAX_BYTES as u64 + 1).read_to_end(&mut content).ok()?;
    (content.len() <= MAX_BYTES).then_some(content)
}

fn overwrite(file: &File, content: &[u8]) -> io::Result<()> {
    file.write_all_at(content, 0)?;
    file.set_len(content.len() as u64)
}

fn lines(hosts: &[u8]) -> impl Iterator<Item = &[u8]> {
    hosts.split_inclusive(|byte| *byte == b'\n')
}

/// Splits a line in Docker's format into its address and the rest.
fn entry(line: &[u8]) -> Option<(IpAddr, &str)> {
    let (address, names) = str::from_utf8(line).ok()?.split_once('\t')?;
    Some((address.parse().ok()?, names))
}

/// Whether the first of `names` is `hostname`, with or without a domain. Docker follows a name
/// that has a domain with its short form.
fn starts_with_name(names: &str, hostname: &[u8]) -> bool {
    let rest = names.as_bytes().strip_prefix(hostname.trim_ascii());
    match rest {
        Some([b'\n' | b' ', ..]) => true,
        Some([b'.', domain @ ..]) => domain.contains(&b' '),
        _ => false,
    }
}

/// Held from the read of a file to its write, also by the [`Gate`]. No `hosts` file is opened under
/// it, because that may wait for the gate.
static EDITING: Mutex<()> = Mutex::new(());

const CONTAINERS: &str = "containers";
const MAX_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, mkfifoat};

    use super::*;

    const IPV4: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 3);
    const IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 3);
    const OMIT: Edit = Edit::Correct { ipv4: IPV4, omitted: Some(IPV6) };
    const KEEP: Edit = Edit::Correct { ipv4: IPV4, omitted: None };

    /// Creates a container's directory, without any file.
    fn container(root_dir: &Path, id: &str) -> HostsFile {
        let file = HostsFile::for_container(root_dir, id);
        fs::create_dir_all(&file.directory).expect("a new directory");
        file
    }

    /// Applies an edit to the file of the container `web`.
    fn edited(hosts: &[u8], edit: Edit) -> Vec<u8> {
        let root_dir = tempfile::tempdir().expect("a directory");
        let mut file = container(root_dir.path(), "1");
        fs::write(file.directory.join("hostname"), "web\n").expect("a new file");
        fs::write(file.path(), hosts).expect("a new file");
        // A bind mount refers to the file as an open descriptor does.
        let mut mounted = File::open(file.path()).expect("written");
        file.apply(edit).expect("a writable file");
        let mut content = Vec::new();
        mounted.read_to_end(&mut content).expect("readable");
        content
    }

    #[test]
    fn only_the_endpoints_lines_for_the_host_name_change() {
        let others: &[u8] =
            b"::1\tlocalhost\nfd00::3\tweb2\n10.0.0.3\tdb web\n# \xff\n\nfd01::3\tweb\n";
        for (before, edit, after) in [
            ("10.0.0.3\tweb\nfd00::3\tweb\n", OMIT, "10.0.0.3\tweb\n"),
            ("::ffff:10.0.0.3\tweb.a web\nfd00::3\tweb.a web\n", OMIT, "10.0.0.3\tweb.a web\n"),
            ("::ffff:10.0.0.3\tweb\nfd00::3\tweb\n", KEEP, "10.0.0.3\tweb\nfd00::3\tweb\n"),
            ("10.0.0.3\tweb\n10.1.0.3\tweb\n", Edit::Remove(IPV4), "10.1.0.3\tweb\n"),
        ] {
            let found = edited(&[others, before.as_bytes()].concat(), edit);
            assert_eq!(found, [others, after.as_bytes()].concat(), "{before}");
        }
    }

    #[test]
    fn extra_hosts_stay_through_repeated_corrections() {
        let extra = "10.0.0.3\tother\nfd00::3\tother\nfd00::3\tweb.example.com\nfd00::3\tweb\n";
        let before = format!("{extra}::ffff:10.0.0.3\tweb\nfd00::3\tweb\n");
        let expected = format!("{extra}10.0.0.3\tweb\n").into_bytes();
        for hostname in [None, Some("web\n".as_bytes())] {
            assert_eq!(OMIT.apply(before.as_bytes(), hostname).as_ref(), Some(&expected));
            assert_eq!(OMIT.apply(&expected, hostname).as_ref(), Some(&expected));
        }
    }

    #[test]
    fn extra_hosts_stay_through_repeated_removals() {
        let extra = "10.0.0.3\tother\n10.0.0.3\tweb.example.com\n";
        let before = format!("{extra}10.0.0.3\tweb\n");
        for hosts in [before.as_str(), extra] {
            assert_eq!(edited(hosts.as_bytes(), Edit::Remove(IPV4)), extra.as_bytes());
        }
    }

    #[test]
    fn a_failed_edit_does_not_end_the_scan() {
        let hosts = "10.0.0.3\tweb\nfd00::3\tweb\n";
        let root_dir = tempfile::tempdir().expect("a directory");
        let failing = container(root_dir.path(), "1");
        let other = container(root_dir.path(), "2");
        // Even root cannot read a FIFO twice. The reader keeps its content alive.
        mkfifoat(CWD, failing.path(), Mode::RWXU).expect("a new FIFO");
        let _reader = open(&failing.path(), OFlags::RDONLY).expect("no wait for a writer");
        fs::write(failing.path(), hosts).expect("room in the FIFO");
        fs::write(other.path(), hosts).expect("a new file");

        let found = OMIT.apply_to_all(vec![failing, other.clone()]);
        assert_eq!(found.iter().map(HostsFile::path).collect::<Vec<_>>(), [other.path()]);
        assert_eq!(fs::read_to_string(other.path()).expect("readable"), "10.0.0.3\tweb\n");
    }

    #[test]
    fn an_oversized_file_is_not_edited() {
        let hosts = "10.0.0.3\tweb\nfd00::3\tweb\n".repeat(MAX_BYTES / 20).into_bytes();
        assert!(edited(&hosts, OMIT) == hosts);
    }
}
