//! The keys and values of the maps, as the structs in `bpf/fastpath.c` lay them out.

use std::net::IpAddr;

use overlay::MacAddr;

use crate::desired::{Entry, Key, Settings};

/// `struct endpoint_key`.
pub(crate) type KeyBytes = [u8; 12];
/// `struct endpoint`.
pub(crate) type EndpointBytes = [u8; 64];
/// `struct network`. All zeros mark an unused slot.
pub(crate) type NetworkBytes = [u8; 20];

/// The interface indexes of a network's links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Links {
    /// The network's end of the handoff link.
    pub(crate) handoff: u32,
    /// The host's end of the handoff link.
    pub(crate) host_handoff: u32,
    /// The VXLAN device.
    pub(crate) tunnel: u32,
}

pub(crate) fn key((vni, mac): Key) -> KeyBytes {
    pack(&[&vni.to_ne_bytes(), &mac.0])
}

pub(crate) fn parse_key(bytes: KeyBytes) -> Key {
    let [a, b, c, d, mac @ .., _, _] = bytes;
    (u32::from_ne_bytes([a, b, c, d]), MacAddr(mac))
}

pub(crate) fn network(vni: u32, links: Links, settings: Settings) -> NetworkBytes {
    let words = [vni, links.handoff, links.tunnel, settings.mtu].map(u32::to_ne_bytes);
    pack(&[words.as_flattened(), &settings.udp_port.to_ne_bytes()])
}

/// Encodes an endpoint. `port` is 0 for a remote one. Only the first address of each family uses
/// the fast path.
pub(crate) fn endpoint(entry: Entry<'_>, port: u32, links: Links, slot: u16) -> EndpointBytes {
    let (device, addresses, outer) = match entry {
        Entry::Local(_, local) => {
            (links.host_handoff, local.addresses.iter().map(|a| a.addr()).collect(), [[0; 16]; 2])
        }
        Entry::Remote(remote, peer) => {
            (peer.device, remote.addresses.clone(), [remote.vtep, peer.source].map(mapped))
        }
    };
    let (mut ipv4, mut ipv6) = ([0; 4], [0; 16]);
    for address in addresses.iter().rev() {
        match address {
            IpAddr::V4(address) => ipv4 = address.octets(),
            IpAddr::V6(address) => ipv6 = address.octets(),
        }
    }
    let words = [port, device, slot.into()].map(u32::to_ne_bytes);
    pack(&[words.as_flattened(), &ipv4, &ipv6, outer.as_flattened()])
}

pub(crate) fn is_local(endpoint: &EndpointBytes) -> bool {
    !endpoint.starts_with(&[0; 4])
}

fn mapped(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

/// Concatenates fields, and pads them with zeros.
fn pack<const N: usize>(fields: &[&[u8]]) -> [u8; N] {
    let (mut bytes, fields) = ([0; N], fields.concat());
    bytes[..fields.len()].copy_from_slice(&fields);
    bytes
}
