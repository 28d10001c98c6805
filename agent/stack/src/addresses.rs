//! Parses a network's `ipam` block: subnets, gateways, IP ranges and auxiliary addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use super::diagnostic::{Findings, Place};
use super::node::{Entry, Node};
use super::{fields, keys};

/// The address settings of one network.
#[derive(Default)]
pub(super) struct Plan {
    /// At most one per IP family, each with its location.
    pub(super) subnets: Vec<(IpNet, Place)>,
    /// The gateways that are set explicitly.
    pub(super) gateways: Vec<IpAddr>,
    /// The ranges from which container addresses are allocated.
    pub(super) ip_ranges: Vec<IpNet>,
    /// Addresses that are excluded from allocation, by name.
    pub(super) aux_addresses: BTreeMap<String, IpAddr>,
}

/// Reads `ipam`; `enabled` says which families the network has, IPv4 and IPv6.
pub(super) fn read(node: &Node, enabled: [Option<bool>; 2], findings: &mut Findings) -> Plan {
    let mut plan = Plan::default();
    let Some(map) = keys::IPAM.check("`ipam`", node, findings) else { return plan };
    if let Some(node) = map.get("driver")
        && !matches!(node.scalar(), Some("" | "default" | "overlayd"))
    {
        findings
            .notice(&node.place, "the IPAM `driver` is ignored")
            .hint("overlayd allocates addresses itself");
    }
    let Some(config) = map.get("config") else { return plan };
    for block in fields::list("`config`", config, findings) {
        let Some(map) = keys::IPAM_CONFIG.check("`config`", block, findings) else { continue };
        let planned = |entry: &&Entry| keys::IPAM_CONFIG.used.contains(&entry.key.as_str());
        if let (None, Some(entry)) = (map.get("subnet"), map.entries.iter().find(planned)) {
            let message = format!("`{}` requires `subnet` in the same block", entry.key);
            findings.error(&entry.place, message);
        }
        let subnet = map.get("subnet").and_then(|node| subnet(node, enabled, findings));
        let Some((subnet, place)) = subnet else { continue };
        let is_v4 = |net: &IpNet| matches!(net, IpNet::V4(_));
        if let Some((other, first)) =
            plan.subnets.iter().find(|(other, _)| is_v4(other) == is_v4(&subnet))
        {
            findings
                .error(
                    &place,
                    format!(
                        "cannot add `{subnet}`: a network has at most one subnet per IP family"
                    ),
                )
                .related(first, format!("{other} is defined here"));
            continue;
        }
        let within = |what: &str, address: IpAddr, node: &Node, findings: &mut Findings| {
            let is_in_it = subnet.contains(&address);
            if !is_in_it {
                findings.error(&node.place, format!("{what} `{address}` is not in {subnet}"));
            }
            is_in_it
        };
        let given = |key: &str| map.get(key).filter(|node| !node.is_null());
        if let Some(node) = given("gateway")
            && let Some(ip) = fields::parsed("`gateway`", "an IP address", node, findings)
            && within("the gateway", ip, node, findings)
        {
            plan.gateways.push(ip);
        }
        if let Some(node) = given("ip_range")
            && let Some(range) = fields::parsed::<IpNet>(
                "`ip_range`",
                "a range such as 10.5.0.64/26",
                node,
                findings,
            )
            && within("the range", range.network(), node, findings)
            && within("the range", range.broadcast(), node, findings)
        {
            plan.ip_ranges.push(range);
        }
        let aux = given("aux_addresses");
        if let Some(node) = aux.filter(|node| node.map().is_none()) {
            let kind = node.kind().name();
            let message = format!("`aux_addresses` must be a mapping, not {kind}");
            findings.error(&node.place, message);
        }
        for entry in aux.and_then(Node::map).iter().flat_map(|map| &map.entries) {
            let what = format!("`{}`", entry.key);
            if let Some(ip) = fields::parsed(&what, "an IP address", &entry.node, findings)
                && within(&what, ip, &entry.node, findings)
            {
                plan.aux_addresses.insert(entry.key.clone(), ip);
            }
        }
        plan.subnets.push((subnet, place));
    }
    plan
}

fn subnet(
    node: &Node,
    enabled: [Option<bool>; 2],
    findings: &mut Findings,
) -> Option<(IpNet, Place)> {
    let subnet: IpNet = fields::parsed("`subnet`", "a subnet such as 10.5.0.0/24", node, findings)?;
    let (family, enabled, longest) = match subnet {
        IpNet::V4(_) => ("4", enabled[0], 30),
        IpNet::V6(_) => ("6", enabled[1], 126),
    };
    let address = subnet.addr();
    if subnet.network() != address {
        findings
            .error(&node.place, format!("subnet `{subnet}` has host bits set"))
            .hint(format!("did you mean `{}`?", subnet.trunc()));
    } else if subnet.prefix_len() > longest {
        findings
            .error(&node.place, format!("subnet `{subnet}` is too small for any endpoint"))
            .hint(format!("use a prefix length of {longest} or less"));
    } else if let Err(error) = ipam::subnet::check(subnet) {
        findings.error(&node.place, error.to_string());
    } else if enabled == Some(false) {
        let message =
            format!("`{subnet}` is an IPv{family} subnet, but `enable_ipv{family}` is false");
        findings.error(&node.place, message);
    } else {
        return Some((subnet, node.place.clone()));
    }
    None
}
