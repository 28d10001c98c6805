//! Obtains address ranges for this host's standbys in advance. A host allocates only from ranges
//! that it owns, and at a failover their present owner may be dead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allocator::{AddressError, Addresses, Claim};
use api::error::Chain;
use gossip::{ClusterState, NetworkId, NodeId, StandbyState};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::cluster::joined::Joined;

/// Whether this host owns a free address for each stopped standby, by network.
pub(crate) type HasAddresses = BTreeMap<NetworkId, bool>;

/// What makes a network worth another check. A range that another host takes for its own standbys
/// does not, or two hosts would pass the last free address back and forth.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Demand {
    standbys: usize,
    endpoints: usize,
}

/// Runs for the life of a membership.
pub(crate) async fn run(
    joined: Arc<Joined>,
    results: watch::Sender<HasAddresses>,
) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut checked = BTreeMap::new();
    loop {
        let state = states.borrow_and_update().clone();
        let demands = demands(&state, joined.id);
        checked.retain(|network, demand| demands.get(network) == Some(demand));
        let mut has_addresses = results.borrow().clone();
        has_addresses.retain(|network, _| demands.contains_key(network));
        for (&network, &demand) in &demands {
            if checked.contains_key(&network) || joined.is_alone() {
                continue;
            }
            let result = obtain(&joined, network, demand.standbys).await;
            if matches!(result, Ok(()) | Err(AddressError::Full { .. })) {
                checked.insert(network, demand);
            }
            let before = has_addresses.insert(network, result.is_ok());
            if let Some(error) = result.err().filter(|_| before != Some(false)) {
                warn!(error = %Chain(&error), "this host has no address for a standby");
            }
        }
        crate::runtime::watches::publish(&results, has_addresses);
        sleep(PAUSE).await;
        if checked.len() == demands.len() {
            states.changed().await?;
        } else {
            timeout(RETRY, states.changed()).await.unwrap_or(Ok(()))?;
        }
    }
}

fn demands(state: &ClusterState, node: NodeId) -> BTreeMap<NetworkId, Demand> {
    let mut demands = BTreeMap::<NetworkId, Demand>::new();
    let Some(own) = state.nodes.get(&node) else { return demands };
    for service in state.services_with_standby_on(node) {
        let listed = state.deployment_of(service).into_iter().flat_map(|record| record.standbys());
        let stopped = listed.filter(|standby| {
            let reported = own.reports.failover.standbys.get(&standby.container);
            standby.node == node && reported != Some(&StandbyState::Running)
        });
        let stopped = stopped.count();
        for &network in service.body.networks.keys() {
            let demand = demands.entry(network).or_default();
            demand.standbys += stopped;
            demand.endpoints = state.endpoints.count_on(network);
        }
    }
    demands
}

/// Allocates `count` addresses and frees them again, which leaves their ranges with this host.
async fn obtain(joined: &Joined, network: NetworkId, count: usize) -> Result<(), AddressError> {
    let claim = Claim { network, name: None, wanted: &[] };
    let mut taken = Vec::new();
    let mut result = Ok(());
    while result.is_ok() && taken.len() < count {
        result = joined.allocator.take_addresses(&claim).await.map(|one| taken.push(one));
    }
    taken.into_iter().for_each(Addresses::release);
    result
}

/// Batches bursts of changes.
const PAUSE: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_secs(5);
