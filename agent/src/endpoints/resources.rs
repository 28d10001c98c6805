//! Names the resources that a change of an endpoint locks.
//!
//! An attach locks the resources that its request names. A removal locks the resources that the
//! endpoint has, so an attach that needs one of them waits for the removal instead of being
//! refused.

use std::collections::BTreeSet;

use api::types::AttachRequest;
use gossip::{EndpointId, NetworkId};
use keeper::FileId;
use overlay::NetnsKey;

use super::validate::parse_mac;
use crate::cluster::joined::Joined;
use crate::runtime::keyed_locks::HeldKeys;
use crate::state::{Agent, Resource};

/// Locks the resources of an endpoint of this node.
pub(crate) async fn lock(agent: &Agent, joined: &Joined, id: EndpointId) -> HeldKeys<Resource> {
    agent.endpoint_locks.resources.lock(of_endpoint(agent, joined, id)).await
}

/// The resources of an endpoint of this node, even a partly removed one.
pub(super) fn of_endpoint(agent: &Agent, joined: &Joined, id: EndpointId) -> BTreeSet<Resource> {
    let mut resources = BTreeSet::from([Resource::Endpoint(id)]);
    let mounted = agent.local.state().endpoints.get(&id).and_then(|place| {
        let key = NetnsKey::Sandbox(place.sandbox.clone());
        FileId::of(&agent.dataplane.kernel.mounts().path(&key).ok()?).ok()
    });
    resources.extend(mounted.map(Resource::Sandbox));
    if let Some(body) = joined.state().endpoints.get(&id).map(|endpoint| &endpoint.body) {
        resources.extend(body.name.clone().map(|name| Resource::Name(body.network, name)));
        resources.extend(body.addresses().map(|ip| Resource::Address(body.network, ip)));
        resources.insert(Resource::Mac(body.network, body.mac));
    }
    resources
}

/// The resources that a request names.
pub(super) fn of_request(
    netns: FileId,
    network: NetworkId,
    request: &AttachRequest,
) -> BTreeSet<Resource> {
    let mut resources = BTreeSet::from([Resource::Sandbox(netns)]);
    resources.extend(request.name.clone().map(|name| Resource::Name(network, name)));
    resources.extend(request.ips.iter().map(|ip| Resource::Address(network, *ip)));
    let mac = request.mac.as_deref().and_then(parse_mac);
    resources.extend(mac.map(|mac| Resource::Mac(network, mac)));
    resources
}
