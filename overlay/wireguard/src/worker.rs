//! The engine's event loop. It reads, encrypts or decrypts, and writes on one thread, with no queue
//! in between.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::{Duration, Instant};

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::{Packet, TunnResult};
use boringtun::x25519::PublicKey;
use quinn_udp::RecvMeta;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use rustix::net::sockopt;
use tracing::info;

use crate::coalesce::Coalescer;
use crate::command::{Command, Drops, Id, LocalConfig, Mac, Status};
use crate::device::Device;
use crate::envelope::{self, Envelope};
use crate::frame::IP;
use crate::identity::Identity;
use crate::offload::{self, Offload};
use crate::outbox::Outbox;
use crate::peer::{Decrypted, is_data};
use crate::peers::Peers;
use crate::polling::{POLL_TIME, Polling};
use crate::segment::Frames;
use crate::socket::Socket;

pub(crate) struct Worker {
    identity: Identity,
    socket: Socket,
    commands: Receiver<Command>,
    wake: Arc<OwnedFd>,
    epoll: OwnedFd,
    peers: Peers,
    networks: HashMap<u32, Network>,
    device: Option<Device>,
    drops: Drops,
    out: Outbox,
    /// A frame read from a TAP, with its offload header.
    frame: Vec<u8>,
    /// A packet to encrypt.
    packet: Vec<u8>,
    inbox: Vec<Vec<u8>>,
    /// Decrypted packets, back to back.
    opened: Vec<u8>,
    /// The frames in `opened` that are being coalesced.
    joined: Coalescer,
    joined_to: Option<u32>,
}

struct Network {
    tap: File,
    /// For each remote MAC: its tunnel index, and its node's address inside the tunnel.
    remote_macs: HashMap<Mac, (usize, Ipv6Addr)>,
    /// The distinct tunnels that get multicast and broadcast.
    flooded: Vec<(usize, Ipv6Addr)>,
    /// The configured node of each MAC. It is kept because peers may be added later.
    wanted: HashMap<Mac, Id>,
    /// The nodes that get multicast and broadcast by another path.
    unflooded: HashSet<Id>,
}

impl Network {
    fn find(&mut self, places: &HashMap<Id, (usize, Ipv6Addr)>) {
        let found = |(mac, id): (&Mac, &Id)| Some((*mac, *places.get(id)?));
        self.remote_macs = self.wanted.iter().filter_map(found).collect();
        let nodes = self.wanted.values().filter(|id| !self.unflooded.contains(*id));
        let flooded: BTreeSet<_> = nodes.filter_map(|id| places.get(id)).copied().collect();
        self.flooded = flooded.into_iter().collect();
    }
}

impl Worker {
    pub(crate) fn new(
        own: LocalConfig,
        socket: UdpSocket,
        commands: Receiver<Command>,
        wake: Arc<OwnedFd>,
    ) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        // Exceeding the system's buffer limit needs privileges. Without them, fall back to that
        // limit.
        if sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BYTES).is_err() {
            sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BYTES)?;
        }
        if sockopt::set_socket_send_buffer_size_force(&socket, SOCKET_BYTES).is_err() {
            sockopt::set_socket_send_buffer_size(&socket, SOCKET_BYTES)?;
        }
        let socket = Socket::new(socket)?;
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let readable = epoll::EventFlags::IN;
        epoll::add(&epoll, &socket.udp, epoll::EventData::new_u64(SOCKET), readable)?;
        epoll::add(&epoll, &wake, epoll::EventData::new_u64(WAKE), readable)?;
        Ok(Self {
            identity: Identity::new(own),
            socket,
            commands,
            wake,
            epoll,
            peers: Peers::default(),
            networks: HashMap::new(),
            device: None,
            drops: Drops::default(),
            out: Outbox::new(),
            frame: vec![0; offload::LEN + ROOM],
            packet: vec![0; envelope::LEN + ROOM],
            inbox: vec![vec![0; ROOM]; BUFFERS],
            opened: vec![0; (BUFFERS + 1) * ROOM],
            joined: Coalescer::default(),
            joined_to: None,
        })
    }

    /// Runs until it receives a stop command.
    ///
    /// # Errors
    /// An epoll call fails.
    pub(crate) fn run(&mut self) -> io::Result<()> {
        let mut events: Vec<epoll::Event> = Vec::with_capacity(64);
        let mut next = Instant::now();
        let mut polling = Polling::new(next);
        loop {
            events.clear();
            let idle_since = Instant::now();
            if polling.is_due(idle_since) {
                while events.is_empty() && idle_since.elapsed() < POLL_TIME {
                    // The program that will reply may be waiting for this core.
                    thread::yield_now();
                    self.wait(&mut events, Duration::ZERO)?;
                }
                polling.record_poll(idle_since, Instant::now());
            }
            if events.is_empty() {
                self.wait(&mut events, next.saturating_duration_since(Instant::now()))?;
            }
            let waited = idle_since.elapsed();
            let (mut sent, mut received) = (0, 0);
            for event in &events {
                let source = event.data.u64();
                match source {
                    SOCKET => received += self.receive(),
                    DEVICE => sent += self.send_packets(),
                    WAKE => {
                        if !self.run_commands()? {
                            return Ok(());
                        }
                    }
                    vni => sent += self.send(u32::try_from(vni).unwrap_or(0)),
                }
            }
            polling.record_pass(waited, sent, received);
            if next <= Instant::now() {
                self.identity.limiter.reset_count();
                self.peers.tick(&mut self.out, &self.socket);
                next = Instant::now() + TICK;
            }
        }
    }

    /// Appends the ready events, and waits at most `timeout` for the first.
    fn wait(&self, events: &mut Vec<epoll::Event>, timeout: Duration) -> io::Result<()> {
        let timeout = Timespec::try_from(timeout).ok();
        match epoll::wait(&self.epoll, spare_capacity(events), timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Executes the queued commands, and returns whether to keep running.
    fn run_commands(&mut self) -> io::Result<bool> {
        let _ = rustix::io::read(&self.wake, &mut [0; 8]);
        while let Ok(command) = self.commands.try_recv() {
            match command {
                Command::Own(own) => {
                    self.identity = Identity::new(own);
                    self.peers.renew(&self.identity, &mut self.out, &self.socket);
                    self.find();
                }
                Command::Peers(peers) => {
                    self.peers.set(&self.identity, peers, &mut self.out, &self.socket);
                    self.find();
                }
                Command::Network { vni, tap } => {
                    let source = epoll::EventData::new_u64(vni.into());
                    epoll::add(&self.epoll, &tap, source, epoll::EventFlags::IN)?;
                    let network = Network {
                        tap,
                        remote_macs: HashMap::new(),
                        flooded: Vec::new(),
                        wanted: HashMap::new(),
                        unflooded: HashSet::new(),
                    };
                    self.networks.insert(vni, network);
                }
                Command::Device { tun, gateway } => {
                    self.close_device();
                    let source = epoll::EventData::new_u64(DEVICE);
                    epoll::add(&self.epoll, &tun, source, epoll::EventFlags::IN)?;
                    self.device = Some(Device::new(tun, gateway));
                    self.find();
                }
                Command::RemoteMacs { vni, remote_macs, unflooded } => {
                    if let Some(network) = self.networks.get_mut(&vni) {
                        network.wanted = remote_macs;
                        network.unflooded = unflooded;
                        network.find(&self.peers.places());
                    }
                }
                Command::Remove { vni } => self.remove(vni),
                Command::Status(reply) => _ = reply.send(self.status()),
                Command::Stop => return Ok(false),
            }
        }
        Ok(true)
    }

    fn remove(&mut self, vni: u32) {
        if let Some(network) = self.networks.remove(&vni) {
            // Deregister the TAP explicitly, because closing leaves it in the epoll set if another
            // descriptor refers to it.
            let _ = epoll::delete(&self.epoll, &network.tap);
        }
    }

    fn close_device(&mut self) {
        if let Some(device) = self.device.take() {
            let _ = epoll::delete(&self.epoll, &device.tun);
        }
    }

    fn find(&mut self) {
        let places = self.peers.places();
        if let Some(device) = &mut self.device {
            device.route(&places);
        }
        for network in self.networks.values_mut() {
            network.find(&places);
        }
    }

    fn status(&self) -> Status {
        let refused = self.drops.refused + self.out.refused;
        let networks = self.networks.keys().copied().collect();
        let has_device = self.device.is_some();
        let drops = Drops { refused, ..self.drops };
        Status { tunnels: self.peers.status(), networks, has_device, drops }
    }

    /// Encrypts and sends frames from a network's TAP. The number per call is limited, for
    /// fairness. Returns the number of datagrams.
    fn send(&mut self, vni: u32) -> usize {
        let mut sent = 0;
        for _ in 0..FRAMES {
            let Some(network) = self.networks.get_mut(&vni) else { break };
            let len = match network.tap.read(&mut self.frame) {
                Ok(len) => len,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    // The device was removed, and polling would report this error forever.
                    info!(vni, %error, "the TAP device of an encrypted network was removed");
                    self.remove(vni);
                    break;
                }
            };
            let Some((header, frame)) = self.frame[..len].split_first_chunk() else { break };
            let frames = || Frames::new(Offload::read(header)?, frame);
            let one;
            let to = match frame.first_chunk::<6>() {
                Some([first, ..]) if first & 1 == 1 => {
                    // The bridge floods its router's own requests even on a network without
                    // multicast. Remote sandboxes would learn that router's MAC for their gateway.
                    if resolves_addresses(frame) { &[] } else { network.flooded.as_slice() }
                }
                to => {
                    one = to.and_then(|to| network.remote_macs.get(to)).copied();
                    self.drops.unknown += u64::from(one.is_none() && !is_tunnel_probe(frame));
                    one.as_slice()
                }
            };
            for (number, to) in to {
                let Some(mut frames) = frames() else {
                    self.drops.malformed += 1;
                    break;
                };
                let Some(known) = self.peers.known_mut(self.peers.carrying(*number)) else {
                    self.drops.unknown += 1;
                    continue;
                };
                let LocalConfig { address: from, port, .. } = self.identity.own;
                let envelope = Envelope { from, to: *to, port, vni };
                while let Some(len) = frames.write_next(&mut self.packet[envelope::LEN..]) {
                    self.packet[..envelope::LEN].copy_from_slice(&envelope.write(len));
                    let packet = &self.packet[..envelope::LEN + len];
                    known.seal(packet, &mut self.out, &self.socket);
                    sent += 1;
                }
            }
        }
        self.out.flush(&self.socket);
        sent
    }

    /// Encrypts and sends a limited number of packets from the TUN device, and returns that number.
    fn send_packets(&mut self) -> usize {
        let mut sent = 0;
        for _ in 0..PACKETS {
            let Some(device) = &mut self.device else { break };
            let packet = match device.tun.read(&mut self.packet) {
                Ok(len) => &self.packet[..len],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    info!(%error, "the TUN device was removed");
                    self.close_device();
                    break;
                }
            };
            let tunnel = device.tunnel_for(packet).map(|number| self.peers.carrying(number));
            match tunnel.and_then(|number| self.peers.known_mut(number)) {
                Some(known) => known.seal(packet, &mut self.out, &self.socket),
                None => self.drops.unknown += 1,
            }
            sent += 1;
        }
        self.out.flush(&self.socket);
        sent
    }

    /// Receives and decrypts pending datagrams, up to the capacity of the receive buffers. Returns
    /// the number of authentic data packets, so that a non-member cannot make the thread poll.
    fn receive(&mut self) -> usize {
        let mut metas = [RecvMeta::default(); BUFFERS];
        let mut buffers = self.inbox.iter_mut().map(|buffer| IoSliceMut::new(buffer));
        let mut buffers: [IoSliceMut<'_>; BUFFERS] =
            std::array::from_fn(|_| buffers.next().expect("as many"));
        let socket = &self.socket;
        let Ok(count) = socket.state.recv((&socket.udp).into(), &mut buffers, &mut metas) else {
            return 0;
        };
        let inbox = std::mem::take(&mut self.inbox);
        let mut used = 0;
        let mut received = 0;
        for (buffer, meta) in inbox.iter().zip(&metas[..count]) {
            for datagram in buffer[..meta.len].chunks(meta.stride.max(1)) {
                let opened = self.open(meta.addr, datagram, used);
                used += opened;
                received += usize::from(opened > 0);
            }
        }
        self.inbox = inbox;
        self.write();
        self.out.flush(&self.socket);
        received
    }

    /// Decrypts a datagram into the buffer at offset `at`, and returns the number of bytes used.
    fn open(&mut self, from: SocketAddr, datagram: &[u8], at: usize) -> usize {
        let (index, is_handshake) = self.peer_of(from, datagram);
        let known = index.and_then(|index| self.peers.known_mut(index));
        let opened = known.map_or(Decrypted::Refused, |known| {
            let to = &mut self.opened[at..];
            known.open(from, datagram, to, &mut self.out, &self.socket)
        });
        match (opened, index) {
            (Decrypted::Packet(len), Some(index)) => {
                self.take(index, at..at + len);
                len
            }
            (Decrypted::Nothing, _) => 0,
            _ => {
                // Handshakes fail in normal operation: they cross, or arrive before this host has
                // configured their sender.
                self.drops.unsealed += u64::from(!is_handshake);
                0
            }
        }
    }

    /// The index of the tunnel that a datagram belongs to, and whether it is a handshake message
    /// from a sender that knows this host's public key.
    fn peer_of(&mut self, from: SocketAddr, datagram: &[u8]) -> (Option<usize>, bool) {
        let index = |at: usize| {
            let bytes: [u8; 4] = datagram.get(at..at + 4)?.try_into().ok()?;
            usize::try_from(u32::from_le_bytes(bytes) >> 8).ok()
        };
        if is_data(datagram) {
            return (index(4), false);
        }
        let mut cookie = [0; COOKIE];
        let identity = &self.identity;
        match identity.limiter.verify_packet(Some(from.ip()), datagram, &mut cookie) {
            Ok(Packet::HandshakeInit(begun)) => {
                let secret = &identity.own.secret;
                let half = parse_handshake_anon(secret, &identity.public, &begun).ok();
                let key = half.map(|half| PublicKey::from(half.peer_static_public));
                let known = self.peers.current().find(|(_, known)| Some(known.peer.key) == key);
                (known.map(|(index, _)| index), key.is_some())
            }
            Ok(Packet::HandshakeResponse(_)) => (index(8), true),
            Ok(Packet::PacketCookieReply(_) | Packet::PacketData(_)) => (index(4), false),
            Err(TunnResult::WriteToNetwork(cookie)) => {
                self.out.send_now(&self.socket, from, cookie);
                (None, false)
            }
            Err(_) => (None, false),
        }
    }

    /// Accepts a decrypted packet if its source belongs to that peer: its MAC, or with a TUN device,
    /// its IP address.
    fn take(&mut self, peer: usize, packet: Range<usize>) {
        if let Some(device) = &mut self.device {
            let packet = &self.opened[packet];
            if device.accepts(&self.peers, peer, packet) {
                self.drops.refused += u64::from(device.tun.write(packet).is_err());
            } else {
                self.drops.foreign += 1;
            }
            return;
        }
        let frame = packet.start + envelope::LEN..packet.end;
        let vni = Envelope::read(&self.opened[packet]).and_then(|envelope| {
            let own = &self.identity.own;
            let is_valid = envelope.to == own.address && envelope.port == own.port;
            let source_mac = self.opened[frame.clone()].get(6..12)?;
            let source_mac: &Mac = source_mac.try_into().ok()?;
            let network = self.networks.get(&envelope.vni).filter(|_| is_valid)?;
            let (behind, at) = *network.remote_macs.get(source_mac)?;
            (envelope.from == at && self.peers.is_of(behind, peer)).then_some(envelope.vni)
        });
        let Some(vni) = vni else {
            self.drops.foreign += u64::from(!self.opened.get(frame).is_some_and(is_tunnel_probe));
            return;
        };
        if self.joined_to == Some(vni) && self.joined.add(&self.opened, frame.clone()) {
            return;
        }
        self.write();
        self.joined.begin(&self.opened, frame);
        self.joined_to = Some(vni);
    }

    /// Writes the coalesced frame to its TAP.
    fn write(&mut self) {
        let Some(vni) = self.joined_to.take() else { return };
        let Some(network) = self.networks.get_mut(&vni) else { return };
        let header = self.joined.finish(&mut self.opened).write();
        let parts = self.joined.parts.iter().map(|part| IoSlice::new(&self.opened[part.clone()]));
        let parts: Vec<_> = std::iter::once(IoSlice::new(&header)).chain(parts).collect();
        self.drops.refused += u64::from(network.tap.write_vectored(&parts).is_err());
    }
}

/// Whether a frame is IPv6 from a link-local address. A host that joins a network sends such
/// probes until both sides know the MACs, so dropping one is normal.
fn is_tunnel_probe(frame: &[u8]) -> bool {
    matches!(frame.get(12..24), Some([0x86, 0xdd, .., 0xfe, 0x80]))
}

/// Whether a frame is ARP, or an IPv6 neighbour solicitation or advertisement.
fn resolves_addresses(frame: &[u8]) -> bool {
    const ARP: &[u8] = &[0x08, 0x06];
    const IPV6: &[u8] = &[0x86, 0xdd];
    const ICMPV6: u8 = 58;
    const SOLICITATION: u8 = 135;
    const ADVERTISEMENT: u8 = 136;
    let next_header = frame.get(IP + 6);
    let icmp_type = frame.get(IP + 40);
    match frame.get(12..IP) {
        Some(ARP) => true,
        Some(IPV6) => {
            next_header == Some(&ICMPV6)
                && matches!(icmp_type, Some(&SOLICITATION | &ADVERTISEMENT))
        }
        _ => false,
    }
}

/// epoll tokens that cannot collide with a VNI.
const SOCKET: u64 = u64::MAX;
const WAKE: u64 = u64::MAX - 1;
const DEVICE: u64 = u64::MAX - 2;
/// How often the tunnels' timers run.
const TICK: Duration = Duration::from_millis(250);
/// The most frames read from one TAP per event.
const FRAMES: usize = 16;
/// The most packets read from the TUN device per event.
const PACKETS: usize = 64;
/// The number of receive buffers. Each holds one datagram or one GRO batch.
const BUFFERS: usize = 8;
/// The size of the longest packet or datagram, with some headroom.
const ROOM: usize = 66_000;
/// The socket buffer size, which absorbs bursts while the thread is busy.
const SOCKET_BYTES: usize = 4 << 20;
/// Bytes of a cookie reply.
const COOKIE: usize = 64;
