//! Creates and removes the temporary networks of a test, including those that a killed test left.

use api::error::Failure;
use api::types::NetworkRequest;
use codes::ErrorCode;
use desired::test_networks::{LABEL, NAME, is_test_network};
use gossip::{Body as _, Network, NetworkId, NetworkRemoval};

use crate::cluster::joined::Joined;
use crate::cluster::rpc::{self, Call};
use crate::cluster::tunnels::Transport;

/// Runs [`is_testing`] on another node.
pub(crate) const TESTING: Call<(), bool> = Call::new("testing");

/// Whether this node is coordinating a test.
pub(crate) fn is_testing(joined: &Joined) -> bool {
    joined.locks.test.try_lock().is_err()
}

pub(super) fn busy() -> Failure {
    Failure::conflict(ErrorCode::TestRunning, "another connectivity test is running")
        .hint("try again in 30 s")
}

pub(super) async fn create(joined: &Joined, transport: Transport) -> Result<NetworkId, Failure> {
    // The name may be taken by the other transport's network, or by a removed network that waits
    // for a host that died during a test.
    let name = match joined.state().find_network(NAME) {
        None => NAME.to_owned(),
        Some(_) => format!("{NAME}-{:08x}", rand::random::<u32>()),
    };
    let request = NetworkRequest {
        name,
        encrypted: Some(transport == Transport::Wireguard),
        labels: [(LABEL.to_owned(), "true".to_owned())].into(),
        ..NetworkRequest::default()
    };
    let network = crate::networks::create(joined.caller(), request).await?;
    network.id.parse().map_err(|error| Failure::internal(ErrorCode::Internal, &error))
}

/// Removes the networks of earlier tests. The caller holds `MemberLocks::test`.
///
/// # Errors
/// Another manager is running a test, or the write fails.
pub(super) async fn remove_stale(joined: &Joined) -> Result<(), Failure> {
    let state = joined.state();
    let networks: Vec<_> = state.networks.values().filter(|network| is_live(network)).collect();
    for network in networks.iter().filter(|network| network.body.creator != joined.id) {
        if TESTING.ask(joined, network.body.creator, &()).await.unwrap_or(false) {
            return Err(busy());
        }
    }
    remove(joined, networks.iter().map(|network| network.id).collect()).await
}

/// Removes the test networks that this node created.
pub(super) async fn remove_own(joined: &Joined) -> Result<(), Failure> {
    let state = joined.state();
    let own = state.networks.values().filter(|n| is_live(n) && n.body.creator == joined.id);
    let own = own.map(|network| network.id).collect();
    remove(joined, own).await
}

fn is_live(network: &Network) -> bool {
    is_test_network(network) && !network.removing
}

async fn remove(joined: &Joined, networks: Vec<NetworkId>) -> Result<(), Failure> {
    if !networks.is_empty() {
        let removals = networks.iter().map(|&network| NetworkRemoval { network }.draft()).collect();
        joined.write(removals).await?;
        rpc::until_seen(joined, |state| networks.iter().all(|id| !state.networks.contains_key(id)))
            .await;
    }
    Ok(())
}
