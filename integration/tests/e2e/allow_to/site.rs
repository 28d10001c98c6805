//! A cluster with an internet, and probes that judge a denial at the client and at the server.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Internet, Lab, Namespace, Sandbox, eventually};

use crate::physical::in_sync;

pub(super) const SOON: Duration = Duration::from_secs(20);
/// The timeout of a probe that gets no second attempt.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

const RECORDS: &str = "
    api.test A 203.0.113.1
    api.test AAAA 2001:db8:2::1
    other.test A 203.0.113.2
    other.test AAAA 2001:db8:2::2
    *.secret.test A 203.0.113.99";

pub(super) struct Site<'a> {
    pub(super) lab: &'a Lab,
    pub(super) internet: Internet,
}

impl<'a> Site<'a> {
    /// Forms the cluster. DNS has `records` besides [`RECORDS`].
    pub(super) fn start(lab: &'a Lab, records: &str) -> Result<Self> {
        let internet = Internet::start(lab, &format!("{RECORDS}\n{records}"))?;
        lab.form_cluster()?;
        Ok(Self { lab, internet })
    }

    /// Runs `overlayd` on the first host.
    pub(super) fn overlayd(&self, line: &str) -> Result<String> {
        let words: Vec<_> = line.split_whitespace().collect();
        Ok(self.lab.host(1).overlayd(&words)?.ok()?.trim().into())
    }

    /// Adds a list on the network `app`, and returns the policy's ID.
    pub(super) fn allow(&self, from: &str, entries: &str) -> Result<String> {
        self.overlayd(&format!("policy allow-to -q --network app {from} {entries}"))
    }

    /// Waits until the hosts agree, and `verify` is clean on each.
    pub(super) fn settle(&self) -> Result<()> {
        self.lab.converged()?;
        self.lab.hosts().iter().try_for_each(in_sync)
    }

    /// Checks that TCP connections are reset, and that no SYN reaches these listening servers. Other
    /// ports of their addresses may be in use meanwhile.
    pub(super) fn denies(&self, client: &Sandbox, servers: &[&str]) -> Result<()> {
        self.internet.take_dialled()?;
        for server in servers {
            let error = connect_in(&namespace(client), server)?.err().map(|error| error.kind());
            ensure!(error == Some(ErrorKind::ConnectionRefused), "{server}: error {error:?}");
        }
        let dialled = self.internet.take_dialled()?;
        for server in servers {
            ensure!(!dialled.contains(&server.parse()?), "a SYN has reached {server}");
        }
        Ok(())
    }

    /// Checks that no datagram or fragment reaches these servers. ICMP errors are rate-limited, so
    /// the client waits for the reset of a later connection instead.
    pub(super) fn denies_udp(&self, client: &Sandbox, servers: &[&str]) -> Result<()> {
        self.internet.take_contacted()?;
        for server in servers {
            for size in [10, 4000] {
                udp_socket(client, server)?.send(&vec![b'x'; size])?;
            }
            connect_in(&namespace(client), "203.0.113.254:1").map(drop)?;
        }
        let contacted = self.internet.take_contacted()?;
        for server in servers {
            let address = server.parse::<SocketAddr>()?.ip();
            ensure!(!contacted.contains(&address), "a packet has reached {server}");
        }
        Ok(())
    }

    /// Checks that no query for a name with `secret` in it has left the cluster.
    pub(super) fn no_query_leaked(&self) -> Result<()> {
        eventually("the query log has only listed names", SOON, || {
            let queries = self.internet.queries();
            let has = |part| queries.iter().any(|name| name.contains(part));
            ensure!(has("api.test") && !has("secret"), "{queries:?}");
            Ok(())
        })
    }
}

/// Starts a sandbox that only sleeps.
pub(crate) fn idle(host: &Host, network: &str, name: &str, flags: &[&str]) -> Result<Sandbox> {
    host.run_with(network, name, flags, &["sleep", "3600"])
}

pub(crate) fn namespace(sandbox: &Sandbox) -> Namespace {
    Namespace::of_process(sandbox.pid())
}

/// The namespace of the network `app`.
pub(super) fn router(host: &Host) -> Result<Namespace> {
    let vni = &host.json(&["network", "inspect", "app"])?["vni"];
    Ok(Namespace::at(host.run_dir().join(format!("netns/net-{vni}"))))
}

/// Runs curl once, with these flags and URLs. Every request must succeed.
pub(super) fn fetch(client: &Sandbox, arguments: &str) -> Result<String> {
    let line = format!("curl -sSf --fail-early -m {} {arguments}", TIMEOUT.as_secs());
    client.exec(&line.split_whitespace().collect::<Vec<_>>())
}

/// Waits until [`fetch`] succeeds.
pub(super) fn reaches(client: &Sandbox, arguments: &str) -> Result<String> {
    eventually(arguments, SOON, || fetch(client, &format!("-m 3 {arguments}")))
}

/// Checks that each of `dig`'s queries returns NXDOMAIN.
pub(super) fn is_nxdomain(client: &Sandbox, queries: &str) -> Result<()> {
    let line = format!("dig +time={} {queries}", TIMEOUT.as_secs());
    let text = client.exec(&line.split_whitespace().collect::<Vec<_>>())?;
    let statuses: Vec<_> = text.split("status: ").skip(1).collect();
    ensure!(
        !statuses.is_empty() && statuses.iter().all(|status| status.starts_with("NXDOMAIN")),
        "{text}"
    );
    Ok(())
}

/// Checks that a small and a fragmented datagram are echoed.
pub(super) fn echoes_udp(client: &Sandbox, server: &str) -> Result<()> {
    [10, 4000].into_iter().try_for_each(|size| {
        // Path MTU discovery loses the first large reply.
        eventually(&format!("{server} echoes {size} bytes"), SOON, || {
            let (socket, mut data) = (udp_socket(client, server)?, vec![b'x'; size]);
            socket.set_read_timeout(Some(Duration::from_millis(500)))?;
            ensure!(socket.send(&data)? == socket.recv(&mut data)?, "the reply is truncated");
            Ok(())
        })
    })
}

pub(super) fn udp_socket(client: &Sandbox, server: &str) -> Result<UdpSocket> {
    let server: SocketAddr = server.parse()?;
    let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = namespace(client).within(|| Ok(UdpSocket::bind(any)?))?;
    socket.connect(server)?;
    Ok(socket)
}

pub(crate) fn connect_in(client: &Namespace, server: &str) -> Result<io::Result<TcpStream>> {
    client.within(|| Ok(TcpStream::connect_timeout(&server.parse()?, TIMEOUT)))
}

/// Open TCP connections to echo servers.
pub(crate) struct Connections(Vec<(String, TcpStream)>);

impl Connections {
    pub(crate) fn open(client: &Sandbox, servers: &[&str]) -> Result<Self> {
        Self::open_in(&namespace(client), servers)
    }

    pub(crate) fn open_in(client: &Namespace, servers: &[&str]) -> Result<Self> {
        let mut all = Self(Vec::new());
        for server in servers {
            let stream =
                connect_in(client, server)?.context(format!("cannot connect to {server}"))?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            all.0.push((server.to_string(), stream));
        }
        all.survive("opening").map(|()| all)
    }

    /// Makes several round trips, so that a connection can enter the fast path.
    pub(crate) fn survive(&self, event: &str) -> Result<()> {
        self.0.iter().try_for_each(|(server, stream)| {
            let result = (0..4).try_for_each(|_| round_trip(stream));
            result.with_context(|| format!("the connection to {server} broke after {event}"))
        })
    }

    /// Checks that the next data reaches no server, and that each connection is reset.
    pub(super) fn are_cut(self, site: &Site) -> Result<()> {
        // A reset takes seconds of retransmissions, so all connections send before any reads.
        let send = |mut stream: &TcpStream| stream.write_all(b"after the cut");
        let sent: Vec<_> = self.0.iter().map(|(_, stream)| send(stream)).collect();
        for ((server, mut stream), sent) in self.0.into_iter().zip(sent) {
            let reply = sent.and_then(|()| stream.read_exact(&mut [0]));
            let error = reply.err().map(|error| error.kind());
            ensure!(error == Some(ErrorKind::ConnectionReset), "{server}: error {error:?}");
        }
        let requests = site.internet.requests();
        ensure!(!requests.contains("after the cut"), "{requests}");
        Ok(())
    }
}

fn round_trip(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(b"ping")?;
    stream.read_exact(&mut [0; 4])
}
