//! Full flow caches cost speed, and no connection.
//!
//! Each UDP flow from a published port of h1 to a backend on h2 takes an entry of `flows` on both
//! hosts, and one of `picks` on h1. Each map has 65,536 entries.

use std::net::{IpAddr, UdpSocket};
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use integration::{Lab, Namespace, eventually};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::SOON;
use super::site::Site;
use super::sockets::{Connection, End, Route, TCP};

const STACK: &str = "\
name: load
services:
  echo: {networks: [edge], ports: ['9000-9004:9000-9004/udp']}
networks:
  edge: {}
";
const SERVER_PORTS: Range<u16> = 9000..9005;
/// They give 120,000 flows. They lie above the tunnel ports, which get no replies, and below the
/// ports of the site's outside clients.
const CLIENT_PORTS: Range<u16> = 8000..32_000;

pub(super) fn run(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    lab.host(1).apply(STACK)?;
    lab.converged()?;
    let echo =
        lab.host(2).run_with("load_edge", "echo1", &["--service", "echo"], &["sleep", "3600"])?;
    let backend = Namespace::of_process(echo.pid());
    lab.converged()?;
    eventually("the backend responds", SOON, || open_flows(lab, &backend, 1999..2000))?;

    // The VIP's idle UDP flows must outlast the load.
    for timeout in ["udp_timeout", "udp_timeout_stream"] {
        let setting = format!("net.netfilter.nf_conntrack_{timeout}=3600");
        site.stations["open1"].netns.exec(&["sysctl", "-qw", &setting])?;
    }
    let routes = cached_routes(&site)?;
    let open = || routes.iter().map(Route::open).collect::<Result<Vec<_>>>();
    let open_cached = || {
        eventually("the connections are cached", SOON, || {
            let connections = open()?;
            connections.iter().try_for_each(|connection| connection.transfer(End::Client))?;
            site.are_fast(&connections)?;
            expect_routed(&site, &connections, false)?;
            Ok(connections)
        })
    };
    let server_first = open_cached()?;
    let client_first = open_cached()?;

    // An entry that has been used can outlast one turnover of an LRU map.
    for _ in 0..2 {
        open_flows(lab, &backend, CLIENT_PORTS).context("cannot fill the caches")?;
    }
    expect_routed(&site, &client_first, true).context("after the caches have overflowed")?;
    let fresh = open()?;
    for connection in server_first.iter().chain(&client_first).chain(&fresh) {
        connection.transfer(End::Server)?;
        if connection.route.protocol == TCP {
            connection.close(End::Client)?;
        }
    }
    open_cached().map(drop)
}

/// Policies, published ports, outbound NAT, and a VIP with an isolated backend.
fn cached_routes<'a>(site: &'a Site<'_>) -> Result<Vec<Route<'a>>> {
    let mut routes = site.routes("")?;
    // Traffic between endpoints that are not isolated needs no entry.
    routes.retain(|route| route.name != "encrypted");
    let service = site.lab.host(1).json(&["service", "inspect", "shop_admin"])?;
    let vip: IpAddr = service["networks"][0]["vips"][0].as_str().context("no VIP")?.parse()?;
    for route in site.routes("allowed, open client, remote")? {
        if route.target.is_ipv4() == vip.is_ipv4() {
            routes.push(Route { name: "VIP", target: (vip, 81).into(), server_port: 81, ..route });
        }
    }
    Ok(routes)
}

/// Exchanges data, which a router sees only if the TCP connection is not cached. UDP shows nothing,
/// because it takes the router once a second anyway.
fn expect_routed(site: &Site<'_>, connections: &[Connection<'_>], is_routed: bool) -> Result<()> {
    for (connection, [routed, _]) in connections.iter().zip(site.measure(connections)?) {
        let route = connection.route;
        ensure!(
            route.protocol != TCP || (routed > 0) == is_routed,
            "{route}: {routed} packets were routed"
        );
    }
    Ok(())
}

/// Opens a flow from each of `client_ports` to each published port. No datagram may be lost.
fn open_flows(lab: &Lab, backend: &Namespace, client_ports: Range<u16>) -> Result<()> {
    let ingress: IpAddr = lab.host(1).address().parse()?;
    let outside = lab.outside();
    let servers = backend
        .within(|| SERVER_PORTS.map(|port| bind("0.0.0.0", port)).collect::<Result<Vec<_>>>())?;
    let allowed = sched_getaffinity(None)?;
    let cpus: Vec<_> = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect();
    lab.fabric().within(|| {
        for client_port in client_ports {
            // A CPU's latest entries are evicted only after that CPU has added more.
            let mut affinity = CpuSet::new();
            affinity.set(cpus[usize::from(client_port / 64) % cpus.len()]);
            sched_setaffinity(None, &affinity)?;
            let client = bind(outside, client_port)?;
            for (server_port, server) in SERVER_PORTS.zip(&servers) {
                // The second request creates the entries, and the third marks them as used.
                for _ in 0..3 {
                    client.send_to(&[0], (ingress, server_port))?;
                    let (_, peer) = server.recv_from(&mut [0]).context("no request")?;
                    server.send_to(&[0], peer)?;
                    client.recv_from(&mut [0]).context("no reply")?;
                }
            }
        }
        Ok(())
    })
}

fn bind(address: &str, port: u16) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((address, port))?;
    socket.set_read_timeout(Some(SOON / 4))?;
    Ok(socket)
}
