//! Turns a flow into a `why` request.

use api::client::Client;
use api::error::Failure;
use api::types::{
    Endpoint, EndpointState, FlowEdge, FlowPeer, FlowPeerKind, Node, NodeState, Port, Protocol,
    ServiceDetail, WhyRequest,
};

use crate::source::ask;

/// A request, and a description of its client.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) request: WhyRequest,
    pub(crate) client: String,
}

/// The endpoints and published ports of one side of a flow.
#[derive(Default)]
pub(crate) struct Side {
    /// The ID of the service, if it is one.
    pub(crate) service: Option<String>,
    pub(crate) endpoints: Vec<Endpoint>,
    /// The ports that it publishes.
    pub(crate) ports: Vec<Port>,
}

/// Looks up both sides, and plans the probe.
pub(crate) async fn prepare(client: &Client, flow: &FlowEdge) -> Result<Probe, Failure> {
    let (nodes, endpoints) = tokio::try_join!(ask(client.nodes()), ask(client.endpoints(false)))?;
    let from = side(client, &flow.from, &endpoints).await?;
    let to = side(client, &flow.to, &endpoints).await?;
    plan(flow, &from, &to, &nodes)
}

async fn side(client: &Client, peer: &FlowPeer, all: &[Endpoint]) -> Result<Side, Failure> {
    Ok(match peer.kind {
        FlowPeerKind::Service => {
            let ServiceDetail { service, serving, .. } = ask(client.service(&peer.name)).await?;
            // Require the full name. The agent also accepts short names and IDs, with which a
            // worker could attribute flows to any service.
            if service.name != peer.name {
                return Err(Failure::new(format!("no service is named {}", peer.name)));
            }
            let serves =
                |endpoint: &&Endpoint| serving.iter().any(|backend| backend.id == endpoint.id);
            let endpoints = all.iter().filter(serves).cloned().collect();
            Side { service: Some(service.id), endpoints, ports: service.ports }
        }
        FlowPeerKind::Endpoint => {
            let endpoints: Vec<_> =
                all.iter().filter(|endpoint| endpoint.name == peer.name).cloned().collect();
            Side {
                service: None,
                ports: endpoints.iter().flat_map(|endpoint| endpoint.ports.clone()).collect(),
                endpoints,
            }
        }
        FlowPeerKind::Node | FlowPeerKind::External => Side::default(),
    })
}

/// # Errors
/// The flow cannot be probed from this node.
pub(crate) fn plan(
    flow: &FlowEdge,
    from: &Side,
    to: &Side,
    nodes: &[Node],
) -> Result<Probe, Failure> {
    let (protocol, port) = match flow.protocol.as_str() {
        "tcp" => (Protocol::Tcp, flow.port),
        "udp" => (Protocol::Udp, flow.port),
        // A denied query has no port. Its probe stops at the look-up.
        "icmp" | "icmpv6" | "dns" => (Protocol::Tcp, None),
        other => {
            return Err(Failure::new(format!("{other} cannot be probed, only TCP, UDP and ICMP")));
        }
    };
    if matches!(flow.from.kind, FlowPeerKind::External | FlowPeerKind::Node) {
        return from_outside(flow, to, protocol);
    }
    // Refuse an ambiguous client if the flow leaves the cluster. A container could otherwise make
    // an endpoint of the same name on another network connect to a destination of its choice.
    let leaves_cluster = flow.to.kind != FlowPeerKind::Service && to.endpoints.is_empty();
    if leaves_cluster
        && flow.from.kind == FlowPeerKind::Endpoint
        && !is_one_sandbox(&from.endpoints)
    {
        return Err(Failure::new(format!("several endpoints are named {}", flow.from.name))
            .hint("run `overlayd why`, and name the client as NETWORK/NAME"));
    }
    let source = choose_client(&flow.from, from, to, nodes)?;
    let target = to.endpoints.iter().min_by_key(|endpoint| endpoint.network != source.network);
    let to = match (flow.to.kind, target) {
        // An endpoint without a name is shown by its ID.
        (FlowPeerKind::Endpoint, Some(endpoint)) if !endpoint.is_named() => {
            endpoint.ips.first().map_or_else(|| endpoint.name.clone(), ToString::to_string)
        }
        (FlowPeerKind::Endpoint, Some(endpoint)) => endpoint.name.clone(),
        (FlowPeerKind::Node, _) => node_address(nodes, &flow.to.name)?,
        _ => flow.to.name.clone(),
    };
    // For a service, the agent chooses the replica that probes, and evaluates the policies of all.
    let (from, client) = match &from.service {
        Some(id) => (id.clone(), format!("a replica of {}", flow.from.name)),
        None => {
            (source.id.clone(), format!("{}/{} on {}", source.network, source.name, source.node))
        }
    };
    Ok(Probe { request: WhyRequest { from, to, port, protocol }, client })
}

/// Whether the endpoints are known to share a sandbox. The agent reports the sandbox only for local
/// endpoints.
fn is_one_sandbox(endpoints: &[Endpoint]) -> bool {
    endpoints.windows(2).all(|pair| pair[0].netns.is_some() && pair[0].netns == pair[1].netns)
}

/// Chooses the endpoint to probe from. In order of priority, the endpoint should be up, be on a
/// live host, share a network with the destination, and be on this host.
fn choose_client<'a>(
    peer: &FlowPeer,
    from: &'a Side,
    to: &Side,
    nodes: &[Node],
) -> Result<&'a Endpoint, Failure> {
    let name = &peer.name;
    if from.endpoints.is_empty() {
        return Err(Failure::new(format!("{name} has no running endpoint to probe from"))
            .hint("start it again, and select the flow once more"));
    }
    let host = |endpoint: &Endpoint| nodes.iter().find(|node| node.name == endpoint.node);
    let is_local = |endpoint: &Endpoint| host(endpoint).is_some_and(|node| node.this);
    let is_manager = nodes.iter().any(|node| node.this && node.is_manager());
    let best = from
        .endpoints
        .iter()
        .filter(|endpoint| is_manager || is_local(endpoint))
        .min_by_key(|endpoint| {
            let shares_network = to.endpoints.iter().any(|other| other.network == endpoint.network);
            let is_alive = host(endpoint).is_some_and(|node| node.state() == NodeState::Alive);
            (endpoint.state() != EndpointState::Up, !is_alive, !shares_network, !is_local(endpoint))
        });
    best.ok_or_else(|| {
        Failure::new(format!(
            "{name} runs on another host, and a worker can probe only from its own endpoints"
        ))
        .hint("open the dashboard on a manager")
    })
}

/// A client that is not an endpoint can be simulated only at a published port.
fn from_outside(flow: &FlowEdge, to: &Side, protocol: Protocol) -> Result<Probe, Failure> {
    // A flow records the backend's port, so map it back to the published port.
    let published = to.ports.iter().filter(|port| port.protocol == protocol).find_map(|port| {
        let offset = flow.port?.checked_sub(port.target).filter(|offset| *offset < port.count)?;
        port.published.checked_add(offset)
    });
    let Some(port) = published else {
        return Err(Failure::new(format!(
            "{} is not an endpoint, and {} does not publish this port, so there is no client to probe from",
            flow.from.name, flow.to.name
        )));
    };
    let to = match (flow.to.kind, to.endpoints.iter().find(|endpoint| !endpoint.ports.is_empty())) {
        (FlowPeerKind::Endpoint, Some(endpoint)) => endpoint.node.clone(),
        _ => flow.to.name.clone(),
    };
    Ok(Probe {
        request: WhyRequest { from: "outside".into(), to, port: Some(port), protocol },
        client: "outside, by a host of the cluster".into(),
    })
}

fn node_address(nodes: &[Node], name: &str) -> Result<String, Failure> {
    let addresses =
        nodes.iter().find(|node| node.name == name).and_then(|node| node.address.as_ref());
    let first =
        addresses.and_then(|list| list.split(',').next()?.parse::<std::net::SocketAddr>().ok());
    let unknown = || Failure::new(format!("the address of the host {name} is not known"));
    first.map(|address| address.ip().to_string()).ok_or_else(unknown)
}

#[cfg(test)]
mod tests {
    use FlowPeerKind::{External, Service};

    use super::*;
    use crate::fixtures::{endpoint, flow, node, service};

    fn side(endpoints: &[(&str, &str, &str)]) -> Side {
        let endpoints = endpoints.iter().map(|(name, network, on)| endpoint(name, network, on));
        Side { service: None, endpoints: endpoints.collect(), ports: service("db").ports }
    }

    #[test]
    fn the_client_is_a_live_endpoint_on_the_destinations_network() {
        let mut nodes = [node(0), node(1), node(2)];
        nodes[1].state = "down".into();
        let from = side(&[("a", "front", "h0"), ("b", "back", "h1"), ("c", "back", "h2")]);
        let to = side(&[("db-1", "back", "h1")]);
        let probe = plan(&flow("web", "db", 80), &from, &to, &nodes).expect("a probe");
        assert_eq!((&*probe.request.from, &*probe.request.to), ("id-c", "db"));
        assert_eq!(probe.client, "back/c on h2");
    }

    #[test]
    fn a_service_is_diagnosed_as_a_whole() {
        let replicas = side(&[("a", "app", "h0"), ("b", "app", "h1")]);
        let from = Side { service: Some("id-web".into()), ..replicas };
        let probe = plan(&flow("web", "db", 80), &from, &side(&[]), &[node(0), node(1)]);
        assert_eq!(probe.expect("a probe").request.from, "id-web");
    }

    #[test]
    fn an_outside_client_uses_the_published_port() {
        let mut flow = flow("203.0.113.9", "db", 80);
        flow.from.kind = External;
        let request = plan(&flow, &side(&[]), &side(&[]), &[]).expect("a probe").request;
        assert_eq!((&*request.from, request.port), ("outside", Some(8080)));
    }

    #[test]
    fn a_namesake_does_not_probe_an_outside_destination() {
        let mut flow = flow("web", "203.0.113.9", 80);
        (flow.from.kind, flow.to.kind) = (FlowPeerKind::Endpoint, External);
        let probe = |from: &Side| plan(&flow, from, &side(&[]), &[node(0), node(1)]);
        assert!(probe(&side(&[("web", "guests", "h1")])).is_ok());
        let mut both = side(&[("web", "guests", "h1"), ("web", "admin", "h0")]);
        assert!(probe(&both).expect_err("ambiguous").message.contains("several endpoints"));
        both.endpoints
            .iter_mut()
            .for_each(|endpoint| endpoint.netns = Some("/run/netns/web".into()));
        assert!(probe(&both).is_ok());
    }

    #[test]
    fn a_flow_that_cannot_be_probed_says_why() {
        let worker = [Node { role: "worker".into(), ..node(0) }, node(1)];
        let remote = side(&[("a", "app", "h1")]);
        for (kind, protocol, from, expected) in [
            (Service, "tcp", &side(&[]), "no running endpoint"),
            (Service, "tcp", &remote, "a worker can probe only"),
            (Service, "sctp", &remote, "cannot be probed"),
            (External, "udp", &remote, "does not publish"),
        ] {
            let mut flow = FlowEdge { protocol: protocol.into(), ..flow("web", "db", 80) };
            flow.from.kind = kind;
            let failure = plan(&flow, from, &remote, &worker).expect_err(expected);
            assert!(failure.message.contains(expected), "{failure:?}");
        }
    }
}
