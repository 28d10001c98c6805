//! The status of this host's link to the hub.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use api::types::{HubStatus, Problem, Status, Tunnel};
use codes::ProblemCode;
use gossip::ClusterState;
use keeper::client;

use super::problem::problem;
use crate::cluster::joined::Joined;
use crate::state::Agent;

/// Adds the hub, the members that are reached through it, and the problems of the link. `status`
/// must already have its WireGuard tunnels.
pub(super) async fn report(
    status: &mut Status,
    agent: &Agent,
    joined: &Joined,
    may_ask_keeper: bool,
) {
    let state = joined.state();
    for node in state.settings.hubs().filter(|node| !state.is_manager(*node)) {
        let name = state.node_name(node);
        let message = format!("the hub {name} relays nothing, because it is not a manager");
        let (code, hint) = if state.hub.is_some() {
            (ProblemCode::HubDown, "name the hubs again with overlayd cluster set hub=NODE[,NODE]")
        } else {
            let hint = "name a manager with overlayd cluster set hub=NODE, or set hub=none";
            (ProblemCode::HubUnreachable, hint)
        };
        status.problems.push(problem(code, message, hint));
    }
    let Some(hub) = state.hub.as_ref() else { return };
    let down = joined.host.unreachable.borrow().hubs.clone();
    let active = hub.active(&down);
    let name = state.node_name(active);
    let mut relayed = state.node_names(joined.relayed_peers());
    if state.has_untrusted_paths {
        // A tunnel follows a peer that sends directly from behind NAT.
        let tunnels = status.encryption.iter().flat_map(|encryption| &encryption.tunnels);
        let direct: BTreeSet<_> =
            tunnels.filter(|tunnel| is_direct(&state, tunnel)).map(|tunnel| &tunnel.node).collect();
        relayed.retain(|name| !direct.contains(name));
    }
    let nodes = hub.nodes.iter().map(|node| state.node_name(*node)).collect();
    status.hub = Some(HubStatus { node: name.clone(), nodes, port: hub.port, relayed });

    let code =
        if down.contains(&active) { ProblemCode::HubUnreachable } else { ProblemCode::HubDown };
    for name in state.node_names(down) {
        let message = format!("the hub {name} does not respond to pings on its link to this host");
        status.problems.push(problem(code, message, &check_hint(&name, hub.port)));
    }

    let listen = agent.config.listen_address(joined.advertise.ip()).ip();
    if !listen.is_unspecified() {
        let message = format!(
            "this agent listens only on {listen}, so other agents cannot reach it through the hub {name}"
        );
        let hint = "remove the address from the setting listen, and restart the agent";
        status.problems.push(problem(ProblemCode::HubUnreachable, message, hint));
    }
    if !hub.includes(joined.id) && has_session(agent, may_ask_keeper).await == Some(false) {
        let message = format!("this host has no WireGuard session with the hub {name}");
        status.problems.push(unreachable(&name, hub.port, message));
    }
}

fn is_direct(state: &ClusterState, tunnel: &Tunnel) -> bool {
    let endpoint = tunnel.endpoint.as_ref().and_then(|text| text.parse::<SocketAddr>().ok());
    endpoint.is_some_and(|endpoint| !state.relay_subnet().contains(&endpoint.ip().to_canonical()))
}

/// The problem of a path through the hub that does not work.
pub(super) fn unreachable(hub: &str, port: u16, message: String) -> Problem {
    problem(ProblemCode::HubUnreachable, message, &check_hint(hub, port))
}

fn check_hint(hub: &str, port: u16) -> String {
    format!("check that {hub} is up, and that all hosts can reach its UDP port {port}")
}

/// Whether the link has had a recent handshake; `None` if it cannot be read.
async fn has_session(agent: &Agent, may_ask_keeper: bool) -> Option<bool> {
    if agent.dataplane.wireguard_in_kernel {
        let peers = agent.dataplane.kernel.hub_peers().await?;
        return Some(peers.values().any(|peer| peer.handshake.is_some()));
    }
    if !may_ask_keeper {
        return None;
    }
    let link = client::ask(agent.run_dir()).await.ok()??.hub;
    Some(link.peers.iter().any(|peer| peer.handshake_seconds.is_some()))
}
