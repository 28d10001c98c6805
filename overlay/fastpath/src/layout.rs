//! Converts between the agent's types and the keys and values of the maps.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use fastpath_core::flow::{BOTH_SIDES, Flow, FlowKey};
use fastpath_core::tables::{
    Addressing, BackendBytes, BackendKey, Endpoint, EndpointKey, Flag, Network, Rule,
};
use fastpath_core::wire::{Address, Be16, End, Mac, TCP};
use overlay::MacAddr;
use overlay::policies::AllowRule;

use crate::desired::{Entry, Key};
use crate::input::Settings;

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

pub(crate) fn key((vni, mac): Key) -> EndpointKey {
    EndpointKey::new(vni, Mac::new(mac.0))
}

pub(crate) fn parse_key(key: EndpointKey) -> Key {
    (key.vni, MacAddr(key.mac.octets()))
}

pub(crate) fn network(vni: u32, links: Links, settings: Settings) -> Network {
    let Links { handoff, host_handoff, tunnel, bridge, uplink } = links;
    let [ipv4, ipv6] = [0, 1].map(|family| {
        let gateway = settings.gateways[family];
        Addressing {
            subnet: gateway.map(|net| net.network().into()).unwrap_or_default(),
            mask: gateway.map(|net| net.netmask().into()).unwrap_or_default(),
            uplink: settings.uplink[family].map(|net| net.addr().into()).unwrap_or_default(),
        }
    });
    Network {
        vni,
        handoff,
        host_handoff,
        tunnel,
        bridge,
        uplink: if settings.has_outbound { uplink } else { 0 },
        mtu: settings.mtu,
        has_mesh: Flag::new(settings.has_mesh),
        padding: [0; _],
        udp_port: Be16::new(settings.udp_port),
        router: Mac::new(settings.router),
        ipv4,
        ipv6,
    }
}

/// An endpoint without its serial number. `port` is 0 for a remote one. Only the first address of
/// each family uses the fast path.
pub(crate) fn endpoint(entry: Entry<'_>, port: u32, slot: u16, group: u32) -> Endpoint {
    let mut endpoint = Endpoint { port, slot: slot.into(), group, ..Endpoint::default() };
    let (addresses, host) = match entry {
        Entry::Local(_, local, is_restricted) => {
            endpoint.is_restricted = Flag::new(is_restricted);
            (local.addresses.iter().map(|net| net.addr()).collect(), None)
        }
        Entry::Remote(remote, peer) => (remote.addresses.clone(), Some((remote.vtep, peer))),
        Entry::Router(vtep, peer) => {
            endpoint.is_router = Flag::new(true);
            (Vec::new(), Some((vtep, peer)))
        }
    };
    if let Some((vtep, peer)) = host {
        endpoint.device = peer.device;
        endpoint.is_bridged = Flag::new(peer.is_bridged);
        endpoint.vtep = vtep.into();
        endpoint.source = peer.source.into();
    }
    for &address in addresses.iter().rev() {
        match address {
            IpAddr::V4(_) => endpoint.ipv4 = Address::from(address).ipv4(),
            IpAddr::V6(_) => endpoint.ipv6 = address.into(),
        }
    }
    endpoint
}

pub(crate) fn rule(vni: u32, rule: AllowRule) -> Rule {
    let (group, client, port) = match rule {
        AllowRule::Host(group, client) => (group, client.into(), None),
        AllowRule::Port(group, client, port) => (group, client.into(), Some(port)),
        AllowRule::AnySource(group, port) => (group, Address::UNSPECIFIED, Some(port)),
        AllowRule::Mesh(group, port) => (group, Rule::MESH, Some(port)),
    };
    let (protocol, port) =
        port.map_or((0, 0), |(protocol, port)| (u16::from(protocol.number()), port));
    Rule { vni, group, client, port: Be16::new(port), protocol }
}

/// The range of all rules of one network.
pub(crate) fn rules_of(vni: u32) -> Range<Rule> {
    Rule { vni, ..Rule::default() }..Rule { vni: vni + 1, ..Rule::default() }
}

/// The key of a flow with these two sides.
pub(crate) fn flow_key(vni: u32, protocol: u8, sides: [SocketAddr; 2]) -> FlowKey {
    FlowKey {
        vni,
        addresses: sides.map(|side| side.ip().into()),
        ports: sides.map(|side| Be16::new(side.port())),
        protocol: protocol.into(),
    }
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
    pub(crate) fn parse(key: BackendKey, bytes: BackendBytes) -> Self {
        Self {
            backend: SocketAddr::new(key.address.into(), key.port.get()),
            protocol: key.protocol,
            sent_bytes: bytes[End::Destination as usize],
            received_bytes: bytes[End::Source as usize],
        }
    }
}

/// A TCP connection in the flow cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Connection {
    pub(crate) key: FlowKey,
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
    pub(crate) fn parse(key: FlowKey, flow: Flow) -> Option<Self> {
        let client = usize::from(flow.is_client_side_1.get());
        let end = |side: usize| SocketAddr::new(key.addresses[side].into(), key.ports[side].get());
        (key.protocol == u32::from(TCP)).then(|| Self {
            key,
            ends: [client, 1 - client].map(end),
            is_untracked: flow.is_untracked.get(),
            is_established: flow.acks == BOTH_SIDES && flow.fins != BOTH_SIDES,
            serials: flow.serials,
            data_tick: flow.data_tick,
        })
    }
}
