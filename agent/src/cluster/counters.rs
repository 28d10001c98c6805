//! Reads nftables set counters on this host, and collects the resulting rows from all members.

use std::collections::BTreeMap;
use std::io;

use api::error::{Chain, Failure};
use codes::ErrorCode;
use gossip::NodeId;
use overlay::kernel::{Count, Kernel};
use overlay::{Element, Family, NetnsKey};
use tracing::debug;

use crate::cluster::rpc::Missing;

/// The counter rows of all members.
pub(crate) struct ClusterRows<R> {
    pub(crate) rows: Vec<R>,
    pub(crate) missing: Missing,
    /// The members whose response reached [`MAX_ROWS`].
    pub(crate) truncated: Vec<NodeId>,
}

impl<R> ClusterRows<R> {
    /// Concatenates the responses.
    pub(crate) fn merge(responses: Vec<(NodeId, Vec<R>)>, missing: Missing) -> Self {
        let mut rows = Vec::new();
        let mut truncated = Vec::new();
        for (node, response) in responses {
            if response.len() >= MAX_ROWS {
                truncated.push(node);
            }
            rows.extend(response.into_iter().take(MAX_ROWS));
        }
        Self { rows, missing, truncated }
    }
}

/// This host's namespaces.
///
/// # Errors
/// They cannot be listed.
pub(crate) fn namespaces(kernel: &Kernel) -> Result<Vec<NetnsKey>, Failure> {
    let listed = kernel.mounts().list().map(Vec::from_iter);
    listed.map_err(|error| Failure::internal(ErrorCode::Observe, &io::Error::other(error)))
}

/// The counters of a set. They are empty if the namespace lacks the set or has been removed.
pub(crate) async fn read_set(
    kernel: &Kernel,
    ns: &NetnsKey,
    family: Family,
    set: &str,
) -> BTreeMap<Element, Count> {
    kernel.counters(ns, family, set).await.unwrap_or_else(|error| {
        debug!(%ns, set, error = %Chain(&error), "cannot read the counters");
        BTreeMap::new()
    })
}

/// The most rows in a response. A response is at most 1 MiB, and a row takes about 150 bytes.
pub(crate) const MAX_ROWS: usize = 5_000;
