//! Keeps VIPs from taking addresses that the containers have under plain Compose, which has no
//! VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::text::some_of;
use api::types::{Affinity, EndpointMode, NetworkRequest, PublishMode, ServiceRequest};
use ipam::subnet;
use ipnet::IpNet;
use types::spec::check::MAX_STATIC_ADDRESSES;

use super::diagnostic::Findings;
use super::model::Stack;
use super::mounts::word;
use super::node::{Map, Node, Section};
use super::replicas::{self, DeclaredReplicas};

/// The definitions under a top-level key.
pub(super) fn section<'a>(root: &'a Map, key: &str) -> Section<'a> {
    let entries = root.get(key).and_then(Node::map).into_iter().flat_map(|map| &map.entries);
    entries.map(|entry| (entry.key.as_str(), entry)).collect()
}

/// Reserves the static addresses of `services`, and removes VIPs from subnets that have no room for
/// them.
pub(super) fn plan(
    stack: &mut Stack,
    services: &Section<'_>,
    networks: &Section<'_>,
    findings: &mut Findings,
) {
    let mut members: BTreeMap<String, Vec<Member<'_>>> = BTreeMap::new();
    for (key, service) in &stack.services {
        let Some((&key, entry)) = services.get_key_value(key.as_str()) else { continue };
        let Some(map) = entry.node.map() else { continue };
        for network in service.networks.keys() {
            members.entry(network.clone()).or_default().push((key, map));
        }
    }
    let mut fixed: BTreeMap<&str, Vec<(&str, IpAddr)>> = BTreeMap::new();
    for (key, entry) in services {
        for (network, address) in entry.node.map().into_iter().flat_map(static_addresses) {
            fixed.entry(network).or_default().push((key, address));
        }
    }
    for (key, network) in &stack.networks {
        let network = &network.request;
        let Some(members) = members.get(&network.name) else { continue };
        let fixed = fixed.remove(key.as_str()).unwrap_or_default();
        reserve(&fixed, members, &mut stack.services);
        let Some(entry) = networks.get(key.as_str()) else { continue };
        for subnet in &network.subnets {
            let room = SubnetDemand { network, subnet: *subnet, fixed: &fixed, members };
            if !room.is_short(&stack.services, &stack.containers) {
                continue;
            }
            let dropped = drop_vips(members, &mut stack.services);
            let hint = findings.advice().small_subnet;
            if room.is_short(&stack.services, &stack.containers) {
                let message =
                    format!("network `{key}` has too few addresses for its containers and VIPs");
                findings.notice(&entry.place, message).hint(hint);
            }
            if !dropped.is_empty() {
                let message = format!(
                    "network `{key}` has no room for VIPs, so these services use `endpoint_mode: dnsrr`: {}",
                    some_of(&dropped)
                );
                findings.notice(&entry.place, message).hint(format!("to get VIPs, {hint}"));
            }
        }
    }
}

/// A service of the stack on one network: its key and its definition.
type Member<'a> = (&'a str, &'a Map);
type Services = BTreeMap<String, ServiceRequest>;

/// A service's `ipv4_address` and `ipv6_address` values, by network key. `attachments` reports
/// invalid ones.
fn static_addresses(service: &Map) -> impl Iterator<Item = (&str, IpAddr)> {
    let networks = service.get("networks").and_then(Node::map).into_iter();
    networks.flat_map(|networks| &networks.entries).flat_map(|network| {
        ["ipv4_address", "ipv6_address"].into_iter().filter_map(move |key| {
            Some((network.key.as_str(), word(network.node.map()?, key)?.parse().ok()?))
        })
    })
}

/// Reserves each address in its service's record. A service in an inactive profile has no record,
/// so other services on the network reserve its addresses.
fn reserve(fixed: &[(&str, IpAddr)], members: &[Member<'_>], services: &mut Services) {
    let mut holders = members.iter().map(|(key, _)| *key).cycle();
    for (key, address) in fixed {
        let holder = if services.contains_key(*key) { Some(*key) } else { holders.next() };
        let holder = holder.and_then(|key| services.get_mut(key));
        if let Some(holder) = holder.filter(|s| s.static_addresses.len() < MAX_STATIC_ADDRESSES) {
            holder.static_addresses.insert(*address);
        }
    }
}

/// One subnet, and the services that draw addresses from it.
struct SubnetDemand<'a> {
    network: &'a NetworkRequest,
    subnet: IpNet,
    fixed: &'a [(&'a str, IpAddr)],
    members: &'a [Member<'a>],
}

impl SubnetDemand<'_> {
    /// Whether the members need more automatic addresses than the subnet has.
    fn is_short(&self, services: &Services, containers: &BTreeSet<String>) -> bool {
        let Self { network, subnet: net, .. } = *self;
        let is_here = |address: &&IpAddr| net.contains(*address);
        let fixed = self.fixed.iter().filter(|(_, address)| net.contains(address));
        let has_fixed: BTreeSet<_> = fixed.clone().map(|(key, _)| *key).collect();
        let mut taken: BTreeSet<_> = fixed.map(|(_, address)| *address).collect();
        let mut needed = 0;
        for (key, map) in self.members {
            let service = &services[*key];
            match service.networks[&network.name].vips.iter().find(is_here) {
                Some(vip) => _ = taken.insert(*vip),
                None => needed += u128::from(service.mode == EndpointMode::Vip),
            }
            if containers.contains(*key) && !has_fixed.contains(key) {
                needed += match replicas::stated(map) {
                    Some(DeclaredReplicas::Count(count)) => count.into(),
                    _ => 1,
                };
            }
        }
        let usual = subnet::gateway(net);
        let reserved = subnet::reserved(net).into_iter().filter_map(|at| subnet::address(net, at));
        taken.extend(reserved.filter(|address| *address != usual));
        taken.insert(network.gateways.iter().find(is_here).copied().unwrap_or(usual));
        taken.extend(network.aux_addresses.values());
        let range = network.ip_ranges.iter().find(|range| net.contains(*range)).unwrap_or(&net);
        let taken = taken.iter().filter(|address| range.contains(*address)).count();
        let size = 1u128.checked_shl((range.max_prefix_len() - range.prefix_len()).into());
        size.is_some_and(|size| needed + taken as u128 > size)
    }
}

/// Switches the members that do not depend on a VIP to DNS round robin, which is what Compose does.
/// Returns their keys.
fn drop_vips<'a>(members: &[Member<'a>], services: &mut Services) -> Vec<&'a str> {
    let mut dropped = Vec::new();
    for (key, map) in members {
        let Some(service) = services.get_mut(*key) else { continue };
        let deploy = map.get("deploy").and_then(Node::map);
        let keeps_mode = deploy.is_some_and(|deploy| word(deploy, "endpoint_mode").is_some())
            || service.ports.iter().any(|port| port.mode == PublishMode::Ingress)
            || service.networks.values().any(|on| !on.vips.is_empty())
            || service.affinity != Affinity::None
            || service.local_first
            || service.prefer_same.is_some()
            || !service.weights.is_empty()
            || !service.external.is_empty();
        if !keeps_mode {
            service.mode = EndpointMode::Dnsrr;
            dropped.push(*key);
        }
    }
    dropped
}
