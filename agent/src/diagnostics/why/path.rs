//! Works out the path of a connection from the records and the DNS answer, and judges the stages
//! that need no further probes.

mod backends;
mod dns;
mod lists;
mod policy;
mod published;

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::types::{Event, Protocol, WhyRequest};
use desired::Unreachable;
use desired::addresses::{Rings, families, gateway, vips_on};
use desired::{egress, macs};
use gossip::service::Service;
use gossip::{ClusterState, Endpoint, EndpointId, Network, NetworkId, NodeId, ServiceId, Tag};
use requests::names;
use types::MacAddr;

use super::client::Client;
use super::facts::{Direction, DnsFacts, Fact, MAX_SERVERS, SourceFacts, Table};
use super::finding::{Finding, Stage, untrusted};
use backends::Choice;

pub(super) use dns::{endpoints_at, needs_lookup};
pub(super) use lists::ListCheck;

/// The hosts and sandboxes that a connection passes.
#[derive(Debug)]
pub(super) struct Path {
    /// The endpoint that connects. `None` means the prober's own namespace.
    pub(super) client: Option<EndpointId>,
    /// The client's MAC on `network`, if the connection enters the network there.
    pub(super) client_mac: Option<MacAddr>,
    /// The host that makes the test connection.
    pub(super) prober: NodeId,
    /// The host at which the connection enters the network, and which selects the backend.
    pub(super) origin: NodeId,
    pub(super) network: Option<NetworkId>,
    pub(super) service: Option<ServiceId>,
    /// The address that the client connects to. `None` if the client gets no address.
    pub(super) address: Option<IpAddr>,
    /// The port that the client connects to. `None` means ICMP echo.
    pub(super) port: Option<u16>,
    pub(super) protocol: Protocol,
    pub(super) is_published: bool,
    /// The interface that the published port is confined to.
    pub(super) interface: Option<String>,
    /// The endpoints that may get the connection. If none is eligible, these are the ineligible
    /// ones.
    pub(super) servers: Vec<Server>,
    /// The number of servers beyond [`MAX_SERVERS`].
    pub(super) unprobed: usize,
    pub(super) server_port: Option<u16>,
    /// The host that forwards between the network and the outside.
    pub(super) forwarder: Option<(NodeId, Direction)>,
    /// Whether an earlier stage leaves the rest of the path unknown.
    pub(super) is_incomplete: bool,
    /// Whether the client got no answer from its resolver, although the keeper runs.
    pub(super) resolver_timed_out: bool,
    /// Whether `allow_to` restricts the client.
    pub(super) is_restricted: bool,
    /// The lists that may deny the connection.
    pub(super) lists: Vec<ListCheck>,
    pub(super) findings: Vec<Finding>,
}

/// An endpoint at the end of a path.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) id: EndpointId,
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) address: IpAddr,
}

impl Path {
    /// The hosts to which the origin tunnels the connection.
    pub(super) fn peers(&self) -> BTreeSet<NodeId> {
        let servers = self.servers.iter().map(|server| server.node);
        let hosts = servers.chain(self.forwarder.map(|(node, _)| node));
        hosts.filter(|node| *node != self.origin).collect()
    }

    /// The hosts to ask for facts.
    pub(super) fn hosts(&self) -> BTreeSet<NodeId> {
        self.peers().into_iter().chain([self.origin]).collect()
    }

    /// Whether each server is probed directly. A connection through the frontend would reach only
    /// one server.
    pub(super) fn probes_each_server(&self) -> bool {
        self.client.is_some() && !self.is_published && self.servers.len() > 1
    }

    /// The connections to make: the client's own, and then, if servers are probed directly, one to
    /// each server.
    pub(super) fn targets(&self) -> Vec<(IpAddr, Option<u16>)> {
        let Some(address) = self.address else { return Vec::new() };
        let servers = self.servers.iter().filter(|_| self.probes_each_server());
        let direct = servers.map(|server| (server.address, self.server_port));
        [(address, self.port)].into_iter().chain(direct).collect()
    }

    /// The namespaces on `node` that see the connection's own packets.
    pub(super) fn namespaces(&self, state: &ClusterState, node: NodeId) -> Vec<Table> {
        let is_prober = node == self.prober;
        let passes_host = self.forwarder.is_some_and(|(host, _)| host == node)
            || (is_prober && (self.is_published || self.servers.is_empty()));
        let network = self.network.and_then(|id| state.networks.get(&id));
        // The router on the client's host enforces `allow_to`, also for another host's port.
        let is_routed = self.hosts().contains(&node) || (is_prober && self.is_restricted);
        let passes_network =
            network.is_some_and(|network| !network.body.is_physical()) && is_routed;
        let servers =
            self.servers.iter().filter(|server| server.node == node).map(|server| server.id);
        let sandboxes: BTreeSet<_> = servers.chain(self.client.filter(|_| is_prober)).collect();
        let shared = [passes_host.then_some(Table::Host), passes_network.then_some(Table::Network)];
        sandboxes.into_iter().map(Table::Sandbox).chain(shared.into_iter().flatten()).collect()
    }

    /// The MACs at both ends of each flow that is eligible for the fast path of `node`. A flow
    /// through that host's own router has the endpoint's MAC twice.
    pub(super) fn flows(&self, state: &ClusterState, node: NodeId) -> Vec<[MacAddr; 2]> {
        let network = self.network.and_then(|id| state.networks.get(&id));
        let Some(network) = network.filter(|_| self.port.is_some()) else { return Vec::new() };
        match self.forwarder {
            Some(_) if !desired::peer_paths::has_plain_port(state, network, node) => {
                return Vec::new();
            }
            Some((exit, Direction::Outbound)) => {
                let is_eligible = exit == self.origin
                    && !self.is_restricted
                    && network.settings.routes.is_empty();
                return self
                    .client_mac
                    .filter(|_| is_eligible)
                    .map(|mac| [mac; 2])
                    .into_iter()
                    .collect();
            }
            _ => {}
        }
        let ingress = (node != self.origin).then(|| macs::router(self.origin, network.id));
        let ends = |server: &Server| {
            let body = &state.endpoints.get(&server.id)?.body;
            let is_floating = body.addresses().all(|address| address != server.address);
            (!is_floating).then_some([self.client_mac.or(ingress).unwrap_or(body.mac), body.mac])
        };
        self.servers
            .iter()
            .filter(|server| node == self.origin || server.node == node)
            .filter_map(ends)
            .collect()
    }

    /// Records the stage beyond which the path is unknown.
    fn stop(&mut self, finding: Finding) {
        self.findings.push(finding);
        self.is_incomplete = true;
    }

    fn set_servers(&mut self, state: &ClusterState, endpoints: &[&Endpoint], ipv4: bool) {
        let server = |endpoint: &&Endpoint| {
            let address =
                endpoint.body.addresses().min_by_key(|address| address.is_ipv4() != ipv4)?;
            let name = names::display_name(endpoint, state);
            Some(Server { id: endpoint.body.id, node: endpoint.node, name, address })
        };
        self.servers = endpoints.iter().filter_map(server).collect();
        self.servers.sort_by(|a, b| a.name.cmp(&b.name));
        self.unprobed = self.servers.len().saturating_sub(MAX_SERVERS);
        self.servers.truncate(MAX_SERVERS);
    }
}

/// The inputs from which a path is derived.
pub(super) struct Planner<'a> {
    pub(super) state: &'a ClusterState,
    /// The coordinating node.
    pub(super) this: NodeId,
    /// The coordinator's own observations.
    pub(super) unreachable: &'a Unreachable,
    pub(super) request: &'a WhyRequest,
    /// The coordinator's event log.
    pub(super) events: &'a [Event],
}

impl<'a> Planner<'a> {
    /// The path from an endpoint, in the preferred IP family if the destination has both.
    pub(super) fn inside(
        &self,
        client: &Client<'_>,
        source: &Fact<SourceFacts>,
        prefers_ipv6: bool,
    ) -> Path {
        let mut path = self.start(Some(client.endpoint.body.id), client.endpoint.node);
        path.findings.push(self.source(client, source));
        let lookup = source.as_ref().ok().and_then(|source| source.dns.as_ref());
        path.resolver_timed_out =
            matches!(lookup, Some(DnsFacts::NoResolver { keeper_responds: true }));
        let destination = dns::resolve(self.state, client, &self.request.to, source, self.events);
        path.findings.extend(destination.finding);
        let first = destination
            .addresses
            .iter()
            .min_by_key(|address| (address.is_ipv6() != prefers_ipv6, **address))
            .copied();
        path.address = first.filter(|_| destination.is_resolved);
        let owner = first.and_then(|address| self.owner(client, address));
        let named = destination.service;
        match (first, owner) {
            (_, Some((network, vip_of))) => {
                // A DNS round-robin service is recognisable only by its name.
                let service =
                    vip_of.or(named.filter(|(on, _)| on.id == network.id).map(|named| named.1));
                self.on_network(&mut path, client, network, service, &destination.addresses, first);
            }
            (Some(address), None) => self.external(&mut path, client, source, address),
            (None, None) => match named {
                Some((on, service)) => {
                    self.on_network(&mut path, client, on, Some(service), &[], None)
                }
                None => path.is_incomplete = true,
            },
        }
        let is_outbound = match owner {
            Some(_) => path.forwarder.is_some(),
            None => first.map_or(named.is_none(), |address| !address.is_loopback()),
        };
        if is_outbound {
            self.allow_to(&mut path, client, source);
        }
        path
    }

    fn start(&self, client: Option<EndpointId>, node: NodeId) -> Path {
        Path {
            client,
            client_mac: None,
            prober: node,
            origin: node,
            network: None,
            service: None,
            address: None,
            port: self.request.port,
            protocol: self.request.protocol,
            is_published: false,
            interface: None,
            servers: Vec::new(),
            unprobed: 0,
            server_port: self.request.port,
            forwarder: None,
            is_incomplete: false,
            resolver_timed_out: false,
            is_restricted: false,
            lists: Vec::new(),
            findings: Vec::new(),
        }
    }

    fn source(&self, client: &Client<'_>, source: &Fact<SourceFacts>) -> Finding {
        let mut place = place(client.endpoint, self.state);
        if let others @ 1.. = client.others().len() {
            place += &format!(", one of {} replicas", others + 1);
        }
        match source.as_ref().map(|facts| &facts.programming_error) {
            Ok(None) => Stage::Source.ok(place),
            Ok(Some(programming_error)) => Stage::Source.fail(
                format!("{place} is not fully programmed: {}", untrusted(programming_error)),
                format!("On {}, run overlayd plan.", self.state.node_name(client.endpoint.node)),
            ),
            Err(missing) if missing.agent_is_down => Stage::Source.warn(
                format!("{place}: {}", missing.reason),
                "Check that the client's host is up and that its agent runs.",
            ),
            Err(missing) => Stage::Source.not_checked(format!("{place}: {}", missing.reason)),
        }
    }

    /// The network that an address belongs to, and the service if it is a VIP. The client's
    /// networks come first.
    fn owner(
        &self,
        client: &Client<'_>,
        address: IpAddr,
    ) -> Option<(&'a Network, Option<&'a Service>)> {
        let has_endpoint = |network: &Network| self.holder(network, address).is_some();
        // The rest of a physical network's subnet belongs to other machines.
        let contains = |network: &&Network| {
            families(network).any(|(_, subnet)| subnet.contains(&address))
                && (!network.body.is_physical() || has_endpoint(network))
        };
        let networks = self.state.networks.values().filter(contains);
        let network = networks.min_by_key(|network| client.on(network.id).is_none())?;
        let mut services = self.state.services_on(network.id);
        Some((
            network,
            services.find(|service| service.body.vips().any(|vip| vip == (network.id, address))),
        ))
    }

    fn holder(&self, network: &Network, address: IpAddr) -> Option<&'a Endpoint> {
        let claims = desired::floating::claims(self.state, network).remove(&address);
        let floating = claims.into_iter().flatten().max_by_key(|(serial, _)| *serial);
        let mut assigned = self.state.endpoints.with(Tag::Address(network.id, address));
        assigned.next().or(floating.map(|(_, endpoint)| endpoint))
    }

    fn on_network(
        &self,
        path: &mut Path,
        client: &Client<'_>,
        network: &Network,
        service: Option<&Service>,
        addresses: &[IpAddr],
        first: Option<IpAddr>,
    ) {
        let name = &network.settings.name;
        let to = &self.request.to;
        path.network = Some(network.id);
        path.service = service.map(|service| service.id);
        let Some(from) = client.on(network.id) else {
            let own = client.network_names();
            let attach = client.attach_advice(&format!("network {name}"));
            return path.stop(Stage::Network.fail(
                format!("{to} is on network {name}, but {} is only on {own}", client.name()),
                format!("{attach}, or publish the port."),
            ));
        };
        path.client_mac = Some(from.body.mac);
        let ipv4 = first.is_none_or(|address| address.is_ipv4());
        if let Some(service) = service {
            path.port = path.port.or_else(|| only_port(service, path.protocol));
            path.server_port = path.port;
            path.findings.extend(first.and_then(|address| self.vip(network, service, address)));
            // A connection to the client's own address would test neither a policy nor a tunnel.
            let is_own = |address: &IpAddr| from.body.addresses().any(|own| own == *address);
            let is_loop = first.as_ref().is_some_and(is_own);
            let choice = if is_loop { Choice::PeersOf(from.body.id) } else { Choice::Balanced };
            self.backends(path, network, service, ipv4, choice);
            let peer = path.servers.iter().find(|server| is_loop && server.id != from.body.id);
            if let Some(peer) = peer {
                path.address = path.address.and(Some(peer.address));
                if addresses.iter().all(is_own) {
                    path.findings.push(Stage::Dns.ok(format!(
                        "that is the client's own address, so its peers in tasks.{} are tested",
                        service.name()
                    )));
                }
            }
        } else {
            let in_family = addresses.iter().filter(|address| address.is_ipv4() == ipv4);
            let holders: Vec<_> =
                in_family.filter_map(|address| self.holder(network, *address)).collect();
            path.set_servers(self.state, &holders, ipv4);
            if let ([server], Some(address)) = (path.servers.as_mut_slice(), first) {
                // Probe the address that the client uses, which may be a floating address of the
                // server.
                server.address = address;
            }
            let mut gateways = families(network).map(|(_, net)| gateway(&network.body, net));
            if holders.is_empty() && !gateways.any(|gateway| Some(gateway) == first) {
                return path.stop(Stage::Network.fail(
                    format!("no endpoint or service on network {name} has the address of {to}"),
                    "Connect by name, because a container's address can change when it is recreated.",
                ));
            }
        }
        path.findings.push(Stage::Network.ok(format!("both are on {name}")));
        path.findings.extend(self.policies(path, client, network));
    }

    /// Judges the VIP stage. Returns `None` if `address` is not a VIP of the service.
    fn vip(&self, network: &Network, service: &Service, address: IpAddr) -> Option<Finding> {
        let claims = vips_on(self.state, &Rings::new(self.state), network);
        let claim = claims.get(&(service.id, address))?;
        let name = service.name();
        Some(match claim.reason(self.state).filter(|_| !claim.is_valid()) {
            None => Stage::Vip.ok(format!("{address} is assigned to {name}")),
            Some(reason) => Stage::Vip.fail(
                format!("{name} cannot use {address}: {reason}"),
                format!("For details, run overlayd service inspect {name}."),
            ),
        })
    }

    /// The path to an address that is on none of the cluster's networks.
    fn external(
        &self,
        path: &mut Path,
        client: &Client<'_>,
        source: &Fact<SourceFacts>,
        address: IpAddr,
    ) {
        let state = self.state;
        let name = client.name();
        if address.is_loopback() {
            path.set_servers(state, &[client.endpoint], address.is_ipv4());
            path.servers.iter_mut().for_each(|server| server.address = address);
            let message = format!("{address} is {name} itself, not its host or another container");
            return path.findings.push(Stage::Network.ok(message));
        }
        let node = self.node_at(address);
        if let Some(node) = node.filter(|node| self.is_published(*node)) {
            return self.published(path, node, Some(address));
        }
        let networks = || {
            client
                .endpoints
                .iter()
                .filter_map(|endpoint| state.networks.get(&endpoint.body.network))
        };
        for network in networks() {
            let routes = network.settings.routes.iter().filter(|(net, _)| net.contains(&address));
            if let Some((prefix, via)) = routes.max_by_key(|(net, _)| net.prefix_len()) {
                path.network = Some(network.id);
                let route = format!("{prefix} is routed through endpoint {via}");
                return path.findings.push(
                    match state.endpoints.with(Tag::Name(network.id, via)).next() {
                        Some(_) => Stage::Egress.ok(route),
                        None => Stage::Egress.fail(
                            format!("{route}, which does not exist"),
                            format!("Start {via}."),
                        ),
                    },
                );
            }
        }
        if networks().all(|network| network.body.internal) {
            return path.stop(Stage::Egress.fail(
                format!("{name} is only on internal networks: {}", client.network_names()),
                format!("{}.", client.attach_advice("a network that is not internal")),
            ));
        }
        let default_route = match source {
            Ok(source) => source.default_route,
            Err(missing) => return path.findings.push(Stage::Egress.not_checked(&missing.reason)),
        };
        let endpoint =
            client.endpoints.iter().find(|endpoint| Some(endpoint.body.id) == default_route);
        let network = endpoint.and_then(|endpoint| state.networks.get(&endpoint.body.network));
        let Some(network) = network.filter(|network| !network.body.is_physical()) else {
            let reason = format!("the default route of {name} is not on an overlay network");
            return path.findings.push(Stage::Egress.not_checked(reason));
        };
        path.network = Some(network.id);
        path.client_mac = endpoint.map(|endpoint| endpoint.body.mac);
        let is_uplink = desired::is_uplink(state, address);
        if is_uplink || node == Some(path.origin) {
            let host = state.node_name(path.origin);
            return path.findings.push(Stage::Egress.ok(format!("{address} is the host {host}")));
        }
        let selected = egress::selected(state, self.unreachable, network, egress::family(address));
        let exit = selected.map_or(path.origin, |(node, _)| node);
        path.forwarder = Some((exit, Direction::Outbound));
        let network = &network.settings.name;
        let host = state.node_name(exit);
        path.findings.push(Stage::Egress.ok(format!("leaves {network} through NAT on {host}")));
    }
}

/// The endpoint's name and where it is: `shop_db.2 on h3`.
fn place(endpoint: &Endpoint, state: &ClusterState) -> String {
    format!("{} on {}", names::display_name(endpoint, state), state.node_name(endpoint.node))
}

/// The port of a service that declares exactly one.
fn only_port(service: &Service, protocol: Protocol) -> Option<u16> {
    let spec = &service.body.spec;
    let published = spec.ports.iter().map(|port| (port.protocol, port.target, port.count == 1));
    let exposed =
        spec.expose.iter().map(|range| (range.protocol, range.first, range.first == range.last));
    let ports: BTreeSet<_> = published.chain(exposed).collect();
    let (declared, port, is_single) = *ports.first()?;
    (ports.len() == 1 && is_single && declared == protocol).then_some(port)
}
