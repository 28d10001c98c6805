//! Parses `networks`. Each is created by overlayd, external, or left to the container engine.

use std::collections::BTreeMap;

use api::compose;
use api::names::check_network_name;
use api::types::NetworkRequest;
use ipnet::IpNet;

use super::addresses::{self, Plan};
use super::diagnostic::{Findings, Place};
use super::fields;
use super::keys;
use super::model::Network;
use super::node::{Entry, Map, Node};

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
    let driver = match driver(map, &what, findings) {
        Driver::Overlay => None,
        Driver::Physical(driver) => Some(driver),
        Driver::Foreign => return Some(NetworkDeclaration::Foreign),
    };
    let name = name(project, entry, map, external.as_ref(), findings);
    let external = external.is_some();
    if external {
        for entry in &map.entries {
            if matches!(entry.key.as_str(), "external" | "name") || entry.key.starts_with("x-") {
                continue;
            }
            if keys::NETWORK.used.contains(&entry.key.as_str()) {
                let message = format!("{what} is external, so `{}` cannot be set", entry.key);
                findings
                    .error(&entry.place, message)
                    .hint("an external network keeps its existing settings");
            }
        }
    }
    let mut flag = |key: &str| {
        map.get(key).and_then(|node| fields::boolean(&format!("`{key}`"), node, findings))
    };
    let (ipv4, ipv6) = (flag("enable_ipv4"), flag("enable_ipv6"));
    let internal = flag("internal").unwrap_or(false);
    let attachable = flag("attachable");
    if let (Some(false), Some(node)) = (attachable, map.get("attachable")) {
        findings
            .notice(&node.place, "`attachable: false` is ignored by overlayd")
            .hint("any user with access to a node's overlayd can attach to every network");
    }
    if ipv4 == Some(false) && ipv6 == Some(false) {
        findings.error(&entry.place, format!("{what} disables both IPv4 and IPv6"));
    }
    let plan = map.get("ipam").map(|node| addresses::read(node, [ipv4, ipv6], findings));
    let Plan { subnets, gateways, ip_ranges, aux_addresses } = plan.unwrap_or_default();
    let options = Options::read(map.get("driver_opts"), driver.as_deref(), findings);
    let Options { mut encrypted, mut mtu, parent, mode } = options;
    let (mut parents, mut routes, mut egress) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
    let (mut isolated, mut multicast, mut hosts) = (false, false, false);
    if let Some(node) = map.get("x-overlayd")
        && let Some(x) = keys::X_NETWORK.check("`x-overlayd` of a network", node, findings)
    {
        if let Some(node) = x.get("encrypted") {
            encrypted = fields::boolean("`encrypted`", node, findings).or(encrypted);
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
    if let (Some(driver), false) = (&driver, external)
        && (subnets.is_empty() || parent.is_none() && parents.is_empty())
    {
        findings.notice(&entry.place, format!("{what} is left to the container engine")).hint(
            format!(
                "to make it a cluster-wide {driver} network, set a subnet and `driver_opts.parent`"
            ),
        );
        return Some(NetworkDeclaration::Foreign);
    }
    let mut labels = map
        .get("labels")
        .map(|node| fields::labels(&format!("`labels` of {what}"), node, findings))
        .unwrap_or_default();
    labels.insert(compose::NETWORK.into(), entry.key.clone());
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
        internal,
        encrypted,
        isolated,
        multicast,
        hosts,
        mtu,
        labels,
    };
    let network = Network { external, request };
    Some(NetworkDeclaration::Ours(Box::new(network), subnets))
}

/// The network of services that name none, as if it were in a file without settings.
pub(super) fn undeclared_default(project: &str) -> Network {
    let request = NetworkRequest {
        name: format!("{project}_default"),
        labels: [(compose::NETWORK.into(), "default".into())].into(),
        ..NetworkRequest::default()
    };
    Network { external: false, request }
}

/// `Some` if the network is external, with its name in the old form.
fn external(map: &Map, what: &str, findings: &mut Findings) -> Option<Option<Node>> {
    let node = map.get("external")?;
    if node.map().is_some() {
        let old = keys::EXTERNAL.check(&format!("`external` of {what}"), node, findings)?;
        return Some(old.get("name").cloned());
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
    let given = map.get("name").or_else(|| external.and_then(Option::as_ref));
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
        "bridge" => {
            findings
                .notice(
                    &node.place,
                    format!(
                        "{what} has driver `bridge`, but becomes an overlay network on every node"
                    ),
                )
                .hint("set `driver: overlayd` to make this explicit");
            Driver::Overlay
        }
        _ => {
            findings.notice(
                &node.place,
                format!("{what} is left to the container engine: its driver is `{driver}`"),
            );
            Driver::Foreign
        }
    }
}

/// Whether the network names an existing host bridge. Docker's own bridge driver creates one instead.
fn names_parent(map: &Map) -> bool {
    let has = |key, inner| map.get(key).and_then(Node::map).is_some_and(|m| m.get(inner).is_some());
    has("driver_opts", "parent") || has("x-overlayd", "parents")
}

/// Docker's options that overlayd has too.
#[derive(Default)]
struct Options {
    encrypted: Option<bool>,
    mtu: Option<u16>,
    parent: Option<String>,
    mode: Option<String>,
}

impl Options {
    /// Of a `physical` network's driver, or of an overlay.
    fn read(node: Option<&Node>, physical: Option<&str>, findings: &mut Findings) -> Self {
        let mut options = Self::default();
        let Some(node) = node.filter(|node| !node.is_null()) else { return options };
        let Some(map) = node.map() else {
            let message = format!("`driver_opts` must be a mapping, not {}", node.kind().name());
            findings.error(&node.place, message);
            return options;
        };
        for entry in &map.entries {
            let what = format!("`{}`", entry.key);
            match (entry.key.as_str(), physical) {
                ("encrypted", None) if entry.node.scalar() == Some("") => {
                    options.encrypted = Some(true);
                }
                ("encrypted", None) => {
                    options.encrypted = fields::boolean(&what, &entry.node, findings);
                }
                ("com.docker.network.driver.mtu", _) => {
                    options.mtu = read_mtu(&what, &entry.node, findings);
                }
                ("parent", Some(_)) => options.parent = fields::word(&what, &entry.node, findings),
                ("macvlan_mode", Some("macvlan")) | ("ipvlan_mode", Some("ipvlan")) => {
                    options.mode = fields::word(&what, &entry.node, findings);
                }
                _ => {
                    findings
                        .notice(
                            &entry.place,
                            format!("driver option {what} is ignored by overlayd"),
                        )
                        .hint("the option belongs to another driver");
                }
            }
        }
        options
    }
}

fn read_mtu(what: &str, node: &Node, findings: &mut Findings) -> Option<u16> {
    fields::integer(what, 1_280..=65_000, node, findings).and_then(|mtu| u16::try_from(mtu).ok())
}
