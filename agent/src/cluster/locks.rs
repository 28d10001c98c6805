//! The locks of a membership. Each lock makes a read-modify-write of the records atomic.

use tokio::sync::Mutex;

/// Except for `test`, these locks come last in the lock order: a task that holds one takes no other
/// lock of the agent.
#[derive(Debug, Default)]
pub(crate) struct MemberLocks {
    /// Held while this manager checks and writes networks, services, policies, cluster settings,
    /// deployments, node labels or node drains.
    ///
    /// Lock order: after `Agent::membership_lock` (in `init`) or `DockerState::adopting`.
    pub(crate) objects: Mutex<()>,
    /// Held while this node's participation records and uplink slots change.
    ///
    /// Lock order: after `Agent::membership_lock` and the `EndpointLocks`.
    pub(crate) participation: Mutex<()>,
    /// Held while an endpoint's health record is rewritten: health checks and drains each own a
    /// part of it.
    ///
    /// Lock order: taken alone.
    pub(crate) health: Mutex<()>,
    /// Held while this manager coordinates a connectivity test.
    ///
    /// Lock order: before `objects`.
    pub(crate) test: Mutex<()>,
}
