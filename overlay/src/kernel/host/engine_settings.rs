//! Reads and adjusts settings that a container engine makes but does not report to its plugins, in
//! the calling thread's network namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use types::MacAddr;

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::encode::ROUTE_PROTOCOL;
use crate::kernel::netlink::lookup;
use crate::state::RouteKey;

/// The gateways of the main table's default routes, except overlayd's own. An on-link route has the
/// unspecified address.
///
/// # Errors
/// The routes cannot be listed, or there are thousands.
pub fn default_gateways() -> io::Result<Vec<IpAddr>> {
    let mut socket = BlockingSocket::open_here(ReadBudget::SHORT)?;
    let routes = socket.dump(RouteNetlinkMessage::GetRoute(RouteMessage::default()));
    let gateways = routes.map_err(io::Error::other)?.into_iter().filter_map(|route| match route {
        RouteNetlinkMessage::NewRoute(route) => default_gateway(&route),
        _ => None,
    });
    Ok(gateways.collect())
}

fn default_gateway(RouteMessage { header, attributes, .. }: &RouteMessage) -> Option<IpAddr> {
    let is_default = header.destination_prefix_length == 0
        && u32::from(header.table) == RouteKey::MAIN
        && u8::from(header.protocol) != ROUTE_PROTOCOL;
    let on_link: IpAddr = match header.address_family {
        AddressFamily::Inet if is_default => Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::Inet6 if is_default => Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    let gateway = attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(gateway)) => Some((*gateway).into()),
        RouteAttribute::Gateway(RouteAddress::Inet6(gateway)) => Some((*gateway).into()),
        _ => None,
    });
    Some(gateway.unwrap_or(on_link))
}

/// Whether the interface with this name and MAC is up and has IPv6 disabled. An engine may still be
/// configuring an interface that is down.
///
/// # Errors
/// The kernel rejects the request, or has no IPv6 settings for the interface.
pub fn is_ipv6_disabled(ifname: &str, mac: MacAddr) -> io::Result<bool> {
    let mut socket = BlockingSocket::open_here(ReadBudget::SHORT)?;
    let found = lookup::link_named(&mut socket, ifname).map_err(io::Error::other)?;
    if !found.is_some_and(|raw| raw.link.up && raw.link.mac == Some(mac)) {
        return Ok(false);
    }
    super::sysctls::is_ipv6_disabled_here(ifname)
}

/// Makes an interface keep its IPv6 addresses while it is down, as it does its IPv4 addresses.
///
/// # Errors
/// The kernel has no IPv6 settings for the interface.
pub fn keep_ipv6_addresses(ifname: &str) -> io::Result<()> {
    super::sysctls::set_here(&format!("net/ipv6/conf/{ifname}/keep_addr_on_down"), "1")
}
