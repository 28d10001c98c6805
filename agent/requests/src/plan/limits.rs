//! Predicts the refusals that would otherwise come only while a plan is carried out, so that a dry
//! run reports them too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api::error::{FULL_HINT, Failure};
use api::types::NetworkRequest;
use codes::ErrorCode;
use desired::addresses::stated_vips;
use gossip::service::{ServiceBody, ServiceNetwork};
use gossip::{Body as _, ClusterState, NetworkId, NodeId, Record, ServiceId};

use super::{NetworkRef, Plan, PlannedService};
use crate::allowed;
use crate::networks::{check, routes};

/// The addresses of an IPv4 subnet that nothing can have: the network's, the gateway's and the
/// broadcast address.
const RESERVED_ADDRESSES: u64 = 3;

/// The address families of an existing or a planned network.
#[derive(Default)]
struct Families<'a> {
    name: &'a str,
    ipv4_prefix: Option<u8>,
    has_ipv6: bool,
}

impl Plan {
    /// Checks that `requester` may create the networks, and that each service fits into a record.
    ///
    /// # Errors
    /// Every refusal, combined into one.
    pub fn check_records(&self, state: &ClusterState, requester: NodeId) -> Result<(), Failure> {
        let mut refusals = Vec::new();
        for (earlier, network) in self.create_networks.iter().enumerate() {
            allowed::check_network_after(state, requester, &network.name, earlier)?;
            check_network(state, requester, network)?;
        }
        for wanted in &self.services {
            refusals.extend(check_service(&self.sample(state, wanted, requester)).err());
        }
        Failure::several(refusals).map_or(Ok(()), Err)
    }

    /// Checks that the VIPs can be allocated, and that the services fit into the quota of `writer`.
    /// It is for a dry run: only the allocator and the log know of every obstacle.
    ///
    /// # Errors
    /// The first shortage.
    pub fn check_capacity(&self, state: &ClusterState, writer: NodeId) -> Result<(), Failure> {
        self.check_vips(state)?;
        let Some(node) = state.nodes.get(&writer) else { return Ok(()) };
        let mut size = node.written;
        for wanted in &self.services {
            size.bytes += record_bytes(&self.sample(state, wanted, writer));
            match wanted.existing.and_then(|id| state.services.get(&id)) {
                Some(old) if old.records.iter().any(|(_, origin)| *origin == writer) => {
                    size.bytes = size.bytes.saturating_sub(record_bytes(&old.body));
                }
                _ => size.records += 1,
            }
        }
        if size.bytes <= node.written.bytes || !size.reaches(node.share) {
            return Ok(());
        }
        let name = state.node_name(writer);
        let message = format!("the services would exceed the record quota of {name}");
        Err(Failure::conflict(ErrorCode::ShareUsed, message).hint(FULL_HINT))
    }

    fn check_vips(&self, state: &ClusterState) -> Result<(), Failure> {
        let mut lacking: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for wanted in &self.services {
            for (network, attachment) in wanted.networks.iter().filter(|(_, on)| on.lacks_vip) {
                lacking.entry(network).or_default().push((wanted.spec.full_name(), attachment));
            }
        }
        for (network, services) in lacking {
            let Families { name, ipv4_prefix, .. } = self.families(state, network);
            let mut used = self.used_addresses(state, network);
            let mut count = used.iter().filter(|address| address.is_ipv4()).count() as u64;
            for (service, attachment) in services {
                let cannot =
                    format!("cannot allocate a VIP for service {service} on network {name}");
                for vip in &attachment.take {
                    if !used.insert(*vip) {
                        let message = format!("{cannot}: {vip} is in use");
                        return Err(Failure::conflict(ErrorCode::AddressInUse, message)
                            .hint(format!("choose another; see overlayd network inspect {name}")));
                    }
                }
                let Some(prefix) = ipv4_prefix.filter(|_| attachment.vip4.is_none()) else {
                    continue;
                };
                count += 1;
                if count + RESERVED_ADDRESSES > 1 << 32u8.saturating_sub(prefix) {
                    let message = format!("{cannot}: its /{prefix} has no free address");
                    return Err(Failure::conflict(ErrorCode::NoSpace, message).hint(
                        "give it a larger subnet, or set `deploy: {endpoint_mode: dnsrr}` on some \
                         services",
                    ));
                }
            }
        }
        Ok(())
    }

    /// The addresses of a network's endpoints, and the VIPs that the plan keeps.
    fn used_addresses(&self, state: &ClusterState, network: &NetworkRef) -> BTreeSet<IpAddr> {
        let NetworkRef::Known(id) = network else { return BTreeSet::new() };
        let mut changed = self.end_services.clone();
        changed.extend(self.services.iter().filter_map(|wanted| wanted.existing));
        let unchanged = stated_vips(state, *id).filter(|(holder, _)| !changed.contains(&holder.id));
        let mut used: BTreeSet<_> = unchanged.map(|(_, vip)| vip).collect();
        for attachment in self.services.iter().filter_map(|wanted| wanted.networks.get(network)) {
            used.extend(attachment.vip4.map(IpAddr::from));
            used.extend(attachment.vip6.map(IpAddr::from));
        }
        used.extend(state.endpoints.on(*id).flat_map(|endpoint| endpoint.body.addresses()));
        used
    }

    /// The record of a service, with placeholders of the right size for new IDs and VIPs.
    fn sample(
        &self,
        state: &ClusterState,
        wanted: &PlannedService,
        requester: NodeId,
    ) -> ServiceBody {
        let mut networks = BTreeMap::new();
        for (index, (network, attachment)) in (0u128..).zip(&wanted.networks) {
            let id = match network {
                NetworkRef::Known(id) => *id,
                NetworkRef::New(_) => NetworkId::from_bytes(index.to_be_bytes()),
            };
            let aliases = attachment.aliases.clone();
            let mut entry =
                ServiceNetwork { vip4: attachment.vip4, vip6: attachment.vip6, aliases };
            if attachment.lacks_vip {
                let families = self.families(state, network);
                entry.vip4 = families.ipv4_prefix.map(|_| Ipv4Addr::UNSPECIFIED);
                entry.vip6 = families.has_ipv6.then_some(Ipv6Addr::UNSPECIFIED);
            }
            networks.insert(id, entry);
        }
        wanted.record(state, ServiceId::from_bytes([0; 16]), requester, networks)
    }

    fn families<'a>(&self, state: &'a ClusterState, network: &'a NetworkRef) -> Families<'a> {
        match network {
            NetworkRef::Known(id) => {
                // Another manager may have removed it since the plan was made.
                let Some(network) = state.networks.get(id) else { return Families::default() };
                Families {
                    name: &network.settings.name,
                    ipv4_prefix: network.body.subnet4.map(|subnet| subnet.prefix_len()),
                    has_ipv6: network.body.subnet6.is_some(),
                }
            }
            NetworkRef::New(name) => {
                let request = self.create_networks.iter().find(|request| request.name == *name);
                let subnets = || request.into_iter().flat_map(|request| &request.subnets);
                let stated = subnets().find(|subnet| subnet.addr().is_ipv4());
                // An overlay network gets the subnets that it does not state from the pools.
                let overlay = request.filter(|request| !request.is_physical());
                let pooled = overlay.filter(|request| request.ipv4 != Some(false));
                let pooled = pooled.map(|_| state.pool().prefix);
                Families {
                    name,
                    ipv4_prefix: stated.map(|subnet| subnet.prefix_len()).or(pooled),
                    has_ipv6: subnets().any(|subnet| subnet.addr().is_ipv6())
                        || overlay.is_some_and(|request| request.ipv6 != Some(false)),
                }
            }
        }
    }
}

/// Checks the record of a service, including its size.
///
/// # Errors
/// The first error in the record.
pub fn check_service(body: &ServiceBody) -> Result<(), Failure> {
    let name = body.spec.full_name();
    if let Some(error) = body.check().err().into_iter().flatten().next() {
        return Err(Failure::bad_request(
            ErrorCode::BadService,
            format!("service {name}: {error}"),
        ));
    }
    // That check does not count the fields of later releases, such as `allow_from`.
    if body.draft().value.is_some_and(|value| value.len() > Record::MAX_VALUE) {
        let limit = Record::MAX_VALUE;
        let message = format!("service {name} does not fit into a record of {limit} bytes");
        return Err(Failure::bad_request(ErrorCode::BadRecord, message).hint("shorten its lists"));
    }
    Ok(())
}

/// The checks of a network's creation that the planner has not made.
fn check_network(
    state: &ClusterState,
    requester: NodeId,
    network: &NetworkRequest,
) -> Result<(), Failure> {
    allowed::check_reach(state, requester, &network.name, network.hosts)?;
    allowed::egress(state, requester, &network.egress)?;
    allowed::check_driver(state, requester, check::driver(network))?;
    allowed::check_subnets(state, requester, &network.subnets)?;
    routes::check(state, network.routes.keys())
}

fn record_bytes(body: &ServiceBody) -> usize {
    let envelope = Record::MAX_LEN - Record::MAX_KEY - Record::MAX_VALUE;
    let draft = body.draft();
    envelope + draft.key.len() + draft.value.map_or(0, |value| value.len())
}
