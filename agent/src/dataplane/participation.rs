//! Maintains which networks this node participates in: those of its endpoints, those through which
//! it publishes ports, those with discovery, and those of its standbys.
//!
//! Each such network needs a participation record and, unless it is physical, an uplink slot. An
//! attach writes both at once. This task adds whatever else is missing and removes what is unused.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use codes::ErrorCode;
use desired::local::PersistentState;
use desired::participation::wanted_networks;
use gossip::{Body as _, ClusterState, Draft, NetworkId, NodeId, Participation};
use tracing::warn;

use crate::cluster::joined::Joined;
use crate::dataplane::reconcile::Handle;
use crate::storage::local::LocalStore;

/// Keeps this node's participation up to date for the life of a membership.
pub(crate) async fn run(
    joined: Arc<Joined>,
    local: Arc<LocalStore>,
    reconcile: Handle,
) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut persisted = local.watch();
    let mut failed: Option<String> = None;
    loop {
        states.borrow_and_update();
        persisted.borrow_and_update();
        let followed = follow(&joined, &local, &reconcile).await;
        let error = followed.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != failed) {
            warn!(%error, "cannot update this node's network participation");
        }
        failed = error;
        tokio::select! {
            // cancel-safe: watches
            changed = states.changed() => changed?,
            changed = persisted.changed() => changed?,
            // cancel-safe: a timer
            () = tokio::time::sleep(RETRY), if failed.is_some() => {}
        }
    }
}

/// Writes missing participation records and deletes unused ones.
///
/// # Errors
/// A write fails, the membership has stopped, or there are more networks than uplink slots.
pub(crate) async fn follow(
    joined: &Joined,
    local: &LocalStore,
    reconcile: &Handle,
) -> Result<(), Failure> {
    let _participating = joined.locks.participation.lock().await;
    let state = joined.state();
    let persisted = local.state();
    let Some(change) = change(&state, &persisted, joined.id) else { return Ok(()) };
    let mut lacking = false;
    let update = local.update(|persisted| {
        persisted.uplinks.retain(|vni, _| change.vnis.contains(vni));
        // `any` would stop at the first failure, but every VNI must be tried.
        lacking =
            change.vnis.iter().filter(|vni| persisted.take_uplink(**vni).is_none()).count() > 0;
    });
    update.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    // With more networks than uplink slots, this runs on every retry. Trigger a pass only if
    // something changed.
    let differs = !change.drafts.is_empty() || local.state().uplinks != persisted.uplinks;
    if !change.drafts.is_empty() {
        joined.write(change.drafts).await?;
    }
    if differs {
        reconcile.change();
    }
    if lacking {
        return Err(Failure::conflict(
            ErrorCode::TooManyNetworks,
            "this host has no free uplink slot for another network",
        ));
    }
    Ok(())
}

/// The records to write, and the VNIs that need an uplink slot.
struct Change {
    drafts: Vec<Draft>,
    vnis: BTreeSet<u32>,
}

/// `None` if nothing needs to change, or this node is no longer a member.
fn change(state: &ClusterState, persisted: &PersistentState, node: NodeId) -> Option<Change> {
    let part = &state.nodes.get(&node)?.participations;
    let wanted = wanted_networks(state, node, |id| persisted.endpoints.contains_key(id));
    let missing = wanted.keys().filter(|network| !part.contains(network));
    let over = part.iter().filter(|network| !wanted.contains_key(network));
    let record = |network: &NetworkId| Participation { network: *network };
    let missing = missing.map(|network| record(network).draft());
    let drafts: Vec<_> = missing.chain(over.map(|network| record(network).tombstone())).collect();
    let networks = wanted.keys().filter_map(|id| state.networks.get(id));
    let networks = networks.filter(|network| !network.body.is_physical());
    let vnis: BTreeSet<u32> = networks.map(|network| network.body.vni).collect();
    let same = drafts.is_empty() && persisted.uplinks.keys().eq(&vnis);
    (!same).then_some(Change { drafts, vnis })
}

const RETRY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use gossip::service::PublishedPort;

    use super::*;
    use desired::testing::Cluster;

    #[test]
    fn missing_participation_is_written_and_unused_is_deleted() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let old = cluster.network(0, "old", "10.0.1.0/24");
        let gone = cluster.network(0, "gone", "10.0.2.0/24");
        let vni = |cluster: &Cluster, id| cluster.state.networks[&id].body.vni;
        let (on_app, on_old) = (vni(&cluster, app), vni(&cluster, old));
        let node = cluster.node(1);
        let member = cluster.state.nodes.get_mut(&node).expect("a member");
        member.participations.extend([old, gone]);
        cluster.state.networks.remove(&gone);
        let web = cluster.service(0, app, "web", "10.0.0.3");
        cluster.publish(web, vec![PublishedPort::new(80, 80)]);
        let mut persisted = PersistentState {
            uplinks: BTreeMap::from([(on_old, 0)]),
            ..PersistentState::default()
        };

        let written = change(&cluster.state, &persisted, node).expect("a change");

        assert_eq!(written.vnis, BTreeSet::from([on_app]));
        let ended: Vec<_> = written.drafts.iter().map(|draft| draft.value.is_none()).collect();
        assert_eq!(ended, [false, true, true], "also of a network that is removed");
        let member = cluster.state.nodes.get_mut(&node).expect("a member");
        member.participations = [app].into();
        persisted.uplinks = BTreeMap::from([(on_app, 0)]);
        assert!(change(&cluster.state, &persisted, node).is_none(), "all is as it should be");
        persisted.uplinks.clear();
        assert!(change(&cluster.state, &persisted, node).expect("a slot").drafts.is_empty());
        cluster.state.nodes.remove(&node);
        assert!(change(&cluster.state, &persisted, node).is_none(), "out of the cluster");
    }
}
