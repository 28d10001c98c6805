//! The underlay: addresses, latency, loss and partitions.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// A host's position in the order of joining.
pub(crate) type HostId = usize;

/// The underlay. It draws loss and delay for each packet independently, so packets are also
/// reordered.
pub(crate) struct Network {
    /// The share of packets that are lost.
    pub(crate) loss: f64,
    pub(crate) partitions: Vec<Partition>,
    rng: StdRng,
}

/// A group of hosts whose packets reach no host outside it.
pub(crate) struct Partition {
    pub(crate) hosts: BTreeSet<HostId>,
    /// Whether packets from outside still arrive.
    pub(crate) is_one_way: bool,
}

impl Network {
    pub(crate) fn new(loss: f64, rng: StdRng) -> Self {
        Self { loss, partitions: Vec::new(), rng }
    }

    /// Whether a partition drops packets in this direction.
    pub(crate) fn is_cut(&self, from: HostId, to: HostId) -> bool {
        self.partitions.iter().any(|partition| {
            match (partition.hosts.contains(&from), partition.hosts.contains(&to)) {
                (true, false) => true,
                (false, true) => !partition.is_one_way,
                _ => false,
            }
        })
    }

    /// How many of these packets are lost.
    pub(crate) fn lost(&mut self, from: HostId, to: HostId, packets: u32) -> u32 {
        if self.is_cut(from, to) {
            return packets;
        }
        (0..packets).map(|_| u32::from(self.rng.random_bool(self.loss))).sum()
    }

    /// The delay of one packet; `None` if it is lost.
    pub(crate) fn send(&mut self, from: HostId, to: HostId) -> Option<Duration> {
        (self.lost(from, to, 1) == 0).then(|| self.latency())
    }

    /// A one-way delay of 1 to 10 ms.
    pub(crate) fn latency(&mut self) -> Duration {
        Duration::from_micros(self.rng.random_range(1_000..=10_000))
    }
}

/// A host's gossip address. No socket is ever opened.
pub(crate) fn address_of(host: HostId) -> SocketAddr {
    (Ipv4Addr::from_bits(FIRST_ADDRESS + host as u32), 7947).into()
}

/// The inverse of [`address_of`].
pub(crate) fn host_at(address: SocketAddr) -> HostId {
    let IpAddr::V4(ip) = address.ip() else { panic!("no simulated host has address {address}") };
    (ip.to_bits() - FIRST_ADDRESS) as HostId
}

/// The mean round-trip time.
pub(crate) const RTT: Duration = Duration::from_millis(11);
/// The Ethernet, IPv4 and UDP headers of a packet, in bytes.
pub(crate) const HEADERS: usize = 42;
/// The first host's address, in the range reserved for benchmarks (RFC 2544).
const FIRST_ADDRESS: u32 = Ipv4Addr::new(198, 18, 0, 1).to_bits();
