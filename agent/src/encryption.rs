//! The requests that can encrypt paths which are in use. Each tests the tunnels before it changes
//! anything, and returns once the hosts have stopped sending cleartext.

use api::error::Failure;
use api::text::some_of;
use api::types::{
    ApplyAnswer, ApplyRequest, NetworkUpdate, RaiseLevelRequest, RaisedLevel, SettingsRequest,
};
use codes::{ErrorCode, ProblemCode};
use desired::peer_paths::advertised;
use gossip::{ClusterState, Level, NetworkId, NodeId, TrustedRanges};
use requests::names::find_one_network;

use crate::cluster::joined::Joined;
use crate::cluster::rpc::Caller;
use crate::cluster::{levels, settings};
use crate::diagnostics::connectivity::require_tunnels;
use crate::diagnostics::status::{peers, settle};
use crate::services::encrypted_by;
use crate::state::Agent;
use crate::{networks, services};

/// Changes the cluster's settings.
///
/// # Errors
/// As [`settings::set`], or a tunnel does not work, or a host has not applied the trusted ranges.
pub(crate) async fn set(agent: &Agent, request: &SettingsRequest) -> Result<(), Failure> {
    let joined = agent.joined()?;
    let Some(text) = &request.trusted else { return settings::set(&joined, request).await };
    let trusted = settings::trusted(text)?;
    joined.require_manager("change the cluster's settings")?;
    levels::require(&joined.state(), Level::PATHS)
        .map_err(|failure| failure.within("cannot set the trusted ranges"))?;
    test_untrusted(&joined, &trusted).await?;
    settings::set(&joined, request).await?;
    require_applied(agent, &joined, joined.state().nodes.keys().copied().collect()).await
}

/// Raises the cluster's protocol level.
///
/// # Errors
/// As [`levels::raise`], or a tunnel does not work, or a host has not switched its paths.
pub(crate) async fn raise_level(
    agent: &Agent,
    request: &RaiseLevelRequest,
) -> Result<RaisedLevel, Failure> {
    let joined = agent.joined()?;
    let trusted = request.trusted.as_deref().map(settings::trusted).transpose()?;
    joined.require_manager("raise the cluster's protocol level")?;
    let state = joined.state();
    let level = levels::supported_by_all(&state);
    if state.level() >= Level::PATHS && trusted.is_some() {
        set(agent, &SettingsRequest { trusted: request.trusted.clone(), ..Default::default() })
            .await?;
    } else if level < Level::PATHS && trusted.is_some() {
        levels::require(&state, Level::PATHS)?;
    }
    if state.level() >= Level::PATHS || level < Level::PATHS {
        return levels::raise(&joined, level, None).await;
    }
    let ranges = trusted.as_ref().unwrap_or(&state.trust.ranges);
    require_current_keepers(agent).await?;
    let affected = test_untrusted(&joined, ranges).await.map_err(|failure| {
        let hint = failure.hint.clone().unwrap_or_default();
        failure.hint(format!(
            "{hint}; to keep a range of your own unencrypted, add --trusted private,CIDR"
        ))
    })?;
    let raised = levels::raise(&joined, level, trusted).await?;
    if !affected.is_empty() || state.hub.is_some() {
        require_applied(agent, &joined, state.nodes.keys().copied().collect()).await?;
    }
    Ok(RaisedLevel { encrypted: state.node_names(affected), ..raised })
}

/// Changes a network's settings, for this node or for a worker.
///
/// # Errors
/// As [`networks::update`], or a tunnel does not work.
pub(crate) async fn update_network(
    caller: Caller<'_>,
    name: &str,
    request: NetworkUpdate,
) -> Result<(), Failure> {
    let state = caller.joined.state();
    let network = find_one_network(&state, name)?;
    if !caller.relays() && networks::check_update(&state, caller.from, network, &request)? {
        test_networks(caller.joined, &[network.id]).await?;
    }
    networks::update(caller, name, request).await
}

/// As [`update_network`], for a request to this node's API.
///
/// # Errors
/// As [`update_network`], or a host has not encrypted the network.
pub(crate) async fn update_network_and_wait(
    agent: &Agent,
    name: &str,
    request: NetworkUpdate,
) -> Result<(), Failure> {
    let joined = agent.joined()?;
    let id = find_one_network(&joined.state(), name)?.id;
    let encrypts = request.encrypted == Some(true);
    update_network(joined.caller(), name, request).await?;
    if !encrypts {
        return Ok(());
    }
    require_applied(agent, &joined, participants(&joined.state(), &[id])).await
}

/// Applies a project, for this node or for a worker.
///
/// # Errors
/// As [`services::apply`], or a tunnel does not work.
pub(crate) async fn apply(
    caller: Caller<'_>,
    request: ApplyRequest,
) -> Result<ApplyAnswer, Failure> {
    if !caller.relays() {
        let networks = encrypted_by(&caller.joined.state(), caller.from, &request);
        test_networks(caller.joined, &networks).await?;
    }
    services::apply(caller, request).await
}

/// As [`apply`], for a request to this node's API.
///
/// # Errors
/// As [`apply`], or a host has not encrypted a network.
pub(crate) async fn apply_and_wait(
    agent: &Agent,
    joined: &Joined,
    request: ApplyRequest,
) -> Result<ApplyAnswer, Failure> {
    let networks = encrypted_by(&joined.state(), joined.id, &request);
    let answer = apply(joined.caller(), request).await?;
    require_applied(agent, joined, participants(&joined.state(), &networks)).await?;
    Ok(answer)
}

async fn test_networks(joined: &Joined, networks: &[NetworkId]) -> Result<(), Failure> {
    require_tunnels(joined, &participants(&joined.state(), networks), |_, _| true).await
}

fn participants(state: &ClusterState, networks: &[NetworkId]) -> Vec<NodeId> {
    let nodes = state.nodes.values();
    let nodes = nodes.filter(|node| networks.iter().any(|id| node.participations.contains(id)));
    nodes.map(|node| node.id).collect()
}

/// Tests the pairs that can be plain now, and need WireGuard with `trusted`. Returns the hosts with
/// an address that loses its trust.
async fn test_untrusted(joined: &Joined, trusted: &TrustedRanges) -> Result<Vec<NodeId>, Failure> {
    let state = joined.state();
    let mut hosts = Vec::new();
    let mut affected = Vec::new();
    for &node in state.nodes.keys() {
        let mut addresses = advertised(&state, node);
        addresses.retain(|address| state.is_trusted(*address));
        if !addresses.is_empty() {
            hosts.push(node);
        }
        if addresses.iter().any(|address| !trusted.contains(*address)) {
            affected.push(node);
        }
    }
    let is_affected = |node| affected.binary_search(&node).is_ok();
    // Level 7 moves the relayed pairs to WireGuard too, and any pair may be relayed.
    let gains_level = state.level() < Level::PATHS;
    let affects_all = gains_level && state.hub.is_some();
    require_tunnels(joined, &hosts, |a, b| affects_all || is_affected(a) || is_affected(b)).await?;
    Ok(affected)
}

/// Refuses while a host has a keeper of another build, which might not serve a network's second port.
async fn require_current_keepers(agent: &Agent) -> Result<(), Failure> {
    let status = peers::of_cluster(agent).await;
    let is_outdated = |code: &str| code == ProblemCode::KeeperVersion.as_str();
    let others = status.cluster_problems.iter().flat_map(|others| &others.problems);
    let others = others.filter(|found| is_outdated(&found.problem.code));
    let own = status.node.iter().filter(|_| status.problems.iter().any(|p| is_outdated(&p.code)));
    let hosts: Vec<_> =
        own.map(|node| &node.name).chain(others.flat_map(|found| &found.nodes)).collect();
    if hosts.is_empty() {
        return Ok(());
    }
    let message = format!("the keeper on {} has not been upgraded", some_of(&hosts));
    Err(Failure::conflict(ErrorCode::UpgradeRequired, message)
        .hint("run systemctl restart overlayd-keeper there, and repeat this command"))
}

/// Waits until `hosts` have programmed this node's records.
async fn require_applied(
    agent: &Agent,
    joined: &Joined,
    hosts: Vec<NodeId>,
) -> Result<(), Failure> {
    let lagging = settle::lagging(agent, joined, hosts, settle::Scope::InSync).await;
    if lagging.is_empty() { Ok(()) } else { Err(not_applied(&lagging)) }
}

fn not_applied(hosts: &[String]) -> Failure {
    let message = format!(
        "the change is saved, but is not applied yet on {}, which may still send cleartext",
        some_of(hosts)
    );
    Failure::conflict(ErrorCode::NotApplied, message).hint(
        "run overlayd status there; the change stays, and a rerun may not check those hosts again",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A retry would find nothing to do, and succeed.
    #[test]
    fn clients_do_not_retry_a_change_that_is_not_applied() {
        assert!(!not_applied(&["h2".into()]).is_temporary());
    }
}
