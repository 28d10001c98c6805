//! Compares encrypted and unencrypted networks with the underlay, and with VXLAN over other userspace WireGuard implementations.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use integration::{Host, Job, Lab, Namespace, Sandbox, eventually};

use crate::Effort;
use crate::load::{IPERF, Server, iperf_server, latency, streams};
use crate::stats::{Turns, median};
use crate::work;

pub(crate) fn run(effort: &Effort) -> Result<()> {
    let lab = Lab::quiet(2)?;
    lab.form_cluster()?;
    let _servers = serve(lab.host(2).namespace(), lab.host(2))?;
    let mut ways = vec![
        Way::network(&lab, "encrypted network", "sealed", "--encrypted")?,
        Way::network(&lab, "unencrypted network", "plain", "--encrypted=false")?,
        Way::hosts(&lab, "host to host, no overlay", lab.host(2).address().parse()?, Vec::new()),
    ];
    let others = [
        ("boringtun-cli", &["--foreground", "--disable-drop-privileges"][..]),
        ("wireguard-go", &["--foreground"]),
    ];
    for (number, (program, args)) in others.into_iter().enumerate() {
        if Command::new(program).arg("--version").output().is_err() {
            println!("\nNot measured: {program} is not installed.");
            continue;
        }
        let (to, jobs) = other(&lab, number, program, args)?;
        ways.push(Way::hosts(&lab, &format!("VXLAN in {program}"), to, jobs));
    }
    // where each end of a stream is, too; else both ends of a tunnel often share a core
    for core in 0..2 {
        work::keep_on(core, lab.host(core + 1).namespace())?;
    }

    println!("\n### Encryption\n");
    println!(
        "Two hosts, each pinned to one core with its end of `iperf3`. CPU time covers both hosts and `iperf3`. The other WireGuard implementations run between the hosts, without a bridge or sandboxes.\n"
    );
    println!(
        "| Path | TCP throughput, Gbit/s | Ratio to encrypted | 8 connections, Gbit/s | CPU seconds per GB | Median latency, µs | p99 latency, µs |"
    );
    println!("|---|---|---|---|---|---|---|");
    let mut costs = vec![Vec::new(); ways.len()];
    let (mut others, mut time) = (0.0, Duration::ZERO);
    let mut measure = |count, way: usize| {
        let Way { from, to, programs, .. } = &ways[way];
        let (start, all, before) = (Instant::now(), work::of_all()?, work::of_programs(programs)?);
        let (rate, bytes) = streams(from, SocketAddr::new(*to, IPERF), count, effort.stream)?;
        let worked = work::of_programs(programs)? - before;
        costs[way].push(worked / bytes * 1e9);
        others += work::of_all()? - all - worked;
        time += start.elapsed();
        Ok(rate / 1e9)
    };
    let one = Turns::take(effort.streams, ways.len(), |way| measure(1, way))?;
    let eight = Turns::take(effort.streams, ways.len(), |way| measure(8, way))?;
    let mut slowest = vec![Vec::new(); ways.len()];
    let requests = Turns::take(effort.rounds, ways.len(), |way| {
        let to = SocketAddr::new(ways[way].to, PORT);
        let (middle, high) = latency(&ways[way].from, to, effort.requests)?;
        slowest[way].push(high);
        Ok(middle)
    })?;
    for (n, ((way, costs), slowest)) in ways.iter().zip(costs).zip(slowest).enumerate() {
        println!(
            "| {} | {:.2} | {:.2} | {:.2} | {:.1} | {:.0} | {:.0} |",
            way.name,
            one.median(n),
            one.ratio(n, 0),
            eight.median(n),
            median(costs),
            requests.median(n),
            median(slowest)
        );
    }
    let others = others / time.as_secs_f64();
    println!("\nOther programs used {others:.1} cores during this measurement.");
    Ok(())
}

/// From the first host to the second.
struct Way {
    name: String,
    from: Namespace,
    to: IpAddr,
    /// Where the programs are that take part.
    programs: Vec<Namespace>,
    /// What it takes.
    _held: (Option<(Server, Job)>, Vec<Sandbox>, Vec<Job>),
}

impl Way {
    fn network(lab: &Lab, name: &str, network: &str, option: &str) -> Result<Self> {
        let (h1, h2) = (lab.host(1), lab.host(2));
        h1.overlayd(&["network", "create", network, option])?.ok()?;
        eventually("host 2 knows the network", Duration::from_secs(10), || {
            h2.overlayd(&["network", "inspect", network])?.ok()
        })?;
        let [client, server] = [(h1, "client"), (h2, "server")]
            .map(|(host, name)| host.run(network, name, &["sleep", "3600"]));
        let (client, server) = (client?, server?);
        eventually("they talk", Duration::from_secs(10), || client.ping(server.v4()))?;
        let [from, at] = [&client, &server].map(|sandbox| Namespace::of_process(sandbox.pid()));
        let (to, servers) = (server.v4().parse()?, serve(&at, h2)?);
        let programs = vec![h1.namespace().clone(), h2.namespace().clone(), at];
        let held = (Some(servers), vec![client, server], Vec::new());
        Ok(Self { name: name.into(), from, to, programs, _held: held })
    }

    fn hosts(lab: &Lab, name: &str, to: IpAddr, jobs: Vec<Job>) -> Self {
        let [from, at] = [1, 2].map(|host| lab.host(host).namespace().clone());
        let held = (None, Vec::new(), jobs);
        Self { name: name.into(), from: from.clone(), to, programs: vec![from, at], _held: held }
    }
}

fn serve(at: &Namespace, host: &Host) -> Result<(Server, Job)> {
    Ok((Server::start(at, &[PORT], b'1')?, iperf_server(at, &host.jobs())?))
}

/// Sets up another WireGuard on both hosts, with a VXLAN device on it; returns the second host's address there.
fn other(lab: &Lab, number: usize, program: &str, args: &[&str]) -> Result<(IpAddr, Vec<Job>)> {
    let hosts = [lab.host(1), lab.host(2)];
    // control sockets are the machine's
    let device = |n: usize| format!("ovt{}{number}{n}", std::process::id() % 1_000_000);
    let (port, vxlan) = (51_820 + number, format!("vx{number}"));
    let secrets = [secret()?, secret()?];
    let mut jobs = Vec::new();
    for (n, host) in hosts.iter().enumerate() {
        let mut command = host.command(program);
        command.args(args).arg(device(n));
        jobs.push(host.spawn_command(command)?);
        let (own, peer) = (&secrets[n], &secrets[1 - n]);
        let script = format!(
            "echo {own} | wg set {} listen-port {port} private-key /dev/stdin peer $(echo {peer} | wg pubkey) allowed-ips fd99:{number}::{}/128 endpoint {}:{port}",
            device(n),
            2 - n,
            hosts[1 - n].address(),
        );
        eventually(&format!("{program} runs"), Duration::from_secs(10), || {
            // wg deletes a control socket that is not listening yet, and the program then exits.
            std::os::unix::net::UnixStream::connect(format!("/run/wireguard/{}.sock", device(n)))?;
            host.exec(&["sh", "-c", &script])
        })?;
        let (at, mac) = (n + 1, |n: usize| format!("02:00:00:00:00:0{n}"));
        let script = format!(
            "ip addr add fd99:{number}::{at}/64 dev {device} nodad && ip link set {device} mtu 1440 up \
             && ip link add {vxlan} mtu 1370 address {own} type vxlan id 99 dstport {vxlan_port} local fd99:{number}::{at} remote fd99:{number}::{other} nolearning \
             && ip addr add 10.99.{number}.{at}/24 dev {vxlan} && ip link set {vxlan} up \
             && ip neigh replace 10.99.{number}.{other} lladdr {peer} dev {vxlan}",
            device = device(n),
            own = mac(at),
            peer = mac(3 - at),
            other = 3 - at,
            vxlan_port = 52_820 + number,
        );
        host.exec(&["sh", "-c", &script])?;
    }
    let to = format!("10.99.{number}.2");
    eventually(&format!("{program} carries"), Duration::from_secs(10), || {
        hosts[0].exec(&["ping", "-n", "-c", "1", "-W", "1", &to])
    })?;
    Ok((to.parse()?, jobs))
}

fn secret() -> Result<String> {
    let made = Command::new("wg").arg("genkey").output().context("wg is in wireguard-tools")?;
    Ok(String::from_utf8(made.stdout)?.trim().to_owned())
}

const PORT: u16 = 80;
