//! Decides for which IP families an endpoint publishes its container's ports.
//!
//! Since version 28, Docker chooses a container's IPv4 and IPv6 gateways separately, and sends all
//! port bindings to both. Its request does not say which family is meant. Docker sets the default
//! routes first, so the family is read from those.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use api::types::PortRequest;
use bollard::query_parameters::ListContainersOptions;
use desired::addresses::{families, gateway};
use gossip::service::PublishedPort;
use gossip::{ClusterState, EndpointBody, EndpointId, Network};
use overlay::kernel::engine_settings::default_gateways;
use overlay::kernel::netns::Netns;
use tokio::time::timeout;
use tracing::warn;

use super::last_addresses::client;
use crate::cluster::joined::Joined;
use crate::docker_engine::DockerState;
use crate::state::Agent;

/// The part of a container's port bindings that an endpoint publishes.
pub(super) async fn bindings(
    agent: &Agent,
    joined: &Joined,
    id: EndpointId,
    all: Vec<PortRequest>,
) -> Vec<PortRequest> {
    let Some((roles, network)) = Roles::read(agent, joined, id).await else { return all };
    // Publish all ports if no default route uses the endpoint. Before Docker 28, one endpoint
    // serves both families, and a starting container has no routes yet.
    if !roles.has(Role::Gateway) {
        return all;
    }
    let is_unrouted =
        |port: &PortRequest| port.host_ip.is_some_and(|ip| roles.for_address(ip) == Role::Unrouted);
    if let Some(port) = all.iter().find(|port| is_unrouted(port)) {
        if !may_join_another(&agent.docker, &network).await {
            // Keep the port, so that publishing fails with an error about the network's missing IP
            // family.
            return all;
        }
        warn!(
            network,
            port = port.target,
            "the port is not published until its container joins a network of that IP family"
        );
    }
    let own =
        |port: PortRequest| Some(PortRequest { host_ip: roles.narrow(port.host_ip)?, ..port });
    all.into_iter().filter_map(own).collect()
}

/// The ports that an endpoint keeps when Docker revokes them. When another endpoint takes over one
/// IP family, Docker 28 revokes the ports of both families, and does not request those of the
/// remaining family again.
pub(super) async fn after_revocation(
    agent: &Agent,
    joined: &Joined,
    endpoint: &EndpointBody,
) -> Vec<PublishedPort> {
    let roles = Roles::read(agent, joined, endpoint.id).await;
    roles.map(|(roles, _)| roles.after_revocation(&endpoint.ports)).unwrap_or_default()
}

/// Whether an endpoint's ports are already on the requested host addresses. A container's bindings
/// never change otherwise.
pub(super) fn is_published(ports: &[PublishedPort], wanted: &[PortRequest]) -> bool {
    let addresses: BTreeSet<_> = ports.iter().map(|port| port.host_ip).collect();
    addresses == wanted.iter().map(|port| port.host_ip).collect()
}

/// An endpoint's role in one IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// The default route goes through the endpoint, or through a physical network, which cannot
    /// publish ports.
    Gateway,
    /// The default route goes through another interface.
    Standby,
    /// The container has no default route in this family.
    Unrouted,
}

/// An endpoint's roles in its container.
#[derive(Clone, Copy, Debug)]
struct Roles {
    ipv4: Role,
    ipv6: Role,
    /// Whether the endpoint's network has both families.
    is_dual_stack: bool,
}

impl Roles {
    /// The roles of an endpoint and the name of its network. `None` if its sandbox cannot be read.
    async fn read(agent: &Agent, joined: &Joined, id: EndpointId) -> Option<(Self, String)> {
        let netns = Netns::open(Path::new(&agent.local.state().engines.get(&id)?.key)).ok()?;
        let defaults = netns.spawn(default_gateways).await.ok()?.ok()?;
        let state = joined.state();
        let network = state.networks.get(&state.endpoints.get(&id)?.body.network)?;
        Some((Self::new(&state, network, &defaults), network.settings.name.clone()))
    }

    /// `defaults` are the gateways of the container's default routes.
    fn new(state: &ClusterState, network: &Network, defaults: &[IpAddr]) -> Self {
        let gateways = |network: &Network| -> Vec<IpAddr> {
            families(network).map(|(_, net)| gateway(&network.body, net)).collect()
        };
        let own = gateways(network);
        let physical = state.networks.values().filter(|network| network.body.is_physical());
        let physical: Vec<_> = physical.flat_map(gateways).collect();
        let role = |is_v6: bool| {
            let defaults = defaults.iter().filter(|via| via.is_ipv6() == is_v6);
            let has_family = own.iter().any(|own| own.is_ipv6() == is_v6);
            let is_own = |via| own.contains(via) || (has_family && physical.contains(via));
            match defaults.map(is_own).max() {
                None => Role::Unrouted,
                Some(true) => Role::Gateway,
                Some(false) => Role::Standby,
            }
        };
        Self { ipv4: role(false), ipv6: role(true), is_dual_stack: own.len() == 2 }
    }

    fn for_address(self, address: IpAddr) -> Role {
        if address.is_ipv6() { self.ipv6 } else { self.ipv4 }
    }

    fn has(self, role: Role) -> bool {
        [self.ipv4, self.ipv6].contains(&role)
    }

    /// Restricts a port's host address to the families for which the endpoint is the gateway.
    /// `None` if nothing is left.
    fn narrow(self, host_ip: Option<IpAddr>) -> Option<Option<IpAddr>> {
        match (host_ip, self.ipv4 == Role::Gateway, self.ipv6 == Role::Gateway) {
            (Some(ip), ..) => (self.for_address(ip) == Role::Gateway).then_some(host_ip),
            (None, false, false) => None,
            (None, true, false) if self.is_dual_stack => Some(Some(Ipv4Addr::UNSPECIFIED.into())),
            (None, false, true) if self.is_dual_stack => Some(Some(Ipv6Addr::UNSPECIFIED.into())),
            (None, ..) => Some(None),
        }
    }

    fn after_revocation(self, ports: &[PublishedPort]) -> Vec<PublishedPort> {
        let narrow = |port: &PublishedPort| {
            Some(PublishedPort { host_ip: self.narrow(port.host_ip)?, ..port.clone() })
        };
        let narrowed: Vec<_> = ports.iter().filter_map(narrow).collect();
        // Keep ports only if another endpoint has taken over a family. If the routes are unchanged,
        // this endpoint is about to leave.
        if self.has(Role::Standby) && narrowed != ports { narrowed } else { Vec::new() }
    }
}

/// Whether a container on this network may also be on another. Docker joins a starting container's
/// networks one by one, and does not say which container it is. Listing containers does not wait
/// for that container.
async fn may_join_another(docker: &DockerState, network: &str) -> bool {
    let Some(docker) = client(docker).await else { return true };
    let all = ListContainersOptions { all: true, ..ListContainersOptions::default() };
    let listed = docker.list_containers(Some(all));
    let Ok(Ok(containers)) = timeout(LIST_TIMEOUT, listed).await else { return true };
    let mut networks = containers.into_iter().filter_map(|one| one.network_settings?.networks);
    networks.any(|networks| networks.len() > 1 && networks.contains_key(network))
}

/// The timeout for listing containers. Docker does not serve its API while it starts containers
/// after a boot.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    const DUAL: &str = "10.0.0.0/24,fd00::/64";

    fn roles(subnets: &str, defaults: &[&str]) -> Roles {
        let mut cluster = Cluster::new(1);
        let id = cluster.network(0, "app", subnets);
        let lan = cluster.network(0, "lan", "192.168.1.0/24");
        cluster.state.networks.get_mut(&lan).expect("created").body.driver = overlay::BRIDGE.into();
        let defaults: Vec<_> = defaults.iter().map(|ip| ip.parse().expect("an address")).collect();
        Roles::new(&cluster.state, &cluster.state.networks[&id], &defaults)
    }

    /// What is left of ports on any address, on 127.0.0.1 and on ::1.
    fn narrowed(roles: Roles) -> String {
        let all = ["*", "127.0.0.1", "::1"].into_iter();
        let left = all.filter_map(|ip| roles.narrow(ip.parse().ok()));
        left.map(|ip| ip.map_or("*".into(), |ip| ip.to_string())).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn an_endpoint_publishes_the_families_that_it_routes() {
        for (subnets, defaults, expected) in [
            (DUAL, &["10.0.0.1", "fd00::1"][..], "* 127.0.0.1 ::1"),
            (DUAL, &["172.17.0.1", "fd00::1"], ":: ::1"),
            (DUAL, &["10.0.0.1", "fd01::1"], "0.0.0.0 127.0.0.1"),
            (DUAL, &["192.168.1.1", "fd00::1"], "* 127.0.0.1 ::1"),
            ("fd00::/64", &["192.168.1.1", "fd00::1"], "* ::1"),
            // IPv6 is disabled in the container.
            (DUAL, &["10.0.0.1"], "0.0.0.0 127.0.0.1"),
            (DUAL, &["172.17.0.1", "fd01::1"], ""),
            ("10.0.0.0/24", &["10.0.0.1", "fd01::1"], "* 127.0.0.1"),
            ("fd00::/64", &["fd00::1"], "* ::1"),
        ] {
            assert_eq!(narrowed(roles(subnets, defaults)), expected, "{subnets} {defaults:?}");
        }
    }

    #[test]
    fn a_revocation_keeps_only_the_family_that_was_not_taken_over() {
        let both = [PublishedPort::new(8080, 80)];
        let host_ip = Some(Ipv6Addr::UNSPECIFIED.into());
        let six = [PublishedPort { host_ip, ..PublishedPort::new(8080, 80) }];
        let split = roles(DUAL, &["172.17.0.1", "fd00::1"]);
        assert_eq!(split.after_revocation(&both), six);
        assert_eq!(split.after_revocation(&six), []);
        for defaults in [&["10.0.0.1", "fd00::1"][..], &["10.0.0.1"], &["172.17.0.1"], &[]] {
            assert_eq!(roles(DUAL, defaults).after_revocation(&both), [], "{defaults:?}");
        }
    }
}
