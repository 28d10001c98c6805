//! Leases of ephemeral workers (`overlayd join --ephemeral`), for hosts under an autoscaler.
//!
//! A worker stops its endpoints when no manager has responded for the length of its lease. The
//! manager with the lowest node ID removes the worker only after at least 110% of the lease, so the
//! worker has stopped using its addresses before they are reused.
//!
//! No node is removed while a manager is unreachable, because the node may be in that manager's
//! partition. A node is also kept if only its agent is down, because its workloads still run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::Failure;
use codes::ErrorCode;
use gossip::{Body as _, ClusterState, Lease, MemberState, Members, NodeId, Role};
use tracing::{info, warn};

use super::shutdown;
use crate::cluster::joined::Joined;
use crate::cluster::reachability::{self, HostStatus};
use crate::state::Agent;

/// Gives this node a lease.
///
/// # Errors
/// The duration is out of range, or the write fails.
pub(crate) async fn take(joined: &Joined, seconds: u64) -> Result<(), Failure> {
    let seconds = u32::try_from(seconds).ok().filter(|seconds| Lease::SECONDS.contains(seconds));
    let seconds = seconds.ok_or_else(|| {
        let from = Lease::SECONDS.start();
        let to = Lease::SECONDS.end() / 86_400;
        Failure::bad_request(
            ErrorCode::BadRequest,
            format!("a lease must last between {from} s and {to} d"),
        )
    })?;
    joined.write(vec![Lease { seconds }.draft()]).await.map(drop)
}

/// Enforces lease expiry for the life of a membership.
pub(crate) async fn run(agent: Arc<Agent>, joined: Arc<Joined>) -> anyhow::Result<()> {
    let mut silences = UnreachableSince::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let state = joined.state();
        let members = joined.members();
        let goes_on = |node| reachability::host(&joined, node) == HostStatus::AgentLost;
        for node in silences.over(Instant::now(), silent(joined.id, &state, &members, goes_on)) {
            if node == joined.id {
                let seconds = state.nodes.get(&node).and_then(|node| node.lease);
                let seconds = seconds.unwrap_or_default();
                let by = format!("its lease: no manager responded for {seconds} s");
                return shutdown::handle_removal(agent, joined, by).await;
            }
            info!(node = %state.node_name(node), "removing a node whose lease has expired");
            if let Err(error) = joined.gossip.remove(node).await {
                warn!(%error, "cannot remove a node whose lease has expired");
            }
        }
    }
}

/// The nodes whose leases are running out, as node `this` sees them, each with the time after which
/// its lease expires.
fn silent(
    this: NodeId,
    state: &ClusterState,
    members: &Members,
    goes_on: impl Fn(NodeId) -> bool,
) -> BTreeMap<NodeId, Duration> {
    let answers = |id: &NodeId| {
        *id == this || members.0.get(id).is_some_and(|member| member.state == MemberState::Alive)
    };
    let leased = state.nodes.values().filter(|node| node.role == Role::Worker);
    let leased = leased.filter_map(|node| Some((node.id, node.lease?)));
    let leased = leased.map(|(id, seconds)| (id, Duration::from_secs(seconds.into())));
    let managers: Vec<_> = state.managers().map(|node| node.id).collect();
    if !managers.contains(&this) {
        return leased.filter(|(id, _)| *id == this && !managers.iter().any(answers)).collect();
    }
    if managers.first() != Some(&this) || !managers.iter().all(answers) {
        return BTreeMap::new();
    }
    let silent = leased.filter(|(id, _)| !answers(id) && !goes_on(*id));
    silent.map(|(id, lease)| (id, lease + lease / 10 + 2 * CHECK_INTERVAL)).collect()
}

/// When the lease timer of each node started.
#[derive(Default)]
struct UnreachableSince(BTreeMap<NodeId, Instant>);

impl UnreachableSince {
    /// Updates the timers to the nodes in `silent`, and returns those that have expired.
    fn over(&mut self, now: Instant, silent: BTreeMap<NodeId, Duration>) -> Vec<NodeId> {
        self.0.retain(|node, _| silent.contains_key(node));
        let is_over = |(node, may): (NodeId, Duration)| {
            let since = *self.0.entry(node).or_insert(now);
            (now.duration_since(since) >= may).then_some(node)
        };
        silent.into_iter().filter_map(is_over).collect()
    }
}

/// The interval between lease checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::{Cluster, member};

    /// The indexes of the nodes that `silent` returns on node `this`, in a cluster of two managers
    /// and two workers with leases.
    fn seen(this: usize, alive: [bool; 4], goes_on: bool) -> Vec<usize> {
        let mut cluster = Cluster::new(4);
        let ids: Vec<_> = (0..4).map(|n| cluster.node(n)).collect();
        for (n, id) in ids.iter().enumerate() {
            let node = cluster.state.nodes.get_mut(id).expect("a member");
            node.role = if n < 2 { Role::Manager } else { Role::Worker };
            node.lease = Some(60);
        }
        let member = |alive| member(if alive { MemberState::Alive } else { MemberState::Down });
        let members = (0..4).filter(|n| *n != this).map(|n| (ids[n], member(alive[n])));
        let members = Members(members.collect());
        let silent = silent(ids[this], &cluster.state, &members, |_| goes_on);
        let found = silent.keys().map(|id| ids.iter().position(|other| other == id));
        found.collect::<Option<_>>().expect("members")
    }

    #[test]
    fn a_lease_expires_on_the_worker_and_on_its_manager() {
        assert_eq!(seen(2, [false, false, true, true], false), [2]);
        assert_eq!(seen(2, [false, true, true, false], false), [0_usize; 0], "one is enough");
        assert_eq!(seen(0, [true, true, false, true], false), [2]);
        assert_eq!(seen(1, [true, true, false, true], false), [0_usize; 0], "one of them does it");
    }

    #[test]
    fn a_node_that_may_still_run_workloads_is_not_removed() {
        assert_eq!(seen(0, [true, false, false, true], false), [0_usize; 0], "a manager is away");
        assert_eq!(seen(0, [true, true, false, true], true), [0_usize; 0], "its agent is");
    }

    #[test]
    fn the_lease_timer_restarts_after_a_response() {
        let (node, lease) = (NodeId::from_bytes([1; 16]), Duration::from_secs(60));
        let (start, mut silences) = (Instant::now(), UnreachableSince::default());
        let mut at = |seconds, silent: bool| {
            let silent = silent.then_some((node, lease)).into_iter().collect();
            silences.over(start + Duration::from_secs(seconds), silent)
        };
        assert!(at(0, true).is_empty() && at(59, true).is_empty());
        assert!(at(60, false).is_empty() && at(61, true).is_empty() && at(120, true).is_empty());
        assert_eq!(at(121, true), [node]);
    }
}
