//! Checks, before an apply is written, that its ports are free on the nodes that would publish
//! them.
//!
//! A taken port that the request specified fails the apply, and the error names the process and the
//! node. The conflict is only a notice with `--ports-later`, or if the project's own containers
//! hold all the taken ports. A taken port that the planner chose is replaced. A node that does not
//! respond, or is not asked in time, does not block the apply: a notice names it, and its own
//! `status` reports any conflict.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use api::error::Failure;
use api::types::ApplyRequest;
use codes::ErrorCode;
use gossip::service::{Protocol, PublishMode, PublishedPort};
use gossip::{ClusterState, NetworkId, NodeId};
use keeper::in_use::PortInUse;
use keeper::ports::HostPort;
use requests::plan::{self, NetworkRef, Plan, PlannedService, Requester};

use crate::cluster::joined::Joined;
use crate::cluster::rpc::{Missing, fan_out_until};
use crate::ports::{IN_USE, in_use_here, per_endpoint};

const RECREATE: &str =
    "running containers keep their old ports until they are recreated on their hosts";

/// The ports that each node is asked for.
type PortQueries = BTreeMap<NodeId, Vec<PublishedPort>>;

/// Plans an apply so that its ports are free on all nodes that respond.
///
/// # Errors
/// As [`of_apply`](plan::of_apply); or a port that the request specifies is in use.
pub(super) async fn plan_of_apply(
    joined: &Joined,
    request: &ApplyRequest,
    requester: Requester,
) -> Result<Plan, Failure> {
    let mut avoid = BTreeSet::new();
    let mut silent = BTreeSet::new();
    let mut rounds = 0;
    let deadline = Instant::now() + DEADLINE;
    loop {
        let state = joined.state();
        let mut plan = plan::of_apply_avoiding(&state, request, requester, &avoid)?;
        let (mut questions, mut taken) = questions(&state, &plan);
        questions.retain(|node, _| !silent.contains(node));
        let (in_use, missing) = ports_in_use(joined, &questions, deadline).await;
        taken.extend(in_use);
        silent.extend(missing.unreachable);
        // The endpoint records of an unreachable node may be stale, so ignore their conflicts.
        taken.retain(|(node, _)| !silent.contains(node));
        taken.sort_by_key(|(node, taken)| (taken.port, *node));
        let chosen = chosen(&plan);
        let number = |(_, taken): &(NodeId, PortInUse)| (taken.port.protocol, taken.port.port);
        let is_over =
            rounds == ROUNDS || !taken.iter().any(|taken| chosen.contains(&number(taken)));
        // The project's own containers may still bind the ports, under the previous Compose file or
        // on a host-local network. Compose can recreate them only after this apply.
        let is_own =
            |(_, taken): &(NodeId, PortInUse)| taken.project.as_ref() == Some(&request.project);
        let later = request.ports_later || taken.iter().all(is_own);
        if taken.is_empty() || is_over && later {
            let later = |what| format!("{what}; it is published there once it is free");
            plan.notices.extend(named(&state, &taken).into_iter().map(later));
            if taken.iter().any(is_own) {
                plan.notices.push(RECREATE.into());
            }
            plan.notices.extend(unchecked(&state, "no response from", &silent));
            plan.notices.extend(unchecked(&state, "ran out of time to ask", &missing.not_asked));
            return Ok(plan);
        }
        let is_given = taken.iter().any(|taken| !chosen.contains(&number(taken)));
        if is_over || is_given && !later {
            return Err(refused(&state, &taken));
        }
        rounds += 1;
        avoid.extend(taken.iter().map(number));
    }
}

/// The ports to query on each node, except those that it already publishes for the same service.
/// Also returns the conflicts with endpoints' own ports, which the records show without a query.
fn questions(state: &ClusterState, plan: &Plan) -> (PortQueries, Vec<(NodeId, PortInUse)>) {
    let published_by = per_endpoint::published(state);
    let mut questions = PortQueries::new();
    let mut taken = Vec::new();
    for wanted in &plan.services {
        let networks = known_networks(wanted).collect();
        let existing = wanted.existing.and_then(|id| state.services.get(&id));
        let existing = existing.map(|service| service.body.spec.ports.iter().zip(&service.ports));
        let published: Vec<_> = existing
            .into_iter()
            .flatten()
            .filter(|(_, claimed)| claimed.conflict.is_none())
            .map(|(port, _)| port)
            .collect();
        for port in &wanted.spec.ports {
            let place = |p: &PublishedPort| {
                (p.protocol, p.published, p.count, p.mode, p.host_ip, p.interface.clone())
            };
            let is_published = |node: &NodeId| {
                let mut same = published.iter().filter(|published| place(published) == place(port));
                same.any(|published| allows(&published.nodes, *node))
            };
            // A port without a host address is bound only in the IP families of the service's
            // networks.
            let host_ip = port.host_ip.or_else(|| only_family(state, plan, wanted));
            let asked = PublishedPort { host_ip, ..port.clone() };
            let nodes = would_publish(state, wanted, port);
            for node in nodes.into_iter().filter(|node| !is_published(node)) {
                let own = published_by.get(&node).map_or(&[][..], Vec::as_slice);
                let own = per_endpoint::find_conflict(state, own, port, host_ip, &networks);
                taken.extend(own.into_iter().map(|port| (node, port)));
                questions.entry(node).or_default().push(asked.clone());
            }
        }
    }
    (questions, taken)
}

fn known_networks(wanted: &PlannedService) -> impl Iterator<Item = NetworkId> {
    wanted.networks.keys().filter_map(|network| match network {
        NetworkRef::Known(id) => Some(*id),
        NetworkRef::New(_) => None,
    })
}

/// The nodes on which a port would be published now.
fn would_publish(
    state: &ClusterState,
    wanted: &PlannedService,
    port: &PublishedPort,
) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<_> = match port.mode {
        PublishMode::Ingress => state.nodes.keys().copied().collect(),
        PublishMode::Host => {
            let backends = state.selected(&wanted.spec, known_networks(wanted));
            let nodes = backends.into_iter().map(|endpoint| endpoint.node);
            nodes.filter(|node| allows(&wanted.nodes, *node)).collect()
        }
    };
    nodes.retain(|node| allows(&port.nodes, *node));
    nodes
}

/// `0.0.0.0` if the service's networks are IPv4-only, `::` if they are IPv6-only, and otherwise
/// `None`.
fn only_family(state: &ClusterState, plan: &Plan, wanted: &PlannedService) -> Option<IpAddr> {
    let families = wanted.networks.keys().filter_map(|network| match network {
        NetworkRef::Known(id) => {
            let body = &state.networks.get(id)?.body;
            Some((body.subnet4.is_some(), body.subnet6.is_some()))
        }
        NetworkRef::New(name) => {
            let network = plan.create_networks.iter().find(|network| network.name == *name)?;
            Some((network.ipv4 != Some(false), network.ipv6 != Some(false)))
        }
    });
    match families.reduce(|a, b| (a.0 || b.0, a.1 || b.1)) {
        Some((true, false)) => Some(Ipv4Addr::UNSPECIFIED.into()),
        Some((false, true)) => Some(Ipv6Addr::UNSPECIFIED.into()),
        _ => None,
    }
}

fn allows(nodes: &BTreeSet<NodeId>, node: NodeId) -> bool {
    nodes.is_empty() || nodes.contains(&node)
}

/// The ports that the planner chose, and that it may replace.
fn chosen(plan: &Plan) -> BTreeSet<(Protocol, u16)> {
    let ports = plan
        .services
        .iter()
        .flat_map(|wanted| wanted.chosen.keys().filter_map(|index| wanted.spec.ports.get(*index)));
    ports.flat_map(|port| port.ports().map(|number| (port.protocol, number))).collect()
}

/// Queries nodes for ports in use.
async fn ports_in_use(
    joined: &Joined,
    questions: &PortQueries,
    deadline: Instant,
) -> (Vec<(NodeId, PortInUse)>, Missing) {
    let ask = |node| async move {
        let ports = &questions[&node];
        let in_use = if node == joined.id {
            in_use_here(joined, ports).await?
        } else {
            sanitize_reply(ports, IN_USE.ask(joined, node, ports).await?)
        };
        Ok(in_use.into_iter().map(|port| (node, port)).collect::<Vec<_>>())
    };
    let nodes = questions.keys().copied().collect();
    let (taken, missing) = fan_out_until(&joined.members(), nodes, TIMEOUT, deadline, ask).await;
    (taken.into_values().flatten().collect(), missing)
}

/// Sanitizes a node's reply: only the queried ports, with owner names of bounded length.
fn sanitize_reply(asked: &[PublishedPort], mut reply: Vec<PortInUse>) -> Vec<PortInUse> {
    let is_asked = |at: &HostPort| asked.iter().any(|port| port.has(at.protocol, at.port));
    reply.retain(|taken| is_asked(&taken.port));
    for taken in &mut reply {
        taken.by = taken.by.chars().take(LONGEST_OWNER).collect();
    }
    reply
}

fn refused(state: &ClusterState, taken: &[(NodeId, PortInUse)]) -> Failure {
    let hint = "stop whatever uses the port, publish another port, exclude that node from the port's nodes, or deploy or apply with --ports-later";
    let refusal = |message| Failure::conflict(ErrorCode::PortTaken, message).hint(hint);
    let refusals = named(state, taken).into_iter().map(refusal).collect();
    Failure::several(refusals).expect("at least one port is taken")
}

/// One line for each of the first few taken ports, with its user and node. A last line counts any
/// others.
fn named(state: &ClusterState, taken: &[(NodeId, PortInUse)]) -> Vec<String> {
    let name = |(node, PortInUse { port, by, .. }): &(NodeId, PortInUse)| {
        format!("port {port} is taken by {by} on {}", state.node_name(*node))
    };
    let mut names: Vec<_> = taken.iter().take(NAMED).map(name).collect();
    if let Some(more) = taken.len().checked_sub(NAMED).filter(|more| *more > 0) {
        names.push(format!("{more} more ports are taken"));
    }
    names
}

/// The notice for nodes whose ports were not checked.
fn unchecked(state: &ClusterState, why: &str, nodes: &BTreeSet<NodeId>) -> Option<String> {
    if nodes.is_empty() {
        return None;
    }
    let names: Vec<_> = nodes.iter().take(NAMED).map(|node| state.node_name(*node)).collect();
    let more = match nodes.len().saturating_sub(NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Some(format!(
        "{why} {}{more}: run overlayd status there to see whether the ports are free",
        names.join(", ")
    ))
}

/// The timeout of one node. A node with a conflict may wait 3 s for Docker to name the project.
const TIMEOUT: Duration = Duration::from_secs(4);
/// No node is asked after this time, over all rounds. A worker that relays the apply waits 20 s.
const DEADLINE: Duration = Duration::from_secs(12);
/// The most attempts to replace taken ports.
const ROUNDS: u32 = 8;
/// The most ports or nodes listed in one message.
const NAMED: usize = 10;
/// The maximum length of a port's owner, such as `nginx (pid 123)`. A process name has at most 15
/// characters.
const LONGEST_OWNER: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_limited_to_the_queried_ports() {
        let asked = [PublishedPort { count: 3, ..PublishedPort::new(8080, 80) }];
        let at = |protocol, port| HostPort { protocol, port, address: None };
        let (tcp, udp) = (Protocol::Tcp, Protocol::Udp);
        let ports = [at(tcp, 8079), at(tcp, 8080), at(udp, 8080), at(tcp, 8082), at(tcp, 8083)];
        let reply =
            ports.map(|port| PortInUse { port, by: "x".repeat(1 << 16), project: None }).to_vec();
        let believed = sanitize_reply(&asked, reply);
        let heard: Vec<_> = believed.iter().map(|taken| taken.port).collect();
        assert_eq!(heard, [at(tcp, 8080), at(tcp, 8082)]);
        assert!(believed.iter().all(|taken| taken.by.len() == LONGEST_OWNER));
    }
}
