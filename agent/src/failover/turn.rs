//! Keeps recreations and renames apart from deployments. A deployment that has seen a replica missing
//! creates another one, and the two must not share a volume.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use failover::Container;
use futures_util::future::join_all;
use gossip::{MemberState, NodeId};
use rustix::fs::{Mode, OFlags};
use tokio::time::timeout;

use crate::cluster::joined::Joined;

/// While it exists, no command changes the project on this host. One that starts waits for it.
pub(crate) struct Turn {
    _lock: File,
}

impl Turn {
    /// Takes the lock of a project, or fails if a command has it.
    pub(crate) fn lock(joined: &Joined, project: &str) -> anyhow::Result<Self> {
        api::names::check_project_name(project)?;
        let path = format!("{}.busy", api::compose::lock_prefix(&joined.id.to_string(), project));
        Ok(Self { _lock: lock_either(&path, &path.replacen("/tmp", "/dev/shm", 1))? })
    }

    /// Takes the lock, and then fetches the records that the last command has written.
    /// `has_met_peer` says whether any peer has responded since the agent's start.
    pub(super) async fn take(
        joined: &Joined,
        container: &Container,
        has_met_peer: bool,
    ) -> anyhow::Result<Self> {
        let project = container.labels.get(api::compose::PROJECT).map_or("", String::as_str);
        let turn = Self::lock(joined, project)?;

        let now = Some(Instant::now());
        let peers = informed_peers(joined, has_met_peer)?.into_iter();
        let fetches = peers.map(|peer| timeout(TIMEOUT, joined.gossip.caught_up_with(peer, now)));
        let fetched = join_all(fetches).await;
        // A standby has no data, so one unreachable manager must not end its failover.
        let is_confirmed = fetched.iter().all(Result::is_ok)
            || container.is_standby() && fetched.iter().any(Result::is_ok);
        ensure!(is_confirmed, "a peer has not confirmed the records");
        Ok(turn)
    }
}

/// Locks the directory on the disk, or the one in memory if the disk is full. A command does the
/// same, so the other one must be free.
fn lock_either(on_disk: &str, in_memory: &str) -> anyhow::Result<File> {
    let (lock, other) = match create(on_disk) {
        Ok(lock) => (lock, in_memory),
        Err(_) => (create(in_memory)?, on_disk),
    };
    let is_free =
        lock.try_lock().is_ok() && open(other).ok().is_none_or(|other| other.try_lock().is_ok());
    ensure!(is_free, "a command is changing its project");
    Ok(lock)
}

fn create(path: &str) -> anyhow::Result<File> {
    let is_new = fs::create_dir(path).is_ok();
    let directory = open(path).with_context(|| format!("cannot open {path}"))?;
    if is_new {
        directory.set_permissions(Permissions::from_mode(0o755))?;
    }
    Ok(directory)
}

/// Opens a directory at a path that any user can create.
fn open(path: &str) -> std::io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// The live managers, or else one live peer. A failover must also work if there is none.
fn informed_peers(joined: &Joined, has_met_peer: bool) -> anyhow::Result<Vec<NodeId>> {
    const UNCONFIRMED: &str = "no peer has confirmed this host's records yet";
    ensure!(!joined.is_alone(), UNCONFIRMED);
    let state = joined.state();
    let members = joined.members();
    let mut peers: Vec<_> = state.managers().map(|manager| manager.id).collect();
    if peers == [joined.id] {
        return Ok(Vec::new());
    }
    ensure!(has_met_peer, UNCONFIRMED);
    let may_respond = |peer: &NodeId| {
        *peer != joined.id
            && members.0.get(peer).is_some_and(|member| member.state != MemberState::Down)
    };
    peers.retain(may_respond);
    if peers.is_empty() {
        peers.extend(state.nodes.keys().copied().find(may_respond));
    }
    Ok(peers)
}

const TIMEOUT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_in_memory_still_excludes_others_once_the_disk_has_space() {
        let root = tempfile::TempDir::with_prefix("ovt-turn-").expect("it works");
        let path = |name: &str| format!("{}/{name}", root.path().display());
        let take = || lock_either(&path("disk/lock"), &path("memory"));
        let held = take().expect("it works");
        assert!(take().is_err());
        fs::create_dir(path("disk")).expect("it works");
        assert!(take().is_err());
        held.unlock().expect("it works");
        assert!(take().is_ok());
    }
}
