//! Tells from the records which endpoints belong to one container or process. A container or
//! process has one endpoint on each of its networks.

use api::error::{Failure, escape_untrusted};
use api::names::resolvable;
use codes::ErrorCode;
use gossip::{Endpoint, EndpointBody, NodeId};

/// The short ID of the endpoint's container. The engine integrations record it as an alias.
pub fn id(body: &EndpointBody) -> Option<&str> {
    ids(body).next()
}

pub(crate) fn check_container_id(id: &str) -> Result<(), Failure> {
    if is_short_id(id) {
        return Ok(());
    }
    let message = format!("{} is not a short container ID", escape_untrusted(id));
    Err(Failure::bad_request(ErrorCode::BadRequest, message)
        .hint("give the first 12 hexadecimal digits, as `docker ps` shows them"))
}

/// The aliases that have the form of a short container ID. A host name can have that form too.
pub(crate) fn ids(body: &EndpointBody) -> impl Iterator<Item = &str> {
    body.aliases.iter().map(String::as_str).filter(|alias| is_short_id(alias))
}

/// Whether `text` has the form of a short container ID.
pub fn is_short_id(text: &str) -> bool {
    short_id(text) == Some(text)
}

/// The short form of `text`, if it has the form of a short or full container ID.
pub fn short_id(text: &str) -> Option<&str> {
    let is_id =
        [SHORT_ID, FULL_ID].contains(&text.len()) && text.bytes().all(|b| b.is_ascii_hexdigit());
    text.get(..SHORT_ID).filter(|_| is_id)
}

/// The name that the endpoints of one container or process have in common.
pub fn name(body: &EndpointBody) -> String {
    let linked = body.labels.get(SANDBOX).and_then(|name| resolvable(name));
    let own = || body.name.as_deref().or_else(|| id(body)).map(str::to_owned);
    linked.or_else(own).unwrap_or_else(|| body.id.short())
}

/// Identifies the endpoint's container or process in the cluster.
pub fn key(endpoint: &Endpoint) -> (NodeId, String) {
    (endpoint.node, name(&endpoint.body))
}

/// Labels a new endpoint as sharing the sandbox of `sibling`. The label is needed if one of the two
/// has no name, because endpoints are otherwise grouped by name.
pub fn link(new: &mut EndpointBody, sibling: &EndpointBody) {
    let are_named_apart = new.name.is_some() && sibling.name.is_some() && new.name != sibling.name;
    if !are_named_apart && name(new) != name(sibling) {
        new.labels.insert(SANDBOX.into(), name(sibling));
    }
}

/// The label that holds the [`name`] of an earlier endpoint in the same sandbox.
const SANDBOX: &str = "overlayd.sandbox";
const SHORT_ID: usize = 12;
const FULL_ID: usize = 64;
