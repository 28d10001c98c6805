//! Parses a service's network attachments: aliases, static addresses and VIPs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use api::names::resolvable_alias;
use api::types::{Dialect, ServiceOnNetwork};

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
        attachments
    }

    /// Adds the service's `container_name` and `hostname` to its aliases on every network.
    pub(super) fn add_container_aliases(
        &mut self,
        name: &str,
        entry: &Entry,
        map: &Map,
        attachments: &mut BTreeMap<String, ServiceOnNetwork>,
    ) {
        let own = [("`container_name`", "container_name"), ("`hostname`", "hostname")];
        let further = own.into_iter().filter_map(|(what, key)| {
            let node = map.get(key)?;
            // Each container registers its own expanded hostname.
            if self.dialect == Dialect::Swarm && node.scalar()?.contains("{{") {
                return None;
            }
            Some((alias(what, node, self.findings)?, &node.place))
        });
        let further: Vec<_> = further.collect();
        for (network, attachment) in attachments {
            self.claims.name(network, name, &entry.key, &entry.place);
            for (alias, place) in &further {
                self.claims.name(network, alias, &entry.key, place);
                attachment.aliases.insert(alias.clone());
            }
            attachment.aliases.remove(name);
        }
    }

    /// The fixed `hostname` of a Swarm service, unless it is also the service's name or one of the
    /// aliases that the file lists in `attachments`.
    pub(super) fn fixed_hostname(
        &self,
        name: &str,
        map: &Map,
        attachments: &BTreeMap<String, ServiceOnNetwork>,
    ) -> Option<String> {
        let node = map.get("hostname").filter(|_| self.dialect == Dialect::Swarm)?;
        let hostname = resolvable_alias(node.scalar()?)?;
        let aliases = attachments.values().flat_map(|on| &on.aliases);
        let is_listed = aliases.filter_map(|own| resolvable_alias(own)).any(|own| own == hostname);
        (hostname != name && !is_listed).then_some(hostname)
    }

    /// Parses `vip`: a list of addresses, or a mapping from networks to addresses.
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
                if let Some(alias) = alias("an alias", item, self.findings) {
                    self.claims.name(&network.key, &alias, service, &item.place);
                    attachment.aliases.insert(alias);
                }
            }
        }
        let v4 = static_address::<Ipv4Addr>(map, "ipv4_address", "IPv4", self.findings);
        let v6 = static_address::<Ipv6Addr>(map, "ipv6_address", "IPv6", self.findings);
        for (address, place) in v4.into_iter().chain(v6) {
            let of = AddressOf::Container(service.to_owned());
            self.claims.address(&network.key, address, of, place);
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

/// A container's static address. An invalid one is not an error, because Docker still starts the
/// file's other services.
fn static_address<'a, A: FromStr + Into<IpAddr>>(
    attachment: &'a Map,
    key: &str,
    family: &str,
    findings: &mut Findings,
) -> Option<(IpAddr, &'a Place)> {
    let node = attachment.get(key).filter(|node| !node.is_null())?;
    let text = fields::text(&format!("`{key}`"), node, findings).filter(|text| !text.is_empty())?;
    let address = text.parse::<A>().ok();
    if address.is_none() {
        findings
            .notice(&node.place, format!("`{key}` is not an {family} address"))
            .hint("the container engine may refuse to start this service");
    }
    Some((address?.into(), &node.place))
}

/// An alias or host name, in lower case. Docker accepts any text, so an invalid DNS name is kept
/// for the agent to ignore.
fn alias(what: &str, node: &Node, findings: &mut Findings) -> Option<String> {
    let name = fields::text(what, node, findings).filter(|name| !name.is_empty())?;
    if name.contains("{{") {
        findings
            .notice(&node.place, format!("{what} is a template, so it gets no DNS record"))
            .hint("Swarm expands it differently for each container");
        return None;
    }
    if resolvable_alias(&name).is_none() {
        fields::not_resolvable(what, &node.place, findings);
    }
    Some(name.to_lowercase())
}
