//! Keeps a service from being more widely reachable than it is under Docker alone.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;

use api::compose::{gateway_order, host_binding};
use api::types::{Dialect, PortRequest};

use super::diagnostic::{Findings, Place};
use super::node::{Entry, Map, Node};
use super::service::Reader;
use super::{extra_hosts, fields, keys, lists, ports, restrictions};

impl Reader<'_> {
    /// Whether Compose would start the service without publishing its ports. Swarm publishes them.
    pub(super) fn has_only_internal_networks(
        &self,
        key: &str,
        service: &Map,
        networks: &[&str],
    ) -> bool {
        let requests = networks.iter().map(|key| &self.networks[*key].request);
        let mut overlays = requests.filter(|network| network.driver.is_none());
        self.dialect == Dialect::Compose
            && service.get("image").or(service.get("build")).is_some()
            && !self.engine_published.contains(key)
            && overlays.all(|network| network.internal)
    }

    /// Applies the default host address of the service's gateway network to ports without an
    /// address.
    ///
    /// The agent normally fills in that address, because it also knows external networks. But
    /// Docker also chooses the gateway network by `gw_priority` and IPv6 support, which the agent
    /// ignores. The address is set here if the two choices differ.
    pub(super) fn bind(
        &mut self,
        service: &Map,
        networks: &[&str],
        ports: &mut [(PortRequest, Place)],
    ) -> Option<IpAddr> {
        let request = |key: &str| &self.networks[key].request;
        let binding = |key: &str| host_binding(&request(key).labels);
        let by_name = |key: &str| gateway_order(request(key).internal, &request(key).name);
        let by_docker = |key: &str| {
            let is_single_stack = request(key).ipv6 != Some(true);
            (
                Reverse(gw_priority(service, key)),
                request(key).internal,
                is_single_stack,
                by_name(key),
            )
        };
        let overlays = || networks.iter().copied().filter(|key| request(key).driver.is_none());
        let agents = overlays().min_by_key(|key| by_name(key)).and_then(binding);
        let dockers = overlays().min_by_key(|key| by_docker(key)).and_then(binding);
        let address = dockers.or(agents);
        let is_any_bound = overlays().any(|key| binding(key).is_some());
        for (port, place) in ports {
            if address != agents {
                port.host_ip = port.host_ip.or(address);
            }
            if port.host_ip.is_none() && is_any_bound && dockers.is_none() {
                let cause = "only some networks of this service set `host_binding_ipv4`";
                let diagnostic = if address.is_some() {
                    self.findings.notice(
                        place,
                        format!("{cause}; the port is published only on that address"),
                    )
                } else {
                    self.findings.strict_error(
                        place,
                        format!("{cause}; the port would be published on all addresses"),
                    )
                };
                diagnostic.hint("give the port a host address");
            }
        }
        address
    }

    /// Refuses the networks on which a service's traffic would bypass its restrictions.
    /// `networks` are its overlayd networks.
    pub(super) fn check_bypasses(&mut self, entry: &Entry, service: &Map, networks: &[&str]) {
        let request = |key: &str| &self.networks[key].request;
        let physical: Vec<_> =
            networks.iter().copied().filter(|key| request(key).driver.is_some()).collect();
        let listed =
            service.get("networks").and_then(Node::map).into_iter().flat_map(|map| &map.entries);
        let foreign =
            listed.map(|entry| entry.key.as_str()).find(|key| self.foreign.contains(*key));
        let mut is_restricted = networks.iter().any(|key| request(key).allow_to.is_some());
        for list in lists::entries(service) {
            let is_outbound = list.key == "allow_to";
            let why = match (physical.first(), foreign) {
                (Some(key), _) if is_outbound || physical.len() == networks.len() => {
                    format!("which is on physical network `{key}`")
                }
                (_, Some(key)) if !is_outbound => {
                    format!("whose ports the container engine may publish through network `{key}`")
                }
                _ => {
                    is_restricted |= is_outbound;
                    continue;
                }
            };
            let what = format!("service `{}`, {why}", entry.key);
            restrictions::refuse(list, &what, ONLY_OVERLAYS, self.findings);
        }
        let unfiltered = foreign.or(physical.first().copied());
        if let Some((list, key)) = allow_from(service).zip(unfiltered) {
            let what =
                format!("service `{}`, which any client can reach on network `{key}`", entry.key);
            restrictions::refuse(list, &what, ONLY_OVERLAYS, self.findings);
        }
        if let Some(key) = foreign {
            let what = format!(
                "service `{}`, whose ports the container engine may publish through network `{key}`",
                entry.key
            );
            for restriction in restrictions::of_ports(service) {
                restrictions::refuse(restriction, &what, ONLY_OVERLAYS, self.findings);
            }
        }
        if is_restricted && let Some(dns) = service.entry("dns") {
            self.findings
                .notice(&dns.place, "with `allow_to`, the servers in `dns` resolve no names")
                .hint("the host's DNS servers resolve the listed names");
        }
        if is_restricted && let Some(hosts) = service.get("extra_hosts") {
            let shared =
                networks.iter().filter_map(|key| self.networks[*key].request.allow_to.as_ref());
            extra_hosts::report_conflicts(hosts, &lists::applying(service, shared), self.findings);
        }
        if is_restricted && let Some(key) = unfiltered {
            let message =
                format!("service `{}` can bypass `allow_to` through network `{key}`", entry.key);
            self.findings.strict_error(&entry.place, message).hint(ONLY_OVERLAYS);
        }
    }

    /// Refuses the restrictions of a service that overlayd does not manage, because they would have
    /// no effect.
    pub(super) fn refuse_restrictions(&mut self, service: &Map, what: &str) {
        keys::X_SERVICE.check_unread(service, self.findings);
        let others = allow_from(service).into_iter().chain(restrictions::of_ports(service));
        let what = format!("{what}, which is left to the container engine");
        let hint = "remove the key, or put the service on an overlayd network";
        for entry in others.chain(lists::entries(service)) {
            restrictions::refuse(entry, &what, hint, self.findings);
        }
    }

    /// Refuses the host addresses of a service's ports. On the host's network, the program chooses
    /// where it listens.
    pub(super) fn refuse_host_addresses(&mut self, service: &Map) {
        for port in service.get("ports").into_iter().flat_map(Node::items) {
            let address = match port.scalar() {
                Some(text) => ports::checked_short(text, &port.place, &mut Findings::default())
                    .and_then(|port| port.host_ip),
                None => port.word("host_ip").and_then(|text| text.parse::<IpAddr>().ok()),
            };
            if address.is_some_and(|address| !address.is_unspecified()) {
                self.findings
                    .strict_error(
                        &port.place,
                        "a port's address has no effect on the host's network",
                    )
                    .hint("remove the port, and make the program listen on that address");
            }
        }
    }
}

/// The services on one of the `foreign` networks through which Docker publishes ports.
pub(super) fn engine_published(root: &Map, foreign: &BTreeSet<String>) -> BTreeSet<String> {
    let section = |name| root.get(name).into_iter().flat_map(Node::entries);
    let open =
        section("networks").filter(|network| foreign.contains(&network.key) && publishes(network));
    let open = BTreeSet::from_iter(open.map(|network| &network.key));
    let services = section("services").filter(|service| {
        let mut attached = service.node.get("networks").into_iter().flat_map(Node::entries);
        attached.any(|network| open.contains(&network.key))
    });
    services.map(|service| service.key.clone()).collect()
}

fn publishes(Entry { key, node, .. }: &Entry) -> bool {
    node.get("internal").and_then(fields::flag) != Some(true)
        && !matches!(node.word("driver"), Some("macvlan" | "ipvlan" | "null"))
        && node.word("name").unwrap_or(key) != "none"
}

const ONLY_OVERLAYS: &str = "put the service only on overlay networks";

fn allow_from(service: &Map) -> Option<&Entry> {
    service.get("x-overlayd")?.map()?.entry("allow_from")
}

fn gw_priority(service: &Map, network: &str) -> i64 {
    let path = ["networks", network];
    let attachment = path.into_iter().try_fold(service, |map, key| map.get(key)?.map());
    attachment.and_then(|map| map.get("gw_priority")?.scalar()?.parse().ok()).unwrap_or(0)
}
