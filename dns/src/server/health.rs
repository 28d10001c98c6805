//! Tracks which upstream DNS servers are failing.
//!
//! A failed query only makes a server suspect, because the cause may be one broken domain. A probe
//! for the root zone's NS records confirms or clears the suspicion. Probes are sent only when the
//! health is read and only to suspect servers, so a server whose queries succeed is never probed.

use std::net::IpAddr;

use hickory_proto::op::Query;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The failing servers of one list of upstream DNS servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpstreamFailure {
    /// The servers that do not respond.
    pub unresponsive: Vec<IpAddr>,
    /// The servers that respond with errors, such as REFUSED.
    pub refusing: Vec<IpAddr>,
    /// Whether another server of the list still works. If all fields are empty or false, the list
    /// has no server.
    pub has_fallback: bool,
    /// The sandbox that this server list belongs to. `None` for the host's list.
    pub sandbox: Option<String>,
}

/// How a server fails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Unresponsive,
    Refusing,
}

/// The health of one server.
#[derive(Default)]
pub(super) struct Health {
    pub(super) fault: Mutex<Option<Fault>>,
    /// The deadline for waiting on the last probe, and a token that is cancelled when that probe
    /// completes.
    pub(super) probe: Mutex<Option<(Instant, CancellationToken)>>,
}

impl Health {
    /// Records the result of a query that was not answered from the cache.
    pub(super) fn record(&self, question: &Query, fault: Option<Fault>) {
        if fault.is_none() || is_external(question) {
            *self.fault.lock() = fault;
        }
    }

    /// Marks the server for a probe at the next health check, after a failure of unknown cause.
    pub(super) fn suspect(&self, question: &Query) {
        if is_external(question) {
            self.fault.lock().get_or_insert(Fault::Unresponsive);
        }
    }
}

/// Whether the queried name is external. A single label is usually a container that is not running
/// yet, and its lookup must not raise an alarm on a host that needs no upstream server.
fn is_external(question: &Query) -> bool {
    question.name().num_labels() != 1
}
