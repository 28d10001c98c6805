//! The programs translate the flows of published ports, so the router's counters and conntrack
//! entries miss most of their packets.

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario, eventually};

use super::SOON;
use super::site::{ROUNDS, Site, routers};
use super::sockets::{Connection, End, TCP};
use crate::fast_path_policies::raw::{Packet, RST, RawSocket};

pub(super) fn scenarios() -> [Scenario; 2] {
    [
        Scenario::new(
            "fast_path_routed::published_counters_restart_with_their_table",
            2,
            deleted_table,
        ),
        Scenario::new("fast_path_routed::published_flows_are_drained", 2, drain),
    ]
}

pub(super) fn services_are_counted(site: &Site<'_>) -> Result<()> {
    eventually("each connection and byte is counted once", SOON, || {
        let (before, connections) = (totals(site.lab)?, site.open("published")?);
        connections
            .iter()
            .try_for_each(|connection| connection.exchange(End::Client, ROUNDS, 1000))?;
        let (after, count) = (totals(site.lab)?, connections.len() as u64);
        let [opened, sent, received] = [0, 1, 2].map(|at| after[at].saturating_sub(before[at]));
        // The counters include headers.
        let bytes = count * ROUNDS * 1000..count * ROUNDS * 1200;
        let is_right = opened == count && bytes.contains(&sent) && bytes.contains(&received);
        ensure!(is_right, "{count} connections changed {before:?} to {after:?}");
        Ok(())
    })
}

/// An entry that stayed open would last 5 minutes, and give the port's next connection the same
/// backend.
pub(super) fn resets_close_conntrack_entries(site: &Site<'_>) -> Result<()> {
    let established = |connections: &[Connection<'_>]| -> Result<Vec<String>> {
        let list = ["conntrack", "-L", "-p", "tcp", "--state", "ESTABLISHED"];
        let routers = routers(site.lab.hosts());
        let entries = routers.iter().map(|netns| netns.exec(&list)).collect::<Result<String>>()?;
        let is_listed = |entry: &&str| {
            connections.iter().any(|open| entry.contains(&format!("sport={} ", open.port)))
        };
        Ok(entries.lines().filter(is_listed).map(String::from).collect())
    };
    for from in [End::Client, End::Server] {
        let mut connections = site.open_fast("published")?;
        connections.extend(site.open_fast("open server")?);
        connections.extend(site.open_fast("allowed, high server port")?);
        connections.retain(|connection| connection.route.protocol == TCP);
        connections.iter().try_for_each(|connection| connection.transfer(from))?;
        eventually("the routers track the connections", SOON, || {
            // Half of the connections pass two routers.
            let entries = established(&connections)?;
            ensure!(entries.len() == connections.len() * 3 / 2, "{entries:#?}");
            Ok(())
        })?;
        connections.iter().try_for_each(|connection| connection.reset(from))?;
        let left = established(&connections)?;
        ensure!(left.is_empty(), "open after a reset from the {from:?}: {left:#?}");
    }
    let mut live = site.open_fast("published")?;
    live.retain(|connection| connection.route.protocol == TCP && connection.route.target.is_ipv4());
    for connection in &live {
        let (route, port) = (connection.route, connection.port);
        let socket = RawSocket::new(&route.client.netns, route.source, true)?;
        connection.exchange(End::Client, 1, 100)?;
        let sequence = socket.acknowledged(port).context("no reply")?.wrapping_add(10);
        let ports = [port, route.target.port()];
        socket.send(
            route.target.ip(),
            &Packet { ports, sequence, flags: RST, ..Packet::default() },
        )?;
        connection.transfer(End::Server)?;
    }
    ensure!(
        established(&live)?.len() == live.len() * 3 / 2,
        "an inexact reset has closed an entry"
    );
    Ok(())
}

/// Kills and starts the agent of host 1. Returns the bytes that each direction carried meanwhile.
pub(super) fn counters_survive_a_crash(site: &Site<'_>) -> Result<u64> {
    let lab = site.lab;
    let connections = site.open_fast("published")?;
    let [_, sent, received] = totals(lab)?;
    lab.host(1).kill_agent()?;
    connections.iter().try_for_each(|connection| connection.exchange(End::Client, ROUNDS, 1000))?;
    lab.host(1).start_agent(&[])?;
    let bytes = connections.len() as u64 * ROUNDS * 1000;
    eventually("the counters include the downtime", SOON, || {
        let now = totals(lab)?;
        ensure!(now[1] >= sent + bytes && now[2] >= received + bytes, "{now:?}");
        Ok(())
    })?;
    Ok(bytes)
}

fn deleted_table(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    let bytes = counters_survive_a_crash(&site)?;
    for netns in routers(lab.hosts()) {
        netns.exec(&["nft", "delete table inet overlayd"])?;
    }
    eventually("the counters restart with the routers' tables", SOON, || {
        let now = totals(lab)?;
        ensure!(now[1] + now[2] < bytes / 10, "{now:?}");
        Ok(())
    })
}

fn drain(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    let (mut drained, others) =
        (site.open_fast("published, open")?, site.open_fast("published, isolated")?);
    lab.host(1).overlayd(&["service", "drain", "web", "web2"])?.ok()?;
    // The UDP flows have been evicted by the time the grace period is over.
    drained.sort_by_key(|connection| connection.route.protocol != TCP);
    for connection in &drained {
        match connection.route.protocol {
            TCP => connection.await_reset(End::Client)?,
            _ => connection.is_cut(End::Client)?,
        }
    }
    others.iter().try_for_each(|connection| connection.transfer(End::Server))
}

/// The connections, sent bytes and received bytes of all services.
fn totals(lab: &Lab) -> Result<[u64; 3]> {
    let top = lab.host(1).json(&["top", "services"])?;
    let rows = top["backends"].as_array().context("no list of backends")?;
    let sum = |field| rows.iter().filter_map(|row| row[field].as_u64()).sum();
    Ok(["connections", "sent_bytes", "received_bytes"].map(sum))
}
