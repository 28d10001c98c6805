//! Raises the cluster's protocol level, and rejects attaches to networks that need a newer
//! overlayd.

use api::compose::HOST_BINDING;
use api::error::Failure;
use api::types::{NetworkRequest, RaisedLevel};
use codes::ErrorCode;
use gossip::{Body as _, ClusterLevel, ClusterState, Level, LevelError, Network, TrustedRanges};

use crate::cluster::joined::{Joined, upgrade_required};

/// Raises the cluster to `level`, which every member supports. The `trusted` ranges are written first,
/// so that no host encrypts their paths for a moment.
///
/// # Errors
/// A member supports no higher level, or the write fails.
pub(crate) async fn raise(
    joined: &Joined,
    level: Level,
    trusted: Option<TrustedRanges>,
) -> Result<RaisedLevel, Failure> {
    let _writing = joined.locks.objects.lock().await;
    let state = joined.state();
    let previous = state.level();
    // Write the ranges even if another manager raised the level during the test of the tunnels.
    let mut drafts = Vec::from_iter(trusted.and_then(|ranges| state.trust.change_to(ranges)));
    if level > previous {
        // An older host may have joined meanwhile.
        if supported_by_all(&state) < level {
            require(&state, level)?;
        }
        drafts.push(ClusterLevel { level }.draft());
    } else if previous < Level::CURRENT {
        require(&state, Level(previous.0 + 1))?;
    }
    if !drafts.is_empty() {
        joined.write(drafts).await?;
    }
    Ok(RaisedLevel { level: level.max(previous).0, previous: previous.0, encrypted: Vec::new() })
}

/// Checks that the cluster is at level `needed` or above.
///
/// # Errors
/// The cluster's level is lower. The error names the hosts to upgrade.
pub(crate) fn require(state: &ClusterState, needed: Level) -> Result<(), Failure> {
    let cluster = state.level();
    if cluster >= needed {
        return Ok(());
    }
    let hosts = state.node_names(state.members_below(needed).map(|node| node.id));
    Err(upgrade_required(&LevelError { needed, cluster, hosts }))
}

/// Checks that the cluster supports discovery. Call it before relaying a request, because an older
/// manager would ignore the settings.
///
/// # Errors
/// As [`require`].
pub(crate) fn require_discovery(state: &ClusterState) -> Result<(), Failure> {
    require(state, Level::STACKS).map_err(|failure| failure.within("cannot use discovery"))
}

/// Checks that all hosts enforce `allow_to` and `sources`. Call it before relaying a request,
/// because an older manager would ignore them.
///
/// # Errors
/// As [`require`].
pub(crate) fn require_lists(state: &ClusterState) -> Result<(), Failure> {
    require(state, Level::STACKS)
        .map_err(|failure| failure.within("cannot use allow_to or sources"))
}

/// Refuses a network with a default host address if any member is too old for that setting. Such a
/// member would publish the ports on all addresses.
///
/// No record changes its format, so the cluster's level need not be raised.
///
/// # Errors
/// A member is too old. The error names the hosts to upgrade.
pub(crate) fn require_host_binding(
    state: &ClusterState,
    networks: &[NetworkRequest],
) -> Result<(), Failure> {
    match networks.iter().find(|network| network.labels.contains_key(HOST_BINDING)) {
        Some(network) if supported_by_all(state) < Level::EXTENSIONS => {
            let what = format!("cannot use host_binding_ipv4 on network {:?}", network.name);
            require(state, Level::EXTENSIONS).map_err(|failure| {
                failure.within(what).hint("upgrade them, or give each port a host address instead")
            })
        }
        _ => Ok(()),
    }
}

/// Refuses a new endpoint on a network that is suspended on this host.
///
/// # Errors
/// The network has a restriction that this build does not understand, or another network's VNI.
pub(crate) fn require_not_suspended(
    state: &ClusterState,
    network: &Network,
) -> Result<(), Failure> {
    if let Some((message, hint)) = requests::networks::vni_conflict(network, state) {
        return Err(Failure::conflict(ErrorCode::VniShared, message).hint(hint));
    }
    if !state.is_suspended(network.id) {
        return Ok(());
    }
    let name = &network.settings.name;
    let message =
        format!("network {name} has a restriction that this overlayd does not understand");
    Err(Failure::conflict(ErrorCode::UpgradeRequired, message).hint(UPGRADE_THIS))
}

/// The highest level that this build and every member support.
pub(crate) fn supported_by_all(state: &ClusterState) -> Level {
    let levels = state.nodes.values().map(|node| node.level().unwrap_or(Level::FIRST));
    levels.fold(Level::CURRENT, Level::min)
}

/// The hint for a host whose overlayd is too old.
pub(crate) const UPGRADE_THIS: &str = "upgrade overlayd on this host";

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn a_host_binding_is_refused_unless_every_member_is_known_to_support_it() {
        let mut state = Cluster::new(2).state;
        desired::testing::edit_all(&mut state.nodes, |node| node.facts = None);
        let mut networks = [NetworkRequest::default()];
        assert!(require_host_binding(&state, &networks).is_ok());
        networks[0].labels.insert(HOST_BINDING.into(), "127.0.0.1".into());
        let refusal = require_host_binding(&state, &networks).expect_err("unknown versions");
        assert_eq!(refusal.code, "upgrade_required");
    }
}
