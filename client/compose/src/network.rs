//! Parses `networks`. Each is created by overlayd, external, or left to the container engine.

use std::collections::BTreeMap;

use api::compose;
use api::names::check_network_name;
use api::types::NetworkRequest;
use ipnet::IpNet;

use super::addresses::{self, Plan};
use super::diagnostic::{Findings, Place};
use super::driver_options::{Options, read_mtu};
use super::fields;
use super::keys;
use super::lists;
use super::model::Network;
use super::node::{Entry, Map, Node};
use super::restrictions;

/// A network that the Compose files declare.
pub(super) enum NetworkDeclaration {
    /// An overlayd network, with the locations of its subnets.
    Ours(Box<Network>, Vec<(IpNet, Place)>),
    /// A network of another driver, which overlayd ignores.
    Foreign,
}

/// Parses a network; `None` if it is invalid.
pub(super) fn read(
    project: &str,
    entry: &Entry,
    findings: &mut Findings,
) -> Option<NetworkDeclaration> {
    let what = format!("network `{}`", entry.key);
    let map = keys::NETWORK.check(&what, &entry.node, findings)?;
    let external = external(map, &what, findings);
    let driver = driver(map, &what, findings);
    for list in lists::entries(map) {
        let (kind, hint) = match driver {
            Driver::Overlay if external.is_none() => break,
            Driver::Overlay => {
                ("external", "set it on the services, or where the network is created")
            }
            _ => ("not an overlay network", "remove the key, or set `driver: overlayd`"),
        };
        restrictions::refuse(list, &format!("{what}, which is {kind}"), hint, findings);
    }
    let driver = match driver {
        Driver::Overlay => None,
        Driver::Physical(driver) => Some(driver),
        Driver::Foreign => {
            refuse_restrictions(map, &what, findings);
            return Some(NetworkDeclaration::Foreign);
        }
    };
    let name = name(project, entry, map, external.as_ref(), findings);
    if external.is_some() {
        return Some(existing(name?, entry, map, findings));
    }
    if let Some(attachable) = map.entry("attachable")
        && fields::flag(&attachable.node) == Some(false)
        && matches!(map.get("driver").and_then(Node::scalar), Some("overlay" | "overlayd"))
    {
        findings
            .strict_error(
                &attachable.place,
                "`attachable: false` is not supported: any container can join",
            )
            .hint("remove it; to deny other containers, set `isolated: true` under `x-overlayd`");
    }
    let plan = map.get("ipam").map(|node| addresses::read(node, findings));
    let Plan { subnets, gateways, ip_ranges, aux_addresses } = plan.unwrap_or_default();
    if let Some(driver) = &driver
        && (subnets.is_empty() || !names_parent(map))
    {
        findings.notice(&entry.place, format!("{what} is left to the container engine")).hint(
            format!(
                "to make it a cluster-wide {driver} network, set a subnet and `driver_opts.parent`"
            ),
        );
        refuse_restrictions(map, &what, findings);
        return Some(NetworkDeclaration::Foreign);
    }
    let mut flag = |key: &str| {
        map.get(key).and_then(|node| fields::boolean(&format!("`{key}`"), node, findings))
    };
    let ipv4 = flag("enable_ipv4");
    let ipv6 = flag("enable_ipv6");
    let internal = flag("internal").unwrap_or(false);
    if ipv4 == Some(false) && ipv6 == Some(false) {
        findings.error(&entry.place, format!("{what} disables both IPv4 and IPv6"));
    }
    let options = Options::read(map, driver.as_deref(), internal, findings);
    let Options { mut encrypted, mut mtu, parent, mode, mut isolated, host_binding } = options;
    let mut parents = BTreeMap::new();
    let mut routes = BTreeMap::new();
    let mut egress = Vec::new();
    let mut multicast = false;
    let mut hosts = false;
    let mut ipv4_only_dns = None;
    let mut discovery = None;
    let mut discovery_labels = None;
    if let Some(node) = map.get("x-overlayd")
        && let Some(x) = keys::X_NETWORK.check("`x-overlayd` of a network", node, findings)
    {
        if let Some(node) = x.get("encrypted") {
            encrypted = fields::boolean("`encrypted`", node, findings).or(encrypted);
        }
        if let Some(node) = x.get("ipv4_only_dns") {
            ipv4_only_dns = fields::boolean("`ipv4_only_dns`", node, findings);
        }
        if let Some(node) = x.get("discovery") {
            discovery = fields::boolean("`discovery`", node, findings);
        }
        if let Some(node) = x.get("discovery_labels") {
            let items = fields::one_or_list("`discovery_labels`", node, findings).iter();
            let prefixes = items.filter_map(|item| fields::word("a label prefix", item, findings));
            discovery_labels = Some(prefixes.collect());
        }
        let flags =
            [("isolated", &mut isolated), ("multicast", &mut multicast), ("hosts", &mut hosts)];
        for (key, flag) in flags {
            if let Some(node) = x.get(key) {
                *flag = fields::boolean(&format!("`{key}`"), node, findings).unwrap_or_default();
            }
        }
        if let Some(node) = x.get("mtu") {
            mtu = read_mtu("`mtu`", node, findings).or(mtu);
        }
        if let Some(node) = x.get("routes") {
            for (range, name) in fields::labels("`routes`", node, findings) {
                match range.parse() {
                    Ok(range) => _ = routes.insert(range, name),
                    Err(_) => {
                        findings.error(
                            &node.place,
                            format!("route destination `{range}` is not a valid CIDR"),
                        );
                    }
                }
            }
        }
        if let Some(node) = x.get("egress") {
            let nodes = fields::one_or_list("`egress`", node, findings);
            egress = nodes.iter().filter_map(|n| fields::word("`egress`", n, findings)).collect();
        }
        if let Some(node) = x.get("parents") {
            parents = fields::labels("`parents`", node, findings);
        }
    }
    let mut labels = map
        .get("labels")
        .map(|node| fields::labels(&format!("`labels` of {what}"), node, findings))
        .unwrap_or_default();
    labels.insert(compose::NETWORK.into(), entry.key.clone());
    labels.extend(host_binding.map(|ip| (compose::HOST_BINDING.into(), ip.to_string())));
    let request = NetworkRequest {
        name: name?,
        driver,
        mode,
        parent,
        parents,
        subnets: subnets.iter().map(|(subnet, _)| *subnet).collect(),
        gateways,
        ip_ranges,
        aux_addresses,
        routes,
        egress,
        ipv4,
        ipv6,
        ipv4_only_dns,
        discovery,
        discovery_labels,
        internal,
        encrypted,
        isolated,
        allow_to: lists::allow_to(map, findings),
        multicast,
        hosts,
        mtu,
        labels,
    };
    // Docker ignores the subnet of a disabled family, and so does the agent.
    let mut subnets = subnets;
    subnets.retain(|(net, _)| (if net.addr().is_ipv4() { ipv4 } else { ipv6 }) != Some(false));
    Some(NetworkDeclaration::Ours(Box::new(Network { external: false, request }), subnets))
}

/// Declares an external network. It keeps its settings, and `external_networks` reads those that it
/// must have. Docker's built-in networks are left to the container engine.
fn existing(name: String, entry: &Entry, map: &Map, findings: &mut Findings) -> NetworkDeclaration {
    if compose::ENGINE_NETWORKS.contains(&name.as_str()) {
        let message = format!(
            "network `{}` is left to the container engine: it is Docker's built-in `{name}` network",
            entry.key
        );
        findings
            .notice(&entry.place, message)
            .hint("a service that is on no other network gets no VIP and no routing mesh ports");
        return NetworkDeclaration::Foreign;
    }
    let labels = [(compose::NETWORK.into(), entry.key.clone())].into();
    let internal = map.get("internal").and_then(fields::flag).unwrap_or(false);
    let request = NetworkRequest { name, labels, internal, ..NetworkRequest::default() };
    NetworkDeclaration::Ours(Box::new(Network { external: true, request }), Vec::new())
}

/// The implicit default network, for services that list no networks.
pub(super) fn undeclared_default(project: &str) -> Network {
    let request = NetworkRequest {
        name: format!("{project}_default"),
        labels: [(compose::NETWORK.into(), "default".into())].into(),
        ..NetworkRequest::default()
    };
    Network { external: false, request }
}

/// Returns `Some` if the network is external. The inner value is the legacy `external.name`, if
/// set.
fn external(map: &Map, what: &str, findings: &mut Findings) -> Option<Option<Node>> {
    let node = map.get("external")?;
    if node.map().is_some() {
        let old = keys::EXTERNAL.check(&format!("`external` of {what}"), node, findings)?;
        return Some(fields::given(old, "name").cloned());
    }
    (fields::boolean("`external`", node, findings)?).then_some(None)
}

fn name(
    project: &str,
    entry: &Entry,
    map: &Map,
    external: Option<&Option<Node>>,
    findings: &mut Findings,
) -> Option<String> {
    let given = fields::given(map, "name").or_else(|| external.and_then(Option::as_ref));
    let (name, place) = match given {
        Some(node) => (fields::word("`name`", node, findings)?, &node.place),
        None if external.is_some() => (entry.key.clone(), &entry.place),
        None => (format!("{project}_{}", entry.key), &entry.place),
    };
    if let Err(refusal) = check_network_name(&name) {
        findings.error(place, refusal.to_string()).maybe_hint(refusal.hint);
        return None;
    }
    Some(name)
}

/// The kind of network that `driver` selects.
enum Driver {
    Overlay,
    /// A macvlan, ipvlan or bridge network on a host interface.
    Physical(String),
    /// A driver of the container engine.
    Foreign,
}

fn driver(map: &Map, what: &str, findings: &mut Findings) -> Driver {
    let Some(node) = map.get("driver").filter(|node| !node.is_null()) else {
        return Driver::Overlay;
    };
    let Some(driver) = fields::text("`driver`", node, findings) else { return Driver::Overlay };
    match driver.as_str() {
        "" | "default" | "overlay" | "overlayd" => Driver::Overlay,
        "macvlan" | "ipvlan" => Driver::Physical(driver),
        "bridge" if names_parent(map) => Driver::Physical(driver),
        "bridge" => Driver::Overlay,
        _ => {
            findings.notice(
                &node.place,
                format!("{what} is left to the container engine: its driver is `{driver}`"),
            );
            Driver::Foreign
        }
    }
}

/// Whether the network names a host interface. A macvlan or ipvlan network without one is left to
/// Docker's own drivers.
fn names_parent(map: &Map) -> bool {
    let has = |key, inner| {
        map.get(key).and_then(Node::map).is_some_and(|map| fields::given(map, inner).is_some())
    };
    has("driver_opts", "parent") || has("x-overlayd", "parents")
}

/// Refuses the restrictions of a network that overlayd does not manage, because they would have no
/// effect.
fn refuse_restrictions(map: &Map, what: &str, findings: &mut Findings) {
    let Some(x) = map.get("x-overlayd").and_then(Node::map) else { return };
    keys::X_NETWORK.check_unread(map, findings);
    if let Some(egress) = x.entry("egress") {
        let what = format!("{what}, which is left to the container engine");
        restrictions::refuse(egress, &what, "remove the key, or set `driver: overlayd`", findings);
    }
    for entry in ["encrypted", "isolated"].map(|key| x.entry(key)).into_iter().flatten() {
        let key = format!("`{}`", entry.key);
        if fields::boolean(&key, &entry.node, findings) == Some(true) {
            findings
                .error(
                    &entry.place,
                    format!("{key} cannot protect {what}, which is left to the container engine"),
                )
                .hint("remove the key, or set `driver: overlayd`");
        }
    }
}
