//! What `status` remembers between reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use api::types::{ClusterProblems, Problem};
use gossip::{NetworkId, ServiceId};
use tokio::sync::{Mutex, watch};

/// A value, and when and with which networks it was computed. The lock is held while it is
/// recomputed, so concurrent readers share the work.
pub(crate) type Cached<T> = Mutex<Option<(Instant, Vec<NetworkId>, T)>>;

/// Recent reports, and the history that the records do not have.
///
/// Lock order: `others`, then `own`.
#[derive(Debug, Default)]
pub(crate) struct StatusCache {
    /// This host's problems, for managers that ask.
    pub(crate) own: Cached<Vec<Problem>>,
    /// The other members' problems.
    pub(crate) others: Arc<Cached<ClusterProblems>>,
    /// The last value of `others` that a metrics scrape requested. It is readable during a refresh.
    pub(crate) scraped: watch::Sender<Option<ClusterProblems>>,
    /// The history of each service that expects connections.
    pub(crate) services: watch::Sender<BTreeMap<ServiceId, ServiceHistory>>,
    /// The services that have been reported as down or degraded, and have not recovered.
    pub(crate) failures: parking_lot::Mutex<BTreeMap<ServiceId, ServiceFailure>>,
}

/// What a service must recover from.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ServiceFailure {
    /// Whether it has had no ready backend since it was down.
    pub(crate) is_down: bool,
    /// The number of backends that would be ready without the failure.
    pub(crate) backends: usize,
}

/// Whether this agent has seen a backend of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceHistory {
    /// No backend has been seen yet. The agent has known the service since this time.
    EmptySince(Instant),
    HadBackends,
}
