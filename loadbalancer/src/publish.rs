//! The set elements of published ports, shared by the sandbox and network tables.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use nft::{Element, Elements, Rules, Value, add_element};

use crate::pick::{SLOT, SLOT_TYPE, pick_chain, pick_chains};
use crate::retry;
use crate::service::{IpFamily, PortMapping, PublishMode, Service, SlotAssignment};

/// An address of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The address.
    pub address: IpAddr,
    /// The keys of the backends on that node, of any service. The node's `mode: host` ports forward
    /// to these.
    pub backends: BTreeSet<String>,
}

/// The leading fields of a published port's key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyKind {
    /// Protocol and port.
    Any,
    /// Destination address, protocol and port.
    Address,
}

/// Sets, maps and chains that pick a backend by published port.
///
/// The target port has a map of its own, because `nft` 0.9.8 rejects `ADDRESS . PORT` as the value
/// of a key with more than two parts.
pub(crate) fn declare(table: &mut Rules, prefix: &str, place: KeyKind) {
    let by_address = place == KeyKind::Address;
    for d in IpFamily::BOTH.map(IpFamily::digit) {
        let address = if by_address { format!("ipv{d}_addr . ") } else { String::new() };
        let key = format!("type {address}inet_proto . inet_service");
        table.map(format!("{prefix}_pick{d}"), format!("{key} : verdict"));
        table.map(format!("{prefix}_slot{d}"), format!("{key} . {SLOT_TYPE} : ipv{d}_addr"));
        table.map(format!("{prefix}_port{d}"), format!("{key} : inet_service"));
    }
    pick_chains(table, prefix, "th sport", |name, family| {
        let address = if by_address { format!("{name} daddr . ") } else { String::new() };
        let key = format!("{address}meta l4proto . th dport");
        let d = family.digit();
        format!(
            "meta l4proto {{ tcp, udp }} dnat {name} to {key} . {SLOT} map @{prefix}_slot{d} : {key} map @{prefix}_port{d}"
        )
    });
}

/// Adds a published port's elements for a sandbox. Connections that match none go to the addressed
/// node, which forwards them.
pub(crate) fn add_sandbox_elements<'a>(
    elements: &mut Elements,
    slot_cache: &mut SlotCache<'a>,
    service: &'a Service,
    port: &PortMapping,
    nodes: &[Node],
) {
    let picked = |family| Destination { service, target: Some(port.target), family };
    let at = |address: IpAddr| [address.into(), port.protocol.into(), port.port.into()];
    match (port.mode, port.host_ip) {
        (PublishMode::Ingress, Some(address)) if address.is_loopback() => {}
        (PublishMode::Ingress, Some(address)) if !address.is_unspecified() => {
            let family = IpFamily::for_address(address);
            picked(family).fill(
                elements,
                "mesh_at",
                &at(address),
                slot_cache.among_all(service, family),
            );
        }
        (PublishMode::Ingress, _) => {
            let key = [port.protocol.into(), port.port.into()];
            for family in port.families() {
                picked(family).fill(elements, "mesh", &key, slot_cache.among_all(service, family));
            }
        }
        (PublishMode::Host, _) => {
            for node in nodes.iter().filter(|node| port.is_on(node.address)) {
                let family = IpFamily::for_address(node.address);
                let assignment = service.assign_slots(family, |key, _| node.backends.contains(key));
                picked(family).fill(elements, "mesh_at", &at(node.address), &assignment);
            }
        }
    }
}

/// Caches slot assignments, because all ports of a service share them.
#[derive(Default)]
pub(crate) struct SlotCache<'a>(BTreeMap<(&'a str, IpFamily, bool), SlotAssignment>);

impl<'a> SlotCache<'a> {
    /// The slot assignment over all backends of `service`.
    pub(crate) fn among_all(&mut self, service: &'a Service, family: IpFamily) -> &SlotAssignment {
        let assign_slots = || service.assign_slots(family, |_, _| true);
        self.0.entry((&service.name, family, false)).or_insert_with(assign_slots)
    }

    /// The slots for a port on this node: all backends in ingress mode, and only local ones in host
    /// mode.
    pub(crate) fn for_local_port(
        &mut self,
        service: &'a Service,
        family: IpFamily,
        mode: PublishMode,
    ) -> &SlotAssignment {
        match mode {
            PublishMode::Ingress => self.among_all(service, family),
            PublishMode::Host => {
                let assign_slots = || service.assign_slots(family, |_, backend| backend.local);
                self.0.entry((&service.name, family, true)).or_insert_with(assign_slots)
            }
        }
    }
}

/// The service and target port behind a VIP or a published port, in one family.
pub(crate) struct Destination<'a> {
    pub(crate) service: &'a Service,
    /// The target port; `None` leaves the port unchanged.
    pub(crate) target: Option<u16>,
    pub(crate) family: IpFamily,
}

impl Destination<'_> {
    /// Adds the destination's elements under `key`. Adds nothing if there are no backends.
    pub(crate) fn fill(
        &self,
        elements: &mut Elements,
        prefix: &str,
        key: &[Value],
        assignment: &SlotAssignment,
    ) {
        if assignment.owners.is_empty() {
            return;
        }
        let d = self.family.digit();
        let pick = pick_chain(prefix, self.service.affinity, assignment.class);
        let pick = Element::new(key, &[Value::Goto(pick.into())]);
        add_element(elements, format!("{prefix}_pick{d}"), pick);
        if let Some(target) = self.target {
            add_element(elements, format!("{prefix}_port{d}"), Element::new(key, &[target.into()]));
        }
        let slots = format!("{prefix}_slot{d}");
        for (slot, owner) in (0..).map(Value::Number).zip(&assignment.owners) {
            let element = Element::new(&[key, &[slot]].concat(), &[(*owner).into()]);
            add_element(elements, &slots, element);
        }
        retry::add_serving(elements, &assignment.owners);
    }
}

impl PortMapping {
    pub(crate) fn families(&self) -> impl Iterator<Item = IpFamily> {
        let only = self.host_ip.map(IpFamily::for_address);
        IpFamily::BOTH.into_iter().filter(move |family| only.is_none_or(|only| only == *family))
    }

    /// Whether the port is published on this node address.
    fn is_on(&self, address: IpAddr) -> bool {
        match self.host_ip {
            None => true,
            Some(host_ip) if host_ip.is_unspecified() => host_ip.is_ipv4() == address.is_ipv4(),
            Some(host_ip) => host_ip == address,
        }
    }
}
