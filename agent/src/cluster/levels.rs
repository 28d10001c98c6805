//! Raises the cluster's protocol level, and rejects attaches to networks that need a newer
//! overlayd.

use api::error::Failure;
use api::types::RaisedLevel;
use codes::ErrorCode;
use gossip::{Body as _, ClusterLevel, ClusterState, Level, Network, TrustedRanges};

use crate::cluster::joined::Joined;

pub(crate) use requests::levels::require;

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

/// The highest level that this build and every member support. A member that announces no level
/// counts with the lowest.
pub(crate) fn supported_by_all(state: &ClusterState) -> Level {
    let levels = state.nodes.values().map(|node| node.level().unwrap_or(Level::LOWEST));
    levels.fold(Level::CURRENT, Level::min)
}

/// The hint for a host whose overlayd is too old.
pub(crate) const UPGRADE_THIS: &str = "upgrade overlayd on this host";
