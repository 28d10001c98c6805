//! Waits until the other hosts act on this node's records. A rolling update does so before it
//! drains a backend, before it stops it, and before it starts a restricted container.

use std::time::{Duration, Instant};

use api::compose::{IN_FLIGHT_DELAY, reload_delay};
use api::error::Failure;
use desired::discovery::SnapshotCache;
use gossip::{MemberState, NodeId};
use requests::names::find_node;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use types::swarm_api::TRAEFIK_POLL_INTERVAL;

use crate::cluster::joined::Joined;
use crate::cluster::rpc::{Call, fan_out};
use crate::state::Agent;

/// Runs [`catch_up`] on another node.
pub(crate) const CATCH_UP: Call<Scope, bool> = Call::new("catch_up").within(TIMEOUT);

/// The parts of a host that must reflect the records.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Scope {
    Kernel,
    /// The kernel, the discovery sockets, and the proxies that read them.
    Proxies,
    /// The kernel, with no failed step. Every agent knows it from protocol level 7.
    InSync,
}

/// Returns the names of the members that have not caught up in time, except those that are down.
///
/// # Errors
/// The host is not a member.
pub(crate) async fn of_cluster(agent: &Agent) -> Result<Vec<String>, Failure> {
    let joined = agent.joined()?;
    let state = joined.state();
    let members = joined.members();
    let is_up = |id: &NodeId| {
        let state = members.0.get(id).map(|member| member.state);
        *id == joined.id || matches!(state, Some(MemberState::Alive | MemberState::Suspect))
    };
    let nodes: Vec<NodeId> = state.nodes.keys().copied().filter(is_up).collect();
    Ok(lagging(agent, &joined, nodes, Scope::Proxies).await)
}

/// Returns the names of the `nodes` that have not caught up in time.
pub(crate) async fn lagging(
    agent: &Agent,
    joined: &Joined,
    nodes: Vec<NodeId>,
    scope: Scope,
) -> Vec<String> {
    let ask = |node| ask(agent, joined, node, scope);
    let (is_current, _) = fan_out(joined, nodes.clone(), TIMEOUT, ask).await;
    joined.state().node_names(nodes.into_iter().filter(|node| is_current.get(node) != Some(&true)))
}

/// Why an agent waits for the proxies.
#[derive(Clone, Copy)]
pub(crate) enum Occasion {
    /// A container is about to stop.
    Drain,
    /// The host is shutting down, so the whole wait must fit into the shutdown's timeout.
    Shutdown,
}

/// Waits, for a limited time, until the proxies of all hosts use this node's records.
///
/// # Errors
/// The host is not a member.
pub(crate) async fn await_proxies(agent: &Agent, occasion: Occasion) -> Result<(), Failure> {
    let may_poll = has_swarm_reader(&*agent.joined()?);
    repeat_rounds(|| of_cluster(agent), may_poll, occasion).await
}

/// Waits for the proxies' read, and then for their reload. `round` returns the hosts that lag.
async fn repeat_rounds<F: Future<Output = Result<Vec<String>, Failure>>>(
    round: impl Fn() -> F,
    may_poll: bool,
    occasion: Occasion,
) -> Result<(), Failure> {
    let began = tokio::time::Instant::now();
    // One round is shorter than the interval of a proxy that polls.
    while !round().await?.is_empty() && may_poll && began.elapsed() <= TRAEFIK_POLL_INTERVAL {
        sleep(BETWEEN_ROUNDS).await;
    }
    let last_round = match occasion {
        Occasion::Drain => began.elapsed() + LAST_ROUND,
        Occasion::Shutdown => LAST_ROUND,
    };
    sleep(reload_delay(began.elapsed())).await;
    // These rounds wait for a reload that is slow, or that Traefik has postponed.
    while !round().await?.is_empty() && began.elapsed() <= last_round {
        sleep(BETWEEN_ROUNDS).await;
    }
    sleep(IN_FLIGHT_DELAY).await;
    Ok(())
}

/// Whether any service mounts the Swarm socket.
pub(crate) fn has_swarm_reader(joined: &Joined) -> bool {
    joined.state().deployments.values().any(|record| record.mounts_swarm_socket)
}

/// Returns whether one member's kernel has caught up in time. A member that does not respond has
/// not.
///
/// # Errors
/// The host is not a member, or `name` is not a node.
pub(crate) async fn of_node(agent: &Agent, name: &str) -> Result<bool, Failure> {
    let joined = agent.joined()?;
    let node = find_node(&joined.state(), name)?;
    Ok(ask(agent, &joined, node, Scope::Kernel).await.unwrap_or(false))
}

async fn ask(agent: &Agent, joined: &Joined, node: NodeId, scope: Scope) -> Result<bool, Failure> {
    if node == joined.id {
        Ok(catch_up(agent, joined, node, scope).await)
    } else {
        CATCH_UP.ask(joined, node, &scope).await
    }
}

/// Waits until this host reflects the records that `caller` has now. Returns whether that happened
/// in time. Equal records are not required, because a busy cluster may never have them.
pub(crate) async fn catch_up(agent: &Agent, joined: &Joined, caller: NodeId, scope: Scope) -> bool {
    let caught_up = async {
        if caller != joined.id {
            joined.gossip.caught_up_with(caller, Some(Instant::now())).await;
        }
        agent.dataplane.reconcile.settled(Duration::MAX).await;
        match scope {
            Scope::Kernel => return,
            Scope::InSync => {
                let mut passes = agent.dataplane.reconcile.statuses();
                return drop(passes.wait_for(|status| status.in_sync).await);
            }
            Scope::Proxies => {}
        }
        let mut cache = SnapshotCache::default();
        while !is_published(agent, &mut cache) {
            sleep(POLL).await;
        }
        while keeper::client::has_stale_proxy(agent.run_dir()).await {
            sleep(POLL).await;
        }
    };
    let waited = agent.lifetime.api_closing.run_until_cancelled(timeout(MAX_WAIT, caught_up)).await;
    matches!(waited, Some(Ok(())))
}

/// Whether the keeper has the snapshot of the reconciler's current inputs.
fn is_published(agent: &Agent, cache: &mut SnapshotCache) -> bool {
    let target = agent.dataplane.reconcile.targets().borrow().clone();
    let published = agent.keeper.status.borrow().discovery.clone();
    target.is_none_or(|target| cache.compute(&target.inputs) == published)
}

/// The longest wait on each host.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// When a failed round is no longer repeated. It counts from the proxies' read, or from the start
/// of a shutdown's wait.
const LAST_ROUND: Duration = Duration::from_secs(20);
const BETWEEN_ROUNDS: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = MAX_WAIT.saturating_mul(2);

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_shutdown_cuts_short_a_slow_reload_after_a_late_poll() {
        let reloaded_after = TRAEFIK_POLL_INTERVAL + Duration::from_secs(15);
        for (occasion, is_awaited) in [(Occasion::Drain, true), (Occasion::Shutdown, false)] {
            let began = tokio::time::Instant::now();
            let has_reloaded = || began.elapsed() >= reloaded_after;
            let round =
                || ready(Ok(if has_reloaded() { Vec::new() } else { vec!["h1".to_owned()] }));
            repeat_rounds(round, true, occasion).await.expect("no round fails");
            assert_eq!(has_reloaded(), is_awaited);
        }
    }
}
