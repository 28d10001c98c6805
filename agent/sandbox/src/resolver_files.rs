//! Reads a sandbox's own `/etc/resolv.conf` and `/etc/hosts`. Both are untrusted: only regular
//! files inside its root are read, up to a limit, and only well-formed words are kept.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use keeper::FileId;
use keeper::process::{Process, ProcessExt as _};
use overlay::kernel::netns::Netns;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

/// The settings with which a sandbox's programs resolve names.
#[derive(Debug, Default)]
pub struct ResolverFiles {
    servers: Vec<IpAddr>,
    search: Vec<String>,
    options: Vec<String>,
    hosts: Vec<(IpAddr, Vec<String>)>,
}

impl ResolverFiles {
    /// Reads the files of `pid`, or else of the oldest process in `netns` that has a `resolv.conf`.
    /// Returns `None` if the sandbox has no process. It blocks while that file system does.
    ///
    /// # Errors
    /// A file is not a regular one, or Linux is older than 5.6.
    pub fn for_namespace(netns: &Netns, pid: Option<u32>) -> io::Result<Option<Self>> {
        let namespace =
            |pid: u32, kind| FileId::of(Path::new(&format!("/proc/{pid}/ns/{kind}"))).ok();
        let wanted = FileId::of(&netns.place())?;
        let own_mounts = namespace(std::process::id(), "mnt");
        let entries = fs::read_dir("/proc")?.flatten();
        let mut inside: Vec<_> = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
            .filter(|candidate| namespace(*candidate, "net").is_some_and(|id| id == wanted))
            // Skip host tools that have entered only the network namespace.
            .filter(|candidate| {
                Some(*candidate) == pid || namespace(*candidate, "mnt") != own_mounts
            })
            .filter_map(|candidate| Process::from_pid(candidate).ok())
            .collect();
        inside.sort_by_key(|process| (Some(process.pid) != pid, process.start_ticks));
        let mut fallback = None;
        for process in inside.iter().take(MAX_PROCESSES) {
            let root = PathBuf::from(format!("/proc/{}/root", process.pid));
            let resolv_conf = read(&root, "etc/resolv.conf")?;
            let files = Self::parse(&resolv_conf, &read(&root, "etc/hosts")?);
            if !resolv_conf.is_empty() {
                return Ok(Some(files));
            }
            fallback = fallback.or(Some(files));
        }
        Ok(fallback)
    }

    /// Parses the files' contents (`resolv.conf(5)`, `hosts(5)`).
    pub fn parse(resolv_conf: &str, hosts: &str) -> Self {
        let mut files = Self::default();
        // The C library skips indented lines.
        for line in resolv_conf.lines().filter(|line| !line.starts_with([' ', '\t'])) {
            let mut words = words(line);
            match words.next().as_deref() {
                Some("nameserver") => {
                    files.servers.extend(words.next().and_then(|word| word.parse::<IpAddr>().ok()));
                }
                Some("search" | "domain") => files.search = words.take(MAX_WORDS).collect(),
                Some("options") => files.options.extend(words),
                _ => {}
            }
        }
        files.servers.truncate(MAX_SERVERS);
        files.options.truncate(MAX_WORDS);
        if files.servers.is_empty() {
            files.servers.push(Ipv4Addr::LOCALHOST.into());
        }
        let entries = hosts.lines().map(words);
        files.hosts = entries
            .filter_map(|mut words| Some((words.next()?.parse().ok()?, words.collect())))
            .collect();
        files
    }

    /// The DNS servers, in order. The default is the local host.
    pub fn servers(&self) -> &[IpAddr] {
        &self.servers
    }

    /// The addresses that `/etc/hosts` has for a name.
    pub fn addresses(&self, name: &str) -> impl Iterator<Item = IpAddr> {
        let has_name =
            move |names: &[String]| names.iter().any(|known| known.eq_ignore_ascii_case(name));
        self.hosts.iter().filter(move |(_, names)| has_name(names)).map(|(address, _)| *address)
    }

    /// The names to query for `name`, in glibc's order.
    pub fn candidates(&self, name: &str) -> Vec<String> {
        let domains = self.search.iter().filter(|domain| *domain != "." && !name.ends_with('.'));
        let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let ndots = self
            .options
            .iter()
            .rev()
            .find_map(|option| option.strip_prefix("ndots:")?.parse().ok());
        let is_first = name.matches('.').count() >= ndots.unwrap_or(1);
        names.insert(if is_first { 0 } else { names.len() }, name.into());
        names
    }

    pub(super) fn resolv_conf(&self) -> String {
        let servers = self.servers.iter().map(|server| format!("nameserver {server}\n"));
        let lists = [("search", &self.search), ("options", &self.options)].into_iter();
        let lists = lists.filter(|(_, words)| !words.is_empty());
        servers.chain(lists.map(|(key, words)| format!("{key} {}\n", words.join(" ")))).collect()
    }

    pub(super) fn hosts_file(&self) -> String {
        self.hosts
            .iter()
            .map(|(address, names)| format!("{address}\t{}\n", names.join(" ")))
            .collect()
    }
}

/// The well-formed words of a line, up to its comment.
fn words(line: &str) -> impl Iterator<Item = String> {
    let is_plain = |word: &&str| {
        word.len() <= 255 && word.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c))
    };
    let line = line.split(['#', ';']).next().unwrap_or_default();
    line.split_ascii_whitespace().filter(is_plain).map(str::to_owned)
}

/// Reads a file without following a link out of `root`, and without opening a FIFO or a device. A
/// missing file is empty.
fn read(root: &Path, path: &str) -> io::Result<String> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = rustix::fs::open(root, flags | OFlags::DIRECTORY, Mode::empty())?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let found = match openat2(&root, path, flags, Mode::empty(), resolve) {
        Err(rustix::io::Errno::NOENT) => return Ok(String::new()),
        found => File::from(found?),
    };
    let metadata = found.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other(format!("/{path} is not a regular file")));
    }
    let mut bytes = Vec::new();
    // Files in /proc have no size, and reading some of them blocks.
    if metadata.len() > 0 {
        let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
        file.take(MAX_FILE_BYTES as u64).read_to_end(&mut bytes)?;
    }
    if bytes.len() == MAX_FILE_BYTES {
        bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').unwrap_or(0));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

const MAX_PROCESSES: usize = 16;
const MAX_FILE_BYTES: usize = 256 << 10;
const MAX_WORDS: usize = 32;
/// The limit of glibc and musl.
const MAX_SERVERS: usize = 3;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::{CWD, FileType, mknodat};

    use super::*;

    #[test]
    fn only_well_formed_words_are_copied() {
        let file = "nameserver 192.0.2.1\nnameserver x\nsearch old\nsearch a.test ~. b.test \x1b[2J\n\
            sortlist 10.0.0.0\noptions ndots:2 # note\noptions edns0\n";
        let files = ResolverFiles::parse(file, "x y\n192.0.2.7 DB \x1b[2J # web\n");
        let expected = "nameserver 192.0.2.1\nsearch a.test b.test\noptions ndots:2 edns0\n";
        assert_eq!(files.resolv_conf(), expected);
        assert_eq!(files.hosts_file(), "192.0.2.7\tDB\n");
        assert_eq!(["db", "web"].map(|name| files.addresses(name).count()), [1, 0]);
    }

    #[test]
    fn ndots_orders_the_search() {
        let files = ResolverFiles::parse("search lan\n", "");
        assert_eq!(files.candidates("db"), ["db.lan", "db"]);
        assert_eq!(files.candidates("db.app"), ["db.app", "db.app.lan"]);
        assert_eq!(files.candidates("db."), ["db."]);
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
        assert_eq!(
            read(&root, "etc/resolv.conf").expect("the link resolves in the root"),
            "inside"
        );
        fs::remove_file(&path).expect("the link exists");
        mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).expect("a new FIFO");
        read(&root, "etc/resolv.conf").expect_err("not a regular file");
        fs::write(root.join("etc/hosts"), "192.0.2.1 name\n".repeat(100_000)).expect("a new file");
        let hosts = read(&root, "etc/hosts").expect("a regular file");
        assert!(hosts.len() <= MAX_FILE_BYTES && hosts.ends_with("name"));
    }
}
