//! Delays a new endpoint until this host knows which peers respond on its network.
//!
//! A host probes only the peers that it shares a network with. Without this wait, the first
//! requests of its first endpoint would come before the first probe results.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::{EndpointId, NetworkId};
use keeper::client::KeeperStatus;
use tokio::time::timeout;
use tracing::warn;

use crate::state::Agent;

/// The networks that have their first probe results.
pub(crate) fn probed_networks(agent: &Agent) -> BTreeSet<NetworkId> {
    agent.joined().map(|joined| joined.probes.borrow().settled.clone()).unwrap_or_default()
}

/// Waits until the load balancer and DNS reflect the first probe results for an endpoint's network.
/// A timeout is not an error: the endpoint works with the peers that have responded.
///
/// `probed` is [`probed_networks`] from before the reconcile pass that programmed the endpoint.
/// That pass has applied the results for those networks, so they need no further pass.
///
/// The caller must hold no lock: a blocked tunnel would delay the endpoint's removal by seconds.
pub(crate) async fn wait_for_probes(agent: &Agent, id: EndpointId, probed: &BTreeSet<NetworkId>) {
    if timeout(MAX_WAIT, applied(agent, id, probed)).await.is_err() {
        warn!(endpoint = %id.short(), "timed out waiting for the first probes of the endpoint's network");
    }
}

/// Waits until the first probe results are applied. Returns `None` if there is nothing to wait for.
async fn applied(agent: &Agent, id: EndpointId, probed: &BTreeSet<NetworkId>) -> Option<()> {
    let joined = agent.joined().ok()?;
    let state = joined.state();
    let network = state.networks.get(&state.endpoints.get(&id)?.body.network);
    let network = network.filter(|network| !network.body.is_physical())?.id;
    if !probed.contains(&network) || !joined.probes.borrow().settled.contains(&network) {
        let mut reports = joined.probes.subscribe();
        reports.wait_for(|report| report.settled.contains(&network)).await.ok()?;
        agent.dataplane.reconcile.settled(MAX_WAIT).await;
    }

    let zones = || agent.keeper.intent.borrow().as_ref().map(|intent| intent.zones.clone());
    let wanted = zones();
    // Accept the latest zones too, because the keeper may skip an intent that a newer one has
    // replaced.
    let is_current = |status: &KeeperStatus| {
        !status.connected || status.zones == wanted || status.zones == zones()
    };
    agent.keeper.status.subscribe().wait_for(|status| is_current(status)).await.ok().map(drop)
}

/// Longer than the timeout of a new tunnel's first probes.
const MAX_WAIT: Duration = Duration::from_secs(8);
