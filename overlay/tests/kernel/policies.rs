//! Network policies: which traffic reaches isolated endpoints.

use std::process::Command;

use crate::common::mesh::{assert_answers, serve, service};
use crate::common::python::Python;
use crate::common::{APP, Lab, eventually, lab, mac, pings, reaches, sh};
use overlay::kernel::netns::Netns;
use overlay::policies::{AllowRule, Policies, REFUSED, SEEN};
use overlay::{Family, NetnsKey};
use types::spec::Protocol;

const CLIENT: &str = include_str!("../../../loadbalancer/tests/common/client.py");
const E: [&str; 2] = ["10.128.1.9", "fd00:0:0:1::9"];

/// `c` and `d` on the first host, `e` and `f` on the second, and servers on port 80 of `d`, `e` and
/// `f`.
async fn four() -> (Lab, [Python; 3]) {
    let mut lab = lab();
    let [a, b] = &mut lab.hosts;
    for (sandbox, n) in [("c", 5), ("d", 6)] {
        a.attach(APP, sandbox, n);
        b.know(APP, n);
    }
    for (sandbox, n) in [("e", 9), ("f", 10)] {
        b.attach(APP, sandbox, n);
        a.know(APP, n);
    }
    a.settle().await;
    b.settle().await;
    let [a, b] = &lab.hosts;
    let servers =
        [serve(&a.sandbox("d"), "d"), serve(&b.sandbox("e"), "e"), serve(&b.sandbox("f"), "f")];
    for to in E {
        eventually("the state has converged", || {
            probe(&a.sandbox("c"), "tcp", to).starts_with("e ")
        })
        .await;
    }
    (lab, servers)
}

impl Lab {
    /// Isolates `e`, with `allowed` as the only exceptions.
    async fn close(&mut self, allowed: &[AllowRule]) {
        for host in &mut self.hosts {
            let closed = vec![(mac(APP, 9), 7_u32)].into();
            let allowed = allowed.iter().copied().collect();
            host.network(APP).policies =
                Some(Policies { isolated: closed, allowed, record_connections: true });
            host.settle().await;
            assert_eq!(host.plan().await.to_string(), "");
        }
    }
}

/// The rules that allow endpoint `n` to send to port 80 of `e`.
fn may(n: u8, protocol: Protocol) -> [AllowRule; 2] {
    may_at(n, protocol, 80)
}

fn may_at(n: u8, protocol: Protocol, port: u16) -> [AllowRule; 2] {
    [format!("10.128.1.{n}"), format!("fd00:0:0:1::{n}")]
        .map(|from| AllowRule::Port(7, from.parse().expect("an address"), (protocol, port)))
}

/// The reply from port 80 at `address`, or the name of the error.
fn ask(client: &Netns, protocol: &str, address: &str) -> String {
    run_client(client, &["ask", protocol, address, "80", "1"])
}

/// Like [`ask`], with a short timeout, for a request that may be dropped.
fn probe(client: &Netns, protocol: &str, address: &str) -> String {
    run_client(client, &["--may-drop", "ask", protocol, address, "80", "1"])
}

fn run_client(client: &Netns, args: &[&str]) -> String {
    let run = || Command::new("python3").args(["-c", CLIENT]).args(args).output();
    let output = client.run(run).expect("entered").expect("python3 runs");
    String::from_utf8_lossy(&output.stdout).trim().trim_start_matches("1 ").to_owned()
}

#[tokio::test]
#[ignore = "needs root"]
async fn isolated_endpoint_accepts_only_allowed_traffic() {
    let (mut lab, _servers) = four().await;
    lab.close(&may(5, Protocol::Tcp)).await;
    let [a, b] = &lab.hosts;
    let (c, d, e, f) = (a.sandbox("c"), a.sandbox("d"), b.sandbox("e"), b.sandbox("f"));
    for (to, own) in E.iter().zip(["10.128.1.5", "fd00:0:0:1::5"]) {
        assert_eq!(ask(&c, "tcp", to), format!("e {own}"));
        assert!(reaches(&c, to), "an allowed client may also ping");
        sh(&c, &format!("ping -c1 -W60 -s 20000 {to}"));
        for (client, protocol) in [(&c, "udp"), (&d, "tcp"), (&d, "udp"), (&f, "tcp"), (&f, "udp")]
        {
            // The request is rejected, so the client does not time out.
            let refused: &[_] = match protocol {
                "tcp" => &["ConnectionRefusedError"],
                _ => &["OSError", "PermissionError"],
            };
            let mut said = probe(client, protocol, to);
            if protocol == "udp" && said == "TimeoutError" {
                // The kernel may silently rate-limit ICMP errors (RFC 4443, section 2.4 f).
                said = probe(client, protocol, to);
            }
            assert!(refused.contains(&&*said), "{protocol} to {to}: {said}");
        }
        assert!(!pings(&d, to) && !pings(&f, to));
    }
    // Outbound traffic from `e`, and traffic between other endpoints, is unaffected.
    for (client, server, to) in [
        (&e, "d", "10.128.1.6"),
        (&e, "d", "fd00:0:0:1::6"),
        (&e, "f", "10.128.1.10"),
        (&f, "d", "10.128.1.6"),
    ] {
        for protocol in ["tcp", "udp"] {
            assert!(ask(client, protocol, to).starts_with(server), "{protocol} to {to}");
        }
        assert!(reaches(client, to));
    }
    let key = NetnsKey::Network(APP);
    let seen = a.kernel.counters(&key, Family::Bridge, SEEN[0]).await.expect("a set");
    let seen = overlay::texts(seen.keys());
    let from =
        |n: u8, to: u8, protocol: &str| format!("10.128.1.{n} . 10.128.1.{to} . {protocol} . 80");
    assert!(seen.contains(&from(5, 9, "tcp")) && seen.contains(&from(6, 9, "udp")), "{seen:?}");
    assert!(seen.iter().all(|flow| flow.ends_with(" . 80")), "no answers: {seen:?}");
    for (host, client) in [(a, "10.128.1.6"), (b, "10.128.1.10")] {
        let key = NetnsKey::Network(APP);
        let refused = host.kernel.counters(&key, Family::Inet, REFUSED[0]).await;
        let refused = refused.expect("a set");
        for to in ["tcp . 80", "udp . 80"] {
            let flow = format!("{client} . 10.128.1.9 . {to}");
            assert!(
                refused.iter().any(|(of, count)| of.to_string() == flow && count.packets > 0),
                "{flow} in {refused:?}"
            );
        }
        assert!(host.drops(key, "refused_by_policy").await > 0);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn removing_a_policy_cuts_its_open_connections() {
    let (mut lab, _servers) = four().await;
    let hold = |lab: &Lab, client: &str, to: &str| open_flows(&lab.hosts[0].sandbox(client), to);
    let mut flows = [("c", E[0]), ("c", E[1]), ("d", E[0]), ("d", E[1])]
        .map(|(client, to)| (client, hold(&lab, client, to)));
    for (client, flow) in &mut flows {
        assert_eq!(flow.ask(), "tcp e=1,udp e=1", "{client}");
    }
    let both = [may(5, Protocol::Tcp), may(5, Protocol::Udp)].concat();
    lab.close(&both).await;
    for (client, flow) in &mut flows {
        let said = flow.ask();
        match *client {
            "c" => assert_eq!(said, "tcp e=1,udp e=1"),
            _ => assert!(!said.contains(" e="), "{said}"),
        }
    }
    // Flows that `e` initiated continue.
    let mut own = open_flows(&lab.hosts[1].sandbox("e"), "10.128.1.6");
    assert_eq!(own.ask(), "tcp d=1,udp d=1");
    lab.close(&[]).await;
    assert_eq!(own.ask(), "tcp d=1,udp d=1");
    assert!(!flows[0].1.ask().contains(" e="));
}

#[tokio::test]
#[ignore = "needs root"]
async fn denied_connection_is_cut_regardless_of_direction_and_ports() {
    let (mut lab, _servers) = four().await;
    let [a, b] = &lab.hosts;
    // Only the server sends data, from a port in the ephemeral range.
    let _server = Python::start(&b.sandbox("e"), PUSH, &["50000"]);
    let held = [("c", "0"), ("d", "0"), ("d", "999")];
    let pull = |(client, port)| Python::start(&a.sandbox(client), PULL, &[port, "50000"]);
    let mut held = held.map(pull);
    lab.close(&may_at(5, Protocol::Tcp, 50_000)).await;
    let said = held.each_mut().map(Python::ask);
    assert_eq!(said, ["goes on", "ended", "ended"]);
    // Removing the remaining rules stops the last connection too.
    lab.close(&[]).await;
    let client = &mut held[0];
    assert_eq!(client.ask(), "ended");
}

#[tokio::test]
#[ignore = "needs root"]
async fn client_using_an_open_port_as_source_is_not_treated_as_a_server() {
    let (mut lab, _servers) = four().await;
    let [a, b] = &lab.hosts;
    let _server = Python::start(&b.sandbox("e"), PUSH, &["5432"]);
    let mut held = Python::start(&a.sandbox("c"), PULL, &["80", "5432"]);
    for host in &mut lab.hosts {
        let closed = vec![(mac(APP, 9), 7_u32), (mac(APP, 5), 8)].into();
        let allowed = [AllowRule::AnySource(8, (Protocol::Tcp, 80))].into();
        host.network(APP).policies =
            Some(Policies { isolated: closed, allowed, record_connections: false });
        host.settle().await;
    }
    assert_eq!(held.ask(), "ended");
}

#[tokio::test]
#[ignore = "needs root"]
async fn icmp_errors_are_accepted_only_from_the_peer() {
    let (mut lab, _servers) = four().await;
    lab.close(&may(5, Protocol::Tcp)).await;
    let [a, b] = &lab.hosts;
    for (from, expected) in [(b.sandbox("f"), "nothing"), (a.sandbox("d"), "refused")] {
        let mut asks = Python::start(&b.sandbox("e"), ASK, &[]);
        sh(&from, &format!("python3 -c '{ERROR}'"));
        assert_eq!(asks.ask(), expected);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn policies_cannot_be_bypassed() {
    let (mut lab, _servers) = four().await;
    lab.close(&may(5, Protocol::Tcp)).await;
    let [a, b] = &lab.hosts;
    let (c, d, e, f) = (a.sandbox("c"), a.sandbox("d"), b.sandbox("e"), b.sandbox("f"));
    // Try to reach `e` through the gateway.
    sh(
        &f,
        "ip route add 10.128.1.9 via 10.128.1.1; ip -6 route add fd00:0:0:1::9 via fd00:0:0:1::1",
    );
    for to in E {
        assert!(!probe(&f, "tcp", to).starts_with('e') && !probe(&f, "udp", to).starts_with('e'));
    }
    // Try to reach `e` at its link-local address.
    let link_local = overlay::link_local(mac(APP, 9));
    assert!(!pings(&f, &format!("{link_local}%eth0")));
    // Try to reach `e` by broadcast, and through the other host's router, with the spoofed address
    // of an allowed client.
    let heard = |from: &Netns, to_mac: &str, source: &str| {
        let mut listener = Python::start(&e, LISTEN, &[]);
        sh(from, &format!("python3 -c '{SEND}' {to_mac} {source}"));
        listener.ask() == "heard"
    };
    let router = b.intent.networks[&APP].router_mac.to_string();
    assert!(!heard(&f, "ff:ff:ff:ff:ff:ff", "10.128.1.10"));
    assert!(!heard(&d, &router, "10.128.1.6"));
    let before = b.drops(NetnsKey::Network(APP), "forged_source").await;
    // Remove the sending host's anti-spoofing rules, as if that host were compromised.
    a.netns(&NetnsKey::Network(APP))
        .run(|| {
            let flush = ["flush", "chain", "bridge", "overlayd"];
            for chain in ["prerouting", "policy_lift"] {
                Command::new("nft").args(flush).arg(chain).status().expect("nft runs");
            }
        })
        .expect("entered");
    assert!(!heard(&d, &mac(APP, 9).to_string(), "10.128.1.5"));
    assert!(b.drops(NetnsKey::Network(APP), "forged_source").await > before);
    assert!(ask(&c, "tcp", E[0]).starts_with('e'), "who may still does");
    // As a control, the traffic arrives without policies.
    let [_, b] = &mut lab.hosts;
    b.network(APP).policies = None;
    b.settle().await;
    assert!(heard(&f, "ff:ff:ff:ff:ff:ff", "10.128.1.10"));
    assert!(heard(&d, &router, "10.128.1.6"));
    assert!(heard(&d, &mac(APP, 9).to_string(), "10.128.1.5"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_published_port_stays_open_to_all_and_no_other() {
    let (mut lab, _servers) = four().await;
    let client = lab.outside();
    lab.publish(&[service("e", 8080, 9)]).await;
    let open = |lab: &Lab| {
        let _ = lab;
        assert_answers(
            &client,
            8080,
            &[("192.0.2.1", "e 198.51.100.9"), ("2001:db8::1", "e 2001:db8:1::9")],
        );
    };
    open(&lab);
    let published =
        [Protocol::Tcp, Protocol::Udp].map(|protocol| AllowRule::AnySource(7, (protocol, 80)));
    lab.close(&published).await;
    open(&lab);
    let d = lab.hosts[0].sandbox("d");
    assert!(ask(&d, "tcp", E[0]).starts_with('e'), "what all reach, those inside reach too");
    lab.close(&may(5, Protocol::Tcp)).await;
    for protocol in ["tcp", "udp"] {
        let run = || {
            Command::new("python3")
                .args(["-c", CLIENT, "--may-drop", "ask", protocol, "192.0.2.1", "8080", "1"])
                .output()
        };
        let said = client.run(run).expect("entered").expect("python3 runs").stdout;
        assert!(!String::from_utf8_lossy(&said).contains("e 198"), "{protocol}");
    }
    assert!(ask(&lab.hosts[0].sandbox("c"), "tcp", E[0]).starts_with('e'));
}

/// Prints "ready". After a line of input, prints whether port 9 has received a datagram, waiting up
/// to a second.
const LISTEN: &str = r#"
import socket
s = socket.socket(2, 2)
s.bind(("", 9))
s.settimeout(1)
print("ready", flush=True)
input()
try:
    s.recv(99)
    print("heard")
except OSError:
    print("nothing")
"#;

/// Sends a datagram to port 9 of `e`. The arguments are the destination MAC and the source address.
const SEND: &str = r#"
import socket, struct, sys
mac = bytes.fromhex(sys.argv[1].replace(":", ""))
source, to = socket.inet_aton(sys.argv[2]), socket.inet_aton("10.128.1.9")
ip = struct.pack("!BBHHHBBH4s4s", 0x45, 0, 32, 1, 0, 64, 17, 0, source, to)
total = sum(struct.unpack("!10H", ip))
while total >> 16: total = (total & 0xffff) + (total >> 16)
ip = ip[:10] + struct.pack("!H", ~total & 0xffff) + ip[12:]
s = socket.socket(17, 3)
s.bind(("eth0", 0))
own = s.getsockname()[4]
for _ in range(3): s.send(mac + own + b"\x08\x00" + ip + struct.pack("!HHHH", 999, 9, 12, 0) + b"test")
"#;

/// Sends a byte to each client ten times a second.
const PUSH: &str = r#"
import socket, sys, threading, time
def push(c):
    try:
        while True:
            c.send(b"x")
            time.sleep(0.1)
    except OSError:
        pass
s = socket.create_server(("", int(sys.argv[1])))
print("ready", flush=True)
while True: threading.Thread(target=push, args=(s.accept()[0],), daemon=True).start()
"#;

/// A client of [`PUSH`]. The arguments are the source and destination ports. For each line of
/// input, prints whether data still arrives.
const PULL: &str = r#"
import socket, sys
s = socket.socket()
s.bind(("", int(sys.argv[1])))
s.connect(("10.128.1.9", int(sys.argv[2])))
s.settimeout(60)
s.recv(1)
s.settimeout(3)
print("ready", flush=True)
while sys.stdin.readline():
    try:
        while len(s.recv(9999)) > 5: pass
        for _ in range(3): s.recv(9999)
        print("goes on", flush=True)
    except OSError:
        print("ended", flush=True)
"#;

/// Opens a UDP flow to `d`. After a line of input, prints whether the socket has received an ICMP
/// error.
const ASK: &str = r#"
import socket
s = socket.socket(2, 2)
s.bind(("", 4000))
s.connect(("10.128.1.6", 80))
s.settimeout(60)
s.send(b"x")
s.recv(99)
s.settimeout(2)
print("ready", flush=True)
input()
try:
    s.recv(99)
except ConnectionRefusedError:
    print("refused", flush=True)
except OSError:
    print("nothing", flush=True)
"#;

/// Sends `e` an ICMP port unreachable error for its flow to `d` (RFC 792: type 3, code 3).
const ERROR: &str = r#"
import socket, struct
def checked(b):
    n = sum(struct.unpack("!%dH" % (len(b) // 2), b))
    while n >> 16: n = (n & 0xffff) + (n >> 16)
    return struct.pack("!H", ~n & 0xffff)
ends = socket.inet_aton("10.128.1.9") + socket.inet_aton("10.128.1.6")
ip = struct.pack("!BBHHHBB", 0x45, 0, 29, 1, 0, 64, 17)
inner = ip + checked(ip + b"\0\0" + ends) + ends + struct.pack("!HHHH", 4000, 80, 9, 0)
head = b"\x03\x03"
icmp = head + checked(head + b"\0\0" + b"\0" * 4 + inner) + b"\0" * 4 + inner
socket.socket(2, 3, 1).sendto(icmp, ("10.128.1.9", 0))
"#;

/// Opens a TCP connection and a UDP flow to port 80. Each `ask` sends once on both.
fn open_flows(client: &Netns, to: &str) -> Python {
    let mut flows = Python::spawn(client, CLIENT, &["--may-drop", "hold", to, "80", "1"]);
    assert!(!flows.ask().contains("Error"), "both flows are established");
    flows
}
