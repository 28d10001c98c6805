//! Parses a service's network attachments: aliases, static addresses, VIPs and links.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api::types::ServiceOnNetwork;

use super::checks::AddressOf;
use super::diagnostic::{Findings, Place, suggest};
use super::fields;
use super::keys;
use super::node::{Entry, Map, Node};
use super::service::Reader;

impl Reader<'_> {
    /// The service's overlayd networks, or the default network if it lists none.
    pub(super) fn attachments(
        &mut self,
        name: &str,
        entry: &Entry,
        map: &Map,
    ) -> BTreeMap<String, ServiceOnNetwork> {
        let mut attachments = BTreeMap::new();
        let networks = map.get("networks");
        if let Some(node) = networks.filter(|node| node.map().is_none() && !node.is_null()) {
            let message =
                format!("`networks` must be a list or a mapping, not {}", node.kind().name());
            self.findings.error(&node.place, message);
        }
        let named = networks.and_then(Node::map).map(|map| map.entries.as_slice());
        match named.filter(|entries| !entries.is_empty()) {
            Some(entries) => {
                for network in entries {
                    if self.is_known(network, &entry.key) {
                        let attachment = self.attachment(&entry.key, network);
                        attachments.insert(network.key.clone(), attachment);
                    }
                }
            }
            None if !self.foreign.contains("default") => {
                attachments.insert("default".to_owned(), ServiceOnNetwork::default());
            }
            None => {}
        }
        let own = [("`container_name`", "container_name"), ("`hostname`", "hostname")];
        let mut further = Vec::new();
        for (what, key) in own {
            let Some(node) = map.get(key) else { continue };
            if node.scalar().is_some_and(|text| text.contains("{{")) {
                self.findings
                    .notice(&node.place, format!("{what} is a template, so it gets no DNS record"))
                    .hint("Swarm expands it differently for each container");
                continue;
            }
            further.extend(dns_name(what, node, self.findings).map(|name| (name, &node.place)));
        }
        for (network, attachment) in &mut attachments {
            self.claims.name(network, name, &entry.key, &entry.place);
            for (alias, place) in &further {
                self.claims.name(network, alias, &entry.key, place);
                attachment.aliases.insert(alias.clone());
            }
            attachment.aliases.remove(name);
        }
        attachments
    }

    /// Records `links` as aliases of the linked services.
    pub(super) fn links(&mut self, key: &str, map: &Map) {
        let Some(node) = map.get("links") else { return };
        for item in fields::list("`links`", node, self.findings) {
            let Some(text) = fields::word("a link", item, self.findings) else { continue };
            let (target, alias) = text.split_once(':').unwrap_or((&text, &text));
            let alias = alias.to_lowercase();
            if fields::is_dns_name(&alias, &item.place, self.findings) {
                self.claims.link(key, target, alias, &item.place);
            }
        }
    }

    /// `vip`: addresses, or addresses by network.
    pub(super) fn vips(
        &mut self,
        key: &str,
        node: &Node,
        attachments: &mut BTreeMap<String, ServiceOnNetwork>,
    ) {
        let mut wanted: Vec<(String, IpAddr, &Place)> = Vec::new();
        if let Some(map) = node.map() {
            for entry in &map.entries {
                if !attachments.contains_key(&entry.key) {
                    let known = attachments.keys().map(String::as_str);
                    self.findings
                        .error(
                            &entry.place,
                            format!("service `{key}` is not on network `{}`", entry.key),
                        )
                        .maybe_hint(suggest(&entry.key, known));
                    continue;
                }
                for (address, place) in addresses(&entry.node, self.findings) {
                    wanted.push((entry.key.clone(), address, place));
                }
            }
        } else {
            for (address, place) in addresses(node, self.findings) {
                match self.network_of(address, attachments) {
                    Some(network) => wanted.push((network, address, place)),
                    None => {
                        self.findings
                            .error(place, format!("`{address}` is not in a subnet of any network of service `{key}`"))
                            .hint("name the network: `vip: {NETWORK: ADDRESS}`");
                    }
                }
            }
        }
        for (network, address, place) in wanted {
            let Some(attachment) = attachments.get_mut(&network) else { continue };
            if attachment.vips.iter().any(|vip| vip.is_ipv4() == address.is_ipv4()) {
                let message = format!(
                    "cannot add `{address}`: a service has at most one VIP per IP family on network `{network}`"
                );
                self.findings.error(place, message);
                continue;
            }
            attachment.vips.push(address);
            self.claims.address(&network, address, AddressOf::Vip(key.to_owned()), place);
        }
    }

    fn network_of(
        &self,
        address: IpAddr,
        attachments: &BTreeMap<String, ServiceOnNetwork>,
    ) -> Option<String> {
        let mut keys = attachments.keys();
        if let (Some(only), None) = (keys.next(), keys.next()) {
            return Some(only.clone());
        }
        let holds = |key: &&String| {
            self.networks[*key].request.subnets.iter().any(|subnet| subnet.contains(&address))
        };
        attachments.keys().find(holds).cloned()
    }

    fn is_known(&mut self, network: &Entry, service: &str) -> bool {
        if self.foreign.contains(&network.key) {
            return false;
        }
        let known = self.networks.contains_key(&network.key);
        if !known {
            let others = self.networks.keys().filter(|key| *key != "default");
            let nearest = suggest(&network.key, others.map(String::as_str));
            let message =
                format!("service `{service}` refers to undeclared network `{}`", network.key);
            self.findings
                .error(&network.place, message)
                .maybe_hint(nearest)
                .maybe_hint(Some(format!("declare it: `networks: {{{}: {{}}}}`", network.key)));
        }
        known
    }

    fn attachment(&mut self, service: &str, network: &Entry) -> ServiceOnNetwork {
        let what = format!("network `{}` of service `{service}`", network.key);
        let mut attachment = ServiceOnNetwork::default();
        let Some(map) = keys::ATTACHMENT.check(&what, &network.node, self.findings) else {
            return attachment;
        };
        if let Some(node) = map.get("aliases") {
            for item in fields::list("`aliases`", node, self.findings) {
                if let Some(alias) = dns_name("an alias", item, self.findings) {
                    self.claims.name(&network.key, &alias, service, &item.place);
                    attachment.aliases.insert(alias);
                }
            }
        }
        let v4 = map.get("ipv4_address").filter(|node| !node.is_null()).and_then(|node| {
            let address = fields::parsed::<Ipv4Addr>(
                "`ipv4_address`",
                "an IPv4 address",
                node,
                self.findings,
            )?;
            Some((IpAddr::V4(address), node))
        });
        let v6 = map.get("ipv6_address").filter(|node| !node.is_null()).and_then(|node| {
            let address = fields::parsed::<Ipv6Addr>(
                "`ipv6_address`",
                "an IPv6 address",
                node,
                self.findings,
            )?;
            Some((IpAddr::V6(address), node))
        });
        for (address, node) in v4.into_iter().chain(v6) {
            let of = AddressOf::Container(service.to_owned());
            self.claims.address(&network.key, address, of, &node.place);
        }
        attachment
    }
}

fn addresses<'a>(node: &'a Node, findings: &mut Findings) -> Vec<(IpAddr, &'a Place)> {
    let items = fields::one_or_list("`vip`", node, findings);
    items
        .iter()
        .filter_map(|item| {
            let address = fields::parsed("`vip`", "an IP address", item, findings)?;
            Some((address, &item.place))
        })
        .collect()
}

fn dns_name(what: &str, node: &Node, findings: &mut Findings) -> Option<String> {
    let name = fields::word(what, node, findings)?.to_lowercase();
    fields::is_dns_name(&name, &node.place, findings).then_some(name)
}
