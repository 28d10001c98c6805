//! Two hosts with an MTU of 1,500 bytes, and a router between them whose routes have a smaller one.

use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use wireguard::Engine;

use super::{Hosts, PORT, stream};

#[derive(Clone, Copy)]
enum Underlay {
    V4,
    V6,
    /// IPv4 peers on a socket that is bound to `[::]`.
    DualStack,
}

impl Underlay {
    /// Address `host` in the subnet of host `n`.
    fn address(self, n: usize, host: u8) -> IpAddr {
        match self {
            Self::V4 | Self::DualStack => [198, 18, n as u8, host].into(),
            Self::V6 => [0x2001, 0xdb8, n as u16, 0, 0, 0, 0, host.into()].into(),
        }
    }

    fn prefix_len(self) -> u8 {
        if matches!(self, Self::V6) { 64 } else { 24 }
    }

    /// The MTU of the TAPs that makes the longest datagram 1,500 bytes long.
    fn inner_mtu(self) -> usize {
        if matches!(self, Self::V6) { 1_350 } else { 1_370 }
    }
}

struct RoutedHosts {
    engines: Vec<Engine>,
    hosts: Hosts,
    underlay: Underlay,
}

/// The index of the router's namespace.
const ROUTER: usize = 2;

impl RoutedHosts {
    fn new(underlay: Underlay) -> Self {
        let hosts = Hosts::unconnected(3);
        let mut lab = Self { engines: Vec::new(), hosts, underlay };
        for n in [0, 1, ROUTER] {
            lab.sysctl(n, "ipv6/conf/default/accept_dad", "0");
        }
        lab.sysctl(ROUTER, "ipv4/ip_forward", "1");
        lab.sysctl(ROUTER, "ipv6/conf/all/forwarding", "1");
        for n in [0, 1] {
            let (host, len) = (lab.hosts.0.full_name(&n.to_string()), underlay.prefix_len());
            lab.hosts.ip(ROUTER, &format!("link add to{n} type veth peer name wire netns {host}"));
            let [own, gateway] = [1, 2].map(|host| underlay.address(n, host));
            lab.hosts.ip(ROUTER, &format!("link set to{n} up"));
            lab.hosts.ip(ROUTER, &format!("addr add {gateway}/{len} dev to{n}"));
            lab.hosts.ip(n, "link set wire up");
            lab.hosts.ip(n, &format!("addr add {own}/{len} dev wire"));
            lab.hosts.ip(n, &format!("route add default via {gateway}"));
        }
        lab.engines = [0, 1].map(|n| lab.engine(n)).into();
        assert!(lab.hosts.pings());
        lab
    }

    fn engine(&self, n: usize) -> Engine {
        let tap = self.hosts.tap(n);
        self.hosts.ip(n, &format!("link set tap mtu {}", self.underlay.inner_mtu()));
        let any = if matches!(self.underlay, Underlay::V4) { "0.0.0.0" } else { "::" };
        let socket = self.hosts.inside(n, move || UdpSocket::bind((any, PORT)));
        let socket = socket.unwrap();
        // The socket of the second host is inherited, and still has quinn-udp's options.
        if n == 1 {
            quinn_udp::UdpSocketState::new((&socket).into()).unwrap();
        }
        Hosts::engine_on(n, tap, socket, SocketAddr::new(self.underlay.address(1 - n, 1), PORT))
    }

    fn sysctl(&self, n: usize, key: &'static str, value: &'static str) {
        let write = move || fs::write(format!("/proc/sys/net/{key}"), value);
        self.hosts.inside(n, write).unwrap();
    }

    /// Sets the MTU of the router's routes to both hosts.
    fn set_path_mtu(&self, mtu: u16) {
        for n in [0, 1] {
            let host = self.underlay.address(n, 1);
            self.hosts.ip(ROUTER, &format!("route replace {host} dev to{n} mtu lock {mtu}"));
        }
    }

    /// Checks TCP, and packets in both directions: the longest with DF set, and the longest that IP
    /// allows.
    fn assert_every_size_passes(&self) {
        let mtu = self.underlay.inner_mtu();
        for (to, headers) in [("10.0.0.2", 28), ("fd00:1::2", 48)] {
            for (pmtudisc, len) in [("do", mtu - headers), ("dont", 65_000)] {
                // With a deadline, ping repeats the request. On IPv6, the packet that discovers the
                // path MTU is lost.
                let args = format!("-c 1 -i 0.05 -w 60 -M {pmtudisc} -s {len} {to}");
                assert!(self.hosts.ping(&args), "no reply to ping {args}");
            }
            stream(&self.hosts, &SocketAddr::new(to.parse().unwrap(), 7).to_string(), 1 << 20);
        }
        for engine in &self.engines {
            assert_eq!(engine.status().unwrap().drops.refused, 0);
        }
    }

    /// Checks that the first host uses GSO. A veth counts a batch as one packet.
    fn assert_sends_batches(&self) {
        let sent = || {
            let read = || fs::read_to_string("/proc/thread-self/net/dev").unwrap();
            let links = self.hosts.inside(0, read);
            let (_, counters) = links.split_once("wire:").unwrap();
            counters.split_whitespace().nth(9).unwrap().parse::<usize>().unwrap()
        };
        let (before, bytes) = (sent(), 4 << 20);
        stream(&self.hosts, "10.0.0.2:7", bytes);
        let packets = sent() - before;
        assert!(packets < bytes / 3_000, "{packets} packets for {bytes} bytes");
    }
}

#[test]
#[ignore = "needs root"]
fn every_size_passes_a_shrinking_ipv4_path_that_drops_icmp() {
    for underlay in [Underlay::V4, Underlay::DualStack] {
        let lab = RoutedHosts::new(underlay);
        lab.hosts.ip(ROUTER, "rule add iif lo ipproto icmp blackhole");
        for mtu in [1_500, 1_492, 1_280] {
            lab.set_path_mtu(mtu);
            lab.assert_every_size_passes();
        }
    }
}

#[test]
#[ignore = "needs root"]
fn every_size_passes_a_shrinking_ipv6_path_and_gso_resumes() {
    let lab = RoutedHosts::new(Underlay::V6);
    for mtu in [1_500, 1_492, 1_280] {
        lab.set_path_mtu(mtu);
        lab.assert_every_size_passes();
    }
    lab.set_path_mtu(1_500);
    // Flush the learned path MTU, which would take 10 minutes to expire.
    lab.hosts.ip(0, "-6 route flush cache");
    lab.assert_sends_batches();
}

/// The kernel also applies a path MTU that another socket has learned, or that a route or the
/// interface has.
#[test]
#[ignore = "needs root"]
fn every_size_passes_a_local_ipv4_bottleneck_and_gso_resumes() {
    let lab = RoutedHosts::new(Underlay::V4);
    lab.hosts.ip(0, "link set wire mtu 1400");
    lab.hosts.ip(ROUTER, "link set to0 mtu 1400");
    lab.assert_every_size_passes();
    lab.hosts.ip(0, "link set wire mtu 1500");
    lab.hosts.ip(ROUTER, "link set to0 mtu 1500");
    lab.assert_sends_batches();
}
