//! The program that runs in each test sandbox: a UDP echo (RFC 862) server and client.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, ip_mtu, ipv6_mtu, set_ip_mtu_discover,
    set_ipv6_mtu_discover,
};
use serde::{Deserialize, Serialize};

use crate::host::nss;

/// Arguments of the hidden `overlayd sandbox-try`.
#[derive(Debug, clap::Args)]
pub struct ProbeArgs {
    /// DNS names of the sandboxes to probe
    names: Vec<String>,
}

/// The result of probing one other sandbox.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProbeResult {
    pub(crate) name: String,
    pub(crate) named: bool,
    pub(crate) ipv4: Option<RoundTrip>,
    pub(crate) ipv6: Option<RoundTrip>,
}

/// A successful round trip in one IP family.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct RoundTrip {
    pub(crate) ms: f64,
    /// Bytes of the largest packet that this side sends.
    pub(crate) mtu: u32,
    /// Whether a packet of that size came back.
    pub(crate) whole: bool,
}

/// Probes the other sandboxes, prints the results as one line of JSON, and echoes packets until
/// stdin closes.
///
/// # Errors
/// The port is taken, or stdout is closed.
pub fn run(args: &ProbeArgs) -> io::Result<()> {
    // Use one dual-stack socket, or an IPv4 socket if IPv6 is unavailable.
    let own = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT))
        .or_else(|_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)))?;
    std::thread::spawn(move || answer(&own));
    let found: Vec<ProbeResult> = std::thread::scope(|scope| {
        let asked: Vec<_> = args.names.iter().map(|name| scope.spawn(|| reach(name))).collect();
        asked.into_iter().filter_map(|asked| asked.join().ok()).collect()
    });
    serde_json::to_writer(io::stdout(), &found)?;
    io::Write::write_all(&mut io::stdout(), b"\n")?;
    io::copy(&mut io::stdin(), &mut io::sink()).map(drop)
}

fn answer(own: &UdpSocket) {
    let mut packet = [0; 64 * 1024];
    loop {
        // Receive errors, such as one caused by a peer that has exited, are ignored.
        if let Ok((len, from)) = own.recv_from(&mut packet) {
            let _ = own.send_to(&packet[..len], from);
        }
    }
}

fn reach(name: &str) -> ProbeResult {
    let begun = Instant::now();
    // Retry, because the other sandboxes are starting too. Their A and AAAA records may appear
    // separately, and before their echo servers listen.
    let (mut ipv4, mut ipv6, mut named) = (None, None, false);
    while (ipv4.is_none() || ipv6.is_none()) && begun.elapsed() < TIMEOUT {
        let addresses = nss::addresses(name, PORT).unwrap_or_default();
        named |= !addresses.is_empty();
        for address in &addresses {
            let way = if address.is_ipv4() { &mut ipv4 } else { &mut ipv6 };
            *way = way.or_else(|| echo(*address).ok());
        }
        if ipv4.is_none() || ipv6.is_none() {
            std::thread::sleep(RETRY);
        }
    }
    ProbeResult { name: name.to_owned(), named, ipv4, ipv6 }
}

fn echo(to: SocketAddr) -> io::Result<RoundTrip> {
    let any =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0))?;
    socket.set_read_timeout(Some(ANSWER))?;
    socket.connect(to)?;
    exchange(&socket, 0)?;
    let begun = Instant::now();
    exchange(&socket, 0)?;
    let ms = begun.elapsed().as_secs_f64() * 1e3;
    // Disable fragmentation. The IP and UDP headers count towards the MTU.
    let (mtu, headers) = if to.is_ipv4() {
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        (ip_mtu(&socket)?, 20 + 8)
    } else {
        set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
        (ipv6_mtu(&socket)?, 40 + 8)
    };
    let len = (mtu as usize).saturating_sub(headers);
    let whole = (0..TRIES).any(|_| exchange(&socket, len).is_ok());
    Ok(RoundTrip { ms, mtu, whole })
}

/// Sends a unique packet and waits for its echo.
fn exchange(socket: &UdpSocket, len: usize) -> io::Result<()> {
    let mut packet = vec![0; len.max(16)];
    packet[..16].copy_from_slice(&rand::random::<[u8; 16]>());
    socket.send(&packet)?;
    let mut back = vec![0; packet.len() + 1];
    loop {
        let len = socket.recv(&mut back)?;
        if back[..len] == packet[..] {
            return Ok(());
        }
    }
}

/// The port of the echo protocol (RFC 862).
const PORT: u16 = 7;
const TRIES: usize = 3;
/// The timeout for one echo.
const ANSWER: Duration = Duration::from_millis(300);
const RETRY: Duration = Duration::from_millis(100);
/// How long the other sandboxes may take to start. WireGuard repeats a lost handshake after 5 s.
const TIMEOUT: Duration = Duration::from_secs(9);
