//! The status and problems of the VXLAN and WireGuard tunnels to other hosts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::types::{Encryption, Problem, Tunnel};
use codes::ProblemCode;
use desired::test_networks::shared_networks;
use gossip::{ClusterState, MemberState, NodeId};
use keeper::client;

use super::problem::problem;
use crate::cluster::joined::Joined;
use crate::cluster::tunnels::{self, Transport, TunnelStatus};
use crate::state::Agent;

/// Reports peers whose agents are up but to which a tunnel passes no traffic. A peer whose tunnel
/// fails because of NAT gets a separate problem.
pub(super) fn blocked(joined: &Joined, state: &ClusterState) -> Vec<Problem> {
    let shown = |id: &NodeId| {
        let facts = state.nodes.get(id).and_then(|node| node.facts.as_ref());
        let at = facts.map_or_else(String::new, |facts| format!(" ({})", facts.advertise.ip()));
        format!("{}{at}", state.node_name(*id))
    };
    let (members, probes) = (joined.members(), joined.probes.borrow().clone());
    let plain = joined.plain_peers();
    let relayed = joined.relayed_peers();
    let own = shown(&joined.id);
    let lead = format!(
        "let a manager with a public address relay for them: overlayd cluster set hub={}; see docs/guides/connect-through-nat.md",
        suggested_hub(joined, state)
    );
    let mut problems = Vec::new();
    let mut by_port = BTreeMap::<u16, Vec<String>>::new();
    for (id, member) in members.0.iter().filter(|(_, member)| member.state == MemberState::Alive) {
        let mut down = tunnels::Tunnel::all_to(*id).to_vec();
        down.retain(|tunnel| probes.is_down(*tunnel));
        if down.is_empty() && member.address.is_some() {
            continue;
        }
        let other = shown(id);
        let all_encrypted =
            shared_networks(state, joined.id, *id).all(|network| plain.encrypts(network, *id));
        let is_relayed = relayed.contains(id);
        let is_hidden = member.address.or(member.direct).is_none();
        if is_relayed
            && let Some(hub) = state.hub.as_ref()
            && let Some(via) = joined.hub_to(*id)
        {
            let via = state.node_name(via);
            let message = format!("no traffic passes between {own} and {other} via {via}");
            let subject = format!("node/{}", state.node_name(*id));
            problems.push(super::hub::unreachable(&via, hub.port, message).subject(subject));
            down.clear();
        } else if !down.is_empty() && member.last_heard.is_none() {
            let message = format!(
                "{own} and {other} cannot reach each other, although other hosts reach both: if both are behind NAT, neither can initiate the tunnel"
            );
            problems.push(
                problem(ProblemCode::Apart, message, &lead)
                    .subject(format!("node/{}", state.node_name(*id))),
            );
            down.clear();
        } else if member.last_heard.is_some() && is_hidden && !all_encrypted {
            let message = format!(
                "{other} connects from a different address than it advertises: it is behind NAT, which plain VXLAN cannot cross"
            );
            problems.push(
                problem(ProblemCode::Translated, message, &lead)
                    .subject(format!("node/{}", state.node_name(*id))),
            );
            // NAT explains the failure of VXLAN, but not that of WireGuard.
            down.retain(|tunnel| tunnel.transport != Transport::Vxlan);
        }
        for tunnel in down.into_iter().filter(|tunnel| probes.blocked.contains(tunnel)) {
            by_port.entry(tunnel.transport.port(state)).or_default().push(other.clone());
        }
    }
    let closed = |(port, peers): (u16, Vec<String>)| {
        let message = format!(
            "no traffic passes through the tunnel between {own} and {}, although the agents are up: check that UDP port {port} is open in both directions",
            peers.join(", "),
        );
        problem(ProblemCode::TunnelBlocked, message, &port_hint(port))
    };
    problems.extend(by_port.into_iter().map(closed));
    problems
}

/// The name of a manager that this host reaches at an advertised address, or of this host.
fn suggested_hub(joined: &Joined, state: &ClusterState) -> String {
    let members = joined.members();
    let is_reached = |id: &NodeId| members.0.get(id).is_some_and(|member| member.direct.is_some());
    // A host that hears a member only through a NAT mapping is reachable from outside itself.
    let is_public =
        members.0.values().any(|peer| peer.last_heard.is_some() && peer.direct.is_none());
    let own = Some(joined.id).filter(|own| is_public && state.is_manager(*own));
    let oldest =
        state.managers().filter(|node| is_reached(&node.id)).min_by_key(|node| node.admitted);
    own.or(oldest.map(|node| node.id)).map_or_else(|| "MANAGER".into(), |id| state.node_name(id))
}

/// Reports peers that are held down by flap damping. Everything else shows them as healthy.
pub(super) fn flapping(joined: &Joined, state: &ClusterState) -> Vec<Problem> {
    let mut penalties = BTreeMap::<NodeId, Instant>::new();
    for (tunnel, status) in &joined.probes.borrow().tunnels {
        if let TunnelStatus::Recovering { until } = *status {
            let last = penalties.entry(tunnel.peer).or_insert(until);
            *last = until.max(*last);
        }
    }
    let waiting = penalties.iter().map(|(id, until)| {
        let name = state.node_name(*id);
        let left = until.saturating_duration_since(Instant::now());
        let message = format!(
            "{name} is flapping: DNS and services on this host use its endpoints again once it has stayed reachable for {} s more",
            left.as_secs() + 1
        );
        problem(ProblemCode::Flapping, message, "check the link between the two hosts; the agent's log shows when it was unreachable").subject(format!("node/{name}"))
    });
    waiting.collect()
}

/// The WireGuard status, dropped frames by reason, and problems. `None` without an encrypted port,
/// or if the kernel or the keeper cannot be queried.
pub(super) async fn encryption(
    agent: &Agent,
    joined: &Joined,
) -> Option<(Encryption, BTreeMap<String, u64>, Vec<Problem>)> {
    let (backend, peers, drops) = if agent.dataplane.wireguard_in_kernel {
        ("kernel", agent.dataplane.kernel.tunnels().await.ok()??, BTreeMap::new())
    } else {
        agent.keeper.intent.borrow().as_ref()?.tunnels.as_ref()?;
        let status = client::ask(agent.run_dir()).await.ok()??.tunnels?;
        let peers = status.peers.into_iter().map(|peer| {
            let handshake = peer.handshake_seconds.map(Duration::from_secs);
            (peer.key.0, overlay::kernel::Tunnel { endpoint: peer.endpoint, handshake })
        });
        ("userspace", peers.collect(), status.drops)
    };
    let state = joined.state();
    let relayed = joined.relayed_peers();
    let plain = joined.plain_peers();
    let mut tunnels = Vec::new();
    let mut problems = Vec::new();
    for node in state.nodes.values() {
        let Some(peer) = node.tunnel.and_then(|key| peers.get(&key.0)) else { continue };
        let mut shared = shared_networks(&state, joined.id, node.id);
        if !shared.any(|network| !network.body.is_physical() && plain.encrypts(network, node.id)) {
            continue;
        }
        let name = state.node_name(node.id);
        // A new tunnel has no handshake either, so its probes must have failed too.
        let tunnel = tunnels::Tunnel { peer: node.id, transport: Transport::Wireguard };
        let is_blocked = joined.probes.borrow().blocked.contains(&tunnel);
        let is_heard = joined.members().0.get(&node.id).is_some_and(|member| {
            member.state == MemberState::Alive && member.last_heard.is_some()
        });
        if peer.handshake.is_none() && is_blocked && is_heard && !relayed.contains(&node.id) {
            let port = state.genesis.wireguard_port;
            let message = format!(
                "encrypted traffic does not reach {name}, although the host is up: check that UDP port {port} is open in both directions"
            );
            problems.push(
                problem(ProblemCode::EncryptionBlocked, message, &port_hint(port))
                    .subject(format!("node/{name}")),
            );
        }
        tunnels.push(Tunnel {
            node: name,
            endpoint: peer.endpoint.map(|endpoint| endpoint.to_string()),
            handshake_seconds: peer.handshake.map(|age| age.as_secs()),
        });
    }
    let inner_port = state.genesis.encrypted_port;
    let encryption = Encryption { backend: backend.into(), inner_port, tunnels };
    Some((encryption, drops, problems))
}

fn port_hint(port: u16) -> String {
    format!("run tcpdump -ni any udp port {port} on both hosts to see where packets are lost")
}
