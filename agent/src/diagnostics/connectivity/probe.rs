//! The program that runs in each test sandbox: a UDP echo (RFC 862) server and client.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use api::types::Through;
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, ip_mtu, ipv6_mtu, set_ip_mtu_discover,
    set_ipv6_mtu_discover, set_socket_recv_buffer_size,
};
use serde::{Deserialize, Serialize};

use crate::host::echo::{Echo, measure};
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
    pub(crate) ipv4: Option<Through>,
    pub(crate) ipv6: Option<Through>,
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
    // All other sandboxes probe at once, and an overflow would look like loss on the path.
    set_socket_recv_buffer_size(&own, 4 << 20)?;
    std::thread::spawn(move || answer(&own));
    let found: Vec<ProbeResult> = std::thread::scope(|scope| {
        let asked: Vec<_> =
            args.names.iter().map(|name| scope.spawn(|| probe_name(name))).collect();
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

fn probe_name(name: &str) -> ProbeResult {
    let begun = Instant::now();
    // Retry, because the other sandboxes are starting too. Their A and AAAA records may appear
    // separately, and before their echo servers listen.
    let mut ipv4 = None;
    let mut ipv6 = None;
    let mut named = false;
    while (ipv4.is_none() || ipv6.is_none()) && begun.elapsed() < TIMEOUT {
        let addresses = nss::addresses(name, PORT).unwrap_or_default();
        named |= !addresses.is_empty();
        for address in &addresses {
            let way = if address.is_ipv4() { &mut ipv4 } else { &mut ipv6 };
            *way = way.or_else(|| confirmed(*address));
        }
        if ipv4.is_none() || ipv6.is_none() {
            std::thread::sleep(RETRY);
        }
    }
    ProbeResult { name: name.to_owned(), named, ipv4, ipv6 }
}

/// Measures a path, and repeats a bad result, because the hosts may still have been programming the
/// network.
fn confirmed(to: SocketAddr) -> Option<Through> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let attempt = || runtime.block_on(echo(to)).ok().flatten();
    let first = attempt()?;
    let is_good = first.whole && first.quality.is_some_and(|quality| quality.lost == 0);
    if is_good { Some(first) } else { attempt().or(Some(first)) }
}

/// Measures a path once. There is no result if too few probes were answered to judge it.
async fn echo(to: SocketAddr) -> io::Result<Option<Through>> {
    let any =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = tokio::net::UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(to).await?;
    // Disable fragmentation. The IP and UDP headers count towards the MTU.
    let (mtu, headers) = if to.is_ipv4() {
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        (ip_mtu(&socket)?, 20 + 8)
    } else {
        set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
        (ipv6_mtu(&socket)?, 40 + 8)
    };
    let len = (mtu as usize).saturating_sub(headers);
    let found = measure(&socket, Echo::Udp, rand::random(), len).await;
    let whole = found.large_answered;
    let quality =
        found.quality.filter(|quality| whole || quality.is_lossy() || found.drops_large());
    Ok(quality.map(|measured| Through {
        ms: f64::from(measured.rtt_us) / 1e3,
        mtu,
        whole,
        quality,
    }))
}

/// The port of the echo protocol (RFC 862).
const PORT: u16 = 7;
const RETRY: Duration = Duration::from_millis(100);
/// How long the other sandboxes may take to start. WireGuard repeats a lost handshake after 5 s.
const TIMEOUT: Duration = Duration::from_secs(9);
