//! The keys and values of the maps, as the structs in `bpf/*.h` lay them out.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use overlay::MacAddr;
use overlay::policies::AllowRule;

use crate::desired::{Entry, Key};
use crate::input::Settings;

/// `struct endpoint_key`.
pub(crate) type KeyBytes = [u8; 12];
/// `struct endpoint`, up to its serial number.
pub(crate) type EndpointBytes = [u8; 72];
/// All of `struct endpoint`.
pub(crate) type NumberedBytes = [u8; 80];
/// `struct network`. All zeros mark an unused slot.
pub(crate) type NetworkBytes = [u8; 136];
/// `struct rule`.
pub(crate) type RuleBytes = [u8; 28];
/// `struct flow_key`.
pub(crate) type FlowKeyBytes = [u8; 44];
/// `struct flow`.
pub(crate) type FlowBytes = [u8; 56];
/// `struct backend_key`.
pub(crate) type BackendKeyBytes = [u8; 20];

/// The capacity of the map `rules`.
pub(crate) const MAX_RULES: usize = 131_072;
/// The capacity of the map `provisional`.
pub(crate) const MAX_PROVISIONAL: usize = 4096;
const IS_ROUTER: u32 = 1;
const IS_BRIDGED: u32 = 2;
const IS_RESTRICTED: u32 = 4;
/// In a flow's `acks` and `fins`.
const BOTH_SIDES: u8 = 3;

/// The interface indexes of a network's links; 0 for one that the programs must not use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Links {
    /// The network's end of the handoff link.
    pub(crate) handoff: u32,
    /// The host's end of the handoff link.
    pub(crate) host_handoff: u32,
    /// The VXLAN device.
    pub(crate) tunnel: u32,
    pub(crate) bridge: u32,
    /// The network's end of the uplink.
    pub(crate) uplink: u32,
}

pub(crate) fn key((vni, mac): Key) -> KeyBytes {
    pack(&[&vni.to_ne_bytes(), &mac.0])
}

pub(crate) fn parse_key(bytes: KeyBytes) -> Key {
    let [a, b, c, d, mac @ .., _, _] = bytes;
    (u32::from_ne_bytes([a, b, c, d]), MacAddr(mac))
}

pub(crate) fn network(vni: u32, links: Links, settings: Settings) -> NetworkBytes {
    let Links { handoff, host_handoff, tunnel, bridge, uplink } = links;
    let uplink = if settings.has_outbound { uplink } else { 0 };
    let flags = u32::from(settings.has_mesh);
    let words = [vni, handoff, host_handoff, tunnel, bridge, uplink, settings.mtu, flags];
    // A family without a gateway gets a mask of zeros, so none of its addresses is external.
    let addressing = [0, 1].map(|family| {
        let gateway = settings.gateways[family];
        let uplink = settings.uplink[family];
        [
            gateway.map(|net| net.network()),
            gateway.map(|net| net.netmask()),
            uplink.map(|net| net.addr()),
        ]
        .map(|address| address.map(mapped).unwrap_or_default())
    });
    pack(&[
        words.map(u32::to_ne_bytes).as_flattened(),
        &settings.udp_port.to_ne_bytes(),
        &settings.router,
        addressing.as_flattened().as_flattened(),
    ])
}

/// Encodes an endpoint. `port` is 0 for a remote one. Only the first address of each family uses
/// the fast path.
pub(crate) fn endpoint(entry: Entry<'_>, port: u32, slot: u16, group: u32) -> EndpointBytes {
    let (addresses, host, mut flags) = match entry {
        Entry::Local(_, local, is_restricted) => {
            let flags = if is_restricted { IS_RESTRICTED } else { 0 };
            (local.addresses.iter().map(|a| a.addr()).collect(), None, flags)
        }
        Entry::Remote(remote, peer) => (remote.addresses.clone(), Some((remote.vtep, peer)), 0),
        Entry::Router(vtep, peer) => (Vec::new(), Some((vtep, peer)), IS_ROUTER),
    };
    if host.is_some_and(|(_, peer)| peer.is_bridged) {
        flags |= IS_BRIDGED;
    }
    let (device, outer) =
        host.map(|(vtep, peer)| (peer.device, [vtep, peer.source].map(mapped))).unwrap_or_default();
    let mut ipv4 = [0; 4];
    let mut ipv6 = [0; 16];
    for address in addresses.iter().rev() {
        match address {
            IpAddr::V4(address) => ipv4 = address.octets(),
            IpAddr::V6(address) => ipv6 = address.octets(),
        }
    }
    let words = [port, device, slot.into(), group, flags].map(u32::to_ne_bytes);
    pack(&[words.as_flattened(), &ipv4, &ipv6, outer.as_flattened()])
}

pub(crate) fn is_local(endpoint: &EndpointBytes) -> bool {
    !endpoint.starts_with(&[0; 4])
}

pub(crate) fn is_router(endpoint: &EndpointBytes) -> bool {
    u32::from_ne_bytes(field(endpoint, 16)) & IS_ROUTER != 0
}

pub(crate) fn numbered(endpoint: EndpointBytes, serial: u32) -> NumberedBytes {
    pack(&[&endpoint, &serial.to_ne_bytes()])
}

pub(crate) fn serial(endpoint: &NumberedBytes) -> u32 {
    u32::from_ne_bytes(field(endpoint, size_of::<EndpointBytes>()))
}

pub(crate) fn unnumbered(endpoint: NumberedBytes) -> EndpointBytes {
    field(&endpoint, 0)
}

pub(crate) fn rule(vni: u32, rule: AllowRule) -> RuleBytes {
    let (group, client, port) = match rule {
        AllowRule::Host(group, client) => (group, mapped(client), None),
        AllowRule::Port(group, client, port) => (group, mapped(client), Some(port)),
        AllowRule::AnySource(group, port) => (group, [0; 16], Some(port)),
        // No packet has this source, so the ordinary path decides.
        AllowRule::Mesh(group, port) => (group, [0xff; 16], Some(port)),
    };
    let (protocol, port) =
        port.map_or((0, 0), |(protocol, port)| (u16::from(protocol.number()), port));
    pack(&[
        &vni.to_ne_bytes(),
        &group.to_ne_bytes(),
        &client,
        &port.to_be_bytes(),
        &protocol.to_ne_bytes(),
    ])
}

/// The range of all rules of one network.
pub(crate) fn rules_of(vni: u32) -> RangeInclusive<RuleBytes> {
    pack(&[&vni.to_ne_bytes()])..=pack(&[&vni.to_ne_bytes(), &[0xff; 24]])
}

/// The key of a flow with these two sides.
pub(crate) fn flow_key(vni: u32, protocol: u8, sides: [SocketAddr; 2]) -> FlowKeyBytes {
    pack(&[
        &vni.to_ne_bytes(),
        sides.map(|side| mapped(side.ip())).as_flattened(),
        sides.map(|side| side.port().to_be_bytes()).as_flattened(),
        &u32::from(protocol).to_ne_bytes(),
    ])
}

/// The traffic of published ports that has skipped the routers' counters, for one backend port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackendTraffic {
    /// The backend's address and its own port.
    pub backend: SocketAddr,
    /// The IP protocol's number.
    pub protocol: u8,
    /// Bytes from clients.
    pub sent_bytes: u64,
    /// Bytes from the backend.
    pub received_bytes: u64,
}

impl BackendTraffic {
    pub(crate) fn parse(key: BackendKeyBytes, [received_bytes, sent_bytes]: [u64; 2]) -> Self {
        let address = Ipv6Addr::from(field::<16>(&key, 0)).to_canonical();
        let backend = SocketAddr::new(address, u16::from_be_bytes(field(&key, 16)));
        Self { backend, protocol: key[18], sent_bytes, received_bytes }
    }
}

/// A TCP connection in the flow cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Connection {
    pub(crate) key: FlowKeyBytes,
    pub(crate) vni: u32,
    /// The client and the server.
    pub(crate) ends: [SocketAddr; 2],
    pub(crate) is_untracked: bool,
    /// For a provisional connection: both ends have sent an ACK, and at most one a FIN.
    pub(crate) is_established: bool,
    pub(crate) serials: [u32; 2],
    pub(crate) data_tick: u32,
}

impl Connection {
    /// `None` for a UDP flow.
    pub(crate) fn parse(key: FlowKeyBytes, flow: FlowBytes) -> Option<Self> {
        let [_, untracked, client @ (0 | 1), fins, ..] = flow else { return None };
        let end = |side: usize| {
            let address = Ipv6Addr::from(field::<16>(&key, 4 + 16 * side)).to_canonical();
            SocketAddr::new(address, u16::from_be_bytes(field(&key, 36 + 2 * side)))
        };
        (i32::from_ne_bytes(field(&key, 40)) == libc::IPPROTO_TCP).then(|| Self {
            key,
            vni: u32::from_ne_bytes(field(&key, 0)),
            ends: [client, 1 - client].map(usize::from).map(end),
            is_untracked: untracked != 0,
            is_established: field(&flow, 34) == [BOTH_SIDES] && fins != BOTH_SIDES,
            serials: [8, 12].map(|offset| u32::from_ne_bytes(field(&flow, offset))),
            data_tick: u32::from_ne_bytes(field(&flow, 16)),
        })
    }
}

/// Clears `is_untracked`.
pub(crate) fn tracked(mut flow: FlowBytes) -> FlowBytes {
    flow[1] = 0;
    flow
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    std::array::from_fn(|n| bytes[offset + n])
}

fn mapped(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

/// Concatenates fields, and pads them with zeros.
fn pack<const N: usize>(fields: &[&[u8]]) -> [u8; N] {
    let mut bytes = [0; N];
    let fields = fields.concat();
    bytes[..fields.len()].copy_from_slice(&fields);
    bytes
}
