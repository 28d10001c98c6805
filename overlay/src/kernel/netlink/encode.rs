//! Builds rtnetlink requests for links, addresses, routes, rules, FDB entries and neighbours.

use std::net::IpAddr;
use std::os::fd::RawFd;

use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope};
use netlink_packet_route::link::{
    InfoBridge, InfoBridgePort, InfoData, InfoIpVlan, InfoKind, InfoMacVlan, InfoPortData,
    InfoPortKind, InfoVeth, InfoVlan, InfoVxlan, IpVlanMode, LinkAttribute, LinkFlags, LinkInfo,
    LinkMessage, MacVlanMode,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteProtocol,
    RouteScope, RouteType, RouteVia,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use types::MacAddr;

use crate::names::{HUB_LINK, LEAVING_GROUP, LINK_GROUP};
use crate::sharing::Sharing;
use crate::state::{Hop, Link, LinkKind, PolicyRule, Port, RouteKey, Vxlan};

/// Protocol number of our routes and policy rules (`rtm_protocol`, FRA_PROTOCOL).
pub(crate) const ROUTE_PROTOCOL: u8 = 111;

/// The state of a static FDB entry: `NUD_NOARP` for the bridge, and `NUD_REACHABLE` for VXLAN.
const STATIC: u16 = 0x42;

/// Creates a link that is not a veth. `into` is its namespace, if that is not the socket's.
pub(crate) fn new_link(name: &str, link: &Link, into: Option<RawFd>) -> LinkMessage {
    let mut message = base(name, link, into);
    let info = match &link.kind {
        // Disable multicast snooping. Multicast goes to every local port, and the tunnel port's
        // flood flags decide whether it reaches other hosts.
        LinkKind::Bridge => vec![
            LinkInfo::Kind(InfoKind::Bridge),
            LinkInfo::Data(InfoData::Bridge(vec![
                InfoBridge::MulticastSnooping(false),
                // A forward delay would cause a second, redundant notification for each port.
                InfoBridge::ForwardDelay(0),
            ])),
        ],
        LinkKind::Vxlan(vxlan) => vec![
            LinkInfo::Kind(InfoKind::Vxlan),
            LinkInfo::Data(InfoData::Vxlan(vxlan_info(vxlan))),
        ],
        LinkKind::Veth { .. } => vec![LinkInfo::Kind(InfoKind::Veth)],
        LinkKind::Wireguard(_) => vec![LinkInfo::Kind(InfoKind::Wireguard)],
        LinkKind::Shared { parent, sharing } => {
            message.attributes.push(LinkAttribute::Link(parent.index));
            shared_info(*sharing)
        }
        LinkKind::Vlan(vlan) => {
            message.attributes.push(LinkAttribute::Link(vlan.parent.index));
            let data = InfoData::Vlan(vec![InfoVlan::Id(vlan.id)]);
            vec![LinkInfo::Kind(InfoKind::Vlan), LinkInfo::Data(data)]
        }
        LinkKind::Loopback | LinkKind::Tap | LinkKind::Tun => Vec::new(),
        LinkKind::Other(kind) => vec![LinkInfo::Kind(InfoKind::Other(kind.clone()))],
    };
    message.attributes.push(LinkAttribute::LinkInfo(info));
    message
}

fn shared_info(sharing: Sharing) -> Vec<LinkInfo> {
    let macvlan = |mode| {
        let data = InfoData::MacVlan(vec![InfoMacVlan::Mode(mode)]);
        vec![LinkInfo::Kind(InfoKind::MacVlan), LinkInfo::Data(data)]
    };
    let ipvlan = |mode| {
        let data = InfoData::IpVlan(vec![InfoIpVlan::Mode(mode)]);
        vec![LinkInfo::Kind(InfoKind::IpVlan), LinkInfo::Data(data)]
    };
    match sharing {
        // A bridged endpoint uses a veth, which is created as a pair.
        Sharing::Bridged => vec![LinkInfo::Kind(InfoKind::Veth)],
        Sharing::MacvlanBridge => macvlan(MacVlanMode::Bridge),
        Sharing::MacvlanPrivate => macvlan(MacVlanMode::Private),
        Sharing::MacvlanVepa => macvlan(MacVlanMode::Vepa),
        Sharing::MacvlanPassthru => macvlan(MacVlanMode::Passthrough),
        Sharing::IpvlanL2 => ipvlan(IpVlanMode::L2),
        Sharing::IpvlanL3 => ipvlan(IpVlanMode::L3),
        Sharing::IpvlanL3s => ipvlan(IpVlanMode::L3S),
    }
}

/// Creates a link for a container engine, without overlayd's link group.
pub(crate) fn new_engine_link(name: &str, link: &Link) -> LinkMessage {
    let mut message = new_link(name, link, None);
    message.attributes.retain(|attribute| !matches!(attribute, LinkAttribute::Group(_)));
    message
}

/// Sets the link group and the MTU of a TAP or TUN. This is a separate request, because netlink
/// cannot create one.
pub(crate) fn mark_tap(index: u32, name: &str, mtu: Option<u32>) -> LinkMessage {
    let mut message = link_at(index);
    message.attributes.extend(group(name));
    message.attributes.extend(mtu.map(LinkAttribute::Mtu));
    message
}

fn group(name: &str) -> Option<LinkAttribute> {
    (name != HUB_LINK).then_some(LinkAttribute::Group(LINK_GROUP))
}

/// A veth pair: the near end in the socket's namespace, the far end in another.
pub(crate) fn new_pair(
    near: (&str, &Link),
    far: (&str, &Link),
    far_namespace: RawFd,
) -> LinkMessage {
    with_veth_peer(base(near.0, near.1, None), base(far.0, far.1, Some(far_namespace)))
}

/// Creates a veth pair for a container engine. The far end is not in overlayd's link group.
pub(crate) fn new_engine_pair(
    near: (&str, &Link),
    far: (&str, &Link),
    far_namespace: RawFd,
) -> LinkMessage {
    let mut peer = base(far.0, far.1, Some(far_namespace));
    peer.attributes.retain(|attribute| !matches!(attribute, LinkAttribute::Group(_)));
    with_veth_peer(base(near.0, near.1, None), peer)
}

fn with_veth_peer(mut message: LinkMessage, peer: LinkMessage) -> LinkMessage {
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::Kind(InfoKind::Veth),
        LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer))),
    ]));
    message
}

/// A message with the link's name, link group, MAC and MTU. The kernel ignores an alias at
/// creation.
fn base(name: &str, link: &Link, into: Option<RawFd>) -> LinkMessage {
    let mut message = link_named(name);
    message.attributes.extend(group(name));
    message.attributes.extend(link.mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())));
    message.attributes.extend(link.mtu.map(LinkAttribute::Mtu));
    message.attributes.extend(into.map(LinkAttribute::NetNsFd));
    message
}

/// The port is always set, because the kernel's default is 8472.
fn vxlan_info(vxlan: &Vxlan) -> Vec<InfoVxlan> {
    let mut info = vec![
        InfoVxlan::Id(vxlan.vni),
        InfoVxlan::Port(vxlan.port),
        InfoVxlan::Learning(vxlan.learning),
    ];
    info.extend(vxlan.local.map(vxlan_local));
    if vxlan.encrypted {
        // WireGuard authenticates each packet, so no UDP checksum is needed (RFC 6935).
        info.extend([InfoVxlan::UDPZeroCsumTX(true), InfoVxlan::UDPZeroCsumRX(true)]);
    }
    info
}

fn vxlan_local(local: IpAddr) -> InfoVxlan {
    match local {
        IpAddr::V4(a) => InfoVxlan::Local(a),
        IpAddr::V6(a) => InfoVxlan::Local6(a),
    }
}

/// Changes a VXLAN device's source address in place.
pub(crate) fn set_local(index: u32, local: IpAddr) -> LinkMessage {
    let mut message = link_at(index);
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::Kind(InfoKind::Vxlan),
        LinkInfo::Data(InfoData::Vxlan(vec![vxlan_local(local)])),
    ]));
    message
}

/// Applies a link change, except for a VXLAN device's source address and WireGuard settings.
pub(crate) fn set_link(
    index: u32,
    change: &crate::plan::LinkChange,
    master: Option<u32>,
) -> LinkMessage {
    let mut message = link_at(index);
    if let Some(up) = change.up {
        message.header.flags = if up { LinkFlags::Up } else { LinkFlags::empty() };
        message.header.change_mask = LinkFlags::Up;
    }
    let attributes = &mut message.attributes;
    attributes.extend(change.mac.map(|mac| LinkAttribute::Address(mac.0.to_vec())));
    attributes.extend(change.mtu.map(LinkAttribute::Mtu));
    attributes.extend(master.map(LinkAttribute::Controller));
    attributes.extend(change.alias.clone().map(LinkAttribute::IfAlias));
    message
}

/// Renames a link. The link must be down.
pub(crate) fn rename(index: u32, name: &str) -> LinkMessage {
    let mut message = link_at(index);
    message.attributes.push(LinkAttribute::IfName(name.into()));
    message
}

/// Flags of a bridge port.
pub(crate) fn set_port(index: u32, port: Port) -> LinkMessage {
    let mut message = link_at(index);
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::PortKind(InfoPortKind::Bridge),
        LinkInfo::PortData(InfoPortData::BridgePort(vec![
            InfoBridgePort::Learning(port.learning),
            InfoBridgePort::NeighSupress(port.neigh_suppress),
            InfoBridgePort::UnicastFlood(port.unicast_flood),
            InfoBridgePort::MulticastFlood(port.multicast_flood),
            InfoBridgePort::BroadcastFlood(port.broadcast_flood),
            InfoBridgePort::Isolated(port.isolated),
        ])),
    ]));
    message
}

/// A link by its index.
pub(crate) fn link_at(index: u32) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message
}

/// Identifies a link by its name.
pub(super) fn link_named(name: &str) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::IfName(name.into()));
    message
}

/// Selects all links with overlayd's mark.
pub(crate) fn own_links() -> LinkMessage {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::Group(LINK_GROUP));
    message
}

/// Moves the named link to the group for batch deletion. Without a name, the message selects that
/// whole group.
pub(crate) fn leaving(name: Option<&str>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::Group(LEAVING_GROUP));
    message.attributes.extend(name.map(|name| LinkAttribute::IfName(name.into())));
    message
}

/// An address on a link. Duplicate address detection is disabled. It would only cause a delay,
/// because one allocator assigns all addresses.
pub(crate) fn address(index: u32, address: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address.addr());
    message.header.prefix_len = address.prefix_len();
    message.header.index = index;
    message.header.scope = AddressScope::Universe;
    message.attributes.push(AddressAttribute::Local(address.addr()));
    message.attributes.push(AddressAttribute::Address(address.addr()));
    match address {
        IpNet::V4(net) if net.prefix_len() < 31 => {
            message.attributes.push(AddressAttribute::Broadcast(net.broadcast()));
        }
        IpNet::V4(_) => {}
        IpNet::V6(_) => message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad)),
    }
    message
}

/// A route of ours. The table goes into an attribute, because the header has only one byte for it.
pub(crate) fn route(index: u32, key: &RouteKey, hop: &Hop) -> RouteMessage {
    let destination = key.destination;
    let (kind, scope) = match hop.gateway {
        _ if hop.local => (RouteType::Local, RouteScope::Host),
        Some(_) => (RouteType::Unicast, RouteScope::Universe),
        None => (RouteType::Unicast, RouteScope::Link),
    };
    let mut message = RouteMessage::default();
    message.header = RouteHeader {
        address_family: family(destination.addr()),
        destination_prefix_length: destination.prefix_len(),
        protocol: RouteProtocol::from(ROUTE_PROTOCOL),
        scope,
        kind,
        ..RouteHeader::default()
    };
    let attributes = &mut message.attributes;
    if destination.prefix_len() > 0 {
        let destination = RouteAddress::from(destination.network());
        attributes.push(RouteAttribute::Destination(destination));
    }
    attributes.push(RouteAttribute::Table(key.table));
    attributes.push(RouteAttribute::Priority(key.metric));
    attributes.push(RouteAttribute::Oif(index));
    attributes.extend(hop.mtu.map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])));
    attributes.extend(hop.gateway.map(|gateway| match gateway {
        IpAddr::V6(gateway) if destination.addr().is_ipv4() => {
            RouteAttribute::Via(RouteVia::Inet6(gateway))
        }
        gateway => RouteAttribute::Gateway(gateway.into()),
    }));
    message
}

/// A policy rule of ours.
pub(crate) fn rule(rule: &PolicyRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = if rule.ipv6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Priority(rule.priority),
        RuleAttribute::FwMark(rule.mark),
        RuleAttribute::FwMask(rule.mask),
        RuleAttribute::Table(rule.table),
        RuleAttribute::Protocol(RouteProtocol::from(ROUTE_PROTOCOL)),
    ];
    if rule.table == RouteKey::MAIN {
        message.attributes.push(RuleAttribute::SuppressPrefixLen(0));
    }
    message
}

/// An FDB entry. One message with both flags writes the device's table and the bridge's. Without
/// the bridge's entry, neighbour suppression fails and unicast is flooded.
pub(crate) fn fdb(index: u32, mac: MacAddr, entry: &crate::state::FdbEntry) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = index;
    message.header.state = NeighbourState::Other(STATIC);
    message.header.flags = NeighbourFlags::empty();
    if entry.bridge {
        message.header.flags |= NeighbourFlags::Controller;
    }
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
    if let Some(vtep) = entry.vtep {
        message.header.flags |= NeighbourFlags::Own;
        message.attributes.push(NeighbourAttribute::Destination(NeighbourAddress::from(vtep)));
    }
    message
}

/// A flood list entry: the all-zeros MAC, which a VXLAN device uses for unknown destinations.
pub(crate) fn flood(index: u32, vtep: IpAddr) -> NeighbourMessage {
    fdb(index, MacAddr([0; 6]), &crate::state::FdbEntry { vtep: Some(vtep), bridge: false })
}

/// A permanent neighbour; no MAC is needed to remove one.
pub(crate) fn neighbour(index: u32, address: IpAddr, mac: Option<MacAddr>) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(address);
    message.header.ifindex = index;
    message.header.state = NeighbourState::Permanent;
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    let mac = mac.map(|mac| NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
    message.attributes.extend(mac);
    message
}

fn family(address: IpAddr) -> AddressFamily {
    match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}
