//! Parses the `allow_to` and `sources` of requests, and checks who may set a network's list.

use std::collections::BTreeSet;

use api::error::Failure;
use api::types::NetworkRequest;
use codes::ErrorCode;
use gossip::service::{AllowList, SourceList};
use gossip::{ClusterState, NodeId};

pub(crate) fn allow_to(texts: &BTreeSet<String>) -> Result<AllowList, Failure> {
    AllowList::parse(texts).map_err(|why| invalid("allow_to", &why))
}

pub(crate) fn sources(texts: &BTreeSet<String>) -> Result<SourceList, Failure> {
    SourceList::parse(texts).map_err(|why| invalid("sources", &why))
}

fn invalid(key: &str, why: &str) -> Failure {
    Failure::bad_request(ErrorCode::BadRequest, format!("{key}: {why}"))
}

/// The list that `from` requests for a network, which has the list `current`.
///
/// # Errors
/// The list is invalid, or a worker would change it.
pub fn of_network(
    state: &ClusterState,
    from: NodeId,
    request: &NetworkRequest,
    current: Option<&AllowList>,
) -> Result<Option<AllowList>, Failure> {
    let list = request.allow_to.as_ref().map(allow_to).transpose()?;
    // A network's list adds to those of all its containers, so owning the network is not enough.
    if list.as_ref() == current || state.is_manager(from) {
        return Ok(list);
    }
    let message = format!(
        "{} is a worker, and only a manager may change allow_to on network {}",
        state.node_name(from),
        request.name
    );
    Err(Failure::forbidden(ErrorCode::WorkersMayNot, message).hint("run it on a manager"))
}

/// The error for a list that the traffic of a physical network would bypass.
pub(crate) fn on_physical_network(key: &str, network: &str) -> Failure {
    let message = format!("{key} cannot be enforced on physical network {network}");
    Failure::bad_request(ErrorCode::PhysicalNetwork, message)
        .hint("filter on that network's switch or firewall, or use only overlay networks")
}
