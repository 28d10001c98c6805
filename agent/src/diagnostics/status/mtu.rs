//! The working MTU of each network, and paths that cannot carry 1,280-byte packets.

use api::types::{MtuStatus, NarrowPath, Status};
use codes::ProblemCode;
use desired::Inputs;
use desired::path_mtu::unfragmented;
use desired::test_networks::user_networks;
use overlay::{IPV6_MIN_MTU, NetworkIntent};

use super::problem::problem;
use crate::state::Agent;

/// Adds the MTUs that the reconciler applies, and their problems.
pub(super) fn report(status: &mut Status, agent: &Agent) {
    let Some(target) = agent.dataplane.reconcile.targets().borrow().clone() else { return };
    let Inputs { state, plain, local, .. } = &target.inputs;
    let programmed = &target.desired.intent.networks;
    let mut paths = Vec::new();
    for (peer, path) in &local.paths.peers {
        let Some(node) = state.nodes.get(peer) else { continue };
        let name = state.node_name(*peer);
        let mtu = path.mtu;
        let shared = user_networks(state, node.id);
        let affected: Vec<_> = shared
            .filter(|network| programmed.contains_key(&network.body.vni))
            .filter(|network| {
                unfragmented(local, mtu, plain.encrypts(network, *peer)) < IPV6_MIN_MTU
            })
            .map(|network| network.settings.name.as_str())
            .collect();
        if path.drops_fragments && !affected.is_empty() {
            let message = format!(
                "the path to {name} has an MTU of {mtu} bytes and drops IP fragments, so packets of {IPV6_MIN_MTU} bytes do not pass on {}",
                affected.join(", ")
            );
            let hint = "allow IP fragments between the two hosts, or raise the path's MTU";
            let found = problem(ProblemCode::FragmentsDropped, message, hint);
            status.problems.push(found.subject(format!("node/{name}")));
        }
        paths.push(NarrowPath { node: name, mtu, drops_fragments: path.drops_fragments });
    }
    paths.sort_by(|a, b| a.node.cmp(&b.node));
    let working =
        |network: &NetworkIntent| network.path_limit.map_or(network.mtu, |limit| limit.ipv4);
    for network in programmed.values() {
        if local.underlay.is_ipv6() && !network.encrypted && working(network) < IPV6_MIN_MTU {
            status.notices.push(format!(
                "network {} has a working MTU of {} bytes, below IPv6's minimum, because Linux does not fragment VXLAN over IPv6; an encrypted network or an IPv4 underlay keeps {IPV6_MIN_MTU}",
                network.name,
                working(network)
            ));
        }
    }
    let networks = programmed.values().map(|network| (network.name.clone(), working(network)));
    status.mtu =
        Some(MtuStatus { underlay: local.underlay_mtu, networks: networks.collect(), paths });
}
