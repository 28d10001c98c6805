//! The path to a published port.

use std::net::IpAddr;

use api::error::Failure;
use api::text::some_of;
use codes::ErrorCode;
use desired::ports::{INTERFACE_CHAIN, NodePort, Publisher, published_on};
use gossip::NodeId;
use gossip::service::{PublishMode, PublishedPort};
use requests::names;

use super::{Choice, ListCheck, Path, Planner};
use crate::diagnostics::why::facts::{Direction, Table};
use crate::diagnostics::why::finding::Stage;

impl<'a> Planner<'a> {
    /// The path from outside the cluster. The first of `probers` that is not the destination acts
    /// as the client.
    ///
    /// # Errors
    /// The destination is neither a node nor a service with a published port, or its port is
    /// unclear.
    pub(in crate::diagnostics::why) fn outside(&self, probers: &[NodeId]) -> Result<Path, Failure> {
        let state = self.state;
        let to = &self.request.to;
        let address = to.parse::<IpAddr>().ok();
        // A service's name takes precedence over the prefix of a node's ID.
        let is_service = !state.services_named(to).is_empty();
        let is_meant =
            |node: &NodeId| !is_service || state.node_name(*node).eq_ignore_ascii_case(to);
        let (node, port) = match address {
            Some(address) => (self.node_at(address), self.request.port),
            None if !state.find_nodes(to).iter().any(is_meant) => self.publisher_of_service()?,
            None => (Some(names::find_node(state, to)?), self.request.port),
        };
        let node = node.ok_or_else(|| {
            let message =
                format!("{to} is not a node, a node's advertised address or a published service");
            Failure::not_found(ErrorCode::UnknownNode, message).hint("overlayd node ls")
        })?;
        let port = port.ok_or_else(|| {
            Failure::bad_request(ErrorCode::BadRequest, "a probe from outside needs a port")
                .hint(format!("overlayd why outside {}:PORT", state.node_name(node)))
        })?;
        let prober = probers.iter().copied().find(|prober| *prober != node).unwrap_or(self.this);
        let mut path = Path { port: Some(port), ..self.start(None, prober) };
        let host = state.node_name(prober);
        path.findings.push(if prober == node {
            Stage::Source.not_checked(format!("no host other than {host} can be asked to probe"))
        } else {
            Stage::Source.ok(format!("outside, as seen from the host {host}"))
        });
        self.published(&mut path, node, address);
        Ok(path)
    }

    /// The node that advertises an address.
    pub(super) fn node_at(&self, address: IpAddr) -> Option<NodeId> {
        let mut nodes = self.state.nodes.values();
        let found = nodes.find(|node| {
            node.facts
                .iter()
                .flat_map(|facts| facts.addresses())
                .any(|advertised| advertised.ip() == address)
        });
        found.map(|node| node.id)
    }

    /// Whether a node publishes the requested port.
    pub(super) fn is_published(&self, node: NodeId) -> bool {
        self.ports(node).iter().any(|published| self.covers(published.port, self.request.port))
    }

    /// Follows the path's port on `node` to its backends. Without `address`, the client connects to
    /// the address on which the port is published.
    pub(super) fn published(&self, path: &mut Path, node: NodeId, address: Option<IpAddr>) {
        let state = self.state;
        let host = self.state.node_name(node);
        let ports = self.ports(node);
        let number = path.port.unwrap_or_default();
        let shown = format!("{number}/{}", path.protocol);
        let matching =
            || ports.iter().filter(|published| self.covers(published.port, Some(number)));
        let bound =
            |published: &NodePort<'_>| published.port.host_ip.filter(|ip| !ip.is_unspecified());
        let advertised = state.nodes.get(&node).and_then(|node| node.facts.as_ref());
        let address = address
            .or_else(|| matching().filter_map(bound).find(|ip| !ip.is_loopback()))
            .or(advertised.map(|facts| facts.advertise.ip()));
        path.origin = node;
        path.is_published = true;
        // Records are untrusted, so ignore an address that would reach the prober's own loopback.
        path.address = address.filter(|ip| !ip.is_loopback() && !ip.is_unspecified());
        let Some(found) =
            matching().find(|published| bound(published).is_none_or(|ip| Some(ip) == address))
        else {
            return path.stop(match matching().find_map(bound) {
                Some(ip) => Stage::Port.fail(
                    format!("{host} publishes {shown} on {ip} only"),
                    "Publish the port without a host address.",
                ),
                None => Stage::Port.fail(
                    format!("{host} does not publish {shown}{}", self.alternatives(&ports, number)),
                    "Connect to a published port, or publish this one.",
                ),
            });
        };
        let target = found.port.target.saturating_add(number - found.port.published);
        let ipv4 = address.is_none_or(|address| address.is_ipv4());
        path.network = Some(found.network.id);
        path.server_port = Some(target);
        path.forwarder = Some((node, Direction::Inbound));
        let owner = match found.publisher {
            Publisher::Service(id) => {
                let service = &state.services[&id];
                let is_host_mode = found.port.mode == PublishMode::Host;
                let choice = if is_host_mode { Choice::OnOrigin } else { Choice::Balanced };
                path.service = Some(id);
                self.backends(path, found.network, service, ipv4, choice);
                format!("service {}", service.name())
            }
            Publisher::Endpoint(id) => {
                path.set_servers(state, &[&state.endpoints[&id]], ipv4);
                format!("endpoint {}", names::display_name(&state.endpoints[&id], state))
            }
        };
        path.findings
            .push(Stage::Port.ok(format!("{host} forwards {shown} to port {target} of {owner}")));
        self.sources(path, found, number);
        if let Some(interface) = &found.port.interface {
            confine(path, &format!("{host} publishes {shown}"), interface);
        }
    }

    fn ports(&self, node: NodeId) -> Vec<NodePort<'a>> {
        published_on(self.state, node, |_| true)
    }

    fn covers(&self, port: &PublishedPort, number: Option<u16>) -> bool {
        let offset = number.and_then(|number| number.checked_sub(port.published));
        port.protocol == self.request.protocol && offset.is_some_and(|offset| offset < port.count)
    }

    /// A node that publishes the requested service, and the port: the requested one, or else the
    /// service's first.
    fn publisher_of_service(&self) -> Result<(Option<NodeId>, Option<u16>), Failure> {
        if self.state.find_services(&self.request.to).is_empty() {
            return Ok((None, None));
        }
        let service = names::find_service(self.state, &self.request.to)?;
        let ports = service.body.spec.ports.iter();
        let mut ports = ports.filter(|port| port.protocol == self.request.protocol);
        let port = self.request.port.or(ports.next().map(|port| port.published));
        let publishes = |node: &NodeId| {
            self.ports(*node)
                .iter()
                .any(|published| published.publisher == Publisher::Service(service.id))
        };
        // This node is the last choice as the destination, because it is the preferred prober and
        // cannot probe itself from outside.
        let others = self.state.nodes.keys().copied().filter(|node| *node != self.this);
        let others = others.filter(|node| !self.unreachable.nodes.contains(node));
        Ok((others.chain([self.this]).find(publishes), port))
    }

    /// Names the nodes that publish a port, or else the `ports` that the destination has instead.
    fn alternatives(&self, ports: &[NodePort<'_>], number: u16) -> String {
        let nodes = self.state.nodes.keys().copied();
        let nodes = nodes.filter(|node| {
            self.ports(*node).iter().any(|published| self.covers(published.port, Some(number)))
        });
        let ports: Vec<_> = ports.iter().map(|published| published.port.to_string()).collect();
        match self.state.node_names(nodes).as_slice() {
            [] if ports.is_empty() => String::new(),
            [] => format!(", only {}", some_of(&ports)),
            nodes => format!("; it is published on {}", some_of(nodes)),
        }
    }
}

/// Applies a port's `interface`. Only the probe shows on which link the client arrives.
fn confine(path: &mut Path, publishes: &str, interface: &str) {
    let only = format!("{publishes} on interface {interface} only");
    let if_unknown = Stage::Port.not_checked(&only);
    // A host's own programs may always connect.
    let is_self_test = path.client.is_none() && path.prober == path.origin;
    path.interface = Some(interface.into());
    path.lists.push(ListCheck {
        place: (path.origin, Table::Host),
        chain: INTERFACE_CHAIN,
        if_denied: Stage::Port.fail(
            format!("{only}, and the probe arrives on another link"),
            format!("Clients on {interface} are not affected. To serve others, publish the port without an interface."),
        ),
        if_passed: if is_self_test {
            if_unknown.clone()
        } else {
            Stage::Port.ok(format!("{only}, which does not stop the probe"))
        },
        if_unknown,
    });
}
