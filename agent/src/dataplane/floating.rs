//! Publishes the claims of this host's endpoints to floating addresses. [`desired::floating`]
//! decides which claim wins.

use std::sync::Arc;
use std::time::Duration;

use gossip::{Body as _, ClusterState, FloatingClaims, NodeId, Reports};
use requests::names::full_name;
use tokio::time::sleep;
use tracing::{debug, info};

use super::reconcile::{Handle, HeldAddresses};
use crate::cluster::joined::Joined;

/// Keeps this node's claims equal to what the reconciler finds in its sandboxes, for the life of a
/// membership.
pub(crate) async fn run(joined: Arc<Joined>, reconcile: Handle) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut added = reconcile.added_addresses();
    loop {
        let state = states.borrow_and_update().clone();
        let own = state.nodes.get(&joined.id);
        let before = own.map(|node| node.reports.floating.clone()).unwrap_or_default();
        let current = claims(&state, joined.id, &before, &added.borrow_and_update().held);
        if current == *before {
            tokio::select! {
                // cancel-safe: watches
                changed = states.changed() => changed?,
                changed = added.changed() => changed?,
            }
            continue;
        }
        match joined.write(vec![current.draft()]).await {
            Ok(_) => log_changes(&state, &before, &current),
            Err(error) => debug!(%error, "cannot publish the floating addresses yet"),
        }
        sleep(WRITE_INTERVAL).await;
    }
}

/// The claims that node `own` should have. A claim stays until its endpoint is gone, or the
/// reconciler sees that the sandbox no longer has the address. A restart of the agent therefore
/// neither withdraws nor renumbers a claim.
fn claims(
    state: &ClusterState,
    own: NodeId,
    before: &FloatingClaims,
    held: &HeldAddresses,
) -> FloatingClaims {
    let endpoint = |id| state.endpoints.get(&id).filter(|endpoint| endpoint.node == own);
    let mut claims = before.0.clone();
    claims.retain(|(id, address), _| {
        endpoint(*id).is_some() && held.get(id).is_none_or(|held| held.contains(address))
    });
    for (id, addresses) in held {
        for address in addresses {
            if !claims.contains_key(&(*id, *address))
                && claims.len() < Reports::MAX_ENTRIES
                && let Some(endpoint) = endpoint(*id)
                && let Some(network) = state.networks.get(&endpoint.body.network)
                && let Some(rivals) = desired::floating::claims(state, network).get(address)
            {
                let latest = rivals.iter().map(|(serial, _)| *serial).max().unwrap_or(0);
                claims.insert((*id, *address), latest.saturating_add(1));
            }
        }
    }
    FloatingClaims(claims)
}

fn log_changes(state: &ClusterState, before: &FloatingClaims, current: &FloatingClaims) {
    for (from, to, change) in [(before, current, "released"), (current, before, "claimed")] {
        for (id, address) in from.0.keys().filter(|key| !to.0.contains_key(key)) {
            let name = state.endpoints.get(id).map_or_else(|| id.short(), |e| full_name(e, state));
            info!(endpoint = %name, %address, "floating address {change}");
        }
    }
}

/// The shortest time between two writes. Containers can trigger writes at any rate by changing
/// their addresses.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::IpAddr;

    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn claim_outranks_earlier_ones_and_lasts_until_the_address_is_seen_gone() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let address = IpAddr::from([10, 0, 0, 100]);
        let network = cluster.state.networks.get_mut(&app).expect("a network");
        network.body.plan.aux.insert("vip".into(), address);
        let near = cluster.endpoint(0, app, "near", "10.0.0.2");
        let far = cluster.endpoint(1, app, "far", "10.0.0.3");
        let (own, other) = (cluster.node(0), cluster.node(1));
        let other = cluster.state.nodes.get_mut(&other).expect("a member");
        other.reports.floating = Arc::new(FloatingClaims([((far, address), 4)].into()));

        let (none, held) = (FloatingClaims::default(), [(near, [address].into())].into());
        let claimed = claims(&cluster.state, own, &none, &held);
        assert_eq!(claimed.0, [((near, address), 5)].into());
        assert_eq!(claims(&cluster.state, own, &claimed, &HeldAddresses::new()), claimed);
        assert_eq!(claims(&cluster.state, own, &claimed, &[(near, BTreeSet::new())].into()), none);
        cluster.state.endpoints.remove(&near);
        assert_eq!(claims(&cluster.state, own, &claimed, &held), none);
    }
}
