//! `overlayd why`: follows one connection from DNS to the listening socket, and names the stage
//! that breaks it.
//!
//! ```text
//!   client (pure) --> gather: DNS --> path (pure) --> gather: hosts, connections --> judge (pure)
//! ```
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

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::error::Failure;
use api::types::{Protocol, WhyAnswer, WhyRequest};
use codes::ErrorCode;
use futures_util::future::join_all;
use gossip::net::unix_ms;
use gossip::{ClusterState, MemberState, Members, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use gather::{CONNECT, HOST, SOURCE, connect, host_facts, source_facts};

use crate::cluster::joined::Joined;
use crate::cluster::rpc::{Call, is_unknown_call};
use crate::state::Agent;
use client::Client;
use facts::{ConnectQuery, Fact, Facts, HostQuery, Missing, SourceQuery};
use path::{Path, Planner};

/// Diagnoses a connection.
///
/// # Errors
/// The request is invalid, the client is unknown or ambiguous, or a worker names another node's
/// endpoint.
pub(crate) async fn explain(agent: &Agent, request: &WhyRequest) -> Result<WhyAnswer, Failure> {
    validate(request)?;
    let joined = agent.joined()?;
    let (state, unreachable) = (joined.state(), agent.backends.unreachable.borrow().clone());
    let planner = Planner { state: &state, this: joined.id, unreachable: &unreachable, request };
    let path = if request.from == OUTSIDE {
        let mut path = planner.outside(&probers(&joined))?;
        // The probe leaves from a host's own namespace, so a worker's records must not choose its
        // destination.
        if request.to.parse::<IpAddr>().is_err() && !state.is_manager(path.origin) {
            let (members, is_local) = (joined.members(), path.origin == joined.id);
            path.address =
                path.address.filter(|ip| is_local || is_verified(&members, path.origin, *ip));
        }
        path
    } else {
        let client = Client::find(&state, joined.id, &request.from)?;
        let node = client.endpoint.node;
        if node != joined.id {
            joined.require_manager("probe from another node's endpoints")?;
        }
        let name = request.to.parse::<IpAddr>().is_err().then(|| request.to.clone());
        let query = SourceQuery { endpoint: client.endpoint.body.id, name };
        let source = ask(&joined, node, SOURCE, &query, source_facts(agent, &joined, &query)).await;
        planner.inside(&client.with_sandbox(&state, source.as_ref().ok())?, &source)
    };
    let (ok, stages) = judge::all(&state, &path, &gather(agent, &joined, &path).await);
    let recent = agent.events.since(unix_ms().saturating_sub(events::WINDOW_MS));
    Ok(WhyAnswer {
        ok,
        stages,
        events: events::concerning(&state, joined.id, request, &path, recent),
    })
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
    let (state, members) = (joined.state(), joined.members());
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
        };
        let here = async { Ok(host_facts(agent, joined, &query).await) };
        (node, ask(joined, node, HOST, &query, here).await)
    });
    let connections = async {
        let query =
            ConnectQuery { client: path.client, protocol: path.protocol, targets: path.targets() };
        match query.targets.is_empty() {
            true => Ok(Vec::new()),
            false => ask(joined, path.prober, CONNECT, &query, connect(joined, &query)).await,
        }
    };
    let (hosts, connections) = tokio::join!(join_all(hosts), connections);
    Facts { hosts: hosts.into_iter().collect(), connections }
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
            agent_is_down: members.0.get(&node).is_some_and(|it| it.state == MemberState::Down),
        });
    };
    answer.map_err(|failure| missing(&state, node, &failure))
}

fn missing(state: &ClusterState, node: NodeId, failure: &Failure) -> Missing {
    let name = state.node_name(node);
    let agent_is_down = failure.code == ErrorCode::Unreachable;
    let reason = if agent_is_down {
        format!("the agent on {name} does not respond")
    } else if is_unknown_call(failure) {
        format!("{name} runs an older overlayd, which cannot be asked")
    } else {
        format!("{name}: {}", finding::untrusted(&failure.message))
    };
    Missing { reason, agent_is_down }
}

/// The client that stands for any machine outside the cluster.
const OUTSIDE: &str = "outside";
const MAX_NAME_BYTES: usize = 512;
