//! Detects and restores the route that the kernel adds for an address's subnet.
//!
//! `ip route flush` deletes that route and leaves the address, and no route through a gateway in
//! the subnet can be added then. An address without its prefix route is observed as missing, and
//! the step that adds it restores the route.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};

use crate::kernel::error::NetlinkError;
use crate::kernel::netlink::blocking::BlockingSocket;
use crate::kernel::netlink::client::{Client, errno};
use crate::kernel::netlink::decode;
use crate::kernel::netlink::encode::{self, ROUTE_PROTOCOL};
use crate::state::{Hop, Namespace, NetnsKey, RouteKey};

/// Removes from `seen` each wanted address that lacks its prefix route. `names` has overlayd's
/// links by index.
pub(crate) fn drop_unrouted_addresses(
    key: &NetnsKey,
    socket: &mut BlockingSocket,
    names: &BTreeMap<u32, String>,
    desired: &Namespace,
    seen: &mut Namespace,
) -> Result<(), NetlinkError> {
    // Skip a sandbox that still has all of overlayd's routes. A flush would have deleted them too,
    // so any change to the prefix route was deliberate.
    let has_routes = desired.routes.keys().all(|route| seen.routes.contains_key(route));
    if matches!(key, NetnsKey::Sandbox(_)) && has_routes {
        return Ok(());
    }
    let needs_route = |(link, address): &&(String, IpNet)| {
        address.prefix_len() < address.max_prefix_len()
            && seen.links.get(link).is_some_and(|link| link.up)
    };
    let addresses = seen.addresses.intersection(&desired.addresses);
    let addresses: Vec<_> = addresses.filter(needs_route).cloned().collect();
    if addresses.is_empty() {
        return Ok(());
    }
    let routes = list(socket, names)?;
    for entry in addresses {
        if !routes.contains(&(entry.0.clone(), entry.1.trunc())) {
            seen.addresses.remove(&entry);
        }
    }
    Ok(())
}

/// The kernel's own routes in the main table through the links in `names`.
fn list(
    socket: &mut BlockingSocket,
    names: &BTreeMap<u32, String>,
) -> Result<BTreeSet<(String, IpNet)>, NetlinkError> {
    let mut routes = BTreeSet::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut request = RouteMessage::default();
        (request.header.address_family, request.header.protocol) = (family, RouteProtocol::Kernel);
        for answer in socket.dump(Message::GetRoute(request))? {
            let Message::NewRoute(mut route) = answer else { continue };
            if route.header.table == RouteHeader::RT_TABLE_MAIN {
                // The decoder accepts only overlayd's protocol.
                route.header.protocol = ROUTE_PROTOCOL.into();
                let decoded = decode::route(&route, names);
                routes.extend(decoded.map(|(key, hop)| (hop.device, key.destination)));
            }
        }
    }
    Ok(routes)
}

/// Adds an address. If it exists already, adds its prefix route as the kernel would have.
pub(crate) async fn add_address(
    client: &mut Client,
    device: &str,
    address: IpNet,
) -> Result<(), NetlinkError> {
    let index = client.index(device).await?;
    let message = Message::NewAddress(encode::address(index, address));
    match client.request(message, NLM_F_CREATE | NLM_F_EXCL).await {
        Err(error) if error.errno == errno::EEXIST => {}
        added => return added.map(drop),
    }
    let metric = if address.addr().is_ipv6() { IPV6_METRIC } else { 0 };
    let key = RouteKey { metric, ..RouteKey::main(address.trunc()) };
    let hop = Hop::on_link(device);
    let mut route = encode::route(index, &key, &hop);
    route.header.protocol = RouteProtocol::Kernel;
    if let source @ IpAddr::V4(_) = address.addr() {
        route.attributes.push(RouteAttribute::PrefSource(source.into()));
    }
    match client.request(Message::NewRoute(route), NLM_F_CREATE | NLM_F_APPEND).await {
        Err(error) if error.errno == errno::EEXIST => Ok(()),
        added => added.map(drop),
    }
}

/// The metric of the kernel's IPv6 prefix routes (`IP6_RT_PRIO_ADDRCONF`).
const IPV6_METRIC: u32 = 256;
