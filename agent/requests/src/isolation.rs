//! Decides whether a network is isolated. Either the project's Compose file or
//! `overlayd policy isolate` can isolate a network. Applying a file never lifts an isolation that
//! the command set.
//!
//! The command marks a project's network with a label.

use api::types::NetworkRequest;
use gossip::{NetworkSettings, NodeId};

use crate::names::project_in;

/// The label of a project's network that `overlayd policy isolate` has isolated.
pub const ISOLATED_BY: &str = "overlayd.isolated_by";

/// Performs `overlayd policy isolate` on a manager.
pub fn isolate(settings: &mut NetworkSettings, manager: NodeId) {
    settings.isolated = true;
    // The manager becomes the network's owner, so that a worker cannot lift the isolation.
    settings.requested_by = manager;
    if project_in(&settings.labels).is_some() {
        settings.labels.insert(ISOLATED_BY.into(), "operator".into());
    }
}

/// Performs `overlayd policy isolate --undo`.
pub fn undo(settings: &mut NetworkSettings) {
    settings.isolated = false;
    settings.labels.remove(ISOLATED_BY);
}

/// Carries an operator's isolation over into the settings that a file asks for. Returns a notice if
/// the file does not ask for the isolation that the network has.
pub(crate) fn carry_over(
    settings: &NetworkSettings,
    wanted: &mut NetworkRequest,
) -> Option<String> {
    let name = &settings.name;
    let is_dropped = settings.isolated && !wanted.isolated;
    // Ignore the label unless the network is isolated, because a stored record may have kept it
    // after `--undo`.
    let Some(mark) = settings.labels.get(ISOLATED_BY).filter(|_| settings.isolated) else {
        return is_dropped.then(|| format!(
            "this file opens network {name}, which was isolated; to keep default deny, set `x-overlayd: {{isolated: true}}` on it"
        ));
    };
    wanted.isolated = true;
    wanted.labels.insert(ISOLATED_BY.into(), mark.clone());
    is_dropped.then(|| format!(
        "network {name} stays isolated, because an operator isolated it; to open it, run `overlayd policy isolate {name} --undo` on a manager"
    ))
}
