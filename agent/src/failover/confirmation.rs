//! Makes sure that a recreation acts on current records. A deployment that has seen a replica missing
//! creates another one, and the two must not share a volume.

use std::time::{Duration, Instant};

use anyhow::ensure;
use failover::Container;
use futures_util::future::join_all;
use gossip::{MemberState, NodeId};
use tokio::time::timeout;

use crate::cluster::joined::Joined;
use crate::storage::project_lock::ProjectLock;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Locks the container's project, and then fetches the records that the last command has written.
/// `has_met_peer` says whether any peer has responded since the agent's start.
pub(super) async fn lock_and_confirm(
    joined: &Joined,
    container: &Container,
    has_met_peer: bool,
) -> anyhow::Result<ProjectLock> {
    let project = container.labels.get(api::compose::PROJECT).map_or("", String::as_str);
    let lock = ProjectLock::take(joined.id, project)?;

    let now = Some(Instant::now());
    let peers = informed_peers(joined, has_met_peer)?.into_iter();
    let fetches = peers.map(|peer| timeout(TIMEOUT, joined.gossip.caught_up_with(peer, now)));
    let fetched = join_all(fetches).await;
    // A standby has no data, so one unreachable manager must not end its failover.
    let is_confirmed = fetched.iter().all(Result::is_ok)
        || container.is_standby() && fetched.iter().any(Result::is_ok);
    ensure!(is_confirmed, "a peer has not confirmed the records");
    Ok(lock)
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
