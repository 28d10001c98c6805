//! Ports that an endpoint publishes itself (`-p`): on its own node, for as long as it exists.
//!
//! The ports are chosen, written to the record, bound by the keeper and forwarded by nftables, in
//! that order. One request at a time chooses and writes, so two endpoints never get the same port.
//! A process that binds a port after the check is detected when the keeper's bind fails.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use api::compose;
use api::error::Failure;
use api::types::{PortRequest, Published};
use codes::ErrorCode;
use desired::host_ports;
use desired::ports::{NodePort, Publisher, published_on};
use gossip::service::{Protocol, PublishMode, PublishedPort, check_ports};
use gossip::{ClusterState, Endpoint, Network, NetworkId, NodeId, Tag};
use keeper::in_use::{self, PortInUse};
use keeper::ports::{HoldFailure, HostPort};
use requests::names::full_name;
use tokio::sync::MutexGuard;
use tokio::time::timeout;

use super::held;
use crate::cluster::joined::Joined;
use crate::dataplane::reconcile::Handle;
use crate::dataplane::state::KeeperState;
use crate::host::interfaces;
use crate::state::Agent;

/// Chooses the host ports for an endpoint on `network`. The caller keeps the returned lock until
/// they are in its record. Ports that a container engine reserves are not checked, because the
/// engine may have bound them already.
///
/// # Errors
/// A port cannot be published here or is taken. The error names its user.
pub(crate) async fn allocate<'a>(
    agent: &'a Agent,
    joined: &Joined,
    network: &Network,
    requests: &[PortRequest],
    is_reserved: bool,
) -> Result<(Vec<PublishedPort>, Option<MutexGuard<'a, ()>>), Failure> {
    if requests.is_empty() {
        return Ok((Vec::new(), None));
    }
    let choosing = agent.endpoint_locks.ports.lock().await;
    Ok((allocate_locked(agent, joined, network, requests, is_reserved).await?, Some(choosing)))
}

/// As [`allocate`], for a caller that holds `EndpointLocks::ports`.
///
/// # Errors
/// As [`allocate`].
pub(crate) async fn allocate_locked(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    requests: &[PortRequest],
    is_reserved: bool,
) -> Result<Vec<PublishedPort>, Failure> {
    let state = joined.state();
    let interfaces = interfaces::interfaces()?;
    let mut held = joined.host.local.borrow().held.clone();
    // Add the ports that the keeper still binds: it releases a removed endpoint's ports only after
    // they have left the stored set.
    held.extend(&agent.keeper.status.borrow().held);
    let others = others(&state, joined.id, network.id);
    let mut avoid = ExcludedPorts::new();
    loop {
        let ports = choose(requests, &others, &avoid, rand::random())?;
        let mut asked = Vec::new();
        for port in &ports {
            let here = host_ports(port, Some(network), &interfaces);
            if here.is_empty() {
                return Err(nowhere(port, network));
            }
            asked.extend(here);
        }
        if is_reserved {
            return Ok(ports);
        }
        let mut in_use = in_use::by_others(asked, &held).await;
        joined.host.own_ports.explain(&state.genesis, &mut in_use);
        if in_use.is_empty() {
            return Ok(ports);
        }
        if let Some(PortInUse { port, by, .. }) = in_use.iter().find(|one| is_given(requests, one))
        {
            return Err(taken(port, by));
        }
        avoid.extend(in_use.iter().map(|PortInUse { port, .. }| (port.protocol, port.port)));
    }
}

/// Waits until this host forwards the ports to their endpoint.
///
/// # Errors
/// The keeper cannot bind a port. The error names the process that has it, if known.
pub(crate) async fn wait_until_published(
    agent: &Agent,
    joined: &Joined,
    network: &Network,
    ports: &[PublishedPort],
) -> Result<(), Failure> {
    if ports.is_empty() {
        return Ok(());
    }
    let interfaces = interfaces::interfaces()?;
    let wanted = ports.iter().flat_map(|port| host_ports(port, Some(network), &interfaces));
    let wanted: BTreeSet<_> = wanted.collect();
    // Wait for the reconciler separately, because on an overloaded host a pass can take longer than
    // the keeper's timeout.
    agent.dataplane.settled().await;
    held::settled(agent, joined, TIMEOUT).await;
    if wanted.is_subset(&agent.local.state().held) {
        agent.dataplane.settled().await;
        return Ok(());
    }
    let keeper = agent.keeper.status.borrow().clone();
    Err(match keeper.refused.iter().find(|(port, _)| wanted.contains(port)) {
        Some((port, HoldFailure::Taken { by })) => taken(port, by),
        Some((port, why)) => {
            Failure::unavailable(ErrorCode::PortNotHeld, format!("port {port} {why}"))
        }
        None => Failure::unavailable(
            ErrorCode::PortNotHeld,
            "cannot bind the endpoint's published ports",
        )
        .hint("overlayd status"),
    })
}

/// Waits until the keeper has released these ports, except those that a service also publishes
/// here.
pub(crate) async fn wait_until_released(
    reconcile: &Handle,
    keeper: &KeeperState,
    ports: &[PublishedPort],
) {
    // This pass computes the ports that remain published.
    reconcile.settled(TIMEOUT).await;
    let intent = keeper.intent.borrow().clone();
    let is_left = |held: &HostPort| {
        let is_wanted = intent
            .as_ref()
            .is_some_and(|intent| intent.ports.contains(held) || intent.reserved.contains(held));
        !is_wanted && ports.iter().any(|port| port.has(held.protocol, held.port))
    };
    let mut keeper = keeper.status.subscribe();
    let free = keeper.wait_for(|status| !status.held.iter().any(is_left));
    // Ignore a timeout. If a port is still bound, the next request for it reports the error.
    let _ = timeout(TIMEOUT, free).await;
}

/// The ports that endpoints publish themselves, by node.
pub(crate) fn published(state: &ClusterState) -> BTreeMap<NodeId, Vec<OwnPort<'_>>> {
    let mut published: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for endpoint in state.nodes.keys().flat_map(|id| state.endpoints.with(Tag::Publishing(*id))) {
        let ports = endpoint.body.ports.iter().map(|port| (endpoint, port));
        published.entry(endpoint.node).or_default().extend(ports);
    }
    published
}

/// The ports in `published` that would conflict if a service on `networks` published `port` at
/// `address`. `published` holds the ports of one node's endpoints.
pub(crate) fn find_conflict(
    state: &ClusterState,
    published: &[OwnPort<'_>],
    port: &PublishedPort,
    address: Option<IpAddr>,
    networks: &BTreeSet<NetworkId>,
) -> Vec<PortInUse> {
    let there = PublishedPort { host_ip: address, ..port.clone() };
    let mut in_use = Vec::new();
    for (endpoint, own) in published {
        let is_for_it = networks.contains(&endpoint.body.network) && port.covers(own);
        if !there.overlaps(own) || is_for_it {
            continue;
        }
        let by = format!("endpoint {}", full_name(endpoint, state));
        let protocol = port.protocol;
        let at = |port| PortInUse {
            port: HostPort { protocol, port, address },
            by: by.clone(),
            project: endpoint.body.labels.get(compose::PROJECT).cloned(),
        };
        in_use.extend(port.ports().filter(|number| own.has(protocol, *number)).map(at));
    }
    in_use
}

/// A port and the endpoint that publishes it.
pub(crate) type OwnPort<'a> = (&'a Endpoint, &'a PublishedPort);

/// A port that a service or an endpoint already publishes on this node.
struct ExistingPort<'a> {
    port: &'a PublishedPort,
    by: String,
    /// Whether it belongs to a service on the same network, so that the new endpoint may share it.
    is_shared: bool,
    /// Whether it is bound in IPv4, and in IPv6, as far as the new endpoint's network has that
    /// family.
    families: [bool; 2],
}

impl ExistingPort<'_> {
    fn conflicts_with(&self, port: &PublishedPort) -> bool {
        let [ipv4, ipv6] = self.families;
        let has_family = port.host_ip.is_none_or(|ip| if ip.is_ipv4() { ipv4 } else { ipv6 });
        has_family && self.port.overlaps(port) && !(self.is_shared && self.port.covers(port))
    }
}

/// Whether a port with `host_ip` on this network is bound in IPv4, and in IPv6.
fn families(network: &Network, host_ip: Option<IpAddr>) -> [bool; 2] {
    [
        network.body.subnet4.is_some() && host_ip.is_none_or(|ip| ip.is_ipv4()),
        network.body.subnet6.is_some() && host_ip.is_none_or(|ip| ip.is_ipv6()),
    ]
}

/// All ports that a node publishes, as seen by a new endpoint on `network`. A port that an endpoint
/// shares with a service counts as the service's.
fn others<'a>(state: &'a ClusterState, node: NodeId, network: NetworkId) -> Vec<ExistingPort<'a>> {
    let ports = published_on(state, node, |_| true).into_iter();
    let own = state.networks.get(&network).map_or([true; 2], |own| families(own, None));
    let other = |on: NodePort<'a>| {
        let theirs = families(on.network, on.port.host_ip);
        let families = [own[0] && theirs[0], own[1] && theirs[1]];
        let (by, is_shared) = match on.publisher {
            Publisher::Service(id) => {
                let service = state.services.get(&id)?;
                let is_shared = service.body.networks.contains_key(&network);
                (format!("service {}", service.name()), is_shared)
            }
            Publisher::Endpoint(id) => {
                (format!("endpoint {}", full_name(state.endpoints.get(&id)?, state)), false)
            }
        };
        families.contains(&true).then_some(ExistingPort { port: on.port, by, is_shared, families })
    };
    ports.filter_map(other).collect()
}

/// Takes the fixed ports as given, and picks a free port for each other request. A request with a
/// range gets the first free port in it. For a dynamic port, the search starts at `begin`, so that
/// a freed port is unlikely to be reused at once.
fn choose(
    requests: &[PortRequest],
    others: &[ExistingPort<'_>],
    avoid: &ExcludedPorts,
    begin: u16,
) -> Result<Vec<PublishedPort>, Failure> {
    if requests.iter().any(|request| !request.nodes.is_empty()) {
        let message = "an endpoint can publish ports only on its own node";
        return Err(Failure::bad_request(ErrorCode::BadRequest, message)
            .hint("to publish on other nodes, define a service with overlayd apply"));
    }
    if requests.iter().any(|request| request.sources.is_some()) {
        let message = "an endpoint's port cannot have sources";
        return Err(Failure::bad_request(ErrorCode::BadRequest, message)
            .hint("restrict the port with overlayd policy sources"));
    }
    let at = |request: &PortRequest, first| PublishedPort {
        mode: PublishMode::Host,
        ..request.at(first)
    };
    let given = requests.iter().filter_map(|request| match request.published {
        Published::Fixed(first) => Some(at(request, first)),
        Published::Dynamic | Published::OneOf(..) => None,
    });
    let mut ports: Vec<_> = given.collect();
    for port in &ports {
        if let Some(other) = others.iter().find(|other| other.conflicts_with(port)) {
            return Err(taken(port, &other.by));
        }
    }
    for request in requests {
        let Some((first, last)) = request.published.choices() else { continue };
        let is_usable = |port: &PublishedPort| {
            !others.iter().any(|other| other.conflicts_with(port))
                && !ports.iter().any(|own| own.overlaps(port))
                && !port.ports().any(|number| avoid.contains(&(port.protocol, number)))
        };
        let is_free = |port: &PublishedPort| {
            is_usable(port) && !others.iter().any(|other| other.port.overlaps(port))
        };
        let begin = if request.published == Published::Dynamic { begin } else { 0 };
        // A service takes one port of its replicas' range, so the last replica shares that port.
        let free = request.choose(begin, is_free).or_else(|| request.choose(begin, is_usable));
        let free = free.ok_or_else(|| {
            let message = format!("no free port in {first}-{last}/{}", request.protocol);
            Failure::conflict(ErrorCode::PortTaken, message)
        })?;
        ports.push(at(request, free));
    }
    let ports = in_runs(ports);
    check_ports(&ports).map_err(|errors| {
        let refusals = errors.iter().map(|error| Failure::bad_request(ErrorCode::BadPort, error));
        Failure::several(refusals.collect()).expect("a failed check has at least one error")
    })?;
    Ok(ports)
}

/// Merges consecutive ports into ranges, because container engines list each port separately.
fn in_runs(mut ports: Vec<PublishedPort>) -> Vec<PublishedPort> {
    ports.sort_by_key(|port| (port.protocol, port.host_ip, port.published, port.target));
    let mut runs: Vec<PublishedPort> = Vec::new();
    for port in ports {
        if let Some(run) = runs.last_mut() {
            let after = |first: u16| first.checked_add(run.count);
            let next = (after(run.published), after(run.target));
            let continuation = PublishedPort {
                published: port.published,
                target: port.target,
                count: port.count,
                ..run.clone()
            };
            if next == (Some(port.published), Some(port.target)) && continuation == port {
                run.count = run.count.saturating_add(port.count);
                continue;
            }
        }
        runs.push(port);
    }
    runs
}

/// Whether a port was asked for by its number.
fn is_given(requests: &[PortRequest], taken: &PortInUse) -> bool {
    requests.iter().any(|request| match request.published {
        Published::Fixed(first) => request.at(first).has(taken.port.protocol, taken.port.port),
        Published::Dynamic | Published::OneOf(..) => false,
    })
}

fn taken(port: &dyn std::fmt::Display, by: &str) -> Failure {
    Failure::conflict(ErrorCode::PortTaken, format!("port {port} is taken by {by}"))
        .hint("stop whatever uses the port, or publish another port")
}

fn nowhere(port: &PublishedPort, network: &Network) -> Failure {
    let name = &network.settings.name;
    let message = format!("port {port} cannot be published: this host has no such address");
    Failure::bad_request(ErrorCode::NoAddress, message).hint(format!(
        "use an address that `ip address` lists, of an IP family that network {name} has"
    ))
}

/// How long the keeper may take to bind or release ports.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Ports that automatic selection must skip.
type ExcludedPorts = BTreeSet<(Protocol, u16)>;

#[cfg(test)]
mod tests {
    use gossip::Hlc;
    use gossip::service::ClaimStatus;

    use super::*;
    use desired::testing::Cluster;

    fn fixed(first: u16, target: u16) -> PortRequest {
        PortRequest { published: Published::Fixed(first), ..PortRequest::to(target) }
    }

    fn one_of(first: u16, last: u16) -> PortRequest {
        PortRequest { published: Published::OneOf(first, last), ..PortRequest::to(80) }
    }

    fn shown(ports: Result<Vec<PublishedPort>, Failure>) -> String {
        let text = |port: &PublishedPort| format!("{port} to {}", port.target);
        match ports {
            Ok(ports) => ports.iter().map(text).collect::<Vec<_>>().join(", "),
            Err(refusal) => refusal.to_string(),
        }
    }

    #[test]
    fn given_ports_are_taken_as_they_are_and_free_ones_are_found_beside_them() {
        let web = PublishedPort { count: 2, ..PublishedPort::new(8000, 80) };
        let others = [ExistingPort {
            port: &web,
            by: "service web".into(),
            is_shared: false,
            families: [true; 2],
        }];
        let chosen = |requests: &[PortRequest], avoid: &[u16], begin| {
            let avoid = avoid.iter().map(|port| (Protocol::Tcp, *port)).collect();
            shown(choose(requests, &others, &avoid, begin))
        };
        assert_eq!(chosen(&[fixed(8080, 80)], &[], 7), "8080/tcp to 80");
        assert_eq!(chosen(&[fixed(8001, 80)], &[], 0), "port 8001/tcp is taken by service web");
        let range = [one_of(8000, 8004), fixed(8002, 81)];
        assert_eq!(chosen(&range, &[], 0), "8002/tcp to 81, 8003/tcp to 80");
        assert_eq!(chosen(&range, &[8003], 3), "8002/tcp to 81, 8004/tcp to 80");
        assert_eq!(chosen(&range, &[8003, 8004], 3), "no free port in 8000-8004/tcp");
        let wide = PortRequest { count: 2, ..one_of(8000, 8003) };
        assert_eq!(chosen(&[wide], &[], 1), "8002-8003/tcp to 80");
        let wider = PortRequest { count: 9, ..one_of(8000, 8003) };
        assert_eq!(chosen(&[wider], &[], 1), "no free port in 8000-8003/tcp");
        assert_eq!(chosen(&[PortRequest::to(80)], &[], 5), "30005/tcp to 80");

        let shared = [ExistingPort {
            port: &web,
            by: "service web".into(),
            is_shared: true,
            families: [true; 2],
        }];
        let chosen = |request| shown(choose(&[request], &shared, &ExcludedPorts::new(), 0));
        assert_eq!(chosen(one_of(8000, 8002)), "8002/tcp to 80");
        assert_eq!(chosen(one_of(8000, 8001)), "8000/tcp to 80");
        assert_eq!(chosen(one_of(8001, 8001)), "no free port in 8001-8001/tcp");
        assert_eq!(chosen(fixed(8001, 81)), "8001/tcp to 81");
        assert_eq!(chosen(fixed(8001, 80)), "port 8001/tcp is taken by service web");
    }

    #[test]
    fn replicas_on_one_host_share_the_port_of_their_service() {
        let mut cluster = Cluster::new(1);
        let [app, other] = [("app", "10.0.0.0/24"), ("other", "10.0.1.0/24")]
            .map(|(name, subnet)| cluster.network(0, name, subnet));
        let port = PublishedPort::new(8080, 80);
        let first = cluster.endpoint(0, app, "web1", "10.0.0.2");
        cluster.body(first).ports = vec![PublishedPort { mode: PublishMode::Host, ..port.clone() }];
        let second = |cluster: &Cluster, network, target| {
            let others = others(&cluster.state, cluster.node(0), network);
            shown(choose(&[fixed(8080, target)], &others, &ExcludedPorts::new(), 0))
        };
        assert_eq!(second(&cluster, app, 80), "port 8080/tcp is taken by endpoint app/web1");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        let claimed = ClaimStatus { at: (Hlc(1), cluster.node(0)), conflict: None };
        let service = cluster.state.services.get_mut(&web).expect("just made");
        (service.ports, service.body.spec.ports) = (vec![claimed], vec![port]);
        assert_eq!(second(&cluster, app, 80), "8080/tcp to 80");
        assert_eq!(second(&cluster, app, 81), "port 8080/tcp is taken by service web");
        assert_eq!(second(&cluster, other, 80), "port 8080/tcp is taken by service web");
    }

    #[test]
    fn ports_conflict_only_within_an_ip_family() {
        let mut cluster = Cluster::new(1);
        let [four, six, both] =
            [("four", "10.0.0.0/24"), ("six", "fd00::/64"), ("both", "10.0.1.0/24,fd01::/64")]
                .map(|(name, subnets)| cluster.network(0, name, subnets));
        let web = cluster.endpoint(0, four, "web", "10.0.0.2");
        cluster.body(web).ports = vec![PublishedPort::new(8080, 80)];
        let is_free = |network, host_ip: &str| {
            let others = others(&cluster.state, cluster.node(0), network);
            let request = PortRequest { host_ip: host_ip.parse().ok(), ..fixed(8080, 80) };
            choose(&[request], &others, &ExcludedPorts::new(), 0).is_ok()
        };
        assert!(is_free(six, "") && is_free(both, "::"));
        assert!(!is_free(four, "") && !is_free(both, "") && !is_free(both, "0.0.0.0"));
    }

    #[test]
    fn what_cannot_be_published_is_refused() {
        let chosen = |requests: &[PortRequest]| {
            shown(choose(requests, &[], &ExcludedPorts::new(), 0)).replace('\n', " ")
        };
        let twice = chosen(&[fixed(80, 80), fixed(80, 81)]);
        assert_eq!(twice, "80/tcp is published twice: it overlaps 80/tcp");
        let sctp = PortRequest { protocol: Protocol::Sctp, ..fixed(80, 80) };
        assert_eq!(chosen(&[sctp]), "80/sctp: published ports support only tcp and udp");
        assert!(chosen(&[fixed(80, 0)]).contains("ports are 1 to 65535"));
        let elsewhere = PortRequest { nodes: ["h2".into()].into(), ..fixed(80, 80) };
        assert!(chosen(&[elsewhere]).contains("on its own node"));
    }

    #[test]
    fn single_ports_that_follow_each_other_are_one_run() {
        let udp = PortRequest { protocol: Protocol::Udp, ..fixed(8002, 92) };
        let requests: Vec<_> = [(8001, 91), (8000, 90), (8002, 92), (8003, 70), (65_535, 1)]
            .map(|(p, t)| fixed(p, t))
            .into();
        let requests = [requests, vec![udp]].concat();
        let ports = shown(choose(&requests, &[], &ExcludedPorts::new(), 0));
        assert_eq!(ports, "8000-8002/tcp to 90, 8003/tcp to 70, 65535/tcp to 1, 8002/udp to 92");
    }

    #[test]
    fn a_service_is_told_of_an_endpoint_that_has_its_port() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.endpoint(0, app, "web", "10.0.0.2");
        cluster.body(web).ports = vec![PublishedPort { count: 3, ..PublishedPort::new(8080, 80) }];
        let said = |node, port: &PublishedPort, network| {
            let published = published(&cluster.state).remove(&cluster.node(node));
            find_conflict(
                &cluster.state,
                &published.unwrap_or_default(),
                port,
                port.host_ip,
                &[network].into(),
            )
        };
        let asked = PublishedPort { count: 5, ..PublishedPort::new(8082, 80) };
        let port = HostPort { protocol: Protocol::Tcp, port: 8082, address: None };
        assert_eq!(
            said(0, &asked, app),
            [PortInUse { port, by: "endpoint app/web".into(), project: None }]
        );
        assert_eq!(said(1, &asked, app), []);
        // A service and an endpoint may share a host port if both forward to the same container
        // port.
        let same = PublishedPort { count: 5, ..PublishedPort::new(8080, 80) };
        assert_eq!(said(0, &same, app), []);
        assert_eq!(said(0, &same, NetworkId::from_bytes([9; 16])).len(), 3);
    }
}
