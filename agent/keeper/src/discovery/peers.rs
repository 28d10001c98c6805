//! Shares a socket's connections and processor time fairly: first among containers, and then among
//! the processes of each. A container therefore gains nothing by forking.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::task::yield_now;

use super::followers::ReadPosition;
use crate::file_id::FileId;

/// The process at the other end of a connection. Processes that the keeper cannot see count as one.
#[derive(Clone, Default)]
pub(super) struct Peer {
    /// The PID namespace.
    container: Option<FileId>,
    pid: Option<i32>,
    /// The ID that the container engine gave its container.
    pub(super) container_id: Option<Arc<str>>,
    /// The process ID, if the process is Traefik itself and no socket proxy.
    pub(super) traefik_pid: Option<i32>,
    /// Whether the process has listed the configs since `/info` last reported an inactive Swarm.
    /// caddy-docker-proxy does so before it lists the containers, and only if it will list the
    /// services too.
    pub(super) reads_services: Arc<AtomicBool>,
    container_queue: Arc<Mutex<()>>,
    process_queue: Arc<Mutex<()>>,
    pub(super) position: ReadPosition,
}

impl Peer {
    /// Identifies a new connection's peer, given the peers of the open connections.
    pub(super) fn identify<'a>(
        stream: &UnixStream,
        others: impl Iterator<Item = &'a Self>,
    ) -> Self {
        let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
        let container = pid.and_then(|pid| FileId::of(format!("/proc/{pid}/ns/pid").as_ref()).ok());
        let mut peer = Self { container, pid, ..Self::default() };
        for other in others.filter(|other| other.container == container) {
            if other.pid == pid {
                return other.clone();
            }
            peer.container_queue = other.container_queue.clone();
        }
        let mounts = pid.and_then(|pid| File::open(format!("/proc/{pid}/mountinfo")).ok());
        peer.container_id = mounts.and_then(container_id);
        peer.traefik_pid = pid.filter(|pid| {
            fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name.starts_with(b"traefik"))
        });
        peer
    }

    /// Waits until the other peers have had a turn. Call it before each bounded piece of work.
    pub(super) async fn turn(&self) {
        let _process = self.process_queue.lock().await;
        let _container = self.container_queue.lock().await;
        yield_now().await;
    }
}

/// Finds a container's ID in its table of mounts. Docker and Podman mount `/etc/hostname` and its
/// neighbours from a directory that has the ID as its name.
fn container_id(mounts: impl Read) -> Option<Arc<str>> {
    let is_id = |part: &&str| part.len() == 64 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    BufReader::new(mounts.take(MAX_MOUNTS_BYTES)).split(b'\n').map_while(Result::ok).find_map(
        |line| {
            let mut fields = str::from_utf8(&line).ok()?.split(' ').skip(3);
            let source = fields.next()?;
            let target = fields.next()?;
            let is_own = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"].contains(&target);
            source.rsplit('/').find(is_id).filter(|_| is_own).map(Arc::from)
        },
    )
}

const MAX_MOUNTS_BYTES: u64 = 256 << 10;

/// Chooses the connection to close when there are too many. It is the first one of the process with
/// the most connections, in the container with the most.
pub(super) fn eviction_candidate<'a>(
    peers: impl Iterator<Item = &'a Peer> + Clone,
) -> Option<usize> {
    let mut containers = BTreeMap::new();
    let mut processes = BTreeMap::new();
    for peer in peers.clone() {
        *containers.entry(peer.container).or_insert(0) += 1;
        *processes.entry(peer.pid).or_insert(0) += 1;
    }
    let load = |peer: &Peer| Reverse((containers[&peer.container], processes[&peer.pid]));
    peers.enumerate().min_by_key(|(_, peer)| load(peer)).map(|(index, _)| index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_in_etc_identify_a_container() {
        let (own, other) = ("a".repeat(64), "b".repeat(64));
        let foreign = format!("1 0 8:1 /containers/{other}/hosts /mnt rw - ext4 /dev/sda rw\n");
        assert_eq!(container_id(foreign.as_bytes()), None);
        for source in [format!("/containers/{own}/hosts"), format!("/{own}/userdata/hosts")] {
            let mounts = format!("{foreign}2 0 8:1 {source} /etc/hosts rw - ext4 /dev/sda rw\n");
            assert_eq!(container_id(mounts.as_bytes()).as_deref(), Some(&*own));
        }
    }

    #[test]
    fn the_greediest_container_loses_a_connection_even_if_it_forks() {
        let peer = |container, pid| Peer { container, pid: Some(pid), ..Peer::default() };
        let proxy = [1, 1].map(|pid| peer(Some(FileId::default()), pid));
        let victim = |pids: [i32; 3]| {
            eviction_candidate(proxy.iter().chain(&pids.map(|pid| peer(None, pid))))
        };
        assert_eq!(victim([2, 3, 4]), Some(2));
        assert_eq!(victim([2, 3, 3]), Some(3));
    }
}
