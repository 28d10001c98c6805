//! Sets up a sandbox's mounts: its own `/sys`, `/etc/resolv.conf` and `/etc/hosts`, and masks over
//! the host's resolver sockets.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_bind_recursive,
    mount_change, mount_move, unmount,
};

use super::{Names, ResolverFiles};

/// Why the sandbox's mounts cannot be set up. Mounts that were already made disappear with the
/// mount namespace.
#[derive(Debug, thiserror::Error)]
pub(super) enum MountError {
    /// Mount propagation to the host cannot be turned off.
    #[error("cannot isolate the sandbox's mounts from the host")]
    Private(#[source] io::Error),
    /// The host has no `resolv.conf` to mount over.
    #[error("cannot mount the sandbox's DNS settings because this host has no {RESOLV_CONF}")]
    NoResolvConf(#[source] io::Error),
    /// The sandbox's own file cannot be made or put in place.
    #[error("cannot mount {} in the sandbox", path.display())]
    Place {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// `/sys` cannot be replaced.
    #[error("cannot mount {SYS} in the sandbox")]
    Sysfs(#[source] io::Error),
}

impl MountError {
    pub(super) fn hint(&self) -> Option<&'static str> {
        match self {
            Self::NoResolvConf(_) => Some("create an empty file: `touch /etc/resolv.conf`"),
            _ => None,
        }
    }
}

/// Prepares the calling process's mount namespace, which must be its own.
pub(super) fn prepare(names: &Names) -> Result<(), MountError> {
    prepare_with(names, None)
}

/// As [`prepare`]. If `files` are given, they replace the host's.
pub(super) fn prepare_with(names: &Names, files: Option<&ResolverFiles>) -> Result<(), MountError> {
    // Host unmounts propagate into the sandbox, so that it keeps no file system busy. Nothing
    // propagates back.
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)
        .map_err(|errno| MountError::Private(errno.into()))?;

    replace_sysfs().map_err(MountError::Sysfs)?;

    // Resolve symlinks: the target may be inside one of the staging directories.
    let target = fs::canonicalize(RESOLV_CONF).map_err(MountError::NoResolvConf)?;
    replace(&target, |hosts| {
        files.map_or_else(|| resolv_conf(hosts, names), ResolverFiles::resolv_conf)
    })?;
    if let Some((files, target)) = files.zip(fs::canonicalize(HOSTS).ok()) {
        place_file(&target, &files.hosts_file())
            .map_err(|source| MountError::Place { path: target, source })?;
    }

    // Mask the host's resolver sockets. The C library queries these Unix sockets before DNS, and a
    // network namespace does not isolate them.
    for socket in RESOLVERS.iter().map(Path::new).filter(|path| path.exists()) {
        mount_bind("/dev/null", socket)
            .map_err(|errno| MountError::Place { path: socket.to_owned(), source: errno.into() })?;
    }
    Ok(())
}

/// Adds the `--add-host` entries and the `addresses` of `hostname` to `/etc/hosts`. Call it after
/// [`prepare`].
///
/// # Errors
/// The file cannot be replaced, and there are `--add-host` entries. DNS resolves the host name too.
pub(super) fn add_hosts(
    names: &Names,
    hostname: &str,
    addresses: &[IpAddr],
) -> Result<(), MountError> {
    if names.hosts.is_empty() && addresses.is_empty() {
        return Ok(());
    }
    let target = fs::canonicalize(HOSTS).unwrap_or_else(|_| HOSTS.into());
    let replaced = replace(&target, |hosts| names.hosts_file(hostname, addresses, hosts));
    if names.hosts.is_empty() { Ok(()) } else { replaced }
}

/// Mounts a file over `target`. `own` derives its content from the host's file.
fn replace(target: &Path, own: impl FnOnce(&str) -> String) -> Result<(), MountError> {
    let place = |source| MountError::Place { path: target.into(), source };
    let mut hosts = Vec::new();
    let read = File::open(target).and_then(|file| file.take(HOSTS_LIMIT).read_to_end(&mut hosts));
    if read.map_err(place)? as u64 == HOSTS_LIMIT {
        return Err(place(io::ErrorKind::FileTooLarge.into()));
    }
    place_file(target, &own(&String::from_utf8_lossy(&hosts))).map_err(place)
}

/// Builds the sandbox's `resolv.conf` with the host's search domains and options. The last `search`
/// or `domain` line wins, and `options` lines accumulate (resolv.conf(5)). `ndots:0` overrides the
/// host's value, so that a service name is tried before any search domain is appended.
fn resolv_conf(hosts: &str, names: &Names) -> String {
    let (mut search, mut options) = (Vec::new(), vec!["ndots:0"]);
    for line in hosts.lines() {
        let mut words = line.split_ascii_whitespace();
        // glibc skips a line that is indented or has no value.
        if line.starts_with([' ', '\t']) || words.clone().count() < 2 {
            continue;
        }
        match words.next() {
            Some("search") => search = words.filter(|domain| *domain != ".").collect(),
            Some("domain") => search = words.take(1).collect(),
            Some("options") => options.extend(words.filter(|word| !word.starts_with("ndots:"))),
            _ => {}
        }
    }
    if !names.search.is_empty() {
        search = names.search.iter().map(String::as_str).filter(|domain| *domain != ".").collect();
    }
    // Later options override earlier ones.
    options.extend(names.options.iter().map(String::as_str));
    let search =
        if search.is_empty() { String::new() } else { format!("search {}\n", search.join(" ")) };
    format!("nameserver 127.0.0.11\n{search}options {}\n", options.join(" "))
}

/// Mounts a file with `content` over `target`. The file is on a tmpfs that is mounted nowhere else.
fn place_file(target: &Path, content: &str) -> io::Result<()> {
    let stage = staging_directory(target)?;
    mount("tmpfs", stage, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"mode=0755,size=32m")?;
    let file = stage.join("file");
    let placed = fs::write(&file, content)
        // Whatever the umask is, a command that drops its privileges must read the file.
        .and_then(|()| fs::set_permissions(&file, Permissions::from_mode(0o644)))
        .and_then(|()| Ok(mount_bind(&file, target)?));
    unmount(stage, UnmountFlags::DETACH)?;
    placed
}

/// Mounts a new sysfs on `/sys` and carries over the mounts below it, such as `/sys/fs/cgroup`.
///
/// A sysfs shows the interfaces of the network namespace in which it was mounted, so the inherited
/// one shows the host's.
fn replace_sysfs() -> io::Result<()> {
    if !Path::new("/sys/class/net").exists() {
        return Ok(());
    }
    let submounts = sysfs_submounts(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?));
    let mut flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    flags.set(MountFlags::RDONLY, statvfs(SYS)?.f_flag.contains(StatVfsMountFlags::RDONLY));
    let stage = staging_directory(Path::new(SYS))?;
    match mount("sysfs", stage, "sysfs", flags, None) {
        // The kernel refuses a new sysfs in a container that masks parts of `/sys`. The command
        // then runs with the inherited `/sys`.
        Err(Errno::PERM | Errno::ACCESS) => return Ok(()),
        mounted => mounted?,
    }
    for path in submounts {
        match mount_bind_recursive(Path::new(SYS).join(&path), stage.join(&path)) {
            // Skip a mount point that the new sysfs lacks. It belongs to one of the host's
            // interfaces.
            Err(Errno::NOENT) => {}
            bound => bound?,
        }
    }
    // In a user namespace the old mount can be locked. Then the new one covers it.
    let _ = unmount(SYS, UnmountFlags::DETACH);
    Ok(mount_move(stage, SYS)?)
}

/// The outermost mount points below `/sys`, relative to it (`proc_pid_mountinfo(5)`).
fn sysfs_submounts(mountinfo: &str) -> Vec<PathBuf> {
    let points = mountinfo.lines().filter_map(|line| line.split(' ').nth(4)?.strip_prefix("/sys/"));
    // Skip `devices/virtual/net`, where LXC mounts the host's interfaces.
    let points = points.map(PathBuf::from).filter(|path| !path.starts_with("devices/virtual/net"));
    let mut points: Vec<_> = points.collect();
    points.sort();
    points.dedup_by(|inner, outer| inner.starts_with(outer));
    points
}

/// A directory that can be mounted over briefly without hiding `target`.
fn staging_directory(target: &Path) -> io::Result<&'static Path> {
    let mut stages = STAGES.into_iter().map(Path::new);
    stages
        .find(|dir| dir.is_dir() && !target.starts_with(dir))
        .ok_or_else(|| io::Error::other(format!("none of {} exists", STAGES.join(", "))))
}

const SYS: &str = "/sys";
const RESOLV_CONF: &str = "/etc/resolv.conf";
const HOSTS: &str = "/etc/hosts";
/// A host's file must be smaller than this many bytes. Block lists in `/etc/hosts` have a few MiB.
const HOSTS_LIMIT: u64 = 16 << 20;
/// Directories that a file system may be mounted over for a moment.
const STAGES: [&str; 3] = ["/tmp", "/mnt", "/run"];
/// Sockets of nss-resolve and of nscd.
const RESOLVERS: [&str; 2] = ["/run/systemd/resolve/io.systemd.Resolve", "/run/nscd/socket"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_outermost_submounts_of_sysfs_are_listed() {
        let points = ["/sys", "/sys/fs/cgroup/cpu", "/sys/fs/cgroup", "/sys/fs/bpf", "/system/x"];
        let mountinfo = points.map(|point| format!("2 1 0:1 / {point} rw - tmpfs tmpfs rw\n"));
        assert_eq!(sysfs_submounts(&mountinfo.concat()), ["fs/bpf", "fs/cgroup"].map(Path::new));
    }

    #[test]
    fn resolv_conf_keeps_the_hosts_domains_and_options() {
        let resolv_conf = |hosts| resolv_conf(hosts, &Names::default());
        assert_eq!(
            resolv_conf("nameserver 192.0.2.1\n"),
            "nameserver 127.0.0.11\noptions ndots:0\n"
        );
        let hosts = "domain old\n# search no\nsearch corp.example lab.example\nnameserver 192.0.2.1\noptions ndots:5 edns0\noptions timeout:1\n";
        let expected = "nameserver 127.0.0.11\nsearch corp.example lab.example\noptions ndots:0 edns0 timeout:1\n";
        assert_eq!(resolv_conf(hosts), expected);
        assert!(resolv_conf("search lan\nsearch \ndomain\n search no\n").contains("search lan\n"));
        assert_eq!(resolv_conf("search .\n"), "nameserver 127.0.0.11\noptions ndots:0\n");
    }
}
