//! Parses a network's `ipam` block: subnets, gateways, IP ranges and auxiliary addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use super::diagnostic::{Findings, Place};
use super::node::{Map, Node};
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

/// Reads `ipam`.
pub(super) fn read(node: &Node, findings: &mut Findings) -> Plan {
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
    let blocks = fields::list("`config`", config, findings).iter();
    let blocks: Vec<_> =
        blocks.filter_map(|block| keys::IPAM_CONFIG.check("`config`", block, findings)).collect();
    let has_subnet = |block: &&Map| fields::given(block, "subnet").is_some();
    for block in blocks.iter().copied().filter(has_subnet) {
        let subnet = block.get("subnet").and_then(|node| plan.add_subnet(node, findings));
        if let Some(subnet) = subnet {
            plan.add_settings(block, Some(subnet), findings);
        }
    }
    // Many files put `gateway` in a list item of its own.
    for block in blocks.iter().copied().filter(|block| !has_subnet(block)) {
        plan.add_settings(block, None, findings);
    }
    plan
}

impl Plan {
    /// Adds a subnet, unless it is repeated. It may have host bits, which the agent clears.
    fn add_subnet(&mut self, node: &Node, findings: &mut Findings) -> Option<IpNet> {
        let subnet: IpNet =
            fields::parsed("`subnet`", "a subnet such as 10.5.0.0/24", node, findings)?;
        if let Err(error) = ipam::subnet::check(subnet.trunc()) {
            findings.error(&node.place, error.to_string());
            return None;
        }
        match self.subnet_like(subnet.addr()) {
            None => self.subnets.push((subnet, node.place.clone())),
            Some((known, _)) if known.trunc() == subnet.trunc() => {}
            Some((other, first)) => {
                let message = format!(
                    "cannot add `{subnet}`: a network has at most one subnet per IP family"
                );
                findings
                    .error(&node.place, message)
                    .related(first, format!("{other} is defined here"))
                    .hint("use one larger subnet, or two networks");
                return None;
            }
        }
        Some(subnet)
    }

    /// Adds the other keys of a block. If it has no `subnet`, they belong to the subnet of their
    /// family.
    fn add_settings(&mut self, block: &Map, subnet: Option<IpNet>, findings: &mut Findings) {
        if let Some(node) = fields::given(block, "gateway")
            && let Some(ip) = fields::parsed::<IpAddr>("`gateway`", "an IP address", node, findings)
            && self.contains(subnet, "the gateway", ip.into(), node, findings)
        {
            self.gateways.retain(|known| known.is_ipv4() != ip.is_ipv4());
            self.gateways.push(ip);
        }
        let a_range = "a range such as 10.5.0.64/26";
        if let Some(node) = fields::given(block, "ip_range")
            && let Some(range) = fields::parsed::<IpNet>("`ip_range`", a_range, node, findings)
            && self.contains(subnet, "the range", range, node, findings)
        {
            self.ip_ranges.retain(|known| known.addr().is_ipv4() != range.addr().is_ipv4());
            self.ip_ranges.push(range);
        }
        let Some(aux) = fields::given(block, "aux_addresses") else { return };
        let Some(aux) = aux.map() else {
            let message = format!("`aux_addresses` must be a mapping, not {}", aux.kind().name());
            findings.error(&aux.place, message);
            return;
        };
        for entry in aux.entries.iter().filter(|entry| entry.node.scalar() != Some("")) {
            let what = format!("`{}`", entry.key);
            let node = &entry.node;
            if let Some(ip) = fields::parsed::<IpAddr>(&what, "an IP address", node, findings)
                && self.contains(subnet, &what, ip.into(), node, findings)
            {
                self.aux_addresses.insert(entry.key.clone(), ip);
            }
        }
    }

    /// Whether `range` lies in `subnet`, which defaults to the subnet of the same IP family. If it
    /// does not, a diagnostic is added.
    fn contains(
        &self,
        subnet: Option<IpNet>,
        what: &str,
        range: IpNet,
        node: &Node,
        findings: &mut Findings,
    ) -> bool {
        let Some(subnet) = subnet.or_else(|| Some(self.subnet_like(range.addr())?.0)) else {
            findings
                .notice(&node.place, format!("{what} is ignored, because it has no subnet"))
                .hint("set `subnet` beside it");
            return false;
        };
        if !subnet.contains(&range) {
            findings
                .error(&node.place, format!("{what} {} is not in {subnet}", fields::shown(node)));
        }
        subnet.contains(&range)
    }

    /// The subnet of the same IP family as `address`.
    fn subnet_like(&self, address: IpAddr) -> Option<&(IpNet, Place)> {
        self.subnets.iter().find(|(subnet, _)| subnet.addr().is_ipv4() == address.is_ipv4())
    }
}
