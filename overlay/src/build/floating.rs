//! Floating addresses: reserved addresses that a sandbox adds to its own interface, as VRRP does.
//!
//! A floating address is programmed as one more address of the endpoint that holds it. Neighbour
//! entries, anti-spoofing sets and policy groups therefore cover it without rules of its own.
//! overlayd never adds it to a sandbox, and never removes it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::intent::{LocalEndpoint, NetworkIntent};
use crate::state::{Namespace, NetnsKey};

/// The network, with each floating address among the addresses of its holder.
pub(crate) fn with_holders(network: &NetworkIntent) -> Cow<'_, NetworkIntent> {
    let mut result = Cow::Borrowed(network);
    for (address, holder) in &network.floating {
        let Some(mac) = holder else { continue };
        let result = result.to_mut();
        if let Some(remote) = result.remotes.get_mut(mac) {
            remote.addresses.push(*address);
        } else if let Some((key, _)) = network.endpoints.iter().find(|(_, own)| own.mac == *mac) {
            result.endpoints[key].addresses.push((*address).into());
        }
    }
    result
}

/// Lets a sandbox keep these addresses on an endpoint's interface. Addresses on a container
/// engine's interface are not managed anyway.
pub(super) fn tolerate<'a>(
    namespaces: &mut BTreeMap<NetnsKey, Namespace>,
    endpoint: &LocalEndpoint,
    addresses: impl Iterator<Item = &'a IpAddr>,
) {
    if endpoint.engine.is_none() {
        let sandbox = namespaces.entry(NetnsKey::Sandbox(endpoint.sandbox.clone())).or_default();
        sandbox.tolerated.extend(addresses.map(|address| (endpoint.ifname.clone(), *address)));
    }
}
