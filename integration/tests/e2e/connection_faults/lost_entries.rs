//! A connection whose conntrack entry is lost continues, or fails at both ends.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::panic::resume_unwind;
use std::thread::{scope, sleep};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Job, Lab, Namespace, eventually, eventually_lacks};
use rustix::net::sockopt::set_tcp_quickack;
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use super::{Connection, Database, FILE, TIMEOUT, VIP, send};
use crate::fast_path_routed::routers;

pub(super) const SECONDARY: &str = "192.0.2.77";

pub(super) fn anywhere(lab: &Lab) -> Result<()> {
    lose_entries(lab, FILE)
}

pub(super) fn with_snat(lab: &Lab) -> Result<()> {
    lose_entries(lab, &FILE.replace("drain", "source_ip: snat, drain"))
}

pub(super) fn restricted(lab: &Lab) -> Result<()> {
    lose_entries(lab, &restricted_file())
}

pub(super) fn restricted_with_snat(lab: &Lab) -> Result<()> {
    let file = restricted_file().replace("drain", "source_ip: snat, drain");
    idle_connections_resume(lab, &Database::start(lab, &file)?)
}

fn restricted_file() -> String {
    let file = FILE.replace("drain", "allow_from: [client], allow_to: [], drain");
    format!("{file}    driver_opts: {{encrypted: 'true'}}\n")
}

/// The sandboxes cannot share a netfilter socket, so each reports its losses on its own.
pub(super) fn without_broadcast(lab: &Lab) -> Result<()> {
    // The bounding set belongs to a thread, and the processes that it starts inherit it.
    let test = || {
        remove_capability_from_bounding_set(CapabilitySet::NET_BROADCAST)?;
        lose_entries(lab, FILE)?;
        for host in lab.hosts() {
            let log = host.agent_log()?;
            ensure!(log.contains("each sandbox gets its own sockets"), "{log}");
        }
        anyhow::Ok(())
    };
    scope(|threads| threads.spawn(test).join()).unwrap_or_else(|panic| resume_unwind(panic))
}

fn lose_entries(lab: &Lab, file: &str) -> Result<()> {
    let database = Database::start(lab, file)?;
    idle_connections_resume(lab, &database)?;
    early_senders_wake_their_peers(lab, &database)
}

fn idle_connections_resume(lab: &Lab, database: &Database) -> Result<()> {
    let mut connections = connect_on_every_path(lab, database)?;
    connections.push(connect_outbound(lab, database)?);
    for namespace in &tracking_namespaces(lab, database) {
        let place = namespace.path().display();
        connections.iter().try_for_each(settle)?;
        let before = open_entries(namespace)?;
        ensure!(!before.is_empty(), "{place} tracks nothing");
        flush(namespace)?;
        eventually(&format!("the entries of {place} are back"), TIMEOUT, || {
            let now = open_entries(namespace)?;
            ensure!(before.iter().all(|entry| now.contains(entry)), "{now:#?} of {before:#?}");
            Ok(())
        })?;
        for Connection { path, client, server, .. } in &connections {
            send(server, client).with_context(|| format!("{path}, lost in {place}"))?;
        }
    }
    for Connection { path, mut client, mut server, .. } in connections {
        client.shutdown(Shutdown::Write)?;
        ensure!(server.read(&mut [0])? == 0, "{path}: expected the client's FIN");
        server.shutdown(Shutdown::Write)?;
        ensure!(client.read(&mut [0])? == 0, "{path}: expected the server's FIN");
    }
    Ok(())
}

/// The ends act before the agents can.
fn early_senders_wake_their_peers(lab: &Lab, database: &Database) -> Result<()> {
    for kind in tracking_namespaces(lab, database).chunks(lab.hosts().len()) {
        let written = connect_on_every_path(lab, database)?;
        let closed = connect_on_every_path(lab, database)?;
        let lose = || {
            kind.iter().try_for_each(flush)?;
            for (written, closed) in written.iter().zip(&closed) {
                (&written.server).write_all(b"x")?;
                closed.client.shutdown(Shutdown::Both)?;
            }
            Ok(())
        };
        lab.host(1).with_agent_paused(|| lab.host(2).with_agent_paused(lose))?;
        for (written, closed) in written.iter().zip(&closed) {
            let what = format!("{}, lost in {}", written.path, kind[0].path().display());
            expect_wakeup(&written.client).with_context(|| format!("the client of {what}"))?;
            expect_wakeup(&closed.server).with_context(|| format!("the server of {what}"))?;
        }
    }
    Ok(())
}

pub(super) fn no_end_waits(lab: &Lab) -> Result<()> {
    let database = Database::start(lab, FILE)?;
    expiry_wakes_the_client(lab, &database).context("an expired entry")?;
    new_rule_applies(lab, &database).context("a new rule")?;
    other_backend_resets_both_ends(lab, &database).context("another backend")
}

fn expiry_wakes_the_client(lab: &Lab, database: &Database) -> Result<()> {
    let mut expiring = Vec::new();
    for namespace in tracking_namespaces(lab, database) {
        let timeout = "sysctl -w net.netfilter.nf_conntrack_tcp_timeout_established";
        namespace.sh(&format!("{timeout}=2"))?;
        let connections = connect_on_every_path(lab, database)?;
        namespace.sh(&format!("{timeout}=432000"))?;
        expiring.push((namespace, connections));
    }
    // A listing would delete the expired entries, which the server's segments should do.
    sleep(Duration::from_millis(2200));
    for (namespace, connections) in expiring {
        for Connection { path, client, mut server, .. } in connections {
            server.write_all(b"x")?;
            let place = namespace.path().display();
            expect_wakeup(&client).with_context(|| format!("{path}, expired in {place}"))?;
        }
    }
    Ok(())
}

/// Each report costs time, and only a connection that can still send needs one.
pub(super) fn reports(lab: &Lab) -> Result<()> {
    let database = Database::start(lab, FILE)?;
    let half_closed = connect_on_every_path(lab, &database)?;
    let closed = connect_on_every_path(lab, &database)?;
    for connection in half_closed.iter().chain(&closed) {
        connection.client.shutdown(Shutdown::Write)?;
        expect_wakeup(&connection.server)?;
    }
    for connection in &closed {
        connection.server.shutdown(Shutdown::Write)?;
        expect_wakeup(&connection.client)?;
    }
    // Only idle connections stay open through every flush. `early_ack` tests the others.
    half_closed.iter().try_for_each(settle)?;
    let mut reported = 0;
    for namespace in lab.hosts().iter().flat_map(Host::hidden_namespaces) {
        let with_nat = namespace.exec(&["conntrack", "-L", "-p", "tcp", "--dst-nat"])?;
        let events = flush_events(lab, &namespace)?;
        ensure!(!events.contains("TIME_WAIT") && !events.contains("LAST_ACK"), "{events}");
        for Connection { path, server, .. } in &half_closed {
            let port = format!("dport={} ", server.peer_addr()?.port());
            if with_nat.contains(&port) {
                ensure!(events.contains(&port), "{path} is missing in {events}");
                reported += 1;
            }
        }
    }
    ensure!(reported >= half_closed.len(), "only {reported} connections have NAT");
    Ok(())
}

/// The client has sent its FIN, and the server's delayed ACK arrives between a flush and the probe.
/// Only an ingress host forwards that ACK without an entry, and only to a client on another machine.
pub(super) fn early_ack(lab: &Lab) -> Result<()> {
    let database = Database::start(lab, FILE)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let sandbox = Namespace::of_process(database.clients[0].pid());
    let backend_router = routers(&lab.hosts()[1..]).pop().context("h2 has no router")?;
    let published = (h1.address(), 8080);
    let vip = (VIP.to_owned(), 80);
    for (place, namespace, origin, (address, port), is_reset) in [
        ("the ingress host", h1.namespace(), lab.fabric(), &published, false),
        ("the client's host", h1.namespace(), h1.namespace(), &published, true),
        ("the backend's router", &backend_router, lab.fabric(), &published, true),
        ("the client's sandbox", &sandbox, &sandbox, &vip, true),
    ] {
        let connection = database.connect(origin.clone(), address, *port, "h1")?;
        let Connection { client, server, .. } = &connection;
        client.shutdown(Shutdown::Write)?;
        expect_wakeup(server)?;
        settle(&connection)?;
        let lose = || {
            flush(namespace)?;
            provoke_ack(&database.namespace, server)?;
            if is_reset {
                eventually("the server is reset", TIMEOUT, || {
                    server.take_error()?.context("its socket has no error")
                })?;
            }
            Ok(())
        };
        h1.with_agent_paused(|| h2.with_agent_paused(lose)).context(place)?;
        if is_reset {
            let read = (&*client).read(&mut [0]).map_err(|error| error.kind());
            ensure!(read == Err(ErrorKind::ConnectionReset), "{place}: the client reads {read:?}");
        } else {
            send(server, client).context(place)?;
        }
    }
    Ok(())
}

/// The events of a flush. Those of two other entries show that none is missed before or after it.
fn flush_events(lab: &Lab, namespace: &Namespace) -> Result<String> {
    let mut command = namespace.command("conntrack");
    command.args(["-E", "-e", "DESTROY"]);
    let listener = Job::start(command, &lab.host(1).jobs())?;
    let mark = |source: &str| {
        let entry = format!("-p udp -s {source} -d {source} --sport 1 --dport 1");
        eventually("the listener reports an entry", TIMEOUT, || {
            namespace.sh(&format!("conntrack -I {entry} -t 9 && conntrack -D {entry}"))?;
            ensure!(listener.stdout().contains(source), "{}", listener.stderr());
            Ok(())
        })
    };
    mark("203.0.113.1")?;
    flush(namespace)?;
    mark("203.0.113.2")?;
    Ok(listener.stdout())
}

/// The connections would now get another backend, whose kernel does not know them.
fn other_backend_resets_both_ends(lab: &Lab, database: &Database) -> Result<()> {
    let connections = connect_on_every_path(lab, database)?;
    let h1 = lab.host(1);
    let _second = h1.run_with("back", "db2", &["--service", "db"], &["sleep", "600"])?;
    h1.apply(&FILE.replace("drain: 1s", "weight: {db1: 0}, drain: 1h"))?;
    lab.converged()?;
    for connection in &connections {
        send(&connection.server, &connection.client)?;
        settle(connection)?;
    }
    tracking_namespaces(lab, database).iter().try_for_each(flush)?;
    connections.iter().try_for_each(Connection::is_reset_at_both_ends)
}

/// An operator flushes the table so that a rule for new connections applies to open ones.
fn new_rule_applies(lab: &Lab, database: &Database) -> Result<()> {
    let h1 = lab.host(1);
    let mut connection = database.connect(lab.fabric().clone(), &h1.address(), 8080, "h1")?;
    settle(&connection)?;
    let ban = "table inet ovt-ban { chain forward { type filter hook forward priority 0;
        ct state new tcp dport 8080 reject with tcp reset; }; }";
    h1.exec(&["nft", ban])?;
    flush(h1.namespace())?;
    let read = connection.client.read(&mut [0]).map_err(|error| error.kind());
    ensure!(read == Err(ErrorKind::ConnectionReset), "the client reads {read:?}");
    h1.exec(&["nft", "delete table inet ovt-ban"]).map(drop)
}

/// The backend's router must not return a FIN to the router that it came from.
pub(super) fn no_loop(lab: &Lab) -> Result<()> {
    const COUNT_FINS: &str = "table ip ovt-fins { counter arrived {}; counter looped {};
        chain count { type filter hook prerouting priority -400;
            tcp flags & fin == fin counter name arrived;
            tcp flags & fin == fin ip ttl < 32 counter name looped;
    }; }";
    let database = Database::start(lab, FILE)?;
    let connection = database.connect(lab.fabric().clone(), &lab.host(1).address(), 8080, "h1")?;
    let router = routers(&lab.hosts()[1..]).pop().context("h2 has no router")?;
    settle(&connection)?;
    lab.hosts().iter().try_for_each(Host::kill_agent)?;
    flush(&router)?;
    router.exec(&["nft", COUNT_FINS])?;

    connection.client.shutdown(Shutdown::Write)?;
    let counter = |name| router.exec(&["nft", "list counter ip ovt-fins", name]);
    eventually_lacks("the FIN arrives", TIMEOUT, "packets 0 ", || counter("arrived"))?;
    let looped = counter("looped")?;
    ensure!(looped.contains("packets 0 "), "{looped}");
    Ok(())
}

/// The server sends bare ACKs first, which the client does not answer.
pub(super) fn without_agent(lab: &Lab, database: &Database) -> Result<()> {
    let h1 = lab.host(1);
    let connect = || database.connect(lab.fabric().clone(), &h1.address(), 8080, "h1");
    let (connection, closed) = (connect()?, connect()?);
    [&connection, &closed].into_iter().try_for_each(settle)?;
    lab.hosts().iter().try_for_each(Host::kill_agent)?;

    flush(h1.namespace())?;
    let Connection { client, server, .. } = &connection;
    for _ in 0..2 {
        provoke_ack(&database.namespace, server)?;
        // Linux limits the rate of these ACKs.
        sleep(Duration::from_millis(600));
    }
    eventually_lacks("the host has stopped waiting", TIMEOUT, "elements", || {
        h1.exec(&["nft", "list set inet overlayd mesh_lost_tried4"])
    })?;
    send(server, client).and_then(|()| send(client, server))?;

    closed.client.shutdown(Shutdown::Write)?;
    expect_wakeup(&closed.client).context("a client whose FIN finds no entry")
}

/// Sends the server a segment outside its window, from its own namespace.
fn provoke_ack(namespace: &Namespace, server: &TcpStream) -> Result<()> {
    let script = "
import socket, struct, sys
ends = b''.join(map(socket.inet_aton, sys.argv[1:3]))
tcp = struct.pack('!HH8xBB6x', int(sys.argv[3]), 80, 0x50, 0x12)
check = -(sum(struct.unpack('!14H', ends + tcp)) + 26) % 65535
packet = struct.pack('!B7xBB2x', 0x45, 64, 6) + ends + tcp[:16] + struct.pack('!H2x', check)
socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW).sendto(packet, (sys.argv[2], 0))";
    let ends = [server.peer_addr()?, server.local_addr()?];
    let [from, to] = ends.map(|end| end.ip().to_canonical().to_string());
    namespace.exec(&["python3", "-c", script, &from, &to, &ends[0].port().to_string()]).map(drop)
}

/// The hosts, the routers and the clients' sandboxes.
fn tracking_namespaces(lab: &Lab, database: &Database) -> Vec<Namespace> {
    let hosts = lab.hosts().iter().map(|host| host.namespace().clone());
    let sandboxes = database.clients.iter().map(|client| Namespace::of_process(client.pid()));
    hosts.chain(routers(lab.hosts())).chain(sandboxes).collect()
}

/// Adds a secondary address, the host's own clients, and a container that uses a published port.
fn connect_on_every_path(lab: &Lab, database: &Database) -> Result<Vec<Connection>> {
    let h1 = lab.host(1);
    h1.namespace().ip(&["address", "replace", &format!("{SECONDARY}/24"), "dev", "eth0"])?;
    let sandbox = Namespace::of_process(database.clients[0].pid());
    let mut connections = database.connect_all(lab)?;
    for (origin, name, address, port) in [
        (lab.fabric(), "h1", SECONDARY, 8080),
        (h1.namespace(), "h1 itself", "127.0.0.1", 8080),
        (h1.namespace(), "h1 itself", "::1", 8080),
        (h1.namespace(), "h1 itself", &h1.address(), 8080),
        (h1.namespace(), "h1 itself", VIP, 80),
        (&sandbox, "h1's sandbox", &h1.address(), 8080),
    ] {
        connections.push(database.connect(origin.clone(), address, port, name)?);
    }
    connections.iter().try_for_each(settle)?;
    Ok(connections)
}

fn connect_outbound(lab: &Lab, database: &Database) -> Result<Connection> {
    let address = (lab.outside(), 5432);
    let listener = lab.fabric().within(|| Ok(TcpListener::bind(address)?))?;
    let origin = Namespace::of_process(database.clients[0].pid());
    let client = origin.within(|| Ok(TcpStream::connect(address)?))?;
    Connection::new("outbound".into(), origin, client, listener.accept()?.0)
}

/// Sends the delayed ACKs, so that the connection is idle.
pub(super) fn settle(Connection { client, server, .. }: &Connection) -> Result<()> {
    set_tcp_quickack(client, true)?;
    Ok(set_tcp_quickack(server, true)?)
}

pub(super) fn flush(namespace: &Namespace) -> Result<()> {
    namespace.exec(&["conntrack", "-F"]).map(drop)
}

/// The addresses, ports and marks of the assured entries that have NAT or a mark.
fn open_entries(namespace: &Namespace) -> Result<Vec<String>> {
    let mut entries = Vec::new();
    for filter in ["--any-nat", "--mark=0x80000000/0x80000000"] {
        let listing =
            namespace.exec(&["conntrack", "-L", "-p", "tcp", "--state", "ESTABLISHED", filter])?;
        for line in listing.lines().filter(|line| line.contains("[ASSURED]")) {
            let fields =
                line.split(' ').filter(|word| word.contains('=') && !word.starts_with("use"));
            entries.push(Vec::from_iter(fields).join(" "));
        }
    }
    Ok(entries)
}

/// Expects data, a FIN or a reset.
fn expect_wakeup(mut stream: &TcpStream) -> Result<()> {
    let read = stream.read(&mut [0]).map_err(|error| error.kind());
    ensure!(matches!(read, Ok(_) | Err(ErrorKind::ConnectionReset)), "it reads {read:?}");
    Ok(())
}
