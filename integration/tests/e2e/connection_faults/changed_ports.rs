//! A connection whose port NAT has changed cannot resume, so both of its ends are reset.

use std::net::{SocketAddr, TcpListener};

use anyhow::{Context, Result, ensure};
use integration::{Lab, Namespace};

use super::lost_entries::{SECONDARY, flush, settle};
use super::{Connection, Database, FILE, dial, send};

const SECONDARY_V6: &str = "2001:db8::77";
const THIRD: &str = "192.0.2.78";

/// The client on port 20001 misses its first probe, and the other client on that port must not take
/// the port meanwhile. The client on port 20009 misses all probes.
const LOSE_PROBES: &str = "table inet ovt-probes { counter first {};
    chain in { type filter hook input priority 0;
        ip saddr 192.0.2.1 tcp dport 20001 limit rate 1/day burst 1 packets counter name first drop;
        tcp dport 20009 tcp flags & syn == syn drop;
}; }";

/// Two connections from one port clash, because the host forwards both to the same address.
pub(super) fn both_ends_are_reset(lab: &Lab) -> Result<()> {
    let database = Database::start(lab, FILE)?;
    let h1 = lab.host(1);
    h1.overlayd(&["network", "create", "other"])?.ok()?;
    let elsewhere = h1.run_with("other", "elsewhere", &[], &["sleep", "600"])?;
    let [elsewhere, sandbox] =
        [&elsewhere, &database.clients[0]].map(|client| Namespace::of_process(client.pid()));
    lab.converged()?;
    database.connect_all(lab)?;

    let connect = |origin: &Namespace, port: u16, to: &str| {
        connect_from(origin, port, SocketAddr::new(to.parse()?, 8080), &database.listener)
    };
    let mut unchanged = vec![connect(lab.fabric(), 20009, &h1.address())?];
    let mut changed = Vec::new();
    // Once the agent knows the new addresses, the sandbox picks their backend without the host.
    h1.with_agent_paused(|| {
        for address in
            [format!("{SECONDARY}/24"), format!("{THIRD}/24"), format!("{SECONDARY_V6}/64 nodad")]
        {
            h1.namespace().sh(&format!("ip address add {address} dev eth0"))?;
        }
        for (origin, port, first, second) in [
            (lab.fabric(), 20001, h1.address(), SECONDARY),
            (lab.fabric(), 20002, h1.address_v6(), SECONDARY_V6),
            (h1.namespace(), 20003, h1.address(), "127.0.0.1"),
            (&sandbox, 20004, SECONDARY.into(), THIRD),
            (&elsewhere, 20005, SECONDARY.into(), THIRD),
        ] {
            unchanged.push(connect(origin, port, &first)?);
            changed.push(connect(origin, port, second)?);
        }
        Ok(())
    })?;
    // Outbound masquerading changes any port below 32768.
    let outside = SocketAddr::new(lab.outside().parse()?, 5432);
    let listener = lab.fabric().within(|| Ok(TcpListener::bind(outside)?))?;
    changed.push(connect_from(&sandbox, 20006, outside, &listener)?);
    for Connection { path, client, server, .. } in &changed {
        ensure!(server.peer_addr()?.port() != client.local_addr()?.port(), "{path} has no clash");
    }

    lab.fabric().exec(&["nft", LOSE_PROBES])?;
    flush(h1.namespace())?;
    changed.iter().try_for_each(Connection::is_reset_at_both_ends)?;
    for Connection { path, client, server, .. } in &unchanged {
        send(server, client).and_then(|()| send(client, server)).context(path.clone())?;
    }
    let lost = lab.fabric().exec(&["nft", "list counter inet ovt-probes first"])?;
    ensure!(lost.contains("packets 1 "), "{lost}");
    Ok(())
}

/// Clients in two namespaces pick the same port, and SNAT gives both the same address.
pub(super) fn two_clients(lab: &Lab) -> Result<()> {
    const PORT: u16 = 50_000;
    let database = Database::start(lab, &FILE.replace("drain", "source_ip: snat, drain"))?;
    let h1 = lab.host(1);
    database.connect_all(lab)?;
    let published = SocketAddr::new(h1.address().parse()?, 8080);
    let first = connect_from(lab.fabric(), PORT, published, &database.listener)?;
    let second = connect_from(h1.namespace(), PORT, published, &database.listener)?;
    let changed_port = second.server.peer_addr()?.port();
    ensure!(first.server.peer_addr()?.port() == PORT && changed_port != PORT, "no clash");

    flush(h1.namespace())?;
    second.is_reset_at_both_ends()?;
    send(&first.server, &first.client)?;
    send(&first.client, &first.server)
}

/// Opens an idle connection from a port that other sockets may share.
fn connect_from(
    origin: &Namespace,
    port: u16,
    to: SocketAddr,
    listener: &TcpListener,
) -> Result<Connection> {
    let client = dial(origin, port, to)?;
    let (server, _) = listener.accept()?;
    let connection = Connection::new(format!("{to} from {port}"), origin.clone(), client, server)?;
    settle(&connection)?;
    Ok(connection)
}
