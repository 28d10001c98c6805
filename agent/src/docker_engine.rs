//! A client of this host's Docker Engine API, and the agent's state about Docker. `docker_plugin`
//! handles the calls that Docker makes.

mod containers;
mod exec;
pub(crate) mod hosts_file;
mod identity;
pub(crate) mod raw;
mod requester;
mod startup;
mod state;
pub(crate) mod summary;
mod suspect;
mod withdraw;

use std::os::unix::net::UnixStream;
use std::path::Path;

use bollard::Docker;
use keeper::process::{Process, ProcessExt};

pub(crate) use containers::{
    HAS_CONTAINERS, has_containers, name_projects, networks_with_restarts, nowhere_else,
};
pub(crate) use exec::Container;
pub(crate) use identity::{IDENTIFY, identify, identify_on};
pub(crate) use requester::{Requesters, is_ruled_out};
pub(crate) use startup::Startup;
pub(crate) use state::{ContainerInfo, Containers, DockerState, DockerStatus};
pub(crate) use suspect::Suspect;
pub use withdraw::withdraw;

/// Whether Docker seems to run. This check does not connect: with socket activation, a connection
/// would start Docker, even right after an operator stopped it.
pub(crate) fn may_connect(socket: &Path) -> bool {
    let by_systemd = || Path::new("/run/systemd/system").exists();
    socket.exists() && (!by_systemd() || pid_by_name("dockerd").is_some())
}

/// Whether Docker accepts connections on the socket.
pub(crate) fn is_up(socket: &Path) -> bool {
    may_connect(socket) && UnixStream::connect(socket).is_ok()
}

/// The process of the daemon. With socket activation the peer is systemd, so the daemon is then
/// found by name.
pub(crate) async fn daemon(socket: &Path) -> Option<Process> {
    let listener = tokio::net::UnixStream::connect(socket).await.ok()?.peer_cred().ok()?.pid()?;
    let pid = match listener {
        1 => pid_by_name("dockerd")?,
        pid => u32::try_from(pid).ok()?,
    };
    Process::from_pid(pid).ok()
}

/// A process of this name (`/proc/PID/comm`, 15 characters), if one runs.
fn pid_by_name(name: &str) -> Option<u32> {
    std::fs::read_dir("/proc").into_iter().flatten().flatten().find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let comm = std::fs::read_to_string(entry.path().join("comm")).ok()?;
        (comm.trim_end() == name).then_some(pid)
    })
}

/// Connects and negotiates the API version.
///
/// # Errors
/// Docker does not respond.
pub(crate) async fn connect(socket: &Path) -> Result<Docker, bollard::errors::Error> {
    let socket = socket.to_string_lossy();
    let docker = Docker::connect_with_unix(&socket, TIMEOUT_SECONDS, bollard::API_DEFAULT_VERSION)?;
    docker.negotiate_version().await
}

/// The timeout of a Docker API request.
const TIMEOUT_SECONDS: u64 = 60;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_found_by_its_name() {
        let own = std::fs::read_to_string("/proc/self/comm").expect("Linux");
        assert!(pid_by_name(own.trim_end()).is_some());
        assert_eq!(pid_by_name("no such process"), None, "longer than any name");
    }
}
