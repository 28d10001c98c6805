//! A TUN device whose IP packets pass through the tunnels, as with the kernel's WireGuard device.

use std::collections::HashMap;
use std::fs::File;
use std::net::{Ipv4Addr, Ipv6Addr};

use crate::command::Id;
use crate::peers::Peers;

/// The device, and the tunnel of each address.
pub(crate) struct Device {
    pub(crate) tun: File,
    /// The peer that has all addresses that no other peer has.
    gateway: Id,
    gateway_tunnel: Option<usize>,
    tunnels: HashMap<Ipv6Addr, usize>,
}

impl Device {
    pub(crate) fn new(tun: File, gateway: Id) -> Self {
        Self { tun, gateway, gateway_tunnel: None, tunnels: HashMap::new() }
    }

    /// Updates the routes from each peer's tunnel and address.
    pub(crate) fn route(&mut self, places: &HashMap<Id, (usize, Ipv6Addr)>) {
        self.gateway_tunnel = places.get(&self.gateway).map(|(tunnel, _)| *tunnel);
        self.tunnels = places.values().map(|(tunnel, address)| (*address, *tunnel)).collect();
    }

    /// The tunnel that carries a packet to its destination.
    pub(crate) fn tunnel_for(&self, packet: &[u8]) -> Option<usize> {
        let [_, destination] = addresses(packet)?;
        self.tunnel_of(destination)
    }

    /// Whether the source of a packet belongs to the peer of `tunnel`.
    pub(crate) fn accepts(&self, peers: &Peers, tunnel: usize, packet: &[u8]) -> bool {
        let owner = addresses(packet).and_then(|[source, _]| self.tunnel_of(source));
        owner.is_some_and(|owner| peers.is_of(owner, tunnel))
    }

    fn tunnel_of(&self, address: Ipv6Addr) -> Option<usize> {
        self.tunnels.get(&address).copied().or(self.gateway_tunnel)
    }
}

/// The source and destination of an IP packet. IPv4 addresses are mapped to IPv6.
fn addresses(packet: &[u8]) -> Option<[Ipv6Addr; 2]> {
    let v4 = |at: usize| Some(Ipv4Addr::from(*packet.get(at..)?.first_chunk()?).to_ipv6_mapped());
    let v6 = |at: usize| Some(Ipv6Addr::from(*packet.get(at..)?.first_chunk::<16>()?));
    match packet.first()? >> 4 {
        4 => Some([v4(12)?, v4(16)?]),
        6 => Some([v6(8)?, v6(24)?]),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(gateway: u8) -> Device {
        let place =
            |n: u8| ([n; 16], (usize::from(n), Ipv4Addr::new(10, 0, 0, n).to_ipv6_mapped()));
        let mut device = Device::new(File::open("/dev/null").expect("it exists"), [gateway; 16]);
        device.route(&[place(1), place(2)].into());
        device
    }

    fn packet(source: u8, destination: u8) -> Vec<u8> {
        [&[0x45; 12][..], &[10, 0, 0, source], &[10, 0, 0, destination]].concat()
    }

    #[test]
    fn only_the_gateway_has_more_than_its_own_address() {
        let (hub, member, peers) = (device(9), device(1), Peers::default());
        assert_eq!([2, 3].map(|to| hub.tunnel_for(&packet(9, to))), [Some(2), None]);
        assert_eq!(member.tunnel_for(&packet(9, 3)), Some(1));
        assert_eq!(
            [1, 2, 3].map(|from| hub.accepts(&peers, 1, &packet(from, 9))),
            [true, false, false]
        );
        assert!(member.accepts(&peers, 1, &packet(3, 9)));
        assert!(!member.accepts(&peers, 1, &packet(3, 9)[..19]));
    }
}
