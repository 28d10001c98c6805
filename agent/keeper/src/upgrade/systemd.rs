//! Makes a successor the main process of its predecessor's systemd unit. The unit file needs no
//! setting for it.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::{env, fs, process};

use rustix::cmsg_space;
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, UCred, sendmsg};
use rustix::process::{Pid, getgid, getuid};

use super::predecessor::Predecessor;

/// Moves this process to the predecessor's cgroups. If it stayed in the agent's cgroup, it would be
/// killed when the agent stops.
pub(crate) fn join_cgroup(predecessor: &Predecessor) -> io::Result<()> {
    let ours = fs::read_to_string("/proc/self/cgroup")?;
    let theirs = fs::read_to_string(predecessor.proc("cgroup"))?;
    let is_hybrid = Path::new(CGROUPS).join("unified/cgroup.procs").exists();
    for line in theirs.lines().filter(|line| ours.lines().all(|own| own != *line)) {
        let directory = cgroup_directory(line, is_hybrid).ok_or(io::ErrorKind::InvalidData)?;
        fs::write(directory.join("cgroup.procs"), process::id().to_string())?;
    }
    Ok(())
}

/// Where systemd mounts the cgroup that a line of `/proc/PID/cgroup` names.
fn cgroup_directory(line: &str, is_hybrid: bool) -> Option<PathBuf> {
    let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
    let hierarchy = match controllers {
        "" if is_hybrid => "unified",
        controllers => controllers.trim_start_matches("name="),
    };
    Some(Path::new(CGROUPS).join(hierarchy).join(path))
}

/// Tells systemd, if it runs the predecessor, that this process is the unit's main process now.
///
/// `Type=notify` accepts messages only from the current main process, so the message carries the
/// predecessor's pid, as with `sd_pid_notify(3)`. That needs `CAP_SYS_ADMIN`.
pub(crate) fn become_main_process(predecessor: &Predecessor) -> io::Result<()> {
    let Some(name) = env::var_os(NOTIFY_SOCKET) else { return Ok(()) };
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    let pid = i32::try_from(predecessor.process.pid).ok().and_then(Pid::from_raw);
    let sender = UCred { pid: pid.ok_or(Errno::SRCH)?, uid: getuid(), gid: getgid() };
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmCredentials(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmCredentials(sender)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let message = format!("MAINPID={}", process::id());
    sendmsg(&socket, &[IoSlice::new(message.as_bytes())], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// The variable by which systemd passes its notification socket to a service.
pub(crate) const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
const CGROUPS: &str = "/sys/fs/cgroup";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroups_are_found_in_unified_hybrid_and_legacy_layouts() {
        for (line, is_hybrid, expected) in [
            ("0::/system.slice/k.service", false, "system.slice/k.service"),
            ("0::/system.slice/k.service", true, "unified/system.slice/k.service"),
            ("1:name=systemd:/system.slice/k.service", true, "systemd/system.slice/k.service"),
            ("4:cpu,cpuacct:/system.slice", false, "cpu,cpuacct/system.slice"),
        ] {
            assert_eq!(cgroup_directory(line, is_hybrid), Some(Path::new(CGROUPS).join(expected)));
        }
    }
}
