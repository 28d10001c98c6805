//! Finds the direction in which a tunnel loses packets. Both hosts send datagrams at the same time,
//! and report which ones they received.
//!
//! VXLAN is tested between the test sandboxes. WireGuard passes nothing in either direction without
//! a handshake, so its port is tested on the underlay. WireGuard owns that port, so a raw socket
//! receives the datagrams, after the input firewall.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use api::error::Failure;
use api::types::LinkQuality;
use futures_util::future::join_all;
use gossip::{NetworkId, NodeId};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{interval, timeout};

use super::runner::{DISCARD_PORT, TestSandbox, sandbox_address, socket_failure};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;

/// Runs [`one_way`] on another node.
pub(crate) const ONE_WAY: Call<(NetworkId, Vec<NodeId>), Exchange> = Call::new("one_way");

/// One host's part of the result.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Exchange {
    /// The peers that the host sent datagrams to. Peers without a known address are omitted.
    sent: BTreeSet<NodeId>,
    /// The peers whose datagrams arrived.
    received: BTreeSet<NodeId>,
    /// Those of them whose datagrams arrived with gaps.
    #[serde(default)]
    lossy: BTreeSet<NodeId>,
}

/// How many datagrams arrive in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    Nothing,
    Part,
    All,
}

/// Whether packets arrive from each host at each of its peers. A direction is omitted if either
/// host could not take part.
pub(super) async fn test(
    joined: &Joined,
    network: NetworkId,
    peers: BTreeMap<NodeId, Vec<NodeId>>,
) -> BTreeMap<(NodeId, NodeId), Arrival> {
    let asked = peers.into_iter().map(|(host, peers)| async move {
        let exchange = if host == joined.id {
            one_way(joined, network, &peers).await
        } else {
            ONE_WAY.ask(joined, host, &(network, peers)).await
        };
        Some((host, exchange.ok()?))
    });
    let exchanges: BTreeMap<_, _> = join_all(asked).await.into_iter().flatten().collect();
    let mut arrivals = BTreeMap::new();
    for (from, sender) in &exchanges {
        for (to, receiver) in exchanges.iter().filter(|(to, _)| sender.sent.contains(to)) {
            let arrival = match (receiver.received.contains(from), receiver.lossy.contains(from)) {
                (false, _) => Arrival::Nothing,
                (true, true) => Arrival::Part,
                (true, false) => Arrival::All,
            };
            arrivals.insert((*from, *to), arrival);
        }
    }
    arrivals
}

/// Sends datagrams to `peers` for [`DURATION`], and receives theirs.
///
/// # Errors
/// This host has no test sandbox on the network, or cannot open the sockets.
pub(crate) async fn one_way(
    joined: &Joined,
    network: NetworkId,
    peers: &[NodeId],
) -> Result<Exchange, Failure> {
    let sandbox = TestSandbox::open(joined, network)?;
    let state = joined.state();
    let members = joined.members();
    let is_encrypted = state.networks.get(&network).is_some_and(|network| network.body.encrypted);
    let address = |peer: &NodeId| {
        if is_encrypted {
            // A peer behind NAT has no address.
            Some((members.0.get(peer)?.address?, state.genesis.wireguard_port).into())
        } else {
            sandbox_address(&state, network, *peer)
        }
    };
    let targets: BTreeMap<NodeId, SocketAddr> =
        peers.iter().filter_map(|peer| Some((*peer, address(peer)?))).collect();
    let sockets =
        if is_encrypted { underlay_sockets(joined) } else { sandbox.enter(sandbox_sockets).await };
    let (sender, receiver) = sockets.map_err(socket_failure)?;
    let sender = register(sender).map_err(socket_failure)?;
    let receiver = register(receiver).map_err(socket_failure)?;

    let payload = |host: NodeId| [&MAGIC[..], format!("{network} {host}").as_bytes()].concat();
    // The byte after the first `MAGIC` is the sequence number.
    let mut own = [&MAGIC[..], &[0], &payload(joined.id)].concat();
    let expected: Vec<_> = peers.iter().map(|peer| (*peer, payload(*peer))).collect();
    let mut received = BTreeMap::<NodeId, BTreeSet<u8>>::new();
    let exchange = async {
        let mut ticks = interval(INTERVAL);
        let mut packet = [0; 512];
        loop {
            tokio::select! {
                // cancel-safe: a timer
                _ = ticks.tick() => {
                    own[MAGIC.len()] = own[MAGIC.len()].saturating_add(1);
                    for target in targets.values() {
                        // An error, such as a drop in the output chain, is a lost datagram like
                        // any other.
                        let _ = sender.send_to(&own, *target).await;
                    }
                }
                // cancel-safe: an unread datagram stays in its socket
                len = receiver.recv(&mut packet) => {
                    // A raw socket also returns the headers.
                    let packet = &packet[..len.unwrap_or(0)];
                    for (peer, payload) in &expected {
                        let Some(prefix) = packet.strip_suffix(&payload[..]) else { continue };
                        let numbered =
                            prefix.split_last().filter(|(_, head)| head.ends_with(&MAGIC));
                        received.entry(*peer).or_default().extend(numbered.map(|(n, _)| *n));
                    }
                }
            }
        }
    };
    let _: Result<(), _> = timeout(DURATION, exchange).await;
    let lossy =
        received.iter().filter(|(_, numbers)| is_lossy(numbers)).map(|(peer, _)| *peer).collect();
    Ok(Exchange {
        sent: targets.into_keys().collect(),
        received: received.into_keys().collect(),
        lossy,
    })
}

/// Whether too many sequence numbers are missing between the first that arrived and the last.
fn is_lossy(arrived: &BTreeSet<u8>) -> bool {
    let ends = arrived.first().zip(arrived.last());
    let sent = ends.map_or(0, |(first, last)| u32::from(last - first) + 1);
    LinkQuality { sent, lost: sent - arrived.len() as u32, rtt_us: 0 }.is_lossy()
}

/// The sockets to send from and to receive on.
type Sockets = (std::net::UdpSocket, std::net::UdpSocket);

fn sandbox_sockets() -> io::Result<Sockets> {
    let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, DISCARD_PORT))?;
    Ok((socket.try_clone()?, socket))
}

fn underlay_sockets(joined: &Joined) -> io::Result<Sockets> {
    // Classic BPF (linux/filter.h). Without the filter, the host's other UDP traffic would overflow
    // the socket's buffer.
    const LOAD_IPV4_HEADER_LENGTH: u16 = 0xb1; // BPF_LDX | BPF_B | BPF_MSH
    const LOAD_CONSTANT_INDEX: u16 = 0x01; // BPF_LDX | BPF_IMM
    const LOAD_WORD_AT_INDEX: u16 = 0x40; // BPF_LD | BPF_W | BPF_IND
    const JUMP_IF_EQUAL: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
    const RETURN: u16 = 0x06; // BPF_RET | BPF_K
    const UDP_HEADER: u32 = 8;

    let own = joined.underlay.address;
    // An IPv6 raw socket does not see the IP header.
    let (domain, any, skip_ip_header): (_, IpAddr, _) = match own {
        IpAddr::V4(_) => (Domain::IPV4, Ipv4Addr::UNSPECIFIED.into(), LOAD_IPV4_HEADER_LENGTH),
        IpAddr::V6(_) => (Domain::IPV6, Ipv6Addr::UNSPECIFIED.into(), LOAD_CONSTANT_INDEX),
    };
    let receiver = Socket::new(domain, Type::RAW, Some(Protocol::UDP))?;
    receiver.attach_filter(&[
        SockFilter::new(skip_ip_header, 0, 0, 0),
        SockFilter::new(LOAD_WORD_AT_INDEX, 0, 0, UDP_HEADER),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, u32::from_be_bytes(MAGIC)),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ])?;
    let source = if joined.underlay.for_tunnels(&joined.state()).by_route { any } else { own };
    Ok((std::net::UdpSocket::bind((source, 0))?, receiver.into()))
}

fn register(socket: std::net::UdpSocket) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// The start of each datagram. It is not a WireGuard message type, so WireGuard discards the
/// datagram.
const MAGIC: [u8; 4] = *b"ovlt";
const INTERVAL: Duration = Duration::from_millis(40);
/// How long each host sends and listens. It is long enough for the hosts' periods to overlap.
const DURATION: Duration = Duration::from_secs(2);
