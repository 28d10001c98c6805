//! Denied traffic stays denied while rules change, and when conntrack has missed a flow's start.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use integration::{Lab, Namespace, is_full_run};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use super::site::{Site, TIMEOUT, idle, namespace, reaches};

pub(super) fn no_leak(lab: &Lab) -> Result<()> {
    let (site, host) = (Site::start(lab, "")?, lab.host(1));
    site.overlayd("network create app")?;
    site.overlayd("network create back")?;
    site.allow("job", "api.test 198.19.0.1")?;
    let job = lab.namespace("job")?;
    let socket = job.within(|| Ok(UdpSocket::bind("[::]:0")?))?;
    let attach = |network| {
        format!("attach -q --network {network} --name job --netns {}", job.path().display())
    };
    let check = |event: &str| {
        site.settle()?;
        let leaked = site.internet.requests().matches("unlisted").count();
        ensure!(leaked == 0, "{leaked} datagrams leaked during: {event}");
        Ok(())
    };
    let step = |line: &str| site.overlayd(line).and_then(|output| check(line).map(|()| output));
    let change = || {
        // The first endpoint creates and removes the network's namespace. The second does not.
        step(&format!("detach {}", step(&attach("app"))?))?;
        let _other = idle(host, "app", "other", &[])?;
        step(&format!("detach {}", step(&attach("app"))?))?;
        step(&attach("app"))?;
        step(&format!("detach {}", step(&attach("back"))?))?;
        let ranges: String =
            (0..1000).map(|n| format!(" 198.18.{}.{}:1-4", n / 250, n % 250)).collect();
        let policy = site.allow("job", &ranges)?;
        check("adding 1,000 entries")?;
        step(&format!("policy rm {policy}"))?;
        step("policy isolate app")?;
        step("policy isolate app --undo")?;
        step("run --network app -p 8080:80 -- true")?;
        host.kill_agent()?;
        host.start_agent(&[])?;
        check("a restart")
    };
    thread::scope(|scope| {
        let changes = scope.spawn(change);
        while !changes.is_finished() {
            for server in ["[::ffff:198.19.9.9]:80", "[2001:db8:2::9]:80"] {
                // There is no route while the namespace is detached.
                let _ = socket.send_to(b"unlisted", server);
            }
            thread::sleep(Duration::from_micros(500));
        }
        changes.join().map_err(|_| anyhow!("a change panicked"))?
    })?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send_to(b"listed", "[::ffff:198.19.0.1]:80")?;
    socket.recv(&mut [0; 8]).context("the same socket reaches a listed server").map(drop)
}

pub(super) fn server_first(lab: &Lab) -> Result<()> {
    let site = Site::start(lab, "")?;
    let mut leaks = Vec::new();
    let networks = [
        ("both", "--egress h2", &["-p", "8081:80"][..]),
        ("egress", "--egress h2", &[]),
        ("plain", "", &[]),
        ("published", "", &["-p", "8080:80"]),
        ("routed", "--route 198.19.9.0/24=vpn", &[]),
    ];
    // In the default tier, `any_ports` covers the networks without an egress host.
    let count = if is_full_run() { networks.len() } else { 1 };
    for (network, options, flags) in networks.into_iter().take(count) {
        site.overlayd(&format!("network create {network} {options}"))?;
        let client = idle(lab.host(1), network, "client", flags)?;
        let vpn =
            (network == "routed").then(|| idle(lab.host(2), network, "vpn", &[])).transpose()?;
        let server = vpn.as_ref().map_or_else(|| lab.fabric().clone(), namespace);
        server.ip(&["addr", "replace", "198.19.9.9/32", "dev", "lo"])?;
        site.settle()?;
        reaches(&client, "198.19.0.1")?;
        let source = namespace(&client);
        let open =
            |from, to| Flows::open((&source, client.v4(), from), (&server, "198.19.9.9", to));
        let all = [open(0, 9000)?, open(900, 40_000)?];
        site.overlayd(&format!("policy allow-to --network {network} client 198.19.0.1"))?;
        site.settle()?;
        for mut flows in all {
            let [_, [tcp, udp]] = flows.exchange(Duration::from_millis(300))?;
            leaks.extend((tcp || udp).then(|| format!("{network}: TCP {tcp}, UDP {udp}")));
        }
    }
    ensure!(leaks.is_empty(), "the client's data still arrives: {leaks:?}");
    Ok(())
}

/// Each flow has ports that suggest the opposite direction.
pub(super) fn any_ports(lab: &Lab) -> Result<()> {
    let (site, host) = (Site::start(lab, "")?, lab.host(1));
    site.overlayd("network create plain")?;
    site.overlayd("network create routed --route 198.18.0.0/24=vpn")?;
    site.overlayd("network create published")?;
    host.apply(HOST_ACCESS)?;
    let [plain, routed] = ["plain", "routed"].map(|network| idle(host, network, "job", &[]));
    let (plain, routed) = (plain?, routed?);
    let published = idle(host, "published", "job", &["-p", "8080:80"])?;
    let direct = idle(host, "direct", "job", &[])?;
    let gateway = idle(host, "routed", "vpn", &[])?;
    let (vpn, own, internet) = (&namespace(&gateway), host.namespace(), lab.fabric());
    vpn.ip(&["addr", "add", "198.18.0.1/32", "dev", "lo"])?;
    internet.ip(&["addr", "replace", "198.19.9.9/32", "dev", "lo"])?;
    site.settle()?;
    let (own4, own6) = (host.address(), host.address_v6());

    let mut next_port = 0;
    let mut open = |client: (&Namespace, &str), server: (&Namespace, &str)| {
        next_port += 1;
        Flows::open((client.0, client.1, 900 + next_port), (server.0, server.1, 40_000 + next_port))
            .with_context(|| format!("from {} to {}", client.1, server.1))
    };
    let mut outbound = Vec::new();
    for job in [&plain, &published] {
        for (peer, address) in [(internet, "198.19.9.9"), (own, &own4), (own, &own6)] {
            let source = if address.contains(':') { job.v6() } else { job.v4() };
            outbound.push(open((&namespace(job), source), (peer, address))?);
        }
    }
    outbound.push(open((&namespace(&routed), routed.v4()), (vpn, "198.18.0.1"))?);
    let mut listed = open((&namespace(&plain), plain.v4()), (internet, "198.19.0.1"))?;
    let mut inbound = open((own, &own4), (&namespace(&direct), direct.v4()))?;

    // The servers keep sending, so each router sees them first.
    thread::scope(|scope| {
        let restrict = scope.spawn(|| {
            for network in ["plain", "routed", "published", "direct"] {
                site.overlayd(&format!("policy allow-to --network {network} job 198.19.0.1"))?;
            }
            site.settle()
        });
        while !restrict.is_finished() {
            for flows in &outbound {
                flows.udp[0].send(b"x")?;
            }
            thread::sleep(Duration::from_millis(2));
        }
        restrict.join().map_err(|_| anyhow!("a change panicked"))?
    })?;

    let mut faults = Vec::new();
    for flows in &mut outbound {
        let ([_, arrived], server) =
            (flows.exchange(Duration::from_millis(300))?, flows.udp[0].local_addr()?);
        faults.extend((arrived != [false; 2]).then(|| format!("to {server}: {arrived:?}")));
    }
    listed.work().context("an earlier flow to a listed server")?;
    ensure!(faults.is_empty(), "the client's data still arrives over [TCP, UDP]: {faults:?}");
    inbound.work().context("an earlier flow from the host")?;
    open((own, &own4), (&namespace(&direct), direct.v4()))?;
    open((own, &own6), (&namespace(&direct), direct.v6()))?;
    open((vpn, "198.18.0.1"), (&namespace(&routed), routed.v4())).map(drop)
}

const HOST_ACCESS: &str = "
name: shop
services:
  web: {expose: [80]}
networks:
  default: {name: direct, enable_ipv6: true, x-overlayd: {hosts: true}}
";

/// A namespace, with an address and a port in it.
type End<'a> = (&'a Namespace, &'a str, u16);

/// The server's and the client's end of two flows.
struct Flows {
    tcp: [TcpStream; 2],
    udp: [UdpSocket; 2],
}

impl Flows {
    fn open(client: End<'_>, (server, address, port): End<'_>) -> Result<Self> {
        let address = (address, port);
        let bind = || Ok((TcpListener::bind(address)?, UdpSocket::bind(address)?));
        let (listener, server) = server.within(bind)?;
        let (stream, socket) = client.0.within(|| {
            let socket = UdpSocket::bind((client.1, client.2))?;
            let source = socket.local_addr()?;
            let family = if source.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
            let stream = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
            net::bind(&stream, &SocketAddr::new(source.ip(), client.2))?;
            net::connect(&stream, &listener.local_addr()?)?;
            Ok((TcpStream::from(stream), socket))
        })?;
        socket.connect(address)?;
        socket.send(b"x")?;
        server.set_read_timeout(Some(TIMEOUT))?;
        server.connect(server.recv_from(&mut [0])?.1)?;
        let mut flows = Self { tcp: [listener.accept()?.0, stream], udp: [server, socket] };
        flows.work()?;
        Ok(flows)
    }

    /// Sends a byte from the server and then from the client. Returns whether each has arrived, over
    /// TCP and over UDP.
    fn exchange(&mut self, timeout: Duration) -> Result<[[bool; 2]; 2]> {
        let (Self { tcp, udp }, mut arrived) = (self, [[false; 2]; 2]);
        for (from, to) in [(0, 1), (1, 0)] {
            tcp[to].set_read_timeout(Some(timeout))?;
            udp[to].set_read_timeout(Some(timeout))?;
            arrived[from] = [
                tcp[from].write_all(b"x").and_then(|()| tcp[to].read_exact(&mut [0])).is_ok(),
                udp[from].send(b"x").and_then(|_| udp[to].recv(&mut [0])).is_ok(),
            ];
        }
        Ok(arrived)
    }

    fn work(&mut self) -> Result<()> {
        let arrived = self.exchange(TIMEOUT)?;
        ensure!(
            arrived == [[true; 2]; 2],
            "[TCP, UDP] from the server and the client: {arrived:?}"
        );
        Ok(())
    }
}
