//! Sends frames into one host's network, and reads what comes out.
//!
//! The test plays the local endpoints through packet sockets, and the other hosts through the
//! network's TAP.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Instant;

use overlay::kernel::packet_socket::PacketSocket;
use overlay::kernel::tap::{self, Mode};
use overlay::{NetnsKey, TUNNEL};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use crate::common::{APP, Host, TIMEOUT, sh};
use crate::packets::{Packet, RST, octets};

pub(crate) const LOCALS: [u8; 3] = [2, 3, 4];
pub(crate) const REMOTES: [u8; 2] = [7, 8];
/// Two more local endpoints. A datagram between them shows that all earlier frames have been handled.
const MARKERS: [u8; 2] = [5, 6];
/// Every payload consists of this byte.
pub(crate) const FILLER: u8 = 0xee;
/// The length of `struct virtio_net_hdr`.
const TAP_HEADER_LEN: usize = 10;

pub(crate) fn address(endpoint: u8, is_ipv6: bool) -> IpAddr {
    if is_ipv6 {
        [0xfd00, 0, 0, 1, 0, 0, 0, endpoint.into()].into()
    } else {
        [10, 128, 1, endpoint].into()
    }
}

/// Where a frame enters or leaves the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wire {
    Local(u8),
    Tunnel,
}

impl Wire {
    pub(crate) fn for_endpoint(endpoint: u8) -> Self {
        if LOCALS.contains(&endpoint) { Self::Local(endpoint) } else { Self::Tunnel }
    }
}

/// What a packet has caused.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// For each wire that has received a part of it, the bytes of its payload.
    pub(crate) delivered: BTreeMap<Wire, usize>,
    /// Whether its source has got a reset or an ICMP error.
    pub(crate) is_rejected: bool,
}

pub(crate) struct Wires {
    /// With the index of the sandbox's interface.
    sockets: BTreeMap<u8, (PacketSocket, i32)>,
    tunnel: File,
}

/// Gives a host its endpoints. Frames above a page's size are not linear in the kernel.
pub(crate) fn add_endpoints(host: &mut Host) {
    for endpoint in LOCALS.into_iter().chain(MARKERS) {
        host.attach(APP, &format!("s{endpoint}"), endpoint);
    }
    for endpoint in REMOTES {
        host.know(APP, endpoint);
    }
    host.network(APP).encrypted = true;
    host.network(APP).mtu = 9000;
}

impl Wires {
    /// Also binds the calling thread to its CPU, whose queue keeps the frames in order.
    pub(crate) fn open(host: &Host) -> Self {
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu());
        sched_setaffinity(None, &cpus).expect("a CPU");
        let network = host.netns(&NetnsKey::Network(APP));
        sh(&network, "sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratemask=254");
        let tunnel = network.run(|| tap::open(TUNNEL, Mode::Tap)).flatten().expect("the TAP");
        // The bridge notices the carrier after up to a second.
        sh(
            &network,
            "timeout 60 sh -c 'until bridge link show dev vx0 | grep -q forwarding; do sleep .05; done'",
        );
        let open = |endpoint| {
            let sandbox = host.sandbox(&format!("s{endpoint}"));
            let silence =
                "table inet ovt { chain c { type filter hook prerouting priority -500; drop; }; }";
            let index =
                sh(&sandbox, &format!("nft '{silence}'; ip -o link show eth0 | cut -d: -f1"));
            let accept_all = [(0x06, 0, 0, u32::MAX)];
            let socket = sandbox.run(|| PacketSocket::open(&accept_all)).flatten();
            (endpoint, (socket.expect("a packet socket"), index.trim().parse().expect("an index")))
        };
        Self { sockets: LOCALS.into_iter().chain(MARKERS).map(open).collect(), tunnel }
    }

    /// Sends the frames of one packet between these addresses.
    pub(crate) fn send(&self, wire: Wire, addresses: [IpAddr; 2], frames: &[Vec<u8>]) -> Outcome {
        for frame in frames {
            self.write(wire, frame);
        }
        self.wait_for_marker();
        let mut outcome = Outcome::default();
        for wire in LOCALS.map(Wire::Local).into_iter().chain([Wire::Tunnel]) {
            while let Some(frame) = self.read(wire) {
                let Some((found, payload)) = split(&frame, addresses[0].is_ipv6()) else {
                    continue;
                };
                let [source, destination] = addresses.map(octets);
                if found == [&source, &destination] {
                    *outcome.delivered.entry(wire).or_default() += filler_len(&frame);
                } else if found[1] == source {
                    outcome.is_rejected |= is_rejection(payload);
                }
            }
        }
        outcome
    }

    fn wait_for_marker(&self) {
        let ends = MARKERS.map(|endpoint| SocketAddr::new(address(endpoint, false), 9));
        let marker = Packet::udp(ends, b"marker").frame();
        self.write(Wire::Local(MARKERS[0]), &marker);
        let deadline = Instant::now() + TIMEOUT;
        while self.read(Wire::Local(MARKERS[1])).as_ref() != Some(&marker) {
            assert!(Instant::now() < deadline, "the marker is lost");
        }
    }

    fn write(&self, wire: Wire, frame: &[u8]) {
        let Wire::Local(endpoint) = wire else {
            let written = (&self.tunnel).write(&[&[0; TAP_HEADER_LEN], frame].concat());
            assert_eq!(written.expect("written"), TAP_HEADER_LEN + frame.len());
            return;
        };
        let (socket, index) = &self.sockets[&endpoint];
        let device = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: 0,
            sll_ifindex: *index,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        #[expect(unsafe_code, reason = "no dependency has a safe constructor for `sockaddr_ll`")]
        // SAFETY: the descriptor is open, and both buffers are valid for their lengths.
        let sent = unsafe {
            libc::sendto(
                socket.as_fd().as_raw_fd(),
                frame.as_ptr().cast(),
                frame.len(),
                0,
                (&raw const device).cast(),
                size_of_val(&device) as libc::socklen_t,
            )
        };
        assert_eq!(sent, frame.len() as isize, "{}", std::io::Error::last_os_error());
    }

    /// The next frame that has arrived on a wire.
    fn read(&self, wire: Wire) -> Option<Vec<u8>> {
        let mut buffer = [0; 10_000];
        let Wire::Local(endpoint) = wire else {
            let len = (&self.tunnel).read(&mut buffer).ok()?;
            return Some(buffer[TAP_HEADER_LEN..len].into());
        };
        loop {
            let frame = self.sockets[&endpoint].0.receive(&mut buffer).expect("readable")?;
            if !frame.outbound {
                return Some(buffer[..frame.length].into());
            }
        }
    }
}

/// The length of the payload at the end. It counts whole words, because a checksum can end in that byte.
pub(crate) fn filler_len(bytes: &[u8]) -> usize {
    4 * bytes.rchunks(4).take_while(|word| *word == [FILLER; 4]).count()
}

/// A protocol's number, and the bytes after an IP header without options.
type Payload<'a> = (u8, &'a [u8]);

/// The addresses and the payload of a frame of one IP version.
fn split(frame: &[u8], is_ipv6: bool) -> Option<([&[u8]; 2], Payload<'_>)> {
    let ip = &frame[14..];
    match (&frame[12..14], is_ipv6) {
        ([0x08, 0x00], false) => Some(([&ip[12..16], &ip[16..20]], (ip[9], &ip[20..]))),
        ([0x86, 0xdd], true) => Some(([&ip[8..24], &ip[24..40]], (ip[6], &ip[40..]))),
        _ => None,
    }
}

/// Whether this is a reset, or the error "administratively prohibited".
fn is_rejection(payload: Payload<'_>) -> bool {
    match payload {
        (6, segment) => segment[13] & RST != 0,
        (1, message) => message[..2] == [3, 13],
        (58, message) => message[..2] == [1, 1],
        _ => false,
    }
}
