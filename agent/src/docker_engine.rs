//! The Docker daemon of this host: how it is reached, and what it has said.

mod containers;
mod exec;
mod state;
mod withdraw;

use std::os::unix::net::UnixStream;
use std::path::Path;

use bollard::Docker;
use keeper::process::Process;

pub(crate) use containers::{HAS_CONTAINERS, has_containers, name_projects, nowhere_else};
pub(crate) use exec::Container;
pub(crate) use state::{ContainerInfo, Containers, DockerProblem, DockerState, DockerStatus};
pub use withdraw::withdraw;

/// Whether Docker seems to run. Where systemd holds its socket, connecting would start it, also when somebody has just stopped it.
pub(crate) fn may_connect(socket: &Path) -> bool {
    let by_systemd = || Path::new("/run/systemd/system").exists();
    socket.exists() && (!by_systemd() || called("dockerd").is_some())
}

/// Whether Docker answers there.
pub(crate) fn is_up(socket: &Path) -> bool {
    may_connect(socket) && UnixStream::connect(socket).is_ok()
}

/// The daemon that answers there. Where systemd has its socket, that is who seems to.
pub(crate) async fn daemon(socket: &Path) -> Option<Process> {
    let listener = tokio::net::UnixStream::connect(socket).await.ok()?.peer_cred().ok()?.pid()?;
    let pid = match listener {
        1 => called("dockerd")?,
        pid => u32::try_from(pid).ok()?,
    };
    Process::of(pid).ok()
}

/// A process of this name (`/proc/PID/comm`, 15 characters), if one runs.
fn called(name: &str) -> Option<u32> {
    std::fs::read_dir("/proc").into_iter().flatten().flatten().find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let comm = std::fs::read_to_string(entry.path().join("comm")).ok()?;
        (comm.trim_end() == name).then_some(pid)
    })
}

/// A connection to it, in words that both know.
///
/// # Errors
/// It does not answer.
pub(crate) async fn connect(socket: &Path) -> Result<Docker, bollard::errors::Error> {
    let socket = socket.to_string_lossy();
    let docker = Docker::connect_with_unix(&socket, TIMEOUT_SECONDS, bollard::API_DEFAULT_VERSION)?;
    docker.negotiate_version().await
}

/// Seconds that Docker may take for an answer.
const TIMEOUT_SECONDS: u64 = 60;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_found_by_its_name() {
        let own = std::fs::read_to_string("/proc/self/comm").expect("Linux");
        assert!(called(own.trim_end()).is_some());
        assert_eq!(called("no such process"), None, "longer than any name");
    }
}
