//! Long-lived and idle connections while backends change.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Job, Lab, Sandbox, Scenario, eventually, eventually_contains};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("connections::a_continuous_sender_reaches_the_first_backend", 2, senders),
        Scenario::new("connections::a_half_closed_connection_has_an_hour", 1, half_closed),
    ]
}

const FILE: &str = "\
services:
  log:
    networks: [front]
    ports: ['514:514', '514:514/udp']
    x-overlayd: {vip: 10.77.0.200}
networks:
  front:
    name: front
    ipam: {config: [{subnet: 10.77.0.0/24}]}
";

/// Replies to each datagram with its name and the sender's address. It never replies over TCP.
const SERVER: &str = "
import socket, sys
tcp = socket.socket(socket.AF_INET6); tcp.bind(('::', 514)); tcp.listen(64)
s = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); s.bind(('::', 514))
while True:
    _, sender = s.recvfrom(99)
    s.sendto(f'{sys.argv[1]}/{sender[0].removeprefix(\"::ffff:\")}'.encode(), sender)
";

/// Sends repeatedly on one socket per address, and prints which backend replies, or `-` for none.
const SENDER: &str = "
import socket, sys, time
def connect(address):
    s = socket.socket(socket.AF_INET6 if ':' in address else socket.AF_INET, socket.SOCK_DGRAM)
    s.settimeout(0.2)
    s.connect((address, 514))
    return s
def ask(s):
    try: s.send(b'x'); return s.recv(99).decode()
    except OSError: return '-'
sockets = [connect(address) for address in sys.argv[1:]]
while True:
    print(*map(ask, sockets), flush=True)
    time.sleep(0.05)
";

/// A client that half-closes its connection and waits.
const HALF: &str = "
import socket, sys
held = []
for address in sys.argv[1:]:
    s = socket.create_connection((address, 514)); s.shutdown(socket.SHUT_WR); held.append(s)
print('closed', flush=True)
held[0].recv(1)
";

/// Starts a replica that publishes port 514 itself, as its service also does. All replicas run on
/// one host.
fn replica(host: &Host, name: &str) -> Result<Sandbox> {
    let flags = ["--service", "log", "-p", "514:514", "-p", "514:514/udp"];
    host.run_with("front", name, &flags, &["python3", "-c", SERVER, name])
}

fn senders(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.apply(FILE)?;
    h2.expect_network("front")?;
    let inside = h2.run("front", "inside", &["sleep", "600"])?;
    let (v4, v6) = (h2.address(), h2.address_v6());
    let start = |mut command: std::process::Command, addresses: &[&str]| {
        command.args(["-c", SENDER]).args(addresses);
        h2.spawn_command(command)
    };
    eventually_contains("the port is published", TIMEOUT, "514", || {
        h2.exec(&["nft", "list", "map", "inet", "overlayd", "mesh_pub4"])
    })?;
    let mut senders = [
        start(lab.fabric().command("python3"), &[&v4, &v6])?,
        start(h2.command("python3"), &["127.0.0.1", "::1"])?,
        start(inside.command("python3"), &["10.77.0.200", &v4, &v6])?,
    ];
    let seen = [
        vec![lab.router(), lab.router_v6()],
        vec![&v4, &v6],
        vec![inside.v4(), inside.v4(), inside.v6()],
    ];
    let mut all = |what: &str, is_so: &dyn Fn(&str, &str) -> bool| {
        senders.iter_mut().zip(&seen).try_for_each(|(sender, seen)| {
            let so = |line: &str| {
                let answers: Vec<_> = line.split(' ').collect();
                answers.len() == seen.len() && answers.iter().zip(seen).all(|(a, s)| is_so(a, s))
            };
            last(sender, what, so).with_context(|| format!("{seen:?}"))
        })
    };
    all("nobody answers", &|answer, _| answer == "-")?;
    let first = replica(h1, "first")?;
    all("the first backend answers", &|answer, seen| answer == format!("first/{seen}"))?;
    let second = replica(h1, "second")?;
    drop(first);
    all("the second takes over", &|answer, seen| answer == format!("second/{seen}"))?;
    drop(second);
    all("nobody answers any more", &|answer, _| answer == "-")?;
    let _third = replica(h1, "third")?;
    all("who comes last answers", &|answer, seen| answer == format!("third/{seen}"))
}

/// Waits until the last output line satisfies `is_so`.
fn last(sender: &mut Job, what: &str, is_so: impl Fn(&str) -> bool) -> Result<()> {
    sender.until(what, TIMEOUT, |text| {
        let complete = text.rsplit_once('\n')?.0;
        complete.lines().last().filter(|line| is_so(line)).map(drop)
    })
}

fn half_closed(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    // The operator has configured a longer `CLOSE_WAIT` timeout than the one that overlayd sets.
    h1.exec(&["sh", "-c", &format!("echo 7200 >{CLOSE_WAIT}")])?;
    lab.form_cluster()?;
    h1.apply(FILE)?;
    let _server = replica(h1, "server")?;
    let client = h1.run("front", "client", &["sleep", "600"])?;
    let held = |mut command: std::process::Command, address: &str| {
        command.args(["-c", HALF, address]);
        let mut job = h1.spawn_command(command)?;
        job.expect_output("closed", TIMEOUT)?;
        Ok::<_, anyhow::Error>(job)
    };
    eventually("the service answers", TIMEOUT, || {
        let ask = "import socket; socket.create_connection(('10.77.0.200', 514), 1)";
        client.exec(&["python3", "-c", ask])
    })?;
    let _held = [
        held(client.command("python3"), "10.77.0.200")?,
        held(lab.fabric().command("python3"), &h1.address())?,
    ];
    let list = ["conntrack", "-L", "-p", "tcp", "--state", "CLOSE_WAIT"];
    // Poll, because a conntrack entry becomes half-closed only with the server's ACK, which may be
    // delayed.
    let entries = eventually("the connections are half closed", TIMEOUT, || {
        let mut listed = vec![h1.exec(&list)?];
        for space in h1.hidden_namespaces() {
            listed.push(space.exec(&list)?);
        }
        let entries: Vec<_> =
            listed.iter().flat_map(|text| text.lines()).map(str::to_owned).collect();
        // Expect entries in the sandbox's, the host's and the network's namespace.
        ensure!(entries.len() >= 3, "{listed:?}");
        Ok(entries)
    })?;
    for entry in entries {
        let seconds = entry.split_whitespace().nth(2).context("an entry has a time")?;
        ensure!(seconds.parse::<u32>()? > 3000, "{entry}");
    }
    ensure!(h1.exec(&["cat", CLOSE_WAIT])?.trim() == "7200", "the operator's time is gone");
    Ok(())
}

const CLOSE_WAIT: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
const TIMEOUT: Duration = Duration::from_secs(15);
