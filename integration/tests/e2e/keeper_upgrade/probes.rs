//! Clients that use the keeper's sockets continuously. None retries: the first failure fails the
//! test.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use integration::{Lab, Namespace, Sandbox, eventually};

pub(super) const SANDBOX_DNS: &str = "127.0.0.11:53";
pub(super) const HOST_DNS: &str = "127.0.0.79:53";

/// Threads that each repeat one step until they are dropped.
#[derive(Default)]
pub(super) struct Probes {
    stop: Arc<AtomicBool>,
    running: Vec<Probe>,
}

struct Probe {
    steps: Arc<AtomicUsize>,
    thread: JoinHandle<Result<()>>,
}

impl Probes {
    /// Resolves a name over UDP, and over a new TCP connection each time.
    pub(super) fn dns(&mut self, from: &Namespace, server: &'static str, name: &'static str) {
        self.repeat(format!("UDP query to {server}"), from, move || {
            has_address(&over_udp(server, name)?)
        });
        self.repeat(format!("TCP query to {server}"), from, move || {
            has_address(&over_tcp(&mut connect(server)?, name)?)
        });
    }

    /// Resolves a name at the host's DNS server from one UDP socket, whose conntrack entry
    /// therefore never expires.
    pub(super) fn one_flow(&mut self, host: &Namespace, name: &'static str) -> Result<()> {
        let socket = host.within(|| udp_client(HOST_DNS))?;
        self.repeat("query on one socket".into(), host, move || {
            has_address(&exchange(&socket, name)?)
        });
        Ok(())
    }

    /// Resolves names that a slow upstream answers, so that a forwarded query is in progress at
    /// almost any moment.
    pub(super) fn forwarded_dns(&mut self, lab: &Lab, from: &Namespace) -> Result<()> {
        let upstream = lab.fabric().within(|| Ok(UdpSocket::bind((lab.router(), 53))?))?;
        upstream.set_read_timeout(Some(TIMEOUT))?;
        let client = from.within(|| udp_client(SANDBOX_DNS))?;
        let mut number = 0;
        self.repeat("forwarded query".into(), from, move || {
            number += 1;
            let label = format!("n{number}-");
            client.send(&query(&format!("{label}x.example")))?;
            let mut packet = [0; 512];
            // The keeper may repeat an earlier query.
            let (len, keeper) = loop {
                let (len, keeper) = upstream.recv_from(&mut packet).context("not forwarded")?;
                if String::from_utf8_lossy(&packet[..len]).to_lowercase().contains(&label) {
                    break (len, keeper);
                }
            };
            thread::sleep(UPSTREAM_LATENCY);
            packet[2..4].copy_from_slice(&[0x81, 0x80 | NXDOMAIN]);
            upstream.send_to(&packet[..len], keeper)?;
            let len = client.recv(&mut packet)?;
            ensure!(packet[3] & 0x0f == NXDOMAIN, "{:02x?}", &packet[..len]);
            Ok(())
        });
        Ok(())
    }

    /// Tries to bind the published ports 8080/tcp and 8080/udp. Every attempt must fail, because
    /// the keeper holds them.
    pub(super) fn rival(&mut self, host: &Namespace) {
        self.repeat("rival".into(), host, || {
            for address in ["0.0.0.0:8080", "[::1]:8080"] {
                let (tcp, udp) = (TcpListener::bind(address).err(), UdpSocket::bind(address).err());
                let errors = [tcp, udp].map(|error| error.map(|error| error.kind()));
                ensure!(errors == [Some(ErrorKind::AddrInUse); 2], "{address}: {errors:?}");
            }
            Ok(())
        });
    }

    /// Activates Docker's plugin, over a new connection each time.
    pub(super) fn plugin(&mut self, socket: &Path) {
        let (socket, here) = (socket.to_owned(), Namespace::of_process(std::process::id()));
        self.repeat("Docker's plugin".into(), &here, move || {
            let mut stream = UnixStream::connect(&socket)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(b"POST /Plugin.Activate HTTP/1.0\r\n\r\n")?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            ensure!(response.contains("NetworkDriver"), "{response}");
            Ok(())
        });
    }

    /// Sends data both ways on one TCP connection between two sandboxes.
    pub(super) fn stream(&mut self, from: &Sandbox, to: &Sandbox) -> Result<()> {
        let (here, there) = (Namespace::of_process(from.pid()), Namespace::of_process(to.pid()));
        let address = format!("{}:7000", to.v4());
        let listener = there.within(|| Ok(TcpListener::bind(&address)?))?;
        let client = here.within(|| connect(&address))?;
        let (server, _) = listener.accept()?;
        server.set_read_timeout(Some(TIMEOUT))?;
        self.repeat("TCP connection".into(), &here, move || {
            for (mut sender, mut receiver) in [(&client, &server), (&server, &client)] {
                sender.write_all(b"data")?;
                receiver.read_exact(&mut [0; 4])?;
            }
            Ok(())
        });
        Ok(())
    }

    /// Waits until every probe has succeeded once more from start to end.
    pub(super) fn advance(&mut self) -> Result<()> {
        for index in 0..self.running.len() {
            let Probe { steps, thread } = &self.running[index];
            let target = steps.load(Ordering::SeqCst) + 2;
            eventually("a probe makes progress", 3 * TIMEOUT, || {
                ensure!(thread.is_finished() || steps.load(Ordering::SeqCst) >= target, "it hangs");
                Ok(())
            })?;
            if thread.is_finished() {
                return self.running.remove(index).join();
            }
        }
        Ok(())
    }

    /// Stops the probes, and checks that no step has failed.
    pub(super) fn finish(mut self) -> Result<()> {
        self.advance()?;
        self.stop.store(true, Ordering::SeqCst);
        self.running.drain(..).try_for_each(Probe::join)
    }

    fn repeat(
        &mut self,
        what: String,
        namespace: &Namespace,
        mut step: impl FnMut() -> Result<()> + Send + 'static,
    ) {
        let steps = Arc::new(AtomicUsize::new(0));
        let (namespace, stop, done) = (namespace.clone(), self.stop.clone(), steps.clone());
        let thread = thread::spawn(move || {
            namespace.within(move || {
                while !stop.load(Ordering::SeqCst) {
                    step().with_context(|| format!("{what} failed after {done:?} successes"))?;
                    done.fetch_add(1, Ordering::SeqCst);
                    thread::sleep(INTERVAL);
                }
                Ok(())
            })
        });
        self.running.push(Probe { steps, thread });
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

impl Probe {
    fn join(self) -> Result<()> {
        self.thread.join().map_err(|_| anyhow!("a probe panicked"))?
    }
}

/// A TCP connection to the host's DNS server.
pub(super) struct Connection(TcpStream);

impl Connection {
    pub(super) fn open(host: &Namespace) -> Result<Self> {
        host.within(|| connect(HOST_DNS)).map(Self)
    }

    /// Sends a query, which resets the server's idle timeout.
    pub(super) fn query(&mut self) -> Result<()> {
        over_tcp(&mut self.0, "overlay.internal").map(drop)
    }
}

/// Resolves a name at the host's DNS server.
pub(super) fn resolve(host: &Namespace, name: &str) -> Result<()> {
    host.within(|| has_address(&over_udp(HOST_DNS, name)?))
}

/// A query for an A record (RFC 1035, section 4.1).
fn query(name: &str) -> Vec<u8> {
    let mut packet = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        packet.push(label.len() as u8);
        packet.extend(label.bytes());
    }
    packet.extend([0, 0, 1, 0, 1]);
    packet
}

fn has_address(reply: &[u8]) -> Result<()> {
    ensure!(reply.len() > 12 && reply[3] & 0x0f == 0 && reply[7] > 0, "no address: {reply:02x?}");
    Ok(())
}

fn udp_client(server: &str) -> Result<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(server)?;
    Ok(socket)
}

fn over_udp(server: &str, name: &str) -> Result<Vec<u8>> {
    exchange(&udp_client(server)?, name)
}

fn exchange(socket: &UdpSocket, name: &str) -> Result<Vec<u8>> {
    let mut reply = [0; 512];
    socket.send(&query(name))?;
    let len = socket.recv(&mut reply)?;
    Ok(reply[..len].to_vec())
}

fn connect(server: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&server.parse()?, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn over_tcp(stream: &mut TcpStream, name: &str) -> Result<Vec<u8>> {
    let (query, mut len) = (query(name), [0; 2]);
    stream.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat())?;
    stream.read_exact(&mut len)?;
    let mut reply = vec![0; u16::from_be_bytes(len).into()];
    stream.read_exact(&mut reply)?;
    Ok(reply)
}

const NXDOMAIN: u8 = 3;
/// The pause between two steps of a probe.
const INTERVAL: Duration = Duration::from_millis(2);
/// The upstream's delay. It is longer than a new keeper waits for an idle old one, so the handover
/// must detect the pending query.
const UPSTREAM_LATENCY: Duration = Duration::from_millis(500);
/// Long enough to tell a lost reply from a late one on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(20);
