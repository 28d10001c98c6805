//! The task that releases the addresses of replicas that have left this host. It also reserves
//! those of the existing containers again, as after a restore.

use std::time::Duration;

use api::compose::{ADDRESS_HOLDER, PROJECT, SERVICE, reserved_addresses};
use failover::Container;
use gossip::{ClusterState, NodeId};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::cluster::joined::Joined;
use crate::storage::replica_addresses::{Holder, Holders};

/// Runs for the life of a membership.
pub(super) async fn run(
    joined: &Joined,
    mut listings: watch::Receiver<Option<Vec<Container>>>,
) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    loop {
        let state = states.borrow_and_update().clone();
        let listed = listings.borrow_and_update().clone();
        if let Some(containers) = listed {
            // A host that has lost its database has no records until a peer responds.
            let is_expected = |holder: &Holder| {
                joined.is_alone() || expects_container(&state, joined.id, &containers, holder)
            };
            let stored = joined.host.replica_addresses.reconcile(holders(&containers), is_expected);
            if let Err(error) = stored {
                warn!(%error, "cannot update the reserved addresses of replicas");
            }
        }
        sleep(super::PAUSE).await;
        tokio::select! {
            // cancel-safe: watches
            changed = listings.changed() => changed?,
            changed = states.changed() => changed?,
            // cancel-safe: a timer
            () = sleep(TICK) => {}
        }
    }
}

/// The reservations that the containers' labels state.
fn holders(containers: &[Container]) -> Holders {
    let mut holders = Holders::new();
    for Container { labels, .. } in containers {
        let names = [PROJECT, SERVICE, ADDRESS_HOLDER].map(|key| labels.get(key).cloned());
        let [Some(project), Some(service), Some(replica)] = names else { continue };
        let holder = Holder { project, service, replica };
        holders.extend(reserved_addresses(labels).map(|address| (address, holder.clone())));
    }
    holders
}

/// Whether a container of the holder's service may return to `node`: one is missing, as after a
/// prune, or an unfinished run can still be rolled back.
fn expects_container(
    state: &ClusterState,
    node: NodeId,
    containers: &[Container],
    holder: &Holder,
) -> bool {
    let record = state.deployment(&holder.project, &holder.service);
    let Some(record) = record.filter(|record| record.before_removal.is_none()) else {
        return false;
    };
    let expected = record.nodes.get(&node).map_or(0, |count| *count as usize);
    let existing = containers.iter().filter(|container| {
        holder.is_service(container.labels.get(PROJECT), container.labels.get(SERVICE))
            && container.is_listed_replica(state, node)
    });
    existing.count() < expected || (expected > 0 && record.is_unfinished)
}

/// How often requests that got no container expire, and a failed write is retried.
const TICK: Duration = Duration::from_secs(15);
