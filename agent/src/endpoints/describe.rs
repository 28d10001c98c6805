//! Lists and inspects endpoints for the API.

use std::net::IpAddr;

use api::error::Failure;
use api::types::{Endpoint, EndpointState};
use desired::addresses::{ClaimState, claim_state, claim_states, own_claim_states};
use gossip::ClusterState;
use overlay::NetnsKey;
use requests::names::{own_endpoints, own_name};

use crate::cluster::joined::Joined;
use crate::cluster::reachability::{self, HostStatus};
use crate::state::Agent;

/// Every endpoint of the cluster, or this node's own, by network and name.
///
/// # Errors
/// This host is not a member.
pub(crate) fn list(agent: &Agent, own: bool) -> Result<Vec<Endpoint>, Failure> {
    let joined = agent.joined()?;
    let state = joined.state();
    let (meant, claims): (Vec<_>, _) = if own {
        (own_endpoints(&state, joined.id).collect(), own_claim_states(&state, joined.id))
    } else {
        (state.endpoints.values().collect(), claim_states(&state))
    };
    let shown = |endpoint: &gossip::Endpoint| {
        let claim_state = claims.get(&endpoint.body.id).unwrap_or(&ClaimState::Unaddressed);
        shown(endpoint, &state, claim_state, agent, &joined)
    };
    let mut endpoints: Vec<_> = meant.into_iter().map(shown).collect();
    endpoints.sort_by(|a, b| (&a.network, &a.name, &a.id).cmp(&(&b.network, &b.name, &b.id)));
    Ok(endpoints)
}

/// One endpoint, by any name that [`requests::endpoints`] accepts.
///
/// # Errors
/// This host is not a member, or the name is unknown or ambiguous.
pub(crate) fn inspect(agent: &Agent, name: &str) -> Result<Endpoint, Failure> {
    let joined = agent.joined()?;
    let state = joined.state();
    let endpoint =
        requests::endpoints::find(&state, joined.id, &agent.local.state().endpoints, name)?;
    Ok(shown(endpoint, &state, &claim_state(&state, endpoint), agent, &joined))
}

/// Describes an endpoint and its state as this node sees it.
pub(super) fn shown(
    endpoint: &gossip::Endpoint,
    state: &ClusterState,
    claim_state: &ClaimState,
    agent: &Agent,
    joined: &Joined,
) -> Endpoint {
    let body = &endpoint.body;
    let local = agent.local.state().endpoints.get(&body.id).cloned();
    let (word, detail) = if endpoint.node == joined.id && local.is_none() {
        (EndpointState::Failed, Some("its sandbox no longer exists".into()))
    } else {
        let (carried, left_out) = {
            let pass = agent.dataplane.reconcile.status();
            let left_out = pass.left_out.get(&body.id).filter(|_| local.is_some()).cloned();
            (local.is_none() || pass.ready.contains(&body.id), left_out)
        };
        let has_exited = || agent.backends.unreachable.borrow().ended.contains(&body.id);
        let is_host_lost = || reachability::host(joined, endpoint.node) == HostStatus::Lost;
        match claim_state.shown(state, endpoint) {
            (EndpointState::Up, None) if left_out.is_some() => (EndpointState::Failed, left_out),
            (EndpointState::Up, None) if !carried => (EndpointState::Starting, None),
            (EndpointState::Up, None) if has_exited() => {
                let node = state.node_name(endpoint.node);
                let detail = format!("it has exited, and the agent on {node} is down");
                (EndpointState::Down, Some(detail))
            }
            (EndpointState::Up, None) if is_host_lost() => {
                let node = state.node_name(endpoint.node);
                (EndpointState::Down, Some(format!("{node} is unreachable")))
            }
            shown => shown,
        }
    };
    let sandbox = local.as_ref().map(|l| NetnsKey::Sandbox(l.sandbox.clone()));
    let netns = sandbox.and_then(|key| agent.dataplane.kernel.mounts().path(&key).ok());
    let netns = netns.and_then(|path| std::path::absolute(path).ok());
    Endpoint {
        id: body.id.to_string(),
        name: own_name(endpoint),
        aliases: body.aliases.clone(),
        network: state
            .networks
            .get(&body.network)
            .map_or_else(|| body.network.short(), |n| n.settings.name.clone()),
        node: state.node_name(endpoint.node),
        ips: body.ipv4.map(IpAddr::from).into_iter().chain(body.ipv6.map(IpAddr::from)).collect(),
        mac: body.mac.to_string(),
        labels: body.labels.clone(),
        service: body.service.clone(),
        ports: body.ports.iter().map(Into::into).collect(),
        state: word.to_string(),
        detail,
        pid: local.as_ref().and_then(|l| l.process).map(|p| p.pid),
        ifname: local.map(|l| l.ifname),
        netns: netns.map(|path| path.to_string_lossy().into_owned()),
    }
}
