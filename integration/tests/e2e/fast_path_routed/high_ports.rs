//! Isolated connections between two ephemeral ports, whose direction the ports do not show.

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Release, Scenario, eventually};

use super::SOON;
use super::site::{Site, allow, elements, routers};
use super::sockets::{Connection, End, HIGH_PORT, Route, TCP};

const ROUTES: &str = "allowed, high server port";

pub(super) fn scenarios() -> [Scenario; 2] {
    [
        Scenario::new("fast_path_routed::high_ports_keep_their_direction", 2, direction),
        Scenario::new("fast_path_routed::high_ports_survive_a_crash_and_a_rollback", 2, survival)
            .needs_release(Release::Previous),
    ]
}

fn direction(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    site.open_fast(ROUTES)?;
    let connections = open(&site, Handshake::Fast)?;
    await_tracking(lab, &connections, true)?;
    site.are_fast(&connections)?;
    connections.iter().try_for_each(|connection| connection.close(End::Server))?;
    await_tracking(lab, &connections, false)?;

    // The opposite direction stays closed.
    for route in site.routes(ROUTES)?.into_iter().filter(|route| route.protocol == TCP) {
        let target = (route.source, HIGH_PORT).into();
        Route { client: route.server, target, ..route }.is_rejected()?;
    }

    // A policy for the opposite direction does not keep a revoked connection open.
    let revoked = [open(&site, Handshake::Fast)?, open(&site, Handshake::Fast)?];
    allow(lab, "shop_back", "tier=db", "client")?;
    open(&site, Handshake::Routed)?;
    site.revocation_cuts(revoked)
}

fn survival(lab: &Lab) -> Result<()> {
    // The previous release creates the cluster, so that its protocol level allows a rollback.
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    let site = Site::start(lab)?;
    lab.hosts().iter().try_for_each(|host| host.switch_to(None))?;
    lab.all_alive()?;
    lab.converged()?;
    site.open_fast(ROUTES)?;
    survives(&site, || {
        lab.hosts().iter().try_for_each(Host::kill_agent)?;
        open(&site, Handshake::Routed)?;
        // As if the agents had died before they created any entry.
        for router in routers(lab.hosts()) {
            router.exec(&["conntrack", "-F"])?;
        }
        lab.hosts().iter().try_for_each(|host| host.start_agent(&[]))
    })
    .context("a crash")?;
    survives(&site, || {
        lab.hosts().iter().try_for_each(|host| host.switch_to(Some(Release::Previous)))?;
        lab.converged()
    })
    .context("a rollback")
}

/// Opens connections just before `disrupt`. They continue with data or a FIN from either end.
fn survives(site: &Site<'_>, disrupt: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut idle = Vec::new();
    for has_data in [true, false] {
        for first in [End::Server, End::Client] {
            let connections = open(site, Handshake::Fast)?.into_iter();
            idle.extend(connections.map(|connection| (connection, first, has_data)));
        }
    }
    idle.iter().try_for_each(|(connection, ..)| connection.transfer(End::Client))?;
    disrupt()?;
    for (connection, first, has_data) in idle {
        if has_data {
            connection.transfer(first)?;
        }
        connection.close(first)?;
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Handshake {
    Fast,
    Routed,
}

/// Opens a TCP connection on each route. Needs the counters that [`Site::measure`] installs.
fn open<'a>(site: &'a Site<'_>, handshake: Handshake) -> Result<Vec<Connection<'a>>> {
    eventually(&format!("the handshakes are {handshake:?}"), SOON, || {
        let mut connections = site.open(ROUTES)?;
        connections.retain(|connection| connection.route.protocol == TCP);
        let mut seen = Vec::new();
        for router in routers(site.lab.hosts()) {
            seen.extend(elements(&router, "inet ovt ports")?);
        }
        for connection in &connections {
            let is_routed = seen.iter().any(|port| port["elem"]["val"] == connection.port);
            ensure!(is_routed == (handshake == Handshake::Routed), "not {}", connection.route);
        }
        Ok(connections)
    })
}

/// Waits until the routers on each connection's path track it from its client, or until none does.
fn await_tracking(lab: &Lab, connections: &[Connection<'_>], is_tracked: bool) -> Result<()> {
    eventually("conntrack is current", SOON, || {
        let mut entries = String::new();
        for router in routers(lab.hosts()) {
            entries += &router.exec(&["conntrack", "-L", "-p", "tcp"])?;
        }
        for Connection { route, port, .. } in connections {
            let (client, server) = (route.source, route.target.ip());
            let entry = format!("ESTABLISHED src={client} dst={server} sport={port} ");
            let hosts = if route.name.ends_with("remote") { 2 } else { 1 };
            let expected = if is_tracked { hosts } else { 0 };
            ensure!(entries.matches(&entry).count() == expected, "{entry}in {entries}");
            let mut own = entries.lines().filter(|line| line.contains(&entry));
            ensure!(own.all(|line| line.contains("[ASSURED]")), "{entry}is evictable: {entries}");
        }
        Ok(())
    })
}
