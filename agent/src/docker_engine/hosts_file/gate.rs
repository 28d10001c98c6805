//! Edits a starting container's `/etc/hosts` before any process can open it.
//!
//! With fanotify's permission events, the kernel suspends each `open` of a marked file until the
//! gate's thread has applied the edits. The calls of Docker and of the agent pass without an edit,
//! because Docker may still be writing then. The kernel resumes all calls if the agent exits.
//!
//! The thread would wait for itself if it opened a marked file. It therefore uses descriptors that
//! were opened before the mark, and no marked file is opened under the lock.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::fanotify::{
    EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags,
    Response,
};
use parking_lot::Mutex;
use rustix::fs::{OFlags, fstat};
use tracing::warn;

use super::{EDITING, Edit, HostsFile, open, overwrite, read_rest};

/// The marked files of all starting containers.
#[derive(Debug)]
pub(crate) struct Gate {
    events: Fanotify,
    files: Mutex<BTreeMap<Inode, MarkedFile>>,
}

/// A device and an inode number.
type Inode = (u64, u64);

#[derive(Debug)]
struct MarkedFile {
    hosts: HostsFile,
    file: File,
    /// One for each [`Hold`].
    edits: Vec<Edit>,
    /// The processes whose calls pass without an edit.
    exempt_pids: Vec<u32>,
    /// The content after the last edit.
    edited: Vec<u8>,
    /// What the thread has read and parsed for this file.
    cost_bytes: usize,
}

/// Keeps an edit in force until it is dropped.
pub(crate) struct Hold {
    gate: Arc<Gate>,
    edit: Edit,
    inodes: Vec<Inode>,
}

impl Gate {
    /// Starts the thread, which runs until the process exits.
    ///
    /// # Errors
    /// The kernel has no fanotify, or the process lacks `CAP_SYS_ADMIN`.
    pub(crate) fn start() -> io::Result<Arc<Self>> {
        let events = Fanotify::init(
            InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC,
            EventFFlags::O_RDONLY | EventFFlags::O_NONBLOCK | EventFFlags::O_CLOEXEC,
        )?;
        let gate = Arc::new(Self { events, files: Mutex::default() });
        let served = gate.clone();
        thread::Builder::new().name("hosts-gate".into()).spawn(move || served.serve())?;
        Ok(gate)
    }

    /// Applies `edit` at each `open` of a file that has changed in the last [`MAX_AGE`]. One of them
    /// belongs to the container that is starting.
    ///
    /// # Errors
    /// Docker's directory cannot be listed, or the kernel has no permission events.
    pub(crate) fn hold(
        self: Arc<Self>,
        root_dir: &Path,
        exempt_pids: &[u32],
        edit: Edit,
    ) -> io::Result<Hold> {
        let mut hold = Hold { gate: self, edit, inodes: Vec::new() };
        for hosts in HostsFile::all(root_dir)?.into_iter().filter(is_recent) {
            // Another container may have been removed meanwhile.
            let Ok(file) = open(&hosts.path(), OFlags::RDWR) else { continue };
            let inode = inode(&file)?;
            let mut files = hold.gate.files.lock();
            // The file may have lost an earlier hold's mark, so it starts again.
            hold.gate.mark(MarkFlags::FAN_MARK_ADD, &file)?;
            let mut edits = files.remove(&inode).map(|earlier| earlier.edits).unwrap_or_default();
            edits.push(edit);
            let exempt_pids = exempt_pids.to_vec();
            let marked =
                MarkedFile { hosts, file, edits, exempt_pids, edited: Vec::new(), cost_bytes: 0 };
            files.insert(inode, marked);
            hold.inodes.push(inode);
        }
        Ok(hold)
    }

    fn mark(&self, change: MarkFlags, file: &File) -> nix::Result<()> {
        self.events.mark(change, MaskFlags::FAN_OPEN_PERM, file, None::<&Path>)
    }

    /// A mark that stays only costs time, because the thread allows every `open`.
    fn unmark(&self, marked: &MarkedFile) {
        let _ = self.mark(MarkFlags::FAN_MARK_REMOVE, &marked.file);
    }

    fn serve(&self) {
        loop {
            match self.events.read_events() {
                Ok(events) => events.iter().for_each(|event| self.allow(event)),
                Err(Errno::EINTR) => {}
                // The kernel has denied that `open`, and would deny further ones.
                Err(error) => {
                    self.files.lock().values().for_each(|marked| self.unmark(marked));
                    warn!(%error, "a container could not open its /etc/hosts");
                }
            }
        }
    }

    fn allow(&self, event: &FanotifyEvent) {
        let Some(opened) = event.fd() else { return };
        if let Ok(inode) = inode(opened)
            && let Some(marked) = self.files.lock().get_mut(&inode)
            && !marked.exempt_pids.contains(&event.pid().cast_unsigned())
        {
            if marked.cost_bytes < MAX_COST_BYTES {
                marked.edit();
            } else {
                self.unmark(marked);
            }
        }
        // This fails only if the waiting process was killed.
        let _ = self.events.write_response(FanotifyResponse::new(opened, Response::FAN_ALLOW));
    }
}

impl MarkedFile {
    /// A failure is left to the agent's own edit, which logs it.
    fn edit(&mut self) {
        let _one_at_a_time = EDITING.lock();
        let content = self.file.rewind().ok().and_then(|()| read_rest(&self.file));
        self.cost_bytes += content.as_ref().map_or(MAX_COST_BYTES, |content| content.len() + 1);
        let Some(before) = content.filter(|content| *content != self.edited) else { return };
        self.cost_bytes += before.len() * self.edits.len();
        let apply =
            |content: Vec<u8>, edit: &Edit| self.hosts.edited(&content, *edit).unwrap_or(content);
        self.edited = self.edits.iter().fold(before.clone(), apply);
        if self.edited != before {
            let _ = overwrite(&self.file, &self.edited);
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut files = self.gate.files.lock();
        for inode in &self.inodes {
            let Some(marked) = files.get_mut(inode) else { continue };
            if let Some(index) = marked.edits.iter().position(|edit| *edit == self.edit) {
                marked.edits.remove(index);
            }
            if marked.edits.is_empty() {
                self.gate.unmark(marked);
                files.remove(inode);
            }
        }
    }
}

fn inode(file: impl AsFd) -> io::Result<Inode> {
    let status = fstat(file)?;
    Ok((status.st_dev, status.st_ino))
}

fn is_recent(hosts: &HostsFile) -> bool {
    let modified = fs::metadata(hosts.path()).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|time| time.elapsed().unwrap_or_default() < MAX_AGE)
}

/// Docker writes the file when it creates the sandbox and after each `Join`. It gives a plugin 30 s
/// for a call.
const MAX_AGE: Duration = Duration::from_secs(60);
/// A container can fill its file and open it without end. Beyond this cost, the file loses its mark,
/// so that other containers do not wait for it.
const MAX_COST_BYTES: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::path::PathBuf;
    use std::time::SystemTime;

    use tempfile::TempDir;

    use super::*;

    fn omission(last: u8) -> Edit {
        let omitted = Some(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last.into()));
        Edit::Correct { ipv4: Ipv4Addr::new(10, 0, 0, last), omitted }
    }

    const WRITTEN: &str = "10.0.0.3\tweb\nfd00::3\tweb\n10.0.0.4\tweb\nfd00::4\tweb\n";

    /// A data directory with two containers, and the paths of their files.
    fn containers() -> (TempDir, [PathBuf; 2]) {
        let root_dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let paths = ["1", "2"].map(|id| {
            let hosts = HostsFile::for_container(root_dir.path(), id);
            fs::create_dir_all(&hosts.directory).expect("a new directory");
            File::create(hosts.path()).expect("a new file");
            hosts.path()
        });
        (root_dir, paths)
    }

    fn after_rewrite(path: &Path) -> String {
        fs::write(path, WRITTEN).expect("a writable file");
        fs::read_to_string(path).expect("a readable file")
    }

    #[test]
    #[ignore = "needs root"]
    fn a_starting_container_reads_no_line_that_a_hold_removes() {
        let (root_dir, [starting, old]) = containers();
        let long_ago = SystemTime::now() - 2 * MAX_AGE;
        File::open(&old).and_then(|file| file.set_modified(long_ago)).expect("an existing file");

        let gate = Gate::start().expect("a kernel with fanotify");
        let [first, second] = [3, 4]
            .map(|last| gate.clone().hold(root_dir.path(), &[], omission(last)).expect("marks"));
        assert_eq!(after_rewrite(&starting), "10.0.0.3\tweb\n10.0.0.4\tweb\n");
        assert_eq!(after_rewrite(&old), WRITTEN);
        drop(first);
        assert_eq!(after_rewrite(&starting), "10.0.0.3\tweb\nfd00::3\tweb\n10.0.0.4\tweb\n");
        drop(second);
        assert_eq!(after_rewrite(&starting), WRITTEN);
        assert!(gate.files.lock().is_empty());
    }

    #[test]
    #[ignore = "needs root"]
    fn an_exempt_process_reads_what_it_has_written() {
        let (root_dir, [starting, _]) = containers();
        let gate = Gate::start().expect("a kernel with fanotify");
        let _hold = gate.hold(root_dir.path(), &[std::process::id()], omission(3)).expect("marks");
        assert_eq!(after_rewrite(&starting), WRITTEN);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_container_that_keeps_the_thread_busy_loses_only_its_own_mark() {
        let (root_dir, [starting, busy]) = containers();
        let gate = Gate::start().expect("a kernel with fanotify");
        let _hold = gate.clone().hold(root_dir.path(), &[], omission(3)).expect("marks");
        let len = 100_000;
        fs::write(&busy, "#".repeat(len)).expect("a writable file");
        for _ in 0..MAX_COST_BYTES / len {
            File::open(&busy).expect("a readable file");
        }
        assert_eq!(after_rewrite(&busy), WRITTEN);
        assert!(!after_rewrite(&starting).contains("fd00::3"));

        let _restart = gate.hold(root_dir.path(), &[], omission(4)).expect("marks");
        for path in [busy, starting] {
            assert!(!fs::read_to_string(path).expect("a readable file").contains("fd00::4"));
        }
    }
}
