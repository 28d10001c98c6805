//! What an agent can do to a container.

/// A change to one container. A container has at most one in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Starts a standby.
    Start,
    /// Drains a standby, and waits until no host or proxy sends it requests.
    Drain,
    /// Undoes this agent's drain of a container.
    Undrain,
    /// Stops a standby that is drained, or receives no connections.
    Stop,
    /// Stops a replaced container, and turns its restart policy off.
    StopReplaced,
    /// Drains, stops and starts an unhealthy container, or a sidecar whose owner has restarted.
    Restart,
    /// Starts a replica that Docker has failed to restart, or has left stopped after a shutdown.
    RetryStart,
    /// Schedules a restart of the sidecars that run in a container's old namespaces.
    RestartSidecars,
}
