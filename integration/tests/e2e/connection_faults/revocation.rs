//! Policies apply to open connections between two ephemeral ports whose start no router has seen.

use std::io::{ErrorKind, Read};
use std::net::{TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use integration::{Lab, Namespace, Sandbox, eventually};
use rustix::net::sockopt::set_tcp_quickack;

use super::{Connection, TIMEOUT, send};
use crate::fast_path_routed::{allow, routers};

const FLOATING: &str = "10.200.0.222";

pub(super) fn high_ports(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, idle) = (lab.host(1), lab.host(2), ["sleep", "600"]);
    let reserved = format!("--aux-address=vip={FLOATING}");
    h1.overlayd(&["network", "create", "app", "--subnet=10.200.0.0/24", &reserved])?.ok()?;
    let db = h2.run("app", "db", &idle)?;
    let label = ["--label", "tier=web"];
    let webs =
        [h1.run_with("app", "far", &label, &idle)?, h2.run_with("app", "near", &label, &idle)?];
    eventually("the hosts are connected", TIMEOUT, || db.ping(webs[0].v4()))?;
    db.exec(&["ip", "addr", "add", &format!("{FLOATING}/24"), "dev", "eth0"])?;
    for web in &webs {
        eventually("the floating address responds", TIMEOUT, || web.ping(FLOATING))?;
    }
    let to_db = || connect(webs.iter().map(|web| [web, &db]), Some(FLOATING));
    let (from_db, _) = connect(webs.iter().map(|web| [&db, web]), None)?;

    // Their listeners close at once.
    let (older_than_isolation, _) = to_db()?;
    allow(lab, "app", "db", "tier=web")?;
    allow(lab, "app", "tier=web", "db:80")?;
    expect_cut(lab, older_than_isolation, &from_db).context("a first policy")?;

    for is_agent_down in [false, true] {
        let policy = allow(lab, "app", "tier=web", "db")?;
        lab.converged()?;
        let (revoked, _listeners) = to_db()?;
        Namespace::of_process(db.pid()).exec(&["conntrack", "-F"])?;
        // The conntrack of `db` now has every connection in the wrong direction.
        for Connection { client, server, .. } in revoked.iter().chain(&from_db) {
            send(server, client)?;
            // A delayed ACK would tell the routers the right direction.
            set_tcp_quickack(client, true)?;
        }
        for router in routers(lab.hosts()) {
            router.exec(&["conntrack", "-F"])?;
        }
        if is_agent_down {
            h2.kill_agent()?;
        }
        h1.overlayd(&["policy", "rm", &policy])?.ok()?;
        if is_agent_down {
            h2.start_agent(&[])?;
            lab.all_alive()?;
        }
        expect_cut(lab, revoked, &from_db).with_context(|| format!("down: {is_agent_down}"))?;
    }
    Ok(())
}

fn expect_cut(lab: &Lab, denied: Vec<Connection>, allowed: &[Connection]) -> Result<()> {
    lab.converged()?;
    for Connection { path, mut client, server, .. } in denied {
        ensure!(send(&client, &server).is_err(), "{path} is still open");
        let read = client.read(&mut [0]).map_err(|error| error.kind());
        ensure!(read == Err(ErrorKind::ConnectionReset), "{path}: the client reads {read:?}");
        eventually("the server is reset", TIMEOUT, || {
            ensure!(server.peer_addr().is_err(), "{path} could resume");
            Ok(())
        })?;
    }
    for Connection { path, client, server, .. } in allowed {
        send(server, client).and_then(|()| send(client, server)).context(path.clone())?;
    }
    Ok(())
}

/// Connects each client to an ephemeral port of its server, in both IP families and at `floating`.
fn connect<'a>(
    pairs: impl Iterator<Item = [&'a Sandbox; 2]>,
    floating: Option<&str>,
) -> Result<(Vec<Connection>, Vec<TcpListener>)> {
    let (mut connections, mut listeners) = (Vec::new(), Vec::new());
    for [client, server] in pairs {
        for ip in [server.v4(), server.v6()].into_iter().chain(floating) {
            let listener =
                Namespace::of_process(server.pid()).within(|| Ok(TcpListener::bind((ip, 0))?))?;
            let address = listener.local_addr()?;
            let origin = Namespace::of_process(client.pid());
            let stream = origin.within(|| Ok(TcpStream::connect_timeout(&address, TIMEOUT)?))?;
            let path = format!("{} to {address}", stream.local_addr()?);
            connections.push(Connection::new(path, origin, stream, listener.accept()?.0)?);
            listeners.push(listener);
        }
    }
    Ok((connections, listeners))
}
