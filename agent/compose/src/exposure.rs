//! Keeps a service from being more widely reachable than it is under Docker alone.

use std::cmp::Reverse;
use std::net::IpAddr;

use api::compose::{gateway_order, host_binding};
use api::types::PortRequest;

use super::diagnostic::Place;
use super::node::{Map, Node};
use super::service::Reader;

impl Reader<'_> {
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
        let is_internal = networks.iter().all(|key| request(key).internal);
        for (port, place) in ports {
            if address != agents {
                port.host_ip = port.host_ip.or(address);
            }
            let host_ip = port.host_ip.or(address);
            if is_internal && !host_ip.is_some_and(|ip| ip.is_loopback()) {
                self.findings
                    .notice(place, "this port is published although its service is only on internal networks")
                    .hint("Docker alone would not publish it; remove it, or give it the address 127.0.0.1");
            }
            if port.host_ip.is_none() && is_any_bound && dockers.is_none() {
                let scope =
                    if address.is_some() { "only on that address" } else { "on all addresses" };
                let message = format!(
                    "only some networks of this service set `host_binding_ipv4`; the port is published {scope}"
                );
                self.findings.notice(place, message).hint("give the port a host address");
            }
        }
        address
    }

    /// Refuses the restrictions of a service that overlayd does not manage, because they would have
    /// no effect.
    pub(super) fn refuse_restrictions(&mut self, service: &Map, what: &str) {
        let Some(x) = service.get("x-overlayd").and_then(Node::map) else { return };
        let has_ports = service.get("ports").is_some();
        for entry in &x.entries {
            let key = entry.key.as_str();
            if key == "allow_from" || has_ports && matches!(key, "ingress" | "interface") {
                let message = format!(
                    "`{key}` cannot restrict {what}, which is left to the container engine"
                );
                self.findings
                    .error(&entry.place, message)
                    .hint("remove the key, or put the service on an overlayd network");
            }
        }
    }
}

fn gw_priority(service: &Map, network: &str) -> i64 {
    let path = ["networks", network];
    let attachment = path.into_iter().try_fold(service, |map, key| map.get(key)?.map());
    attachment.and_then(|map| map.get("gw_priority")?.scalar()?.parse().ok()).unwrap_or(0)
}
