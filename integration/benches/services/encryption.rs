//! Compares the encrypted path with wireguard-go, the plain path and the underlay.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::Result;
use integration::{Host, Job, Lab, Namespace, Release, Sandbox, eventually};

use crate::Effort;
use crate::load::{IPERF, Server, iperf_server, latency, streams};
use crate::stats::{Turns, median, quartiles};
use crate::wireguard_go::{self, Tunnel};
use crate::work;

pub(crate) fn run(effort: &Effort) -> Result<()> {
    let lab = Lab::quiet(2)?;
    lab.form_cluster()?;
    let previous = previous_release()?;
    let _servers = serve(lab.host(2).namespace(), lab.host(2))?;
    println!("\n### Encryption\n");
    let mut ways = Vec::new();
    if let Some(program) = wireguard_go::program() {
        let tunnel = Tunnel::start(&lab, &program, [0, 1])?;
        let name = wireguard_go::version(&program)?;
        ways.push(Way::hosts(&lab, &name, Tunnel::address(2).parse()?, Some(tunnel)));
    }
    ways.extend([
        Way::network(&lab, "encrypted path", "encrypted", "--encrypted")?,
        Way::network(&lab, "plain path", "plain", "--encrypted=false")?,
        Way::hosts(&lab, "host to host, no overlay", lab.host(2).address().parse()?, None),
    ]);
    if let Some(previous) = &previous {
        let name = "encrypted path, previous release";
        ways.insert(0, Way::network(previous, name, "encrypted", "--encrypted")?);
    }
    // Pin each host to its own core. Otherwise both ends of a tunnel often share a core.
    for lab in previous.iter().chain([&lab]) {
        for core in 0..2 {
            work::keep_on(core, lab.host(core + 1).namespace())?;
        }
    }

    println!(
        "| Path | TCP throughput, Gbit/s | Ratio to the first row (quartiles) | 8 connections, Gbit/s | CPU seconds per GB | Median latency, µs | p99 latency, µs |"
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
        let [low, ratio, high] = quartiles(one.ratios(n, 0));
        println!(
            "| {} | {:.2} | {ratio:.2} ({low:.2} to {high:.2}) | {:.2} | {:.1} | {:.0} | {:.0} |",
            way.name,
            one.median(n),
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

/// A cluster of `OVERLAYD_PREVIOUS_BIN`, if that is set. The default for the previous release is a
/// debug build, whose userspace WireGuard is slow.
fn previous_release() -> Result<Option<Lab>> {
    if std::env::var_os("OVERLAYD_PREVIOUS_BIN").is_none() {
        return Ok(None);
    }
    let lab = Lab::quiet(2)?;
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    lab.form_cluster()?;
    Ok(Some(lab))
}

/// A path from the first host to the second.
struct Way {
    name: String,
    from: Namespace,
    to: IpAddr,
    /// The namespaces of the processes on this path.
    programs: Vec<Namespace>,
    /// Keeps the path's servers, sandboxes and tunnels alive.
    _held: (Option<(Server, Job)>, Vec<Sandbox>, Option<Tunnel>),
}

impl Way {
    fn network(lab: &Lab, name: &str, network: &str, option: &str) -> Result<Self> {
        let (h1, h2) = (lab.host(1), lab.host(2));
        h1.overlayd(&["network", "create", network, option])?.ok()?;
        h2.expect_network(network)?;
        let [client, server] = [(h1, "client"), (h2, "server")]
            .map(|(host, name)| host.run(network, name, &["sleep", "3600"]));
        let (client, server) = (client?, server?);
        eventually("they talk", Duration::from_secs(10), || client.ping(server.v4()))?;
        let [from, at] = [&client, &server].map(|sandbox| Namespace::of_process(sandbox.pid()));
        let (to, servers) = (server.v4().parse()?, serve(&at, h2)?);
        let programs = vec![h1.namespace().clone(), h2.namespace().clone(), at];
        let held = (Some(servers), vec![client, server], None);
        Ok(Self { name: name.into(), from, to, programs, _held: held })
    }

    fn hosts(lab: &Lab, name: &str, to: IpAddr, tunnel: Option<Tunnel>) -> Self {
        let [from, at] = [1, 2].map(|host| lab.host(host).namespace().clone());
        let held = (None, Vec::new(), tunnel);
        Self { name: name.into(), from: from.clone(), to, programs: vec![from, at], _held: held }
    }
}

fn serve(at: &Namespace, host: &Host) -> Result<(Server, Job)> {
    Ok((Server::start(at, &[PORT], b'1')?, iperf_server(at, &host.jobs())?))
}

const PORT: u16 = 80;
