//! `overlayd network inspect`: a network and its endpoints.

use std::collections::BTreeSet;

use api::error::Failure;
use api::types::NetworkDetail;
use gossip::{ClusterState, Network};
use requests::names::find_network;

use super::shown;
use crate::cluster::joined::Joined;
use crate::endpoints;
use crate::state::Agent;

/// Describes a network and its endpoints.
///
/// # Errors
/// This host is not a member, or the network is unknown.
pub(crate) fn inspect(agent: &Agent, name: &str) -> Result<NetworkDetail, Failure> {
    let joined = agent.joined()?;
    let state = joined.state();
    let network = find_network(&state, name)?;
    let mut attached = endpoints::list(agent, false)?;
    // Filter by id, because another network may have the same name.
    let on_it: BTreeSet<_> =
        state.endpoints.on(network.id).map(|e| e.body.id.to_string()).collect();
    attached.retain(|endpoint| on_it.contains(&endpoint.id));
    Ok(NetworkDetail { attached, ..without_endpoints(agent, &joined, &state, network) })
}

/// As [`inspect`], with an empty list of endpoints.
///
/// # Errors
/// This host is not a member, or the network is unknown.
pub(crate) fn summary(agent: &Agent, name: &str) -> Result<NetworkDetail, Failure> {
    let joined = agent.joined()?;
    let state = joined.state();
    Ok(without_endpoints(agent, &joined, &state, find_network(&state, name)?))
}

fn without_endpoints(
    agent: &Agent,
    joined: &Joined,
    state: &ClusterState,
    network: &Network,
) -> NetworkDetail {
    let local = agent.local.state().uplinks.contains_key(&network.body.vni);
    NetworkDetail {
        network: shown(network, state),
        mtu: local.then(|| desired::mtu(state, network, &agent.local_node(joined, state))),
        created_by: state.node_name(network.body.creator),
        requested_by: state.node_name(network.settings.requested_by),
        attached: Vec::new(),
    }
}
