//! Connections through a VIP or a published port survive what a direct connection survives. The
//! tests hold the sockets of both ends.

mod changed_ports;
mod lost_entries;
mod revocation;

use std::cell::Cell;
use std::io::{ErrorKind, Read, Write};
use std::net::{
    IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket,
};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Lab, Namespace, Sandbox, Scenario, eventually};
use rustix::net::sockopt::{self, Timeout, set_tcp_quickack};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let scenario = |name: &str, test: fn(&Lab) -> Result<()>| {
        Scenario::new(&format!("connection_faults::{name}"), 2, test)
    };
    let scenarios = [
        scenario("a_segment_outside_the_window_is_ignored", stray_segments),
        scenario("a_server_continues_after_the_host_loses_its_state", lost_state),
        scenario("a_connection_resumes_wherever_its_entry_is_lost", lost_entries::anywhere),
        scenario("a_restricted_connection_with_snat_resumes", lost_entries::restricted_with_snat),
        scenario("a_connection_with_snat_resumes", lost_entries::with_snat).full_tier(),
        scenario("a_restricted_connection_resumes", lost_entries::restricted).full_tier(),
        scenario("a_connection_resumes_without_cap_net_broadcast", lost_entries::without_broadcast)
            .full_tier(),
        scenario("only_open_connections_are_reported", lost_entries::reports).full_tier(),
        scenario("a_lost_entry_leaves_no_end_waiting", lost_entries::no_end_waits),
        scenario("a_changed_port_resets_both_ends", changed_ports::both_ends_are_reset),
        scenario("of_two_clients_with_one_port_only_one_resumes", changed_ports::two_clients),
        scenario("an_ack_before_the_probe_can_reset_both_ends", lost_entries::early_ack),
        scenario("a_segment_without_an_entry_does_not_loop", lost_entries::no_loop),
        scenario("a_policy_for_the_opposite_direction_keeps_nothing_open", revocation::high_ports),
        scenario("a_syn_that_misses_the_nat_is_not_refused", missed_nat),
        scenario("a_drain_resets_both_ends", drained),
    ];
    let guest = Scenario::new("connection_faults::resume_on_the_kernel_of_a_guest", 0, |lab| {
        lab.in_a_guest(&[("connection_faults::a_connection_with_snat_resumes", Feature::Vxlan)])
    });
    let guest = guest.needs(&[Feature::Root, Feature::Programs, Feature::Guest]).full_tier();
    scenarios.into_iter().flat_map(Scenario::on_both_paths_if_full).chain([guest]).collect()
}

const TIMEOUT: Duration = Duration::from_secs(20);
const VIP: &str = "10.77.0.200";
const FILE: &str = "\
services:
  client:
    networks: [back]
  db:
    networks: [back]
    ports: ['8080:80', '8080:80/udp']
    x-overlayd: {vip: 10.77.0.200, drain: 1s}
networks:
  back:
    name: back
    enable_ipv6: true
    ipam: {config: [{subnet: 10.77.0.0/24}]}
";

/// Gives the next two data segments sequence numbers half the range apart, so that one is ahead of
/// the window. Their retransmission is unchanged.
const STRAY: &str = "table inet ovt-stray { chain out { type filter hook postrouting priority 300;
    tcp flags & psh == psh limit rate 1/day burst 1 packets tcp sequence set 1000 accept;
    tcp flags & psh == psh limit rate 1/day burst 1 packets tcp sequence set 2147484648 accept;
}; }";

fn stray_segments(lab: &Lab) -> Result<()> {
    let database = Database::start(lab, FILE)?;
    for Connection { path, client, server, origin } in database.connect_all(lab)? {
        for (namespace, from, to) in
            [(&database.namespace, &server, &client), (&origin, &client, &server)]
        {
            namespace.exec(&["nft", STRAY])?;
            send(from, to).and_then(|()| send(to, from)).with_context(|| path.clone())?;
            namespace.exec(&["nft", "delete table inet ovt-stray"])?;
        }
    }
    Ok(())
}

fn lost_state(lab: &Lab) -> Result<()> {
    let sources = format!("sources: [{}, '{}'], drain", lab.router(), lab.router_v6());
    let database = Database::start(lab, &FILE.replace("drain", &sources))?;
    let flush =
        || lab.hosts().iter().try_for_each(|host| host.exec(&["conntrack", "-F"]).map(drop));
    for Connection { path, client, mut server, .. } in database.connect_all(lab)? {
        flush()?;
        send(&server, &client).and_then(|()| send(&client, &server)).context(path.clone())?;
        flush()?;
        // This sends a delayed ACK now, so that the FIN is not the first packet without an entry.
        set_tcp_quickack(&server, true)?;
        server.shutdown(Shutdown::Write)?;
        ensure!((&client).read(&mut [0]).context(path.clone())? == 0, "{path}: expected the FIN");
        client.shutdown(Shutdown::Write)?;
        ensure!(server.read(&mut [0]).context(path.clone())? == 0, "{path}: expected the FIN");
    }
    for Connection { path, client, mut server, .. } in database.connect_all(lab)? {
        flush()?;
        drop(client);
        server.write_all(b"x")?;
        let read = server.read(&mut [0]).map_err(|error| error.kind());
        ensure!(matches!(read, Ok(0) | Err(ErrorKind::ConnectionReset)), "{path}: {read:?}");
    }
    let connections = database.connect_all(lab)?;
    flush()?;
    for Connection { client, .. } in &connections {
        client.shutdown(Shutdown::Write)?;
    }
    for Connection { path, client, mut server, .. } in connections {
        ensure!(server.read(&mut [0]).context(path.clone())? == 0, "{path}: expected the FIN");
        send(&server, &client).context(path)?;
    }

    let server = database.namespace.within(|| Ok(UdpSocket::bind("[::]:80")?))?;
    let client = lab.fabric().within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    client.connect((lab.host(1).address(), 8080))?;
    server.set_read_timeout(Some(TIMEOUT))?;
    client.set_read_timeout(Some(TIMEOUT))?;
    for _ in 0..2 {
        client.send(b"x")?;
        let (_, peer) = server.recv_from(&mut [0]).context("UDP request")?;
        server.send_to(b"x", peer)?;
        client.recv(&mut [0]).context("UDP reply")?;
        flush()?;
        server.send_to(b"x", peer)?;
    }
    lost_entries::without_agent(lab, &database).context("without an agent")
}

/// An empty chain stands in for the moment in which a table is replaced.
fn missed_nat(lab: &Lab) -> Result<()> {
    let database = Database::start(lab, FILE)?;
    database.connect_all(lab)?;
    let h1 = lab.host(1);
    h1.with_agent_paused(|| {
        h1.exec(&["nft", "flush chain inet overlayd mesh_in"])?;
        for address in [h1.address(), h1.address_v6()] {
            let address = SocketAddr::new(address.parse()?, 8080);
            let connect = || Ok(TcpStream::connect_timeout(&address, Duration::from_millis(500)));
            let error = lab.fabric().within(connect)?.err().map(|error| error.kind());
            ensure!(error == Some(ErrorKind::TimedOut), "{address}: {error:?}");
        }
        Ok(())
    })
}

/// The server has both kinds of restriction, which its reset must pass.
fn drained(lab: &Lab) -> Result<()> {
    let database =
        Database::start(lab, &FILE.replace("drain", "allow_from: [client], allow_to: [], drain"))?;
    let connections = database.connect_all(lab)?;
    lab.host(1).overlayd(&["service", "drain", "db", "db1"])?.ok()?;
    connections.iter().try_for_each(Connection::is_reset_at_both_ends)
}

/// The backend of the service `db` on host 2, and a client on each host.
struct Database {
    namespace: Namespace,
    listener: TcpListener,
    clients: Vec<Sandbox>,
    /// Each client gets its own port, so that NAT keeps it. [`changed_ports`] tests the others.
    next_port: Cell<u16>,
    _sandbox: Sandbox,
}

struct Connection {
    /// Describes the path, for messages.
    path: String,
    /// The client's namespace.
    origin: Namespace,
    client: TcpStream,
    server: TcpStream,
}

impl Database {
    fn start(lab: &Lab, file: &str) -> Result<Self> {
        lab.form_cluster()?;
        let (h1, h2, idle) = (lab.host(1), lab.host(2), ["sleep", "600"]);
        h1.apply(file)?;
        lab.converged()?;
        let sandbox = h2.run_with("back", "db1", &["--service", "db"], &idle)?;
        let namespace = Namespace::of_process(sandbox.pid());
        let listener = namespace.within(|| Ok(TcpListener::bind("[::]:80")?))?;
        let mut clients = Vec::new();
        for host in [h1, h2] {
            let name = format!("on-{}", host.name());
            clients.push(host.run_with("back", &name, &["--service", "client"], &idle)?);
        }
        lab.converged()?;
        Ok(Self { namespace, listener, clients, next_port: Cell::new(40_000), _sandbox: sandbox })
    }

    /// Connects through the VIP and the published port of each host.
    fn connect_all(&self, lab: &Lab) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        for (host, client) in lab.hosts().iter().zip(&self.clients) {
            connections.push(self.connect(
                Namespace::of_process(client.pid()),
                VIP,
                80,
                host.name(),
            )?);
            for address in [host.address(), host.address_v6()] {
                let outside = Namespace::at(lab.fabric().path());
                connections.push(self.connect(outside, &address, 8080, host.name())?);
            }
        }
        Ok(connections)
    }

    fn connect(&self, origin: Namespace, to: &str, port: u16, host: &str) -> Result<Connection> {
        let address = SocketAddr::new(to.parse()?, port);
        let path = format!("{address} on {host}");
        let client = eventually(&format!("{path} accepts"), TIMEOUT, || {
            self.next_port.update(|port| port + 1);
            dial(&origin, self.next_port.get(), address)
        })?;
        let (server, peer) = self.listener.accept()?;
        ensure!(peer.port() == client.local_addr()?.port(), "{path}: NAT has changed a free port");
        Connection::new(path, origin, client, server)
    }
}

impl Connection {
    /// Exchanges a byte in each direction.
    fn new(path: String, origin: Namespace, client: TcpStream, server: TcpStream) -> Result<Self> {
        for stream in [&client, &server] {
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_nodelay(true)?;
        }
        send(&client, &server).and_then(|()| send(&server, &client)).context(path.clone())?;
        Ok(Self { path, origin, client, server })
    }

    fn is_reset_at_both_ends(&self) -> Result<()> {
        let Self { path, client, server, .. } = self;
        for (end, mut stream) in [("client", client), ("server", server)] {
            let read = stream.read(&mut [0]).map_err(|error| error.kind());
            ensure!(read == Err(ErrorKind::ConnectionReset), "{path}: the {end} reads {read:?}");
        }
        Ok(())
    }
}

/// Connects from a port that other sockets may share.
fn dial(origin: &Namespace, port: u16, to: SocketAddr) -> Result<TcpStream> {
    let (family, any) = match to {
        SocketAddr::V4(_) => (AddressFamily::INET, IpAddr::from(Ipv4Addr::UNSPECIFIED)),
        SocketAddr::V6(_) => (AddressFamily::INET6, IpAddr::from(Ipv6Addr::UNSPECIFIED)),
    };
    let socket = origin
        .within(|| Ok(net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?))?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // This also limits `connect`.
    sockopt::set_socket_timeout(&socket, Timeout::Send, Some(TIMEOUT))?;
    net::bind(&socket, &SocketAddr::new(any, port))?;
    net::connect(&socket, &to)?;
    Ok(socket.into())
}

fn send(mut from: &TcpStream, mut to: &TcpStream) -> Result<()> {
    from.write_all(b"x")?;
    Ok(to.read_exact(&mut [0])?)
}
