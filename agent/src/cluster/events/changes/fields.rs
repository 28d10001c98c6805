//! Describes what changed in an object. Fields that can hold secrets, such as labels and health
//! checks, are only named.

use std::fmt::Display;

use api::text::some_of;
use gossip::service::{ServiceBody, ServiceSpec};
use gossip::{
    ClusterState, Endpoint, EndpointBody, NetworkBody, NetworkSettings, NodeFacts, Settings,
};
use requests::isolation::ISOLATED_BY;
use requests::service_keys;

pub(super) fn settings(old: &Settings, new: &Settings) -> String {
    join([
        transition("workers may", old.workers_may, new.workers_may),
        transition("encrypted by default", old.encrypted, new.encrypted),
        changed(&[
            ("hub", (old.hub, old.second_hub) != (new.hub, new.second_hub)),
            ("pool", old.pool != new.pool),
        ]),
    ])
}

pub(super) fn node(old: &NodeFacts, new: &NodeFacts) -> String {
    join([
        transition("name", &old.name, &new.name),
        transition("address", old.advertise, new.advertise),
        transition("version", &old.version, &new.version),
        changed(&[
            ("other addresses", old.others != new.others),
            ("link to the hub", old.hub_link != new.hub_link),
        ]),
    ])
}

pub(super) fn new_network(body: &NetworkBody, settings: &NetworkSettings) -> String {
    join([
        body.subnet4.map(|subnet| subnet.to_string()),
        body.subnet6.map(|subnet| subnet.to_string()),
        body.encrypted.then(|| "encrypted".into()),
        settings.isolated.then(|| "isolated".into()),
        settings.allow_to.is_some().then(|| "allow_to".into()),
        settings.discovery.then(|| "discovery".into()),
    ])
}

/// Describes the changed settings of a network, except isolation, which has its own events.
pub(super) fn network(old: &NetworkSettings, new: &NetworkSettings) -> String {
    let mtu = |mtu: Option<u16>| mtu.map_or_else(|| "automatic".into(), |mtu| mtu.to_string());
    let [old_labels, new_labels] =
        [old, new].map(|spec| spec.labels.iter().filter(|(key, _)| *key != ISOLATED_BY));
    join([
        transition("name", &old.name, &new.name),
        transition("MTU", mtu(old.mtu), mtu(new.mtu)),
        transition("multicast", old.multicast, new.multicast),
        transition("host access", old.hosts, new.hosts),
        transition("IPv4-only DNS", old.ipv4_only_dns, new.ipv4_only_dns),
        transition("discovery", old.discovery, new.discovery),
        transition("flow recording", old.watched, new.watched),
        changed(&[
            ("labels", old_labels.ne(new_labels)),
            ("discovery labels", old.discovery_labels != new.discovery_labels),
            ("allow_to", old.allow_to != new.allow_to),
            ("parents", old.parents != new.parents),
            ("routes", old.routes != new.routes),
            ("egress", old.egress != new.egress),
        ]),
    ])
}

pub(super) fn new_service(body: &ServiceBody) -> String {
    join([(!body.spec.ports.is_empty()).then(|| format!("ports {}", ports(&body.spec)))])
}

pub(super) fn service(old: &ServiceBody, new: &ServiceBody) -> String {
    let was = &old.spec;
    let is = &new.spec;
    let published = transition("ports", ports(was), ports(is));
    let mut other = vec![
        ("ports", published.is_none() && was.ports != is.ports),
        ("networks", old.networks != new.networks),
        ("health check", was.health != is.health),
        ("selectors", was.select != is.select),
        ("nodes", old.nodes != new.nodes),
    ];
    other.extend(service_keys::differences(was, is));
    join([transition("name", was.full_name(), is.full_name()), published, changed(&other)])
}

pub(super) fn endpoint(old: &EndpointBody, new: &EndpointBody) -> String {
    join([changed(&[
        ("name", old.name != new.name),
        ("aliases", old.aliases != new.aliases),
        ("addresses", !old.addresses().eq(new.addresses())),
        ("service", old.service != new.service),
        ("ports", old.ports != new.ports),
        ("labels", old.labels != new.labels),
    ])])
}

/// Describes where an endpoint is, such as `10.0.0.2 on h2, service shop_web`.
pub(super) fn place(endpoint: &Endpoint, state: &ClusterState) -> String {
    let body = &endpoint.body;
    let address = body.addresses().next().map(|address| format!("{address} ")).unwrap_or_default();
    let service = body.service.as_ref().map(|name| format!(", service {name}")).unwrap_or_default();
    format!("{address}on {}{service}", state.node_name(endpoint.node))
}

fn ports(spec: &ServiceSpec) -> String {
    let ports = spec.ports.iter().map(|port| format!("{port} to {}", port.target));
    let ports: Vec<_> = ports.collect();
    if ports.is_empty() { "none".into() } else { some_of(&ports) }
}

fn transition<T: PartialEq + Display>(field: &str, old: T, new: T) -> Option<String> {
    (old != new).then(|| format!("{field} {new} (was {old})"))
}

fn changed(fields: &[(&str, bool)]) -> Option<String> {
    let names: Vec<_> = fields.iter().filter(|(_, is)| *is).map(|(name, _)| *name).collect();
    (!names.is_empty()).then(|| format!("{} changed", names.join(", ")))
}

fn join<const N: usize>(parts: [Option<String>; N]) -> String {
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}
