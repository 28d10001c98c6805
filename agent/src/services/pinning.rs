//! Pins each single-replica service to one node (its `PinnedNode` record).
//!
//! Every host that runs such a service has its own data, so traffic must not fail over during a
//! container restart or a partition. Managers record the first node, and the nodes that have had a
//! replica before or at the same time.
//!
//! The pin moves on `overlayd service move`, or when its node is removed or may no longer serve. It
//! also moves when its node has had no backend for 10 s and a backend runs on a host that never ran
//! the service, because a start on a new host is deliberate.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::Failure;
use api::routes;
use api::types::MoveRequest;
use codes::ErrorCode;
use desired::Unreachable;
use gossip::service::{PinnedNode, Service};
use gossip::{Body as _, ClusterState, Endpoint, Kind, NodeId, ServiceId};
use requests::names;
use requests::names::find_one_service;
use requests::plan;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::cluster::joined::Joined;
use crate::cluster::reachability::{HostStatus, host};
use crate::cluster::rpc::Caller;
use crate::cluster::tunnels::TunnelStatus;
use crate::runtime::clock::until;

/// Maintains the pins for the life of a membership.
pub(crate) async fn run(
    joined: Arc<Joined>,
    mut unreachable: watch::Receiver<Arc<Unreachable>>,
) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut members = joined.gossip.members();
    let mut tunnels = joined.probes.subscribe();
    joined.caught_up().await;
    let mut timers = PinTimers::default();
    loop {
        let state = states.borrow_and_update().clone();
        members.borrow_and_update();
        tunnels.borrow_and_update();
        let ended = unreachable.borrow_and_update().ended.clone();
        let now = Instant::now();
        // A node that was never probed is not known to be down.
        let is_lost = |node| {
            joined.probes.borrow().of_peer(node) == Some(TunnelStatus::Down)
                && host(&joined, node) == HostStatus::Lost
        };
        let is_gone = |one: &Endpoint| ended.contains(&one.body.id) || is_lost(one.node);
        let (pins, mut next) = if joined.is_manager() {
            let has_pins = state.services.values().any(|service| service.body.spec.one_replica);
            timers.plan_pins(&state, has_pins && most_answer(&joined, &state), is_gone, now)
        } else {
            (Vec::new(), None)
        };
        if !pins.is_empty() {
            for PinnedNode { service, node, .. } in &pins {
                let node = node.map(|node| state.node_name(node));
                info!(service, node, "pinning a single-replica service");
            }
            if let Err(error) = joined.write(pins.iter().map(PinnedNode::draft).collect()).await {
                warn!(%error, "cannot write the pinned nodes of services");
                next = Some(now + HOLD);
            }
        }
        tokio::select! {
            // cancel-safe: watches
            changed = states.changed() => changed?,
            changed = members.changed() => changed?,
            changed = tunnels.changed() => changed?,
            changed = unreachable.changed() => changed?,
            // cancel-safe: a timer
            () = until(next) => {}
        }
    }
}

/// Whether a majority of members responds. Otherwise this node is probably the one that is
/// partitioned.
fn most_answer(joined: &Joined, state: &ClusterState) -> bool {
    let members = joined.members();
    let answers = |id: &&NodeId| **id == joined.id || members.is_alive(**id);
    2 * state.nodes.keys().filter(answers).count() > state.nodes.len()
}

/// A manager's timers for pinning decisions, which no record holds.
#[derive(Debug, Default)]
struct PinTimers {
    /// Since when a service has had no backend on its pinned node.
    ended: BTreeMap<ServiceId, Instant>,
    /// Since when another node has had a backend at the same time as the pinned node.
    beside: BTreeMap<(ServiceId, NodeId), Instant>,
}

impl PinTimers {
    /// Returns the pins to write, and when to run again without a change. `gone` marks dead
    /// endpoints that still have a record. `most` says whether a majority of members responds; only
    /// then is a service pinned or moved automatically.
    fn plan_pins(
        &mut self,
        state: &ClusterState,
        most: bool,
        gone: impl Fn(&Endpoint) -> bool,
        now: Instant,
    ) -> (Vec<PinnedNode>, Option<Instant>) {
        let ended = take(&mut self.ended);
        let beside = take(&mut self.beside);
        let mut pins = Vec::new();
        let mut next = None::<Instant>;
        // Pins are keyed by name, so skip a service that has lost a name conflict.
        for service in state.services.values().filter(|service| service.conflict.is_none()) {
            if !service.body.spec.one_replica || service.external().next().is_some() {
                // Clear the pin. If the service returns to one replica, it is pinned wherever it
                // runs then.
                if service.pin.as_ref().is_some_and(|pin| pin.node.is_some()) {
                    pins.push(after(state, service, None, []));
                }
                continue;
            }
            let backends = state.backends_of(service);
            let Some(pinned) = state.pinned_node(service, &backends).map(|node| node.id) else {
                continue;
            };
            let Some(pin) = service.pin.as_ref().filter(|pin| pin.node == Some(pinned)) else {
                if most {
                    pins.push(after(state, service, Some(pinned), []));
                }
                continue;
            };
            let fit = backends.iter().filter(|b| b.is_fit() && !gone(b.endpoint));
            let fit: Vec<&Endpoint> = fit.map(|backend| backend.endpoint).collect();
            let is_new = |endpoint: &&&Endpoint| {
                endpoint.node != pinned && !pin.others.contains(&endpoint.node)
            };
            let mut again = |at: Instant| next = Some(next.map_or(at, |next| next.min(at)));
            if fit.iter().any(|endpoint| endpoint.node == pinned) {
                let mut others = BTreeSet::new();
                for node in fit.iter().filter(is_new).map(|endpoint| endpoint.node) {
                    let since = beside.get(&(service.id, node)).copied().unwrap_or(now);
                    self.beside.insert((service.id, node), since);
                    // Wait before recording a concurrent replica: the pinned node may have just
                    // died, and this may be its replacement.
                    if since + HOLD <= now {
                        others.insert(node);
                    } else {
                        again(since + HOLD);
                    }
                }
                if !others.is_empty() && pin.others.len() < PinnedNode::MOST {
                    pins.push(after(state, service, Some(pinned), others));
                }
            } else if most {
                let since = ended.get(&service.id).copied().unwrap_or(now);
                self.ended.insert(service.id, since);
                match fit.iter().filter(is_new).min_by_key(|endpoint| endpoint.claimed) {
                    Some(new) if since + HOLD <= now => {
                        pins.push(after(state, service, Some(new.node), []));
                    }
                    Some(_) => again(since + HOLD),
                    None => {}
                }
            }
        }
        (pins, next)
    }
}

/// The next pin record of a service. `also` lists further nodes that have had a replica.
fn after(
    state: &ClusterState,
    service: &Service,
    node: Option<NodeId>,
    also: impl IntoIterator<Item = NodeId>,
) -> PinnedNode {
    let before = service.pin.as_ref();
    let is_move = before.is_none_or(|pin| pin.node != node);
    let name = service.body.spec.full_name();
    let retired = state.retired.revision(Kind::PinnedNode, name.as_bytes());
    let revision = before.map_or(retired, |pin| pin.revision) + u64::from(is_move);
    let known = before.into_iter().flat_map(|pin| pin.others.iter().copied().chain(pin.node));
    let others = known.chain(also).filter(|other| node.is_some_and(|node| node != *other));
    let others = others.collect::<BTreeSet<_>>().into_iter().take(PinnedNode::MOST).collect();
    PinnedNode { service: name, revision, node, others }
}

/// Pins a single-replica service to another node, through a manager if this node is a worker.
///
/// # Errors
/// The service or node is unknown or ambiguous, the service is not pinned or is another node's, the
/// node has no backend, or no manager responds.
pub(crate) async fn move_to(caller: Caller<'_>, service: &str, node: &str) -> Result<(), Failure> {
    let Caller { joined, from, .. } = caller;
    let state = joined.state();
    let service = find_one_service(&state, service)?;
    let node = names::find_node(&state, node)?;
    if caller.relays() {
        let is_there = |state: &ClusterState, _: &_| {
            let pin = state.services.get(&service.id).and_then(|service| service.pin.as_ref());
            pin.is_some_and(|pin| pin.node == Some(node))
        };
        let request = (service.id.to_string(), MoveRequest { node: node.to_string() });
        return caller.relay(routes::move_service, request, is_there).await.map(drop);
    }
    let name = service.name();
    let on = state.node_name(node);
    if !state.is_manager(from) && service.body.requested_by != from {
        return Err(plan::not_owner_error("service", &name, service.body.requested_by, &state));
    }
    if !service.body.spec.one_replica {
        let message = format!("service {name} is not pinned to a node, so it cannot be moved");
        return Err(Failure::conflict(ErrorCode::ManyReplicas, message).hint(format!(
            "to stop new connections to one backend, run overlayd service drain {name} BACKEND"
        )));
    }
    let backends = state.backends_of(service);
    let serves = backends.iter().any(|b| b.is_fit() && b.endpoint.node == node);
    if !serves || host(joined, node) == HostStatus::Lost {
        let message = format!("service {name} has no usable backend on {on}");
        return Err(Failure::conflict(ErrorCode::NoBackend, message)
            .hint(format!("start its container there first; overlayd service ps {name}")));
    }
    let elsewhere = backends.iter().filter(|b| b.is_fit()).map(|b| b.endpoint.node);
    let pin = after(&state, service, Some(node), elsewhere);
    // Raise the revision even if the node is unchanged, so that this record overrides a concurrent
    // automatic move.
    let pin = PinnedNode { revision: pin.revision + 1, ..pin };
    joined.write_for(from, vec![pin.draft()]).await?;
    Ok(())
}

/// How long a pinned node may have no backend before the service moves. It covers container
/// restarts and recreation.
const HOLD: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::Cluster;

    struct Scene {
        cluster: Cluster,
        timers: PinTimers,
        db: ServiceId,
        app: gossip::NetworkId,
        now: Instant,
    }

    impl Scene {
        fn new() -> Self {
            let mut cluster = Cluster::new(4);
            let app = cluster.network(0, "app", "10.0.0.0/24");
            let db = cluster.service(0, app, "db", "10.0.0.100");
            cluster.state.services.get_mut(&db).expect("made").body.spec.one_replica = true;
            Self { cluster, timers: PinTimers::default(), db, app, now: Instant::now() }
        }

        fn start(&mut self, node: usize, address: &str) -> gossip::EndpointId {
            let id = self.cluster.endpoint(node, self.app, address, address);
            self.cluster.body(id).service = Some("db".into());
            id
        }

        /// Advances the time, applies the resulting pins, and returns the pinned node.
        fn pinned_after(&mut self, seconds: u64, lost: &[usize]) -> Option<usize> {
            self.now += Duration::from_secs(seconds);
            let lost: Vec<_> = lost.iter().map(|node| self.cluster.node(*node)).collect();
            let is_lost = |one: &Endpoint| lost.contains(&one.node);
            let (moves, _) =
                self.timers.plan_pins(&self.cluster.state, lost.len() < 2, is_lost, self.now);
            let service = self.cluster.state.services.get_mut(&self.db).expect("made");
            for pin in moves {
                service.pin = Some(pin);
            }
            let pinned = service.pin.as_ref()?.node?;
            (0..4).find(|node| self.cluster.node(*node) == pinned)
        }

        fn end(&mut self, endpoint: gossip::EndpointId) {
            self.cluster.state.endpoints.remove(&endpoint);
        }
    }

    #[test]
    fn traffic_waits_for_a_container_that_restarts_and_never_goes_to_one_that_was_beside() {
        let mut scene = Scene::new();
        assert_eq!(scene.pinned_after(0, &[]), None);
        let first = scene.start(1, "10.0.0.2");
        assert_eq!(scene.pinned_after(0, &[]), Some(1));
        let second = scene.start(2, "10.0.0.3");
        scene.pinned_after(0, &[]);
        assert_eq!(scene.pinned_after(10, &[]), Some(1));
        scene.end(first);
        assert_eq!(scene.pinned_after(1, &[]), Some(1), "it restarts");
        scene.end(second);
        scene.start(2, "10.0.0.4");
        scene.timers = PinTimers::default();
        scene.pinned_after(0, &[]);
        assert_eq!(scene.pinned_after(60, &[]), Some(1), "all started again, after a power cut");
        scene.start(1, "10.0.0.5");
        assert_eq!(scene.pinned_after(0, &[]), Some(1));
        scene.pinned_after(0, &[1]);
        assert_eq!(scene.pinned_after(60, &[1]), Some(1), "its host is dead, or cut off");
    }

    #[test]
    fn a_service_moves_to_where_it_is_started_after_it_has_ended() {
        let mut scene = Scene::new();
        let first = scene.start(1, "10.0.0.2");
        scene.pinned_after(0, &[]);
        scene.end(first);
        assert_eq!(scene.pinned_after(0, &[]), Some(1));
        let second = scene.start(2, "10.0.0.3");
        assert_eq!(scene.pinned_after(1, &[]), Some(1), "it may restart where it was");
        assert_eq!(scene.pinned_after(10, &[]), Some(2));
        scene.end(second);
        scene.pinned_after(0, &[]);
        let old = scene.start(1, "10.0.0.4");
        assert_eq!(scene.pinned_after(60, &[]), Some(2), "what is there is older");
        scene.end(old);
        // The pinned host dies, and the service is started elsewhere before that is detected.
        scene.start(2, "10.0.0.5");
        scene.pinned_after(0, &[]);
        let third = scene.start(3, "10.0.0.6");
        scene.pinned_after(0, &[]);
        scene.pinned_after(3, &[2]);
        assert_eq!(scene.pinned_after(10, &[2]), Some(3));
        assert_eq!(scene.pinned_after(0, &[]), Some(3), "the old host is back");
        scene.end(third);
        scene.cluster.state.nodes.remove(&scene.cluster.node(3));
        assert_eq!(scene.pinned_after(0, &[]), Some(2), "its node was removed");
    }

    #[test]
    fn one_off_that_serves_after_the_pinned_node_is_removed_takes_the_pin() {
        let mut scene = Scene::new();
        let first = scene.start(1, "10.0.0.2");
        assert_eq!(scene.pinned_after(0, &[]), Some(1));
        scene.end(first);
        scene.cluster.state.nodes.remove(&scene.cluster.node(1));
        let one_off = scene.start(2, "10.0.0.3");
        let replica = (*scene.cluster.state.endpoints[&one_off].body).clone();
        *scene.cluster.body(one_off) = replica.into_one_off(true);
        assert_eq!(scene.pinned_after(0, &[]), Some(2), "clients now write to that host's volume");
    }

    #[test]
    fn a_manager_in_a_minority_does_not_move_services() {
        let mut scene = Scene::new();
        let first = scene.start(1, "10.0.0.2");
        assert_eq!(scene.pinned_after(0, &[0, 3]), None);
        assert_eq!(scene.pinned_after(0, &[]), Some(1));
        scene.end(first);
        scene.start(2, "10.0.0.3");
        scene.pinned_after(0, &[0, 3]);
        assert_eq!(scene.pinned_after(60, &[0, 3]), Some(1));
        assert_eq!(scene.pinned_after(0, &[]), Some(1), "what happened meanwhile is on its way");
        assert_eq!(scene.pinned_after(10, &[]), Some(2));
    }

    #[test]
    fn a_service_with_a_name_conflict_does_not_change_the_pin() {
        let mut scene = Scene::new();
        scene.start(1, "10.0.0.2");
        let another = ServiceId::from_bytes([9; 16]);
        let service = scene.cluster.state.services.get_mut(&scene.db).expect("made");
        service.conflict = Some(another);
        assert_eq!(scene.pinned_after(0, &[]), None);
    }

    #[test]
    fn a_service_scaled_down_to_one_is_pinned_where_it_runs() {
        let mut scene = Scene::new();
        scene.start(1, "10.0.0.2");
        scene.pinned_after(0, &[]);
        scene.start(2, "10.0.0.3");
        // The pinned replica has restarted, so the other one now has the earlier timestamp.
        let node = scene.cluster.node(1);
        let ends = scene.cluster.state.endpoints.clone();
        ends.values()
            .filter(|e| e.node == node)
            .for_each(|e| scene.cluster.edit(e.body.id).claimed.0 = gossip::Hlc(u64::MAX));
        assert_eq!(scene.pinned_after(0, &[]), Some(1));
        let mut pinned_if_single = |one| {
            let service = scene.cluster.state.services.get_mut(&scene.db).expect("made");
            service.body.spec.one_replica = one;
            scene.pinned_after(0, &[])
        };
        assert_eq!(pinned_if_single(false), None);
        assert_eq!(pinned_if_single(true), Some(2));
    }
}
