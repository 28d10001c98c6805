//! Gets the addresses that a replica with data keeps on its host. Its agent reserves them, and they
//! become the static addresses of each of its containers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::compose::{ADDRESS_HOLDER, reserved_addresses};
use api::error::Failure;
use api::types::ReplicaAddressRequest;
use codes::ErrorCode;

use super::context::Run;
use crate::model::{Container, Kind, Node, Service, ServicePlan, State};
use crate::render::Reservation;
use crate::view::{self, Network};

/// A replica that is about to get a container.
#[derive(Clone, Copy)]
pub(super) struct NewReplica<'a> {
    pub(super) service: &'a Service,
    pub(super) plan: &'a ServicePlan,
    pub(super) node: &'a Node,
    pub(super) slot: Option<u32>,
    /// The container that it replaces, on any node.
    pub(super) old: Option<&'a Container>,
    /// A value that is unique to the new container.
    pub(super) tag: &'a str,
}

impl<'a> NewReplica<'a> {
    /// Returns `None` for a replica that keeps no address.
    pub(super) async fn reserve(self, run: &Run<'_>) -> Result<Option<Reservation>, Failure> {
        let Some(request) = self.request() else { return Ok(None) };
        let node = &self.node.name;
        let key = &self.service.key;
        let agent = run.cluster.agent;
        // An existing reservation is never given up for an agent that cannot renew it.
        let is_optional = self.predecessor().is_none_or(|old| old.label(ADDRESS_HOLDER).is_none());
        let reserved = match run.cluster.retry(|| agent.reserve_addresses(node, &request)).await {
            Ok(reserved) => reserved,
            Err(failure) if is_optional && UNSUPPORTED.iter().any(|code| failure.code == *code) => {
                run.output.notice(&format!(
                    "the address of {key} on {node} can change; upgrade all agents to reserve it \
                     at the next update"
                ));
                return Ok(None);
            }
            Err(failure) => {
                let message = format!("cannot reserve an address for {key} on {node}: {failure}");
                return Err(Failure { message, causes: Vec::new(), ..failure });
            }
        };
        for network in &request.networks {
            if !reserved.networks.contains_key(network) {
                run.output.notice(&format!(
                    "the address of {key} on {node} can change, because network {network} was \
                     created in that host's Docker; upgrade Docker to 29.2, or recreate the network \
                     with `overlayd network create`"
                ));
            }
        }
        Ok(Some(Reservation { holder: request.replica, networks: reserved.networks }))
    }

    fn request(self) -> Option<ReplicaAddressRequest> {
        let Self { service, plan, .. } = self;
        let has_identity =
            service.has_data() || service.single_writer_mount().is_some() || service.uses_slot;
        let networks = automatic_networks(service);
        let is_kept = has_identity && plan.stop_first.is_some() && service.kind != Kind::Job;
        (is_kept && !networks.is_empty()).then(|| ReplicaAddressRequest {
            project: service.project.clone(),
            service: service.key.clone(),
            replica: self.holder(),
            networks,
            previous: self.predecessor().map(addresses).unwrap_or_default(),
        })
    }

    /// The container that had the replica on this node.
    fn predecessor(self) -> Option<&'a Container> {
        let old = self.old.filter(|old| old.node == self.node.name)?;
        old.slot.zip(self.slot).is_none_or(|(before, now)| before == now).then_some(old)
    }

    /// What tells the replica from the service's others on its node. It passes from each container
    /// to the next, because the replicas of `up` and of global services have no slots.
    fn holder(self) -> String {
        let inherited = self.predecessor().and_then(|old| old.label(ADDRESS_HOLDER));
        let is_alone = self.plan.after.nodes.get(&self.node.name) == Some(&1);
        let preferred = (inherited.map(str::to_owned))
            .or(self.slot.map(|slot| slot.to_string()))
            .or(is_alone.then(|| ONLY_REPLICA.to_owned()))
            .or(self.predecessor().map(Container::short_id));
        preferred.filter(|holder| !self.is_in_use(holder)).unwrap_or_else(|| self.tag.to_owned())
    }

    /// Whether a container that may still run at the replica's start has the holder's addresses.
    fn is_in_use(self, holder: &str) -> bool {
        let mut containers = self.node.inventory.iter().flat_map(|inventory| &inventory.containers);
        containers.any(|other| {
            other.service == self.service.key
                && other.label(ADDRESS_HOLDER) == Some(holder)
                && matches!(other.state, State::Running | State::Restarting)
                && self.old.is_none_or(|old| old.id != other.id)
        })
    }
}

/// The service's cluster networks, except for those on which its files state an address.
fn automatic_networks(service: &Service) -> BTreeSet<String> {
    let mut networks = service.overlay_networks.clone();
    for (key, attachment) in service.settings().networks {
        let Network { name, .. } = view::read(&service.networks[key]);
        let stated = attachment.and_then(|stated| stated.ipv4_address.or(stated.ipv6_address));
        if let Some((name, _)) = name.zip(stated) {
            networks.remove(name);
        }
    }
    networks
}

/// The addresses that are reserved for a container, and those that it has now.
fn addresses(container: &Container) -> BTreeSet<IpAddr> {
    let snapshot = &container.snapshot;
    let endpoints = snapshot.network_settings.networks.values().flatten();
    let current = endpoints.flat_map(|endpoint| [&endpoint.ipv4_address, &endpoint.ipv6_address]);
    let current = current.filter_map(|address| address.parse().ok());
    reserved_addresses(&snapshot.config.labels).chain(current).collect()
}

/// The holder of a replica without a slot that is alone on its node.
const ONLY_REPLICA: &str = "only";
/// How an agent refuses a route or a call from another node that it does not have.
const UNSUPPORTED: [ErrorCode; 2] = [ErrorCode::UnknownRoute, ErrorCode::BadRequest];
