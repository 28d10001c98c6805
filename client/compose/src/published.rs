//! Builds a service's list of published ports: applies its defaults, merges repeated entries, and
//! checks the limits.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use api::types::{EndpointMode, PortRequest, PublishMode, Published, SourceIp};
use types::spec::SpecError;
use types::spec::check::MAX_PORT_SOURCES;

use super::diagnostic::{Findings, Place};
use super::fields;
use super::node::Map;
use super::ports::{self, Defaults};
use super::service::Reader;

type Ports = Vec<(PortRequest, Place)>;

impl Reader<'_> {
    /// The ports of the service `key`, which is on the overlayd networks `networks`.
    pub(super) fn ports(
        &mut self,
        key: &str,
        map: &Map,
        x: Option<&Map>,
        (networks, endpoint_mode): (&[&str], EndpointMode),
        (nodes, ingress): (&BTreeSet<String>, &BTreeSet<String>),
    ) -> Vec<PortRequest> {
        let source_ip = x.and_then(|x| x.get("source_ip")).and_then(|node| {
            fields::choice("`source_ip`", &ports::SOURCE_IPS, node, self.findings)
        });
        let interface = x
            .and_then(|x| x.get("interface"))
            .and_then(|node| ports::interface_name(node, self.findings));
        let source_ip = source_ip.unwrap_or(SourceIp::Keep);
        let defaults = Defaults { interface, source_ip, ingress, nodes };
        let Some(node) = map.get("ports") else { return Vec::new() };
        let mut ports = ports::read(&format!("service `{key}`"), node, &defaults, self.findings);
        // Skip merging for a list that is far over the limits, because merging takes time for each
        // port.
        if ports.len() <= MOST_PORTS && sum(&ports) <= 4 * MOST_PORTS {
            ports = merged(ports, self.findings);
        }
        let lists: BTreeSet<_> = ports.iter().flat_map(|(port, _)| &port.sources).collect();
        if lists.into_iter().flatten().count() > MAX_PORT_SOURCES {
            self.findings.error(&node.place, SpecError::TooManySources.to_string());
        }
        // Join adjacent ports into ranges only if there are too many entries, so that the entries
        // of an applied stack do not change.
        if ports.len() > MOST_ENTRIES {
            ports.dedup_by(|(next, _), (run, _)| extend(run, next));
        }
        if ports.len() > MOST_ENTRIES || sum(&ports) > MOST_PORTS {
            let sum = sum(&ports);
            let entries = ports.len();
            let message = format!(
                "service `{key}` publishes {sum} ports, but the limit is {MOST_PORTS} ports in {MOST_ENTRIES} entries (it has {entries})"
            );
            let hint = self.findings.advice().too_many_ports;
            self.findings.error(&node.place, message).hint(hint);
            return Vec::new();
        }
        // Claim ports only if the service is on an overlay network, which has no `driver`. For any
        // other service, the agent publishes no port and reports that.
        if networks.iter().any(|key| self.networks[*key].request.driver.is_none()) {
            if !ports.is_empty() && self.has_only_internal_networks(key, map, networks) {
                self.findings
                    .notice(&node.place, "these ports are not published, as in Compose: their service is only on internal networks")
                    .hint("add a network that is not internal, or use `overlayd service forward`");
                let closed = ports.into_iter().map(|(port, _)| port).collect();
                self.closed_ports.insert(key.to_owned(), closed);
                return Vec::new();
            }
            let binding = self.bind(map, networks, &mut ports);
            for (port, place) in &ports {
                let claim = PortRequest { host_ip: port.host_ip.or(binding), ..port.clone() };
                if endpoint_mode == EndpointMode::Dnsrr && port.mode == PublishMode::Ingress {
                    self.findings
                        .notice(place, "with `endpoint_mode: dnsrr`, only hosts with a backend publish this port")
                        .hint("set `mode: host` to confirm that, or `endpoint_mode: vip` to publish it on every node");
                }
                self.claims.port(key, &claim, place);
            }
        }
        ports.into_iter().map(|(port, _)| port).collect()
    }
}

fn sum(ports: &Ports) -> usize {
    ports.iter().map(|(port, _)| usize::from(port.count)).sum()
}

/// Merges repeated entries, and refuses a repetition that would drop a port's `sources`.
fn merged(ports: Ports, findings: &mut Findings) -> Ports {
    let restricted = |ports: &Ports| -> BTreeMap<_, _> {
        let address = |port: &PortRequest| port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let ports = ports.iter().filter(|(port, _)| port.sources.is_some());
        // Only the long syntax has `sources`, so each entry is one port.
        ports
            .map(|(port, place)| {
                ((address(port), port.published, port.target, port.protocol), place.clone())
            })
            .collect()
    };
    let before = restricted(&ports);
    let ports = without_repeats(overridden(ports));
    let after = restricted(&ports);
    let hint = findings.advice().repeated_port;
    for (_, place) in before.iter().filter(|(port, _)| !after.contains_key(port)) {
        findings.error(place, "a later entry repeats this port without its `sources`").hint(hint);
    }
    ports
}

/// Replaces each entry that a later file repeats, because that file may change the port's other
/// settings.
fn overridden(ports: Ports) -> Ports {
    let identity = |p: &PortRequest| (p.host_ip, p.target, p.count, p.published, p.protocol);
    let mut kept = Ports::with_capacity(ports.len());
    for (port, place) in ports {
        let known = kept
            .iter_mut()
            .find(|(other, first)| identity(other) == identity(&port) && first.file != place.file);
        match known {
            Some(known) => *known = (port, place),
            None => kept.push((port, place)),
        }
    }
    kept
}

/// Keeps the last mention of each mapping, as Compose does. A range loses the ports that a later
/// entry repeats.
fn without_repeats(ports: Ports) -> Ports {
    let mut seen = BTreeSet::new();
    let mut kept = Ports::new();
    for (port, place) in ports.iter().rev() {
        let address = port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        let mut runs: Vec<PortRequest> = Vec::new();
        for offset in 0..port.count {
            let target = port.target + offset;
            let published = match port.published {
                Published::Fixed(first) => Published::Fixed(first + offset),
                any => any,
            };
            if seen.insert((
                published,
                target,
                port.protocol,
                address,
                &port.interface,
                &port.nodes,
            )) {
                let one = PortRequest { published, target, count: 1, ..port.clone() };
                if !runs.last_mut().is_some_and(|run| extend(run, &one)) {
                    runs.push(one);
                }
            }
        }
        kept.extend(runs.into_iter().rev().map(|run| (run, place.clone())));
    }
    kept.reverse();
    kept
}

/// Extends the range `run` by `next`, if `next` directly follows it and has the same settings.
fn extend(run: &mut PortRequest, next: &PortRequest) -> bool {
    let after = |first: u16| first.checked_add(run.count);
    let published = match run.published {
        Published::Fixed(first) => after(first).map(Published::Fixed),
        Published::Dynamic => Some(Published::Dynamic),
        Published::OneOf(..) => None,
    };
    let (Some(published), Some(target)) = (published, after(run.target)) else { return false };
    let place = next.place.clone();
    let continues =
        *next == PortRequest { published, target, count: next.count, place, ..run.clone() };
    if continues {
        run.count += next.count;
    }
    continues
}

/// A record's limits on the number of entries under `ports`, and on the total number of ports.
const MOST_ENTRIES: usize = 256;
const MOST_PORTS: usize = 4_096;
