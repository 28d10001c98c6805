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
            let of_containers = holders(&containers);
            let node = joined.id;
            // A host that has lost its database has no records until a peer responds.
            let is_alone = joined.is_alone();
            let is_expected = move |holder: &Holder| {
                is_alone || expects_container(&state, node, &containers, holder)
            };
            let stored = joined.host.replica_addresses.reconcile(of_containers, is_expected).await;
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

/// The reservations that the containers' labels state. An image can set labels too, so only a
/// container's own static addresses count.
fn holders(containers: &[Container]) -> Holders {
    let mut holders = Holders::new();
    for Container { labels, static_addresses, .. } in containers {
        let names = [PROJECT, SERVICE, ADDRESS_HOLDER].map(|key| labels.get(key).cloned());
        let [Some(project), Some(service), Some(replica)] = names else { continue };
        let holder = Holder { project, service, replica };
        let own = reserved_addresses(labels).filter(|address| static_addresses.contains(address));
        holders.extend(own.map(|address| (address, holder.clone())));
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

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use api::compose::{ADDRESSES, STARTED_BY_UP};
    use desired::testing::Cluster;
    use gossip::{ClearedFields, Deployment};

    use super::*;

    #[test]
    fn label_reserves_only_the_static_addresses_of_its_container() {
        let listed = (ADDRESSES, "10.0.0.2,10.0.0.3");
        let labels = [(PROJECT, "shop"), (SERVICE, "db"), (ADDRESS_HOLDER, "1"), listed];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let [own, stated] = [2, 4].map(|last| IpAddr::from([10, 0, 0, last]));
        let static_addresses = [own, stated].into();
        let container = Container { labels, static_addresses, ..Container::default() };
        assert_eq!(Vec::from_iter(holders(&[container]).into_keys()), [own]);
    }

    #[test]
    fn container_is_expected_only_while_one_is_missing_or_a_run_is_unfinished() {
        let cluster = Cluster::new(1);
        let node = cluster.node(0);
        let holder = Holder { project: "shop".into(), service: "db".into(), replica: "1".into() };
        let labels = [(PROJECT, "shop"), (SERVICE, "db"), (STARTED_BY_UP, "true")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let replica = Container { id: "a".repeat(64), labels, ..Container::default() };
        let placed = Deployment {
            nodes: [(node, 1)].into(),
            containers: [(node, ["a".repeat(12)].into())].into(),
            ..Deployment::default()
        };
        let expects = |record: &Deployment, containers: &[Container]| {
            let mut state = cluster.state.clone();
            state.deployments.insert(Deployment::key_of("shop", "db"), record.clone());
            expects_container(&state, node, containers, &holder)
        };
        let existing = &[replica];

        assert!(expects(&placed, &[]), "it was pruned");
        assert!(!expects(&placed, existing));
        assert!(expects(&Deployment { is_unfinished: true, ..placed.clone() }, existing));
        assert!(!expects(&Deployment { nodes: [(node, 0)].into(), ..placed.clone() }, &[]));
        let cleared =
            ClearedFields { replicas: 1, hosts_for_failover: None, mounts_swarm_socket: false };
        assert!(!expects(&Deployment { before_removal: Some(cleared), ..placed }, &[]));
    }
}
