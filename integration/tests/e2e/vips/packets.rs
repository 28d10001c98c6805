//! A VIP translates every protocol, fragments and ICMP errors, with correct checksums.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use anyhow::{Context, Result, ensure};
use integration::{Lab, eventually, eventually_contains};

use super::{TIMEOUT, resolve_vips};
use crate::allow_to::site::idle;
use crate::fast_path_routed::sockets::{
    Connection, End, Route, Station, TCP, UDP, bind, raw_socket,
};

/// `external` lists port 81, and its clients use port 80.
const FILE: &str = "\
name: shop
services:
  web: {networks: [net]}
  twin: {networks: [net], x-overlayd: {select: {name: backend}}}
  external:
    networks: [net]
    healthcheck: {disable: true}
    x-overlayd: {external: ['198.51.100.1:81', '[2001:db8:1::1]:81']}
networks:
  net: {name: net, enable_ipv6: true, x-overlayd: {hosts: true}}
";

/// A kernel with SCTP responds to the raw sockets' handshake with an ABORT, which is chunk type 6.
/// This rule drops it before conntrack sees it.
const DROP_SCTP_ABORTS: &str = "table inet ovt-sctp {
    chain output {
        type filter hook output priority raw
        meta l4proto 132 @th,96,8 6 drop
    }
}";

const SCTP: u32 = 132;
/// A protocol that no kernel knows, reserved for experiments.
const EXPERIMENTAL: u32 = 253;

pub(super) fn run(lab: &Lab) -> Result<()> {
    // Receivers verify checksums only on links without offloads.
    lab.use_nic_links()?;
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let outside = Station::new(lab.fabric().clone(), lab.outside(), lab.outside_v6())?;
    h1.apply(FILE)?;
    let backend = Station::in_sandbox(idle(h2, "net", "backend", &["--service=web"])?)?;
    let near = Station::in_sandbox(idle(h2, "net", "near", &[])?)?;
    let far = idle(h1, "net", "far", &[])?;
    lab.converged()?;
    let web = resolve_vips(&far, "web")?;
    let twin = resolve_vips(&far, "twin")?;
    let external = resolve_vips(&far, "external")?;
    let far = Station::in_sandbox(far)?;
    let host = Station::new(h1.namespace().clone(), &h1.address(), &h1.address_v6())?;

    for client in [&near, &far, &host] {
        routes(client, &backend, web).try_for_each(transfer)?;
    }
    for station in [&near, &far, &backend] {
        station.netns.exec(&["ethtool", "-K", "eth0", "rx", "off", "tx", "off"])?;
        station.netns.exec(&["nft", DROP_SCTP_ABORTS])?;
    }
    for client in [&near, &far] {
        for route in routes(client, &backend, web) {
            transfer(route)?;
            share_a_client_port(route, twin[route.family])?;
        }
        for route in routes(client, &backend, web).filter(|route| route.protocol == UDP) {
            ping(route)?;
            closed_port_is_reported(route)?;
            exchange_raw(route, SCTP, [&sctp_packet(INIT), &sctp_packet(INIT_ACK)])?;
            exchange_raw(route, EXPERIMENTAL, [b"request", b"reply"])?;
        }
    }
    for route in routes(&far, &outside, external) {
        let route = Route { source: host.addresses[route.family], ..route };
        // An outside server's first large IPv6 datagram is lost to path MTU discovery.
        open(route)?.transfer(End::Client)?;
        if route.protocol == UDP {
            path_mtu_is_learned(lab, route)?;
        }
    }
    Ok(())
}

/// TCP and UDP to port 80 of both VIPs.
fn routes<'a>(
    client: &'a Station,
    server: &'a Station,
    vips: [IpAddr; 2],
) -> impl Iterator<Item = Route<'a>> {
    [(TCP, 0), (TCP, 1), (UDP, 0), (UDP, 1)].into_iter().map(move |(protocol, family)| Route {
        name: "VIP",
        protocol,
        family,
        client,
        server,
        first_client_port: 33_000,
        server_port: 80,
        target: (vips[family], 80).into(),
        source: client.addresses[family],
    })
}

fn open(route: Route<'_>) -> Result<Connection<'_>> {
    eventually(&format!("{} connects", route.source), TIMEOUT, || route.open())
}

/// Sends data in both directions. Large datagrams travel as fragments.
fn transfer(route: Route<'_>) -> Result<()> {
    let connection = open(route)?;
    connection.transfer(End::Client)?;
    // An odd length needs padding in the checksum.
    [101, 4001, 30_000].into_iter().try_for_each(|bytes| connection.exchange(End::Server, 1, bytes))
}

/// Three flows from one client port reach the same port of the backend: through two VIPs, and
/// directly. Each is once the first.
fn share_a_client_port(route: Route<'_>, other_vip: IpAddr) -> Result<()> {
    let mut targets = [route.target.ip(), other_vip, route.server.addresses[route.family]];
    for _ in 0..targets.len() {
        let port = route.next_port();
        let mut connections = Vec::new();
        for target in targets {
            let route = Route { target: (target, 80).into(), ..route };
            connections.push(route.open_from(port).with_context(|| format!("{targets:?}"))?);
            connections.iter().try_for_each(|connection| connection.transfer(End::Server))?;
        }
        targets.rotate_left(1);
    }
    Ok(())
}

/// The replies, also fragmented ones, come from the VIP.
fn ping(route: Route<'_>) -> Result<()> {
    let vip = route.target.ip().to_string();
    for size in ["57", "4000"] {
        let output = route.client.netns.exec(&["ping", "-nc1", "-W20", "-s", size, &vip])?;
        ensure!(output.contains(&format!("bytes from {vip}: ")), "{output}");
    }
    Ok(())
}

fn closed_port_is_reported(route: Route<'_>) -> Result<()> {
    let client = udp_client(route, 9)?;
    client.send(b"x")?;
    let received = client.recv(&mut [0]).map_err(|error| error.kind());
    ensure!(received == Err(ErrorKind::ConnectionRefused), "{route}: {received:?}");
    Ok(())
}

/// The route from the client's host to the server is narrow. The client must learn its MTU for the
/// VIP, although the host reports it for the server's address.
fn path_mtu_is_learned(lab: &Lab, route: Route<'_>) -> Result<()> {
    let server = route.server.addresses[route.family];
    let gateway = [lab.router(), lab.router_v6()][route.family];
    lab.host(1).namespace().sh(&format!("ip route add {server} via {gateway} mtu 1300"))?;
    let client = udp_client(route, 80)?;
    eventually_contains("the client learns the path MTU", TIMEOUT, "mtu 1300", || {
        client.send(&[0; 1350])?;
        route.client.netns.ip(&["route", "get", &route.target.ip().to_string()])
    })?;
    // Over IPv6 such a datagram is still lost: the sandbox sends it whole, because after the NAT it
    // has the server's route.
    if server.is_ipv4() {
        open(route)?.exchange(End::Client, 1, 1350)?;
    }
    Ok(())
}

fn udp_client(route: Route<'_>, port: u16) -> Result<UdpSocket> {
    let source = (route.client.addresses[route.family], route.next_port());
    let socket = UdpSocket::from(bind(&route.client.netns, UDP, source.into())?);
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect((route.target.ip(), port))?;
    Ok(socket)
}

/// Sends a request and its reply on raw sockets. Each must arrive unchanged, from the client's
/// address and from the VIP.
fn exchange_raw(route: Route<'_>, protocol: u32, [request, reply]: [&[u8]; 2]) -> Result<()> {
    let client = raw_socket(&route.client.netns, route.source, protocol)?;
    let server = raw_socket(&route.server.netns, route.source, protocol)?;
    let vip = route.target.ip();
    for (from, to, destination, source, payload) in [
        (&client, &server, vip, route.source, request),
        (&server, &client, route.source, vip, reply),
    ] {
        let what = format!("protocol {protocol} from {source} to {destination}");
        from.send_to(payload, SocketAddr::new(destination, 0))?;
        let mut buffer = [0; 99];
        let (length, sender) = to.recv_from(&mut buffer).context(what.clone())?;
        // An IPv4 socket also returns the IP header.
        let is_intact = buffer[..length].ends_with(payload);
        ensure!(is_intact && sender.ip() == source, "{what}: {sender} sent {buffer:?}");
    }
    Ok(())
}

/// The first two chunks of an SCTP handshake (RFC 9260).
const INIT: u8 = 1;
const INIT_ACK: u8 = 2;

/// A packet that a connection tracker accepts. Both ends use port 5000, and the tag 7.
fn sctp_packet(chunk: u8) -> Vec<u8> {
    let ports = (5000 << 16) | 5000;
    let peers_tag = if chunk == INIT { 0 } else { 7 };
    let header = [ports, peers_tag, 0];
    // Type and length, own tag, window, one stream each way, and the first sequence number.
    let chunk = [(u32::from(chunk) << 24) | 20, 7, 65_535, 0x0001_0001, 1];
    let mut packet: Vec<_> = header.into_iter().chain(chunk).flat_map(u32::to_be_bytes).collect();
    let checksum = crc32c(&packet);
    packet[8..12].copy_from_slice(&checksum.to_le_bytes());
    packet
}

fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
        }
    }
    !crc
}
