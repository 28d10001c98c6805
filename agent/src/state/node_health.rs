//! The state behind the health check for external load balancers.

use std::sync::Weak;

use tokio::sync::watch;

use crate::cluster::joined::Joined;

/// What the health check needs besides the cluster state.
#[derive(Debug, Default)]
pub(crate) struct NodeHealth {
    /// The last membership that has programmed its published ports.
    pub(crate) ready: watch::Sender<Weak<Joined>>,
    /// Whether `overlayd node pre-shutdown` has run since the agent started.
    pub(crate) is_shutting_down: watch::Sender<bool>,
    /// Why the listener cannot bind its address. `None` unless binding currently fails.
    pub(crate) bind_error: watch::Sender<Option<String>>,
}
