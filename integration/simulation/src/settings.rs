//! The parameters of a simulated cluster.

use clap::ValueEnum;

/// A cluster at its start. Its members are converged and share every network.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    /// The share of packets that are lost.
    pub(crate) loss: f64,
    /// The factor on all processor and disk times.
    pub(crate) slowdown: u32,
    /// The number of hosts that run the reachability tracker, starting with host 0.
    pub(crate) probers: usize,
    /// The number of hosts at the lowest protocol level, starting with host 1.
    pub(crate) old_nodes: usize,
    /// If set, every host runs the allocator, and starts up to this many endpoints at once.
    /// Otherwise it has one fixed endpoint.
    pub(crate) burst: Option<usize>,
    pub(crate) bug: Option<Bug>,
}

impl Settings {
    /// Settings for a cluster that runs only gossip, without packet loss.
    pub(crate) fn new(seed: u64, nodes: usize) -> Self {
        let (burst, bug) = (None, None);
        Self { seed, nodes, loss: 0.0, slowdown: 1, probers: 0, old_nodes: 0, burst, bug }
    }
}

/// A planted bug, which shows that an invariant is really checked. All of them are in the simulated
/// driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Bug {
    /// The driver acknowledges a write before it is durable
    EarlyFlush,
    /// A node with a restored disk does not check its own log against its peers
    TrustRestoredDisk,
    /// The driver drops all anti-entropy requests
    DropSyncRequests,
    /// A donor sends a range grant without writing it to its log
    UnwrittenGrant,
    /// The database does not store removals
    ForgetRemovals,
    /// The driver does not pass probe replies to the reachability tracker
    DropProbeReplies,
    /// The driver publishes a state in which no network is suspended for its VNI
    IgnoreVniConflicts,
}
