//! The restrictions that files state on external networks. A stack cannot change such a network, so
//! the network must already have them.

use std::fmt;
use std::net::IpAddr;

use api::compose::{ENGINE_NETWORKS, host_binding};
use api::types::Network;

use super::diagnostic::{Findings, Place};
use super::driver_options::Options;
use super::node::{Entry, Node};
use super::{fields, keys};

/// A restriction that an external network must have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The network's Compose key.
    pub(super) network: String,
    pub(super) restriction: Restriction,
    pub(super) place: Place,
}

/// A setting of a network that restricts its traffic, or access to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Restriction {
    Internal,
    Encrypted,
    Isolated,
    NoHostAccess,
    NoDiscovery,
    /// Outbound traffic leaves only through these nodes.
    Egress(Vec<String>),
    HostBinding(IpAddr),
}

impl Restriction {
    pub(super) fn holds_for(&self, network: &Network) -> bool {
        match self {
            Self::Internal => network.internal,
            Self::Encrypted => network.encrypted,
            Self::Isolated => network.isolated,
            Self::NoHostAccess => !network.hosts,
            Self::NoDiscovery => !network.discovery,
            Self::Egress(nodes) => {
                !network.egress.is_empty() && network.egress.iter().all(|node| nodes.contains(node))
            }
            Self::HostBinding(address) => host_binding(&network.labels) == Some(*address),
        }
    }
}

impl fmt::Display for Restriction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Internal => "`internal`",
            Self::Encrypted => "`encrypted`",
            Self::Isolated => "`isolated`",
            Self::NoHostAccess => "`hosts: false`",
            Self::NoDiscovery => "`discovery: false`",
            Self::Egress(_) => "this `egress`",
            Self::HostBinding(_) => "this `host_binding_ipv4`",
        })
    }
}

/// Returns the requirements of the merged files. Those on Docker's built-in networks are refused.
pub(super) fn requirements(root: &Node, findings: &mut Findings) -> Vec<Requirement> {
    let mut requirements = Vec::new();
    for Entry { key, node, .. } in root.get("networks").into_iter().flat_map(Node::entries) {
        let Some(external) = node.get("external") else { continue };
        if external.map().is_none() && fields::flag(external) != Some(true) {
            continue;
        }
        let name = node.word("name").or(external.word("name")).unwrap_or(key);
        for (restriction, place) in stated(node, findings) {
            if ENGINE_NETWORKS.contains(&name) {
                let message =
                    format!("{restriction} cannot restrict Docker's built-in `{name}` network");
                findings.error(&place, message).hint("remove it, or use an overlay network");
            } else {
                requirements.push(Requirement { network: key.clone(), restriction, place });
            }
        }
    }
    requirements
}

fn stated(network: &Node, findings: &mut Findings) -> Vec<(Restriction, Place)> {
    let mut stated = Vec::new();
    let Some(network) = network.map() else { return stated };
    if let Some(node) = fields::given(network, "internal")
        && fields::boolean("`internal`", node, findings) == Some(true)
    {
        stated.push((Restriction::Internal, node.place.clone()));
    }
    if let Some(Entry { place, .. }) = network.entry("driver_opts") {
        let is_internal = !stated.is_empty();
        let options = Options::read(network, None, is_internal, findings);
        if options.encrypted == Some(true) {
            stated.push((Restriction::Encrypted, place.clone()));
        }
        if options.isolated {
            stated.push((Restriction::Isolated, place.clone()));
        }
        if let Some(address) = options.host_binding {
            stated.push((Restriction::HostBinding(address), place.clone()));
        }
    }
    let Some(own) = network.get("x-overlayd") else { return stated };
    keys::X_NETWORK.check("`x-overlayd` of a network", own, findings);
    for Entry { key, place, node } in own.entries() {
        let what = format!("`{key}`");
        let mut is = |value| fields::boolean(&what, node, findings) == Some(value);
        let restriction = match key.as_str() {
            "encrypted" if is(true) => Restriction::Encrypted,
            "isolated" if is(true) => Restriction::Isolated,
            "hosts" if is(false) => Restriction::NoHostAccess,
            "discovery" if is(false) => Restriction::NoDiscovery,
            "egress" => {
                let items = fields::one_or_list(&what, node, findings).iter();
                let nodes =
                    Vec::from_iter(items.filter_map(|item| fields::word(&what, item, findings)));
                if nodes.is_empty() {
                    continue;
                }
                Restriction::Egress(nodes)
            }
            // The model refuses it.
            "allow_to" => continue,
            _ => {
                findings
                    .notice(place, format!("{what} has no effect on an external network"))
                    .hint("set it where the network is created");
                continue;
            }
        };
        stated.push((restriction, place.clone()));
    }
    stated
}
