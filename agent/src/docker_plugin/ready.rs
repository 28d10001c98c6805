//! Lets a command wait for Docker, so that `docker run --network NAME` works as soon as the command
//! has returned.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::NetworkId;
use tokio::time::timeout;
use tracing::warn;

use crate::cluster::joined::Joined;
use crate::docker_engine::is_up;
use crate::state::Agent;

/// Waits until the cluster's current networks have been synchronized to this host's Docker, if it
/// runs and the plugin is enabled.
pub(crate) async fn wait_for_networks(agent: &Agent, joined: &Joined) {
    if agent.config.docker_plugin().is_none() || !is_up(&agent.config.docker.socket) {
        return;
    }
    let wanted: Vec<_> = joined.state().networks.keys().copied().collect();
    let is_done = |synced: &BTreeSet<NetworkId>| {
        let state = joined.state();
        wanted.iter().all(|id| synced.contains(id) || !state.networks.contains_key(id))
    };
    let mut synced = agent.docker.synced_networks.subscribe();
    if timeout(MAX_WAIT, synced.wait_for(is_done)).await.is_err() {
        warn!("Docker is slow to respond; new networks will appear in it later");
    }
}

const MAX_WAIT: Duration = Duration::from_secs(5);
