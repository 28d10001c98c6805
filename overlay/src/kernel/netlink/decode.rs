//! Decodes rtnetlink messages into the crate's state types.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    InfoBridgePort, InfoData, InfoIpVlan, InfoKind, InfoMacVlan, InfoPortData, InfoVlan, InfoVxlan,
    LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteType, RouteVia,
};
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};
use types::MacAddr;

use super::encode::ROUTE_PROTOCOL;
use crate::sharing::{Parent, Sharing, Vlan};
use crate::state::{FdbEntry, Hop, Link, LinkKind, PolicyRule, Port, RouteKey, Vxlan, Wireguard};

/// A link as listed: the peer of a veth is only known by its index.
#[derive(Clone, Debug)]
pub(crate) struct RawLink {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) group: u32,
    /// Index of the other end of a veth, in its own namespace.
    pub(crate) other: Option<u32>,
    pub(crate) master: Option<u32>,
    pub(crate) link: Link,
}

pub(crate) fn link(message: &LinkMessage) -> RawLink {
    let mut raw = RawLink {
        index: message.header.index,
        name: String::new(),
        group: 0,
        other: None,
        master: None,
        link: Link {
            kind: LinkKind::Other("unknown".into()),
            mac: None,
            mtu: None,
            up: message.header.flags.contains(LinkFlags::Up),
            master: None,
            port: None,
            alias: String::new(),
        },
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => raw.name.clone_from(name),
            LinkAttribute::Group(group) => raw.group = *group,
            LinkAttribute::Link(index) => raw.other = Some(*index),
            LinkAttribute::Controller(index) => raw.master = Some(*index),
            LinkAttribute::Address(bytes) => raw.link.mac = mac(bytes),
            LinkAttribute::Mtu(mtu) => raw.link.mtu = Some(*mtu),
            LinkAttribute::IfAlias(alias) => raw.link.alias.clone_from(alias),
            LinkAttribute::LinkInfo(infos) => read_info(&mut raw.link, infos),
            _ => {}
        }
    }
    if let LinkKind::Shared { parent, .. } | LinkKind::Vlan(Vlan { parent, .. }) =
        &mut raw.link.kind
    {
        // The kernel omits the parent's index if it equals the link's own, even across namespaces.
        parent.lowest_index = raw.other.unwrap_or(raw.index);
    }
    if raw.link.kind == LinkKind::Tap && message.header.flags.contains(LinkFlags::Pointopoint) {
        raw.link.kind = LinkKind::Tun;
    }
    if message.header.flags.contains(LinkFlags::Loopback) {
        raw.link = Link { up: raw.link.up, ..Link::loopback() };
    }
    raw
}

fn read_info(link: &mut Link, infos: &[LinkInfo]) {
    for info in infos {
        match info {
            LinkInfo::Kind(InfoKind::Bridge) => link.kind = LinkKind::Bridge,
            LinkInfo::Kind(InfoKind::Veth) => link.kind = LinkKind::Veth { peer: None },
            LinkInfo::Kind(InfoKind::Tun) => link.kind = LinkKind::Tap,
            LinkInfo::Kind(InfoKind::Wireguard) => {
                link.kind = LinkKind::Wireguard(Wireguard::default());
            }
            LinkInfo::Kind(InfoKind::Vxlan) => {}
            LinkInfo::Kind(other) => link.kind = LinkKind::Other(other.to_string()),
            LinkInfo::Data(InfoData::Vxlan(data)) => link.kind = LinkKind::Vxlan(vxlan(data)),
            LinkInfo::Data(InfoData::Vlan(data)) => {
                let id = data.iter().find_map(|of| match of {
                    InfoVlan::Id(id) => Some(*id),
                    _ => None,
                });
                let parent = Parent { index: 0, lowest_index: 0, name: String::new() };
                link.kind = LinkKind::Vlan(Vlan { parent, id: id.unwrap_or_default() });
            }
            LinkInfo::Data(InfoData::MacVlan(data)) => {
                let mode = data.iter().find_map(|of| match of {
                    InfoMacVlan::Mode(mode) => Some(mode.to_string()),
                    _ => None,
                });
                shared(link, "macvlan", mode);
            }
            LinkInfo::Data(InfoData::IpVlan(data)) => {
                let mode = data.iter().find_map(|of| match of {
                    InfoIpVlan::Mode(mode) => Some(mode.to_string()),
                    _ => None,
                });
                shared(link, "ipvlan", mode);
            }
            LinkInfo::PortData(InfoPortData::BridgePort(flags)) => link.port = Some(port(flags)),
            _ => {}
        }
    }
}

/// Sets the kind of a macvlan or ipvlan link. The caller fills in the parent from `IFLA_LINK`.
fn shared(link: &mut Link, driver: &str, mode: Option<String>) {
    if let Some(sharing) = mode.and_then(|mode| Sharing::named(driver, &mode)) {
        let parent = Parent { index: 0, lowest_index: 0, name: String::new() };
        link.kind = LinkKind::Shared { parent, sharing };
    }
}

fn vxlan(data: &[InfoVxlan]) -> Vxlan {
    let mut vxlan = Vxlan { vni: 0, local: None, port: 0, learning: false, encrypted: false };
    for attribute in data {
        match attribute {
            InfoVxlan::Id(vni) => vxlan.vni = *vni,
            InfoVxlan::Port(port) => vxlan.port = *port,
            InfoVxlan::Local(a) => vxlan.local = Some(IpAddr::V4(*a)),
            InfoVxlan::Local6(a) => vxlan.local = Some(IpAddr::V6(*a)),
            InfoVxlan::Learning(learning) => vxlan.learning = *learning,
            _ => {}
        }
    }
    vxlan
}

fn port(flags: &[InfoBridgePort]) -> Port {
    let mut port = Port::FRESH;
    for flag in flags {
        match flag {
            InfoBridgePort::Learning(on) => port.learning = *on,
            InfoBridgePort::NeighSupress(on) => port.neigh_suppress = *on,
            InfoBridgePort::Isolated(on) => port.isolated = *on,
            InfoBridgePort::UnicastFlood(on) => port.unicast_flood = *on,
            InfoBridgePort::MulticastFlood(on) => port.multicast_flood = *on,
            InfoBridgePort::BroadcastFlood(on) => port.broadcast_flood = *on,
            _ => {}
        }
    }
    port
}

/// Decodes an address and its link index; `None` for the kernel's link-local addresses.
pub(crate) fn address(message: &AddressMessage) -> Option<(u32, IpNet)> {
    match any_address(message)? {
        IpNet::V6(net) if net.addr().is_unicast_link_local() && net.prefix_len() == 64 => None,
        address => Some((message.header.index, address)),
    }
}

/// The local address in a message, even a link-local one.
pub(crate) fn any_address(message: &AddressMessage) -> Option<IpNet> {
    let mut local = None;
    let mut remote = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(a) => local = Some(*a),
            AddressAttribute::Address(a) => remote = Some(*a),
            _ => {}
        }
    }
    IpNet::new(local.or(remote)?, message.header.prefix_len).ok()
}

/// Decodes a route if it has overlayd's protocol and uses one of the given devices.
pub(crate) fn route(
    message: &RouteMessage,
    names: &BTreeMap<u32, String>,
) -> Option<(RouteKey, Hop)> {
    let header = &message.header;
    if u8::from(header.protocol) != ROUTE_PROTOCOL {
        return None;
    }
    let v4 = header.address_family == AddressFamily::Inet;
    let mut destination =
        if v4 { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let mut table = u32::from(header.table);
    let mut metric = 0;
    let mut gateway = None;
    let mut device = None;
    let mtu = route_mtu(message);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(a) => destination = ip(a)?,
            RouteAttribute::Gateway(a) => gateway = ip(a),
            RouteAttribute::Via(RouteVia::Inet6(a)) => gateway = Some((*a).into()),
            RouteAttribute::Oif(index) => device = names.get(index).cloned(),
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Priority(number) => metric = *number,
            _ => {}
        }
    }
    let destination = IpNet::new(destination, header.destination_prefix_length).ok()?;
    let hop = Hop { device: device?, gateway, local: header.kind == RouteType::Local, mtu };
    Some((RouteKey { table, destination, metric }, hop))
}

/// The `mtu` metric of any route.
pub(crate) fn route_mtu(message: &RouteMessage) -> Option<u32> {
    message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Metrics(metrics) => metrics.iter().find_map(|metric| match metric {
            RouteMetric::Mtu(mtu) => Some(*mtu),
            _ => None,
        }),
        _ => None,
    })
}

/// Decodes a policy rule if it has overlayd's protocol.
pub(crate) fn rule(message: &RuleMessage) -> Option<PolicyRule> {
    let header = &message.header;
    let mut rule = PolicyRule {
        ipv6: header.family == AddressFamily::Inet6,
        priority: 0,
        mark: 0,
        // The kernel omits the mark and the mask only if both are 0.
        mask: 0,
        table: header.table.into(),
    };
    let mut ours = false;
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Protocol(protocol) => ours = u8::from(*protocol) == ROUTE_PROTOCOL,
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::FwMark(mark) => rule.mark = *mark,
            RuleAttribute::FwMask(mask) => rule.mask = *mask,
            RuleAttribute::Table(table) => rule.table = *table,
            _ => {}
        }
    }
    ours.then_some(rule)
}

pub(crate) fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(a) => Some(IpAddr::V4(*a)),
        RouteAddress::Inet6(a) => Some(IpAddr::V6(*a)),
        _ => None,
    }
}

/// Decodes one FDB row: the port's index, the MAC and a partial entry. A MAC has one row in the
/// device's table and one in the bridge's.
pub(crate) fn fdb(message: &NeighbourMessage) -> Option<(u32, MacAddr, FdbEntry)> {
    let mut known = None;
    let mut vtep = None;
    let mut bridge = false;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => known = mac(bytes),
            // The message has no address family, so infer it from the length.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                vtep = address_of(bytes)
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet(a)) => vtep = Some((*a).into()),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(a)) => vtep = Some((*a).into()),
            NeighbourAttribute::Controller(_) => bridge = true,
            _ => {}
        }
    }
    let own = message.header.flags.contains(NeighbourFlags::Own);
    // Skip the kernel's own entries: the bridge's permanent ones for its ports, and a device's
    // multicast groups, which have no destination.
    let kernels =
        if own { vtep.is_none() } else { message.header.state == NeighbourState::Permanent };
    if kernels {
        return None;
    }
    Some((message.header.ifindex, known?, FdbEntry { vtep, bridge: bridge && !own }))
}

/// Decodes a neighbour: the device index, the address, and the MAC if the entry is permanent.
pub(crate) fn neighbour(message: &NeighbourMessage) -> Option<(u32, IpAddr, Option<MacAddr>)> {
    let mut address = None;
    let mut known = None;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => known = mac(bytes),
            NeighbourAttribute::Destination(NeighbourAddress::Inet(a)) => {
                address = Some((*a).into())
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(a)) => {
                address = Some((*a).into())
            }
            _ => {}
        }
    }
    let known = known.filter(|_| message.header.state == NeighbourState::Permanent);
    Some((message.header.ifindex, address?, known))
}

fn mac(bytes: &[u8]) -> Option<MacAddr> {
    Some(MacAddr(bytes.try_into().ok()?))
}

fn address_of(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from);
    v4.or_else(|| <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from))
}
