//! Denied traffic stays denied while rules change, and when conntrack has missed a flow's start.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use integration::{Lab, Namespace, Sandbox};

use super::site::{Site, TIMEOUT, idle, namespace, reaches, udp_socket};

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
    for (network, options, flags) in [
        ("plain", "", &[][..]),
        ("published", "", &["-p", "8080:80"]),
        ("egress", "--egress h2", &[]),
        ("both", "--egress h2", &["-p", "8081:80"]),
        ("routed", "--route 198.19.9.0/24=vpn", &[]),
    ] {
        site.overlayd(&format!("network create {network} {options}"))?;
        let client = idle(lab.host(1), network, "client", flags)?;
        let vpn =
            (network == "routed").then(|| idle(lab.host(2), network, "vpn", &[])).transpose()?;
        let server = vpn.as_ref().map_or_else(|| lab.fabric().clone(), namespace);
        server.ip(&["addr", "replace", "198.19.9.9/32", "dev", "lo"])?;
        site.settle()?;
        reaches(&client, "198.19.0.1")?;
        let mut flows = Flows::open(&server, &client)?;
        site.overlayd(&format!("policy allow-to --network {network} client 198.19.0.1"))?;
        site.settle()?;
        let [tcp, udp] = flows.exchange(Duration::from_millis(300))?;
        leaks.extend((tcp || udp).then(|| format!("{network}: TCP {tcp}, UDP {udp}")));
    }
    ensure!(leaks.is_empty(), "the client's data still arrives: {leaks:?}");
    Ok(())
}

/// The server's and the client's end of two outbound flows.
struct Flows {
    tcp: [TcpStream; 2],
    udp: [UdpSocket; 2],
}

impl Flows {
    fn open(server: &Namespace, client: &Sandbox) -> Result<Self> {
        let address = "198.19.9.9:9000";
        let bind = || Ok((TcpListener::bind(address)?, UdpSocket::bind(address)?));
        let (listener, server) = server.within(bind)?;
        let stream = namespace(client).within(|| Ok(TcpStream::connect(address)?))?;
        let socket = udp_socket(client, address)?;
        socket.send(b"x")?;
        server.set_read_timeout(Some(TIMEOUT))?;
        server.connect(server.recv_from(&mut [0])?.1)?;
        let mut flows = Self { tcp: [listener.accept()?.0, stream], udp: [server, socket] };
        ensure!(flows.exchange(TIMEOUT)? == [true; 2], "the flows do not work without a list");
        Ok(flows)
    }

    /// Sends a byte from the server and then from the client. Returns whether the latter has arrived,
    /// over TCP and over UDP.
    fn exchange(&mut self, timeout: Duration) -> Result<[bool; 2]> {
        let (Self { tcp, udp }, mut arrived) = (self, [false; 2]);
        for (from, to) in [(0, 1), (1, 0)] {
            tcp[to].set_read_timeout(Some(timeout))?;
            udp[to].set_read_timeout(Some(timeout))?;
            arrived = [
                tcp[from].write_all(b"x").and_then(|()| tcp[to].read_exact(&mut [0])).is_ok(),
                udp[from].send(b"x").and_then(|_| udp[to].recv(&mut [0])).is_ok(),
            ];
        }
        Ok(arrived)
    }
}
