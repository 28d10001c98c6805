//! Two engines in connected namespaces: frames written to one TAP arrive intact at the other, and
//! only ciphertext crosses the link.
#![allow(clippy::unwrap_used, missing_docs)]

use std::collections::HashMap;
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use integration::Namespaces;
use overlay::kernel::tap;
use socket2::{Domain, Protocol, Socket, Type};
use wireguard::{Engine, Id, LocalConfig, Mac, Peer, PublicKey, StaticSecret};

mod path_mtu;

/// Network namespaces, deleted on drop. The first two are hosts, each with an address on the wire
/// and a TAP.
struct Hosts(Namespaces);

impl Hosts {
    /// Creates `count` empty namespaces.
    fn unconnected(count: usize) -> Self {
        let namespaces = Namespaces::new().unwrap();
        for n in 0..count {
            namespaces.add(&n.to_string()).expect("needs root");
        }
        Self(namespaces)
    }

    /// Creates two hosts on one link.
    fn new() -> Self {
        let hosts = Self::unconnected(2);
        let peer = hosts.0.full_name("1");
        hosts.ip(0, &format!("link add wire type veth peer name wire netns {peer}"));
        for n in [0, 1] {
            hosts.ip(n, &format!("addr add 192.0.2.{}/24 dev wire", n + 1));
            hosts.ip(n, "link set wire up");
        }
        hosts
    }

    /// Runs `work` in namespace `n`.
    fn inside<T: Send>(&self, n: usize, work: impl FnOnce() -> T + Send) -> T {
        self.0.get(&n.to_string()).within(|| Ok(work())).unwrap()
    }

    fn ip(&self, n: usize, args: &str) {
        self.0.get(&n.to_string()).ip(&args.split(' ').collect::<Vec<_>>()).unwrap();
    }

    /// Whether `ping` succeeds on the first host.
    fn ping(&self, args: &str) -> bool {
        self.0.get("0").command("ping").args(args.split(' ')).output().unwrap().status.success()
    }

    /// Starts an engine on each host, with one network between them.
    fn engines(&self) -> [Engine; 2] {
        [0, 1].map(|n| self.engine(n, self.tap(n)))
    }

    /// Creates and configures the TAP of host `n`.
    fn tap(&self, n: usize) -> File {
        let made = || {
            tap::make("tap", tap::Mode::Tap).unwrap();
            // Retry, because a child process of a parallel test can hold the TAP's first descriptor
            // until that process calls exec.
            let deadline = Instant::now() + TIMEOUT;
            loop {
                match tap::open("tap", tap::Mode::Tap) {
                    Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                        assert!(Instant::now() < deadline, "the TAP stays busy");
                        thread::sleep(Duration::from_millis(5));
                    }
                    opened => return opened.unwrap(),
                }
            }
        };
        let tap = self.inside(n, made);
        let mac = format!("02:00:00:00:00:0{n}");
        self.ip(n, &format!("link set tap address {mac} mtu 1370"));
        for address in [format!("10.0.0.{}/24", n + 1), format!("fd00:1::{}/64", n + 1)] {
            self.ip(n, &format!("addr add {address} dev tap nodad"));
        }
        self.ip(n, "link set tap up");
        for address in [format!("10.0.0.{}", 2 - n), format!("fd00:1::{}", 2 - n)] {
            let mac = format!("02:00:00:00:00:0{}", 1 - n);
            self.ip(n, &format!("neigh replace {address} lladdr {mac} dev tap"));
        }
        tap
    }

    fn engine(&self, n: usize, tap: File) -> Engine {
        let socket = self.inside(n, || UdpSocket::bind(("0.0.0.0", PORT)).unwrap());
        Self::engine_on(n, tap, socket, at(2 - n as u8))
    }

    /// Starts the engine of host `n` on `socket`, with the other host at `peer`.
    fn engine_on(n: usize, tap: File, socket: UdpSocket, peer: SocketAddr) -> Engine {
        let secret = |n: usize| StaticSecret::from([n as u8 + 1; 32]);
        let own = LocalConfig { secret: secret(n), address: inner(n), port: 7950 };
        let engine = Engine::start(own, socket).unwrap();
        let other = 1 - n;
        let key = PublicKey::from(&secret(other));
        let endpoints = vec![peer];
        engine.set_peers(vec![Peer {
            id: OTHER,
            key,
            address: inner(other),
            endpoints,
            last_endpoint: None,
        }]);
        engine.add_network(VNI, tap);
        engine.set_remote_macs(VNI, HashMap::from([(mac_of(other), OTHER)]), [].into());
        engine
    }

    /// Whether the first host gets a ping reply from the second.
    fn pings(&self) -> bool {
        // A lost handshake is retried after 5 s, at the peer's next address if it has several.
        self.ping("-c 1 -W 60 10.0.0.2")
    }
}

fn inner(n: usize) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, n as u16 + 1)
}

fn at(host: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, host], PORT))
}

fn mac_of(n: usize) -> Mac {
    [2, 0, 0, 0, 0, n as u8]
}

const VNI: u32 = 4_096;
const PORT: u16 = 7_949;
/// The ID that each engine uses for its peer.
const OTHER: Id = [7; 16];
/// The period of the stream's byte pattern. It is prime, so that frames have different payloads.
const PERIOD: usize = 65_521;
/// The deadline for a reply, a condition or progress on a stream.
const TIMEOUT: Duration = Duration::from_secs(60);

fn pattern() -> Vec<u8> {
    (0..PERIOD).map(|n| ((n * 31) >> 3) as u8).collect()
}

/// Captures the underlay's traffic, and fails if it contains plaintext from the stream.
struct Wire {
    stop: Arc<AtomicBool>,
    reader: thread::JoinHandle<usize>,
}

impl Wire {
    fn open() -> Self {
        let all = Protocol::from(i32::from(3u16.to_be())); // ETH_P_ALL, packet(7)
        let socket = Socket::new(Domain::PACKET, Type::from(libc::SOCK_RAW), Some(all)).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let marker: [u8; 16] = pattern()[500..516].try_into().unwrap();
        let reader = thread::spawn(move || {
            let (mut buffer, mut seen) = (vec![0; 70_000], 0);
            while !stopped.load(Ordering::SeqCst) {
                let Ok(len) = (&socket).read(&mut buffer) else { continue };
                let frame = &buffer[..len];
                // The capture includes the TAP's plaintext. Only packets to the WireGuard port
                // crossed the underlay.
                if frame.get(36..38) == Some(&PORT.to_be_bytes()) {
                    assert!(!frame.windows(16).any(|part| part == marker), "in clear");
                    seen += 1;
                }
            }
            seen
        });
        Self { stop, reader }
    }

    fn seen(self) -> usize {
        self.stop.store(true, Ordering::SeqCst);
        self.reader.join().unwrap()
    }
}

/// Sends `bytes` bytes over TCP, and checks each of them.
fn stream(hosts: &Hosts, to: &str, bytes: usize) {
    let pattern = pattern();
    let expected = pattern.clone();
    let address: SocketAddr = to.parse().unwrap();
    let listener = hosts.inside(1, move || TcpListener::bind(address).unwrap());
    let reader = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (mut buffer, mut at) = (vec![0; 1 << 18], 0);
        loop {
            let len = stream.read(&mut buffer).expect("the stream makes progress");
            if len == 0 {
                return at;
            }
            let mut rest = &buffer[..len];
            while !rest.is_empty() {
                let from = at % PERIOD;
                let part = rest.len().min(PERIOD - from);
                assert_eq!(rest[..part], expected[from..from + part], "at {at}");
                (at, rest) = (at + part, &rest[part..]);
            }
        }
    });
    hosts.inside(0, move || {
        let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        let mut left = bytes;
        while left > 0 {
            let part = left.min(PERIOD);
            stream.write_all(&pattern[..part]).unwrap();
            left -= part;
        }
    });
    assert_eq!(reader.join().unwrap(), bytes);
}

#[test]
#[ignore = "needs root"]
fn streams_and_datagrams_arrive_whole_in_both_versions_of_ip() {
    let hosts = Hosts::new();
    let engines = hosts.engines();
    let wire = hosts.inside(1, Wire::open);
    for to in ["10.0.0.2:7", "[fd00:1::2]:7"] {
        stream(&hosts, to, 64 << 20);
    }
    let receive = || {
        let socket = UdpSocket::bind("10.0.0.2:8").unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    };
    let receiver = hosts.inside(1, receive);
    let lengths = [0, 1, 1_300, 1_342, 1_343, 9_000];
    let send = move || {
        let socket = UdpSocket::bind("10.0.0.1:0").unwrap();
        for length in lengths {
            socket.send_to(&vec![length as u8; length], "10.0.0.2:8").unwrap();
        }
    };
    hosts.inside(0, send);
    let mut buffer = [0; 10_000];
    for length in lengths {
        let len = receiver.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..len], vec![length as u8; length]);
    }
    assert!(wire.seen() > 0, "nothing was captured");
    for engine in engines {
        let status = engine.status().unwrap();
        assert!(status.tunnels.values().all(|tunnel| tunnel.handshake.is_some()));
        assert_eq!((status.drops.unsealed, status.drops.malformed), (0, 0));
    }
}

#[test]
#[ignore = "needs root"]
fn unauthenticated_and_spoofed_frames_are_dropped() {
    let hosts = Hosts::new();
    let [_first, second] = hosts.engines();
    assert!(hosts.pings());
    let before = second.status().unwrap().drops;

    // Unauthenticated datagrams of every message type, with valid and invalid lengths.
    let send = || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        for length in [1, 4, 31, 32, 92, 148, 1_000] {
            for kind in 0..=5 {
                let mut datagram = vec![0; length];
                datagram.iter_mut().take(1).for_each(|byte| *byte = kind);
                socket.send_to(&datagram, ("192.0.2.2", PORT)).unwrap();
            }
        }
    };
    hosts.inside(0, send);
    // Datagrams are processed in order, so the reply shows that all were counted.
    assert!(hosts.pings());
    let drops = second.status().unwrap().drops;
    assert_eq!((drops.unsealed - before.unsealed, drops.foreign), (7 * 6, 0));

    // With no MAC assigned to the peer, all of its frames count as spoofed.
    second.set_remote_macs(VNI, HashMap::new(), [].into());
    assert!(!hosts.ping("-c 1 -W 1 10.0.0.2"));
    assert!(second.status().unwrap().drops.foreign > 0);
}

#[test]
#[ignore = "needs root"]
fn tunnel_recovers_after_roaming_and_restart() {
    let hosts = Hosts::new();
    let taps = [0, 1].map(|n| hosts.tap(n));
    let [first, second] = [0, 1].map(|n| hosts.engine(n, taps[n].try_clone().unwrap()));
    assert!(hosts.pings());

    hosts.ip(0, "addr del 192.0.2.1/24 dev wire");
    hosts.ip(0, "addr add 192.0.2.9/24 dev wire");
    assert!(hosts.pings());
    let tunnel = second.status().unwrap().tunnels.into_values().next().unwrap();
    assert_eq!(tunnel.endpoint, Some(SocketAddr::from(([192, 0, 2, 9], PORT))));

    // The restarted engine loses its session keys, while its peer still encrypts with them.
    drop(second);
    hosts.ip(0, "addr add 192.0.2.1/24 dev wire");
    let _second = hosts.engine(1, taps[1].try_clone().unwrap());
    // A request that precedes the new handshake is lost. With a deadline, ping sends further ones.
    assert!(hosts.ping("-c 1 -w 60 10.0.0.2"));

    hosts.ip(0, "link del tap");
    let deadline = Instant::now() + TIMEOUT;
    while !first.status().unwrap().networks.is_empty() {
        assert!(Instant::now() < deadline, "the engine did not detect the removed TAP");
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
#[ignore = "needs root"]
fn keys_change_and_no_packet_is_lost() {
    let hosts = Hosts::new();
    let [first, second] = hosts.engines();
    assert!(hosts.pings());
    let ping = hosts.inside(0, || {
        // Without a deadline, ping waits only two round trips for the last replies. With a
        // deadline, it keeps sending until it has received the requested number of replies.
        let args = ["-n", "-i", "0.002", "-c", "1600", "-w", "120", "10.0.0.2"];
        thread::spawn(move || Command::new("ping").args(args).output().unwrap())
    });
    // The peer learns each new key after a delay.
    let pause = || thread::sleep(Duration::from_millis(50));
    let mut key = PublicKey::from(&StaticSecret::from([1; 32]));
    for n in 9..29 {
        let secret = StaticSecret::from([n; 32]);
        key = PublicKey::from(&secret);
        pause();
        first.set_local_config(LocalConfig { secret, address: inner(0), port: 7950 });
        pause();
        let endpoints = vec![at(1)];
        second.set_peers(vec![Peer {
            id: OTHER,
            key,
            address: inner(0),
            endpoints,
            last_endpoint: None,
        }]);
    }
    let output = ping.join().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    let lost: Vec<u32> =
        (1..=1500).filter(|n| !said.contains(&format!("icmp_seq={n} ttl="))).collect();
    assert!(lost.is_empty(), "no reply to {lost:?}");
    assert!(second.status().unwrap().tunnels[&key].handshake.is_some(), "nor by the new key");
    assert!(hosts.pings());
}

#[test]
#[ignore = "needs root"]
fn peer_claiming_another_key_cannot_disrupt_its_owner() {
    let hosts = Hosts::new();
    let [first, _second] = hosts.engines();
    let key = PublicKey::from(&StaticSecret::from([2; 32]));
    // No host has this endpoint address.
    let liar =
        Peer { id: [1; 16], key, address: inner(7), endpoints: vec![at(66)], last_endpoint: None };
    let other =
        Peer { id: OTHER, key, address: inner(1), endpoints: vec![at(2)], last_endpoint: None };
    // Remove the existing tunnel first.
    first.set_peers(Vec::new());
    first.set_peers(vec![liar, other]);
    assert!(hosts.pings());
    assert_eq!(first.status().unwrap().tunnels[&key].endpoint, Some(at(2)));
}

/// A peer that runs wireguard-go with the kernel's VXLAN on top.
struct Independent(std::process::Child);

impl Independent {
    fn start(hosts: &Hosts) -> Self {
        Command::new("wireguard-go").arg("--version").output().expect("wireguard-go is installed");
        // The name must be unique, because all namespaces share the directory of control sockets.
        let device = format!("ovt{}", std::process::id());
        let inside = |words: &[&str]| {
            let mut command = hosts.0.get("1").command(words[0]);
            command.args(&words[1..]);
            command
        };
        let mut start = inside(&["wireguard-go", "-f", &device]);
        let process = start.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let independent = Self(process);
        let key = |secret: [u8; 32]| {
            let octal: String = secret.iter().map(|byte| format!("\\\\0{byte:03o}")).collect();
            format!("$(printf '%b' {octal} | base64)")
        };
        let own = PublicKey::from(&StaticSecret::from([1; 32]));
        let set = format!(
            "echo {} | wg set {device} listen-port {PORT} private-key /dev/stdin peer \"{}\" allowed-ips {}/128",
            key([2; 32]),
            key(own.to_bytes()),
            inner(0),
        );
        let deadline = Instant::now() + TIMEOUT;
        // Wait until the control socket listens. If `wg` ran earlier, it would delete the socket,
        // and wireguard-go would exit.
        let control = format!("/run/wireguard/{device}.sock");
        while std::os::unix::net::UnixStream::connect(&control).is_err()
            || !inside(&["sh", "-c", &set]).output().unwrap().status.success()
        {
            assert!(Instant::now() < deadline, "wireguard-go does not start");
            thread::sleep(Duration::from_millis(20));
        }
        let (local, remote) = (inner(1), inner(0));
        hosts.ip(1, &format!("addr add {local}/64 dev {device} nodad"));
        hosts.ip(1, &format!("link set {device} up mtu 1440"));
        let link = "link add vx mtu 1370 address 02:00:00:00:00:01";
        let vxlan = format!("type vxlan id {VNI} dstport 7950 local {local} remote {remote}");
        hosts.ip(1, &format!("{link} {vxlan} nolearning udp6zerocsumrx"));
        hosts.ip(1, "addr add 10.0.0.2/24 dev vx");
        hosts.ip(1, "link set vx up");
        hosts.ip(1, "neigh replace 10.0.0.1 lladdr 02:00:00:00:00:00 dev vx");
        independent
    }
}

impl Drop for Independent {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs root, wireguard-go and wg"]
fn interoperates_with_wireguard_go_and_kernel_vxlan() {
    let hosts = Hosts::new();
    let _other = Independent::start(&hosts);
    let engine = hosts.engine(0, hosts.tap(0));
    assert!(hosts.pings());
    stream(&hosts, "10.0.0.2:7", 16 << 20);
    let status = engine.status().unwrap();
    assert_eq!((status.drops.unsealed, status.drops.foreign, status.drops.malformed), (0, 0, 0));
}
