//! The loss and latency of this host's tunnels.

use api::types::{PeerQuality, Status};
use codes::ProblemCode;

use super::problem::problem;
use crate::cluster::joined::Joined;

/// Lists the tunnels that are active or lossy. Idle tunnels in a large cluster have too few
/// samples, and their metrics would grow with the square of its size.
pub(super) fn report(status: &mut Status, joined: &Joined) {
    let (state, probes) = (joined.state(), joined.probes.borrow().clone());
    let history = joined.probe_history.borrow();
    for &tunnel in probes.tunnels.keys().filter(|tunnel| !probes.is_down(**tunnel)) {
        let is_lossy = history.is_lossy(tunnel);
        if !is_lossy && !probes.active.contains(&tunnel) {
            continue;
        }
        let Some(quality) = history.quality(tunnel) else { continue };
        let node = state.node_name(tunnel.peer);
        let transport = tunnel.transport.name().into();
        if is_lossy {
            let own = state.node_name(joined.id);
            let port = tunnel.transport.port(&state);
            let message = format!("the tunnel to {node} on UDP port {port} loses packets");
            let hint = format!(
                "check the links for errors and congestion; overlayd test {own} {node} measures the loss"
            );
            let found = problem(ProblemCode::PacketLoss, message, &hint);
            status.problems.push(found.subject(format!("node/{node}")));
        }
        status.peers.push(PeerQuality { node, transport, quality });
    }
    status.peers.sort_by(|a, b| a.node.cmp(&b.node));
}
