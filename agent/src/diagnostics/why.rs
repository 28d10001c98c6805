//! `overlayd why`: follows one connection from DNS to the listening socket, and names the stage
//! that breaks it.
//!
//! ```text
//!   client (pure) --> gather: DNS --> path (pure) --> gather: connections, hosts --> judge (pure)
//! ```
//!
//! Each IP family of the destination has its own path. A probe that fails without a known cause is
//! repeated under nftables tracing, and judged again.
//!
//! The node that gets the request coordinates. Only a manager may ask other nodes for facts, so on
//! a worker the stages that need them are not checked.

mod client;
mod events;
mod facts;
mod finding;
mod gather;
mod judge;
mod path;
#[cfg(test)]
mod tests;
mod unknown_name;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use api::error::Failure;
use api::types::{Protocol, WhyAnswer, WhyRequest};
use codes::ErrorCode;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use gossip::net::unix_ms;
use gossip::{ClusterState, MemberState, Members, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use gather::{CONNECT, HOST, SOURCE, TRACE, connect, host_facts, source_facts, trace};

use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::state::Agent;
use client::Client;
use facts::{ConnectQuery, Fact, Facts, HostQuery, Missing, Outcome, SourceQuery, TraceQuery};
use judge::Diagnosis;
use path::{Path, Planner};
use unknown_name::UnknownName;

/// Diagnoses a connection.
///
/// # Errors
/// The request is invalid, the client is unknown or ambiguous, or a worker names another node's
/// endpoint.
pub(crate) async fn explain(agent: &Agent, request: &WhyRequest) -> Result<WhyAnswer, Failure> {
    validate(request)?;
    let joined = agent.joined()?;
    let (state, unreachable) = (joined.state(), agent.backends.unreachable.borrow().clone());
    let mut log = agent.events.since(0);
    let planner = Planner {
        state: &state,
        this: joined.id,
        unreachable: &unreachable,
        request,
        events: &log,
    };
    let mut paths = if request.from == OUTSIDE {
        let mut path = planner.outside(&probers(&joined))?;
        // The probe leaves from a host's own namespace, so a worker's records must not choose its
        // destination.
        if request.to.parse::<IpAddr>().is_err() && !state.is_manager(path.origin) {
            let members = joined.members();
            let is_local = path.origin == joined.id;
            path.address =
                path.address.filter(|ip| is_local || is_verified(&members, path.origin, *ip));
        }
        vec![path]
    } else {
        let client = Client::find(&state, joined.id, &request.from).map_err(|mut failure| {
            let networks: Vec<_> = state.networks.values().collect();
            let known = UnknownName::explain(&state, &log, &networks, &request.from);
            if let Some(known) = known.filter(|_| failure.code == ErrorCode::UnknownEndpoint) {
                failure.message = known.message(&failure.message);
            }
            failure
        })?;
        let client =
            client.toward(&path::endpoints_at(&state, &request.to), joined.id, &unreachable);
        let node = client.endpoint.node;
        if node != joined.id {
            joined.require_manager("probe from another node's endpoints")?;
        }
        let name = path::needs_lookup(&state, &request.to).then(|| request.to.clone());
        let query = SourceQuery { endpoint: client.endpoint.body.id, name };
        let source = ask(&joined, node, SOURCE, &query, source_facts(agent, &joined, &query)).await;
        let client = client.with_sandbox(source.as_ref().ok())?;
        let mut addresses = client.endpoints.iter().flat_map(|endpoint| endpoint.body.addresses());
        let families = [false, addresses.any(|address| address.is_ipv6())];
        Vec::from(families.map(|prefers_ipv6| planner.inside(&client, &source, prefers_ipv6)))
    };
    paths.dedup_by_key(|path| path.address);
    let diagnoses = join_all(paths.iter().map(|path| diagnose(agent, &joined, &state, path))).await;
    let diagnosis = diagnoses.into_iter().reduce(judge::both_families).expect("there is a path");
    let since = unix_ms().saturating_sub(events::WINDOW_MS);
    log.retain(|event| event.at_unix_ms >= since);
    Ok(WhyAnswer {
        ok: diagnosis.works,
        stages: diagnosis.stages.into_iter().map(Into::into).collect(),
        events: events::concerning(&state, joined.id, request, &paths[0], log),
    })
}

async fn diagnose(agent: &Agent, joined: &Joined, state: &ClusterState, path: &Path) -> Diagnosis {
    let mut facts = gather(agent, joined, path).await;
    let diagnosis = judge::all(state, path, &facts);
    if !diagnosis.needs_trace {
        return diagnosis;
    }
    add_traces(joined, state, path, &mut facts).await;
    judge::all(state, path, &facts)
}

fn validate(request: &WhyRequest) -> Result<(), Failure> {
    let to = &request.to;
    let message = if request.from.is_empty() || request.from.len() > MAX_NAME_BYTES {
        format!("the client's name must have 1 to {MAX_NAME_BYTES} bytes")
    } else if to.parse::<IpAddr>().is_err() && !gather::is_dns_name(to) {
        "the destination is neither a DNS name nor an IP address".into()
    } else if request.port == Some(0) {
        "ports must be between 1 and 65535".into()
    } else if request.protocol == Protocol::Sctp {
        "only TCP and UDP can be probed".into()
    } else {
        return Ok(());
    };
    Err(Failure::bad_request(ErrorCode::BadRequest, message).hint("overlayd why web db:5432"))
}

/// The hosts that can act as an outside client, in order of preference.
fn probers(joined: &Joined) -> Vec<NodeId> {
    let state = joined.state();
    let members = joined.members();
    let alive = members.0.iter().filter(|(_, member)| member.state == MemberState::Alive);
    let others = alive.map(|(id, _)| *id).filter(|id| state.nodes.contains_key(id));
    let mut others: Vec<_> = others.filter(|_| state.is_manager(joined.id)).collect();
    // Prefer managers, because a worker could report a connection that never happened.
    others.sort_by_key(|id| !state.is_manager(*id));
    [joined.id].into_iter().chain(others).collect()
}

/// Whether an authenticated exchange has shown that `node` has `address`.
fn is_verified(members: &Members, node: NodeId, address: IpAddr) -> bool {
    let member = members.0.get(&node);
    member.is_some_and(|member| member.address == Some(address) || member.others.contains(&address))
}

/// Asks all hosts of the path at once. Both ends of a tunnel must probe at the same time to find
/// the failing direction.
async fn gather(agent: &Agent, joined: &Joined, path: &Path) -> Facts {
    let nonce = rand::random();
    let hosts = path.hosts().into_iter().map(|node| async move {
        let servers = path.servers.iter().filter(|server| server.node == node);
        let is_origin = node == path.origin;
        let query = HostQuery {
            network: path.network,
            peers: if is_origin { path.peers() } else { BTreeSet::from([path.origin]) },
            nonce,
            client: path.client.filter(|_| node == path.prober),
            servers: servers.map(|server| server.id).collect(),
            protocol: path.protocol,
            server_port: path.server_port,
            published: path.port.filter(|_| is_origin && path.is_published),
            interface: path.interface.clone().zip(path.address).filter(|_| is_origin),
            flows: path.flows(&joined.state(), node),
        };
        let here = async { Ok(host_facts(agent, joined, &query).await) };
        (node, ask(joined, node, HOST, &query, here).await)
    });
    let connections = probe(joined, path, None).shared();
    // Connect first, so that the servers' accept queues show whether the probe was accepted.
    let _ = tokio::time::timeout(HEAD_START, connections.clone()).await;
    let (hosts, connections) = tokio::join!(join_all(hosts), connections);
    Facts {
        hosts: hosts.into_iter().collect(),
        connections,
        traces: Vec::new(),
        has_recovered: false,
    }
}

async fn probe(joined: &Joined, path: &Path, first_port: Option<u16>) -> Fact<Vec<Outcome>> {
    let query = ConnectQuery {
        client: path.client,
        protocol: path.protocol,
        targets: path.targets(),
        first_port,
    };
    if query.targets.is_empty() {
        Ok(Vec::new())
    } else {
        ask(joined, path.prober, CONNECT, &query, connect(joined, &query)).await
    }
}

/// Repeats the probes from known source ports, while every namespace on the path traces them.
async fn add_traces(joined: &Joined, state: &ClusterState, path: &Path, facts: &mut Facts) {
    let nonce = rand::random();
    let first_port = rand::random_range(TRACED_PORTS);
    let hosts = &facts.hosts;
    let ports = path.port.zip(path.server_port);
    let call = |node: NodeId, start| async move {
        if let Some(Err(missing)) = hosts.get(&node) {
            return Err(missing.clone());
        }
        let query = TraceQuery {
            nonce,
            start,
            network: path.network,
            protocol: path.protocol,
            first_port,
            ports,
        };
        ask(joined, node, TRACE, &query, async { Ok(trace(joined, &query).await) }).await
    };
    let mut nodes = path.hosts();
    nodes.insert(path.prober);
    join_all(nodes.iter().map(|node| call(*node, path.namespaces(state, *node)))).await;
    let second = probe(joined, path, Some(first_port)).await.unwrap_or_default();
    let mut pairs = facts.connections.iter().flatten().zip(second);
    facts.has_recovered =
        pairs.any(|(first, second)| !first.is_connected() && second.is_connected());
    let results = join_all(nodes.iter().map(|node| call(*node, Vec::new()))).await;
    for (node, result) in nodes.into_iter().zip(results) {
        let (mut traces, reason) = match result {
            Ok(traces) => (traces.into_iter(), "the host is busy".to_owned()),
            Err(missing) => (Vec::new().into_iter(), missing.reason),
        };
        for table in path.namespaces(state, node) {
            facts.traces.push((node, table, traces.next().unwrap_or_else(|| Err(reason.clone()))));
        }
    }
}

/// Gets a fact from `node`: by `here` if that is this node, and otherwise by RPC.
async fn ask<In: Serialize + DeserializeOwned, Out: Serialize + DeserializeOwned>(
    joined: &Joined,
    node: NodeId,
    call: Call<In, Out>,
    query: &In,
    here: impl Future<Output = Result<Out, Failure>>,
) -> Fact<Out> {
    let state = joined.state();
    let answer = if node == joined.id {
        here.await
    } else if state.is_manager(joined.id) {
        call.ask(joined, node, query).await
    } else {
        let members = joined.members();
        return Err(Missing {
            reason: format!("only a manager may inspect {}", state.node_name(node)),
            agent_is_down: members
                .0
                .get(&node)
                .is_some_and(|member| member.state == MemberState::Down),
        });
    };
    answer.map_err(|failure| missing(&state, node, &failure))
}

fn missing(state: &ClusterState, node: NodeId, failure: &Failure) -> Missing {
    let name = state.node_name(node);
    let agent_is_down = failure.code == ErrorCode::Unreachable;
    let reason = if agent_is_down {
        format!("the agent on {name} does not respond")
    } else {
        format!("{name}: {}", finding::untrusted(&failure.message))
    };
    Missing { reason, agent_is_down }
}

/// The client that stands for any machine outside the cluster.
const OUTSIDE: &str = "outside";
const MAX_NAME_BYTES: usize = 512;
const HEAD_START: Duration = Duration::from_millis(1500);
/// Above Linux's ephemeral ports, so that a trace matches no other connection.
const TRACED_PORTS: std::ops::Range<u16> = 61_000..65_000;
