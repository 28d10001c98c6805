//! Serves RPCs from other nodes. Every permitted call is listed here.
//!
//! A client of the API socket is root on this host, but a peer is not, so a new API route is closed
//! to peers until it is added below. The caller is identified by the key of its connection, never
//! by the request.

mod rate_limit;

use std::sync::{Arc, Weak};
use std::time::Instant;

use api::error::Failure;
use api::routes;
use codes::ErrorCode;
use gossip::NodeId;
use gossip::net::RpcCall;
use gossip::net::rpc::{Request, Response};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::cluster::event_history;
use crate::cluster::joined::Joined;
use crate::cluster::rpc::{Call, Caller, RpcRequest, encode};
use crate::diagnostics::status::{peers, reachability, settle};
use crate::diagnostics::{connectivity, why};
use crate::endpoints::replica_addresses;
use crate::networks::{self, policies};
use crate::services::traffic;
use crate::state::Agent;
use crate::{docker_engine, encryption, flow_history, ports, services};
use rate_limit::RateLimit;

/// Handles incoming RPCs, each on its own task. Only the diagnostic calls need `agent`.
pub(crate) async fn run(
    agent: Weak<Agent>,
    joined: Arc<Joined>,
    mut incoming: mpsc::Receiver<RpcCall>,
) -> anyhow::Result<()> {
    let limit = Arc::new(RateLimit::default());
    while let Some(RpcCall { from, request, reply }) = incoming.recv().await {
        let agent = agent.clone();
        let joined = joined.clone();
        let limit = limit.clone();
        tokio::spawn(async move {
            let response = match Request::decode(&request) {
                Ok(Request::Space(ask)) => {
                    Response::Space(joined.allocator.answer(from, &ask).await)
                }
                Ok(Request::Command(ask)) => {
                    Response::Command(encode(answer(&agent, &joined, &limit, from, &ask).await))
                }
                Err(_) => Response::Unknown,
            };
            // The caller may have timed out.
            let _ = reply.send(response.encode());
        });
    }
    Ok(())
}

async fn answer(
    agent: &Weak<Agent>,
    joined: &Joined,
    limit: &RateLimit,
    from: NodeId,
    asked: &[u8],
) -> Result<Value, Failure> {
    let unknown =
        || Failure::bad_request(ErrorCode::BadRequest, "unknown or malformed RPC request");
    let malformed = |error: serde_json::Error| unknown().because(&error);
    let RpcRequest { call, nonce, arguments } = serde_json::from_slice(asked).map_err(malformed)?;
    let delay = limit.admit(&joined.state(), from, &call, Instant::now())?;
    if let Some(delay) = delay {
        tokio::time::sleep(delay).await;
    }
    macro_rules! on {
        ($($call:expr, $arguments:pat => $answer:expr;)*) => {$(
            let known = Call::from($call);
            if known.name == call {
                let $arguments = known.arguments(arguments).map_err(malformed)?;
                return known.answer($answer);
            }
        )*};
    }
    let of_manager = |what| {
        if joined.state().is_manager(from) {
            Ok(joined)
        } else {
            Err(Failure::forbidden(ErrorCode::NotAManager, format!("only managers may {what}")))
        }
    };
    let agent = || {
        let stopping = || Failure::unavailable(ErrorCode::Ending, "the agent is shutting down");
        agent.upgrade().ok_or_else(stopping)
    };
    // Calls that read or change this host's own state.
    on! {
        connectivity::ECHO, () => ();
        connectivity::TRY, (network, nodes) => connectivity::probe_peers(of_manager("start a test sandbox on another node")?, network, &nodes).await?;
        connectivity::PEER_VIEW, () => connectivity::peer_view(of_manager("run connectivity tests")?).await;
        connectivity::TESTING, () => connectivity::is_testing(of_manager("run connectivity tests")?);
        connectivity::ONE_WAY, (network, nodes) => connectivity::one_way(of_manager("run connectivity tests")?, network, &nodes).await?;
        connectivity::SEND, (network, node) => connectivity::send(of_manager("run connectivity tests")?, network, node).await?;
        connectivity::RECEIVE, network => connectivity::receive(of_manager("run connectivity tests")?, network).await?;
        ports::IN_USE, ports => ports::in_use_here(of_manager("query the ports of another node")?, &ports).await?;
        why::SOURCE, query => why::source_facts(&*agent()?, of_manager("probe from another node")?, &query).await?;
        why::CONNECT, query => why::connect(of_manager("probe from another node")?, &query).await?;
        why::TRACE, query => why::trace(of_manager("inspect another node")?, &query).await;
        why::HOST, query => why::host_facts(&*agent()?, of_manager("inspect another node")?, &query).await;
        traffic::COUNTED, () => traffic::local_counters(&agent()?.dataplane, &joined.state()).await?;
        event_history::EVENT_LOG, request => event_history::excerpt(&joined.host.events, &joined.state(), from, request)?;
        flow_history::FLOW_HISTORY, request => flow_history::excerpt(agent()?.flows.as_deref(), &joined.state(), from, request).await?;
        peers::PROBLEMS, () => peers::report(&*agent()?, of_manager("read the problems of another node")?).await;
        policies::POLICY_COUNTERS, which => policies::local_counters(joined, agent()?.run_dir(), from, which).await?;
        reachability::PROBE_RESULTS, () => reachability::local_probe_results(of_manager("read the probe results of another node")?);
        settle::CATCH_UP, scope => settle::catch_up(&*agent()?, joined, from, scope).await;
        docker_engine::HAS_CONTAINERS, network => docker_engine::has_containers(joined, network).await;
        docker_engine::IDENTIFY, () => docker_engine::identify(joined).await?;
        replica_addresses::RESERVE, request => replica_addresses::reserve(&*agent()?, of_manager("reserve addresses on another node")?, &request).await?;
        services::retained::IN_USE, ids => services::retained::in_use_here(of_manager("remove retained restrictions")?, ids).await;
        services::DRAIN, (endpoint, draining) => services::drain_container_for(joined, endpoint, draining, from).await?;
    }
    // Requests of the API that a worker relays.
    joined.require_manager("run commands for other nodes")?;
    let caller = Caller { joined, from, nonce };
    on! {
        routes::create_network, (request,) => networks::create(caller, request).await?;
        routes::update_network, (name, request) => encryption::update_network(caller, &name, request).await?;
        routes::remove_network, (name,) => networks::remove(caller, &name).await?;
        routes::apply, (request,) => encryption::apply(caller, request).await?;
        routes::remove, (request,) => services::remove(caller, request).await?;
        routes::remove_service, (name,) => services::remove_one(caller, &name).await?;
        routes::move_service, (name, to) => services::move_to(caller, &name, &to.node).await?;
        routes::drain_node, (node, request) => services::drain_node(caller, &node, !request.undo).await?;
    }
    Err(unknown())
}
