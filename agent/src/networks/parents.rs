//! Resolves the node names in a physical network's parent interface settings to node ids. The
//! request normally does that, unless the host joined later or was reinstalled. A stored record
//! can also have names only.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gossip::{Network, NetworkSettings};
use requests::networks::parents::bind;
use tokio::time::sleep;
use tracing::debug;

use crate::cluster::joined::Joined;

/// Runs for the life of a membership, and writes while this node is a manager.
pub(crate) async fn run(joined: Arc<Joined>) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    // Remember what was written, so that a record that loses to another manager's is not written
    // repeatedly.
    let mut written = BTreeMap::new();
    joined.caught_up().await;
    loop {
        if joined.is_manager() {
            let _objects = joined.locks.objects.lock().await;
            let state = joined.state();
            written.retain(|id, _| state.networks.contains_key(id));
            let has_unbound = |network: &&Network| {
                let parents = &network.settings.parents;
                let bound = parents.ids.values().filter(|id| state.nodes.contains_key(*id));
                bound.count() < parents.by_node.len()
            };
            for Network { id, settings, .. } in state.networks.values().filter(has_unbound) {
                // The revision stays the same, so a concurrent change by an operator overrides this
                // one.
                let parents = bind(settings.parents.clone(), &state);
                let next = NetworkSettings { parents, ..settings.clone() };
                if next == *settings || written.get(id) == Some(&next) {
                    continue;
                }
                match joined.write(vec![state.network_update(&next)]).await {
                    Ok(_) => _ = written.insert(*id, next),
                    Err(error) => debug!(%error, "cannot bind parent interfaces to nodes yet"),
                }
            }
        }
        sleep(PAUSE).await;
        states.changed().await?;
    }
}

/// Batches bursts of changes.
const PAUSE: Duration = Duration::from_millis(500);
