//! The addresses on all interfaces of a sandbox, including those of a container engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage;
use types::MacAddr;

use crate::kernel::netlink::decode;

/// The addresses of a sandbox's interfaces that are up, by MAC. An engine chooses an interface's
/// name, but not its MAC.
pub type SandboxAddresses = BTreeMap<MacAddr, BTreeSet<IpAddr>>;

/// Joins a dump of links with the addresses by interface index.
pub(super) fn by_mac(
    links: &[RouteNetlinkMessage],
    addresses: &[(u32, IpNet)],
) -> SandboxAddresses {
    let mac = |message: &RouteNetlinkMessage| {
        let RouteNetlinkMessage::NewLink(message) = message else { return None };
        let raw = decode::link(message);
        Some((raw.index, raw.link.mac.filter(|_| raw.link.up)?))
    };
    let macs: BTreeMap<u32, MacAddr> = links.iter().filter_map(mac).collect();
    let mut result = SandboxAddresses::new();
    for (index, address) in addresses {
        if let Some(mac) = macs.get(index) {
            result.entry(*mac).or_default().insert(address.addr());
        }
    }
    result
}
