//! Enters an existing sandbox's network namespace with its DNS settings, for `overlayd exec` and
//! `overlayd capture`.
//!
//! The mount namespace is a private copy of the host's, so programs, libraries and NSS modules are
//! the host's. The only input from the sandbox's file system is the search list and the options in
//! its `resolv.conf`, which are parsed as untrusted text.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::{Path, PathBuf};

use api::error::Failure;
use keeper::FileId;
use nix::sched::{CloneFlags, setns, unshare};
use overlay::kernel::netns::Netns;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

use super::{NOT_FOUND, Names, Report, RunOutcome, exec, mounts, run_here};

/// Moves the calling thread into `netns` and into a new mount namespace with the sandbox's DNS
/// settings. The mounts disappear with the thread and its children. `pid` is the sandbox's main
/// process, if known.
///
/// # Errors
/// The caller is not root, or a mount failed.
pub fn enter(netns: &Netns, pid: Option<u32>) -> Result<(), Failure> {
    let settings = dns_settings(netns, pid);
    setns(netns.as_fd(), CloneFlags::CLONE_NEWNET)
        .and_then(|()| unshare(CloneFlags::CLONE_NEWNS))
        .map_err(|errno| {
            Failure::new("cannot enter the endpoint's network namespace").because_of(errno.desc())
        })?;
    mounts::prepare_with(&Names::default(), settings).map_err(|error| Failure {
        hint: error.hint().map(str::to_owned),
        ..Failure::new(error.to_string()).because_all(std::error::Error::source(&error))
    })
}

/// Replaces this process with a host program in the sandbox. Returns only if the program cannot be
/// executed.
///
/// # Errors
/// As [`enter`].
pub fn run_inside(
    netns: &Netns,
    pid: Option<u32>,
    command: &[OsString],
) -> Result<RunOutcome, Failure> {
    let program = Path::new(command.first().expect("clap requires one"));
    if let Err(Report::Failed { exit: NOT_FOUND, what, .. }) = exec::find(program) {
        let failure = Failure::new(what)
            .because_of("`overlayd exec` runs a program of this host, not of the container")
            .hint("check the spelling and PATH, or install the program on this host");
        return Ok(RunOutcome { exit: NOT_FOUND, failure: Some(failure) });
    }
    enter(netns, pid)?;
    Ok(run_here(command))
}

/// The sanitized `resolv.conf` of the first process in the sandbox that uses overlayd's resolver.
fn dns_settings(netns: &Netns, pid: Option<u32>) -> Option<String> {
    let wanted = FileId::of(&netns.place()).ok()?;
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let all = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pid.into_iter()
        .chain(all)
        .map(|pid| PathBuf::from(format!("/proc/{pid}")))
        .filter(|process| FileId::of(&process.join("ns/net")).is_ok_and(|id| id == wanted))
        .take(MAX_PROCESSES)
        .find_map(|process| sanitize(&read_resolv_conf(&process.join("root")).ok()?))
}

/// Reads the file without following a link out of `root`, and without opening a FIFO or a device.
fn read_resolv_conf(root: &Path) -> io::Result<String> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = rustix::fs::open(root, flags | OFlags::DIRECTORY, Mode::empty())?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let found = File::from(openat2(&root, "etc/resolv.conf", flags, Mode::empty(), resolve)?);
    let metadata = found.metadata()?;
    // Files in /proc have no size, and reading some of them blocks.
    if !metadata.is_file() || metadata.len() == 0 {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = Vec::new();
    let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Rebuilds a `resolv.conf` from its well-formed search domains and options; `None` if it does not
/// name overlayd's resolver.
fn sanitize(text: &str) -> Option<String> {
    let is_plain = |word: &&str| {
        word.len() <= 255 && word.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c))
    };
    let (mut uses_resolver, mut search, mut options) = (false, Vec::new(), Vec::new());
    for line in text.lines() {
        let mut words =
            line.split_ascii_whitespace().take_while(|word| !word.starts_with(['#', ';']));
        match words.next() {
            Some("nameserver") => uses_resolver |= words.next() == Some(RESOLVER),
            Some("search" | "domain") => search = words.filter(is_plain).collect(),
            Some("options") => options.extend(words.filter(is_plain)),
            _ => {}
        }
    }
    let mut file = format!("nameserver {RESOLVER}\n");
    for (keyword, mut words) in [("search", search), ("options", options)] {
        words.truncate(MAX_WORDS);
        if !words.is_empty() {
            file += &format!("{keyword} {}\n", words.join(" "));
        }
    }
    uses_resolver.then_some(file)
}

const RESOLVER: &str = "127.0.0.11";
const MAX_PROCESSES: usize = 16;
const MAX_FILE_BYTES: u64 = 64 << 10;
const MAX_WORDS: usize = 32;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::{CWD, FileType, mknodat};

    use super::*;

    #[test]
    fn only_plain_search_domains_and_options_are_copied() {
        let file = "nameserver 192.0.2.1\nnameserver 127.0.0.11\nsearch old\nsearch a.test ~. b.test \x1b[2J\n\
            sortlist 10.0.0.0\noptions ndots:2 # note\noptions edns0\n";
        let expected = "nameserver 127.0.0.11\nsearch a.test b.test\noptions ndots:2 edns0\n";
        assert_eq!(sanitize(file).as_deref(), Some(expected));
        assert_eq!(sanitize("nameserver 192.0.2.1\nsearch a.test\n"), None);
    }

    #[test]
    fn links_stay_in_the_root_and_a_fifo_is_not_opened() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        let (root, outside) = (temp.path().join("root"), temp.path().join("file"));
        let path = root.join("etc/resolv.conf");
        fs::create_dir_all(root.join("etc")).expect("a new directory");
        fs::write(&outside, "outside").expect("a new file");
        fs::write(root.join("file"), "inside").expect("a new file");
        symlink("../../file", &path).expect("a new link");
        assert_eq!(read_resolv_conf(&root).expect("the link resolves in the root"), "inside");
        fs::remove_file(&path).expect("the link exists");
        mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).expect("a new FIFO");
        read_resolv_conf(&root).expect_err("not a regular file");
    }
}
