//! Delays a request for a taken name until it is known whether the holder's host has failed.
//!
//! DNS drops a name as soon as the tunnel probes fail, but the name is released only when SWIM
//! suspects the host too. Each host also detects a failure at its own time. A request in between
//! must wait, and must not claim the name yet: managers grant only a claim that is later than the
//! holder's last sign of life.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use gossip::{NetworkId, NodeId};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::validate::named;
use crate::cluster::joined::Joined;
use crate::cluster::reachability::{HostStatus, host};
use crate::runtime::progress::POLL_INTERVAL;
use crate::state::Agent;

/// Waits until all hosts with an endpoint called `name` are lost, or one of them proves to be
/// alive. After a timeout, the name is still taken.
pub(super) async fn wait_for_verdict(
    agent: &Agent,
    joined: &Joined,
    network: NetworkId,
    name: &str,
) {
    let holders: BTreeSet<_> =
        named(&joined.state(), network, name).map(|endpoint| endpoint.node).collect();
    if holders.contains(&joined.id) {
        return;
    }
    let verdicts = async {
        for node in holders {
            if !has_failed(agent, joined, network, node).await {
                break;
            }
        }
    };
    agent.lifetime.api_closing.run_until_cancelled(timeout(MAX_WAIT, verdicts)).await;
}

/// Waits until `node` is lost, or has responded and is reachable on the network.
async fn has_failed(agent: &Agent, joined: &Joined, network: NetworkId, node: NodeId) -> bool {
    let is_lost = || host(joined, node) == HostStatus::Lost;
    let is_reachable = || !agent.backends.unreachable.borrow().has_node(node, network);
    let begun = Instant::now();
    let survives_probes =
        || begun.elapsed() >= PROBE_TIMEOUT && host(joined, node) == HostStatus::AgentLost;
    let alive = async {
        tokio::select! {
            // cancel-safe: both only wait
            () = joined.gossip.caught_up_with(node, Some(begun)) => {}
            () = until(survives_probes) => {}
        }
        if !is_reachable() {
            let peer = joined.state().node_name(node);
            info!(%peer, "a requested name is held by an unreachable peer; waiting for it to fail or recover");
            until(is_reachable).await;
        }
    };
    tokio::select! {
        biased;
        // cancel-safe: both only wait
        () = until(is_lost) => true,
        () = alive => false,
    }
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL).await;
    }
}

/// How long tunnel probes take to detect a failed host.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Long enough for SWIM to declare a host down. A host that shares no network with it has no other
/// evidence.
const MAX_WAIT: Duration = Duration::from_secs(20);
