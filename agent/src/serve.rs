//! What other nodes ask of this one: commands, and addresses.

use std::sync::Arc;

use api::error::Failure;
use gossip::NodeId;
use gossip::net::RpcCall;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::commands::{Command, allowed, encode};
use crate::joined::Joined;
use crate::ports::in_use_here;
use crate::rpc::{Request, Response};
use crate::{dockerd, networks, pairs, policies, services, traffic};

/// Answers what other nodes ask, each call on its own task.
pub(crate) async fn serve(
    joined: Arc<Joined>,
    mut incoming: mpsc::Receiver<RpcCall>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    loop {
        tokio::select! {
            // cancel-safe: a token
            () = cancel.cancelled() => return Ok(()),
            // cancel-safe: recv takes nothing unless it returns
            call = incoming.recv() => {
                let Some(call) = call else { return Ok(()) };
                let joined = joined.clone();
                tokio::spawn(async move {
                    let answer = answer(&joined, &call).await.encode();
                    // the asker may have given up
                    let _ = call.reply.send(answer);
                });
            }
        }
    }
}

async fn answer(joined: &Joined, call: &RpcCall) -> Response {
    match Request::decode(&call.request) {
        Ok(Request::Space(request)) => {
            Response::Space(joined.allocator.answer(call.from, &request).await)
        }
        Ok(Request::Command(command)) => {
            Response::Command(carry_out(joined, call.from, &command).await)
        }
        Err(_) => Response::Unknown,
    }
}

/// Carries out what `from` asks, and answers in JSON.
async fn carry_out(joined: &Joined, from: NodeId, command: &[u8]) -> Vec<u8> {
    let answer =
        match serde_json::from_slice(command) {
            Ok(command) => dispatch(joined, from, command).await,
            Err(error) => Err(Failure::bad_request("bad_request", "the command is not understood")
                .because(&error)),
        };
    encode(answer)
}

async fn dispatch(
    joined: &Joined,
    from: NodeId,
    command: Command,
) -> Result<serde_json::Value, Failure> {
    let to_json = |error: serde_json::Error| Failure::internal("internal", &error);
    let bad_id = |error: gossip::ParseIdError| Failure::bad_request("bad_request", error);
    if !matches!(
        command,
        Command::DrainEndpoint { .. }
            | Command::PortsInUse { .. }
            | Command::Traffic
            | Command::Flows { .. }
            | Command::HasContainers { .. }
            | Command::Echo
            | Command::Try { .. }
    ) {
        joined.require_manager("carry out commands of others")?;
    }
    allowed::check(&joined.state(), from, &command)?;
    match command {
        Command::CreateNetwork { nonce, request } => {
            let network = networks::create_for(joined, *request, nonce, from).await?;
            serde_json::to_value(network).map_err(to_json)
        }
        Command::RemoveNetwork { network } => {
            networks::remove_for(joined, &network, from).await?;
            Ok(serde_json::Value::Null)
        }
        Command::Apply { nonce, request } => {
            let answer = services::apply_for(joined, request, nonce, from).await?;
            serde_json::to_value(answer).map_err(to_json)
        }
        Command::Remove { request } => {
            let answer = services::remove_for(joined, &request, from).await?;
            serde_json::to_value(answer).map_err(to_json)
        }
        Command::RemoveService { service } => {
            services::remove_one_for(joined, &service, from).await?;
            Ok(serde_json::Value::Null)
        }
        Command::MoveService { service, node } => {
            let (service, node) = (service.parse().map_err(bad_id)?, node.parse().map_err(bad_id)?);
            services::move_for(joined, service, node, from).await?;
            Ok(serde_json::Value::Null)
        }
        Command::DrainNode { node, draining } => {
            let node = node.parse().map_err(bad_id)?;
            services::drain_node_for(joined, node, draining, from).await?;
            Ok(serde_json::Value::Null)
        }
        // what processes run here is told to those who decide about services, and to nobody else
        Command::PortsInUse { .. } if !joined.state().is_manager(from) => {
            Err(Failure::forbidden("not_a_manager", "only managers ask for the ports of others"))
        }
        Command::PortsInUse { ports } => {
            serde_json::to_value(in_use_here(joined, &ports).await).map_err(to_json)
        }
        Command::Traffic => {
            let rows = traffic::here(&joined.kernel, &joined.state()).await?;
            serde_json::to_value(rows).map_err(to_json)
        }
        Command::Flows { which } => {
            let rows = policies::here(&joined.kernel, which).await?;
            serde_json::to_value(rows).map_err(to_json)
        }
        Command::HasContainers { network } => {
            let network = network.parse().map_err(bad_id)?;
            Ok(dockerd::has_containers(joined, network).await.into())
        }
        Command::Echo => Ok(serde_json::Value::Null),
        Command::Try { .. } if !joined.state().is_manager(from) => {
            Err(Failure::forbidden("not_a_manager", "only managers have others start a sandbox"))
        }
        Command::Try { network, nodes } => {
            let network = network.parse().map_err(bad_id)?;
            let nodes = nodes.iter().map(|node| node.parse()).collect::<Result<Vec<_>, _>>();
            let pairs = pairs::here(joined, network, &nodes.map_err(bad_id)?).await?;
            serde_json::to_value(pairs).map_err(to_json)
        }
        Command::DrainEndpoint { endpoint, draining } => {
            let endpoint = endpoint.parse().map_err(bad_id)?;
            services::drain_backend_for(joined, endpoint, draining, from).await?;
            Ok(serde_json::Value::Null)
        }
    }
}
