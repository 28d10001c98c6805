//! Compares the fast path with the bridge path, a Swarm overlay and the hosts' own network.
//!
//! Hosts 1 and 2 use the bridge path, 3 and 4 the fast path, and 5 and 6 run Swarm.
//! `OVERLAYD_BENCH_CHART` names an SVG file to write.

use std::net::IpAddr;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Host, Lab, Namespace, Sandbox, eventually, missing};

use crate::Effort;
use crate::chart::{self, Row};
use crate::cost::{Sample, Workload};
use crate::stats::{Turns, median, quartiles};

const NETWORK: &str = "app";
const SOON: Duration = Duration::from_secs(30);
/// The fraction of packets that may cross the VXLAN devices while the fast path is measured. It is
/// above zero because those devices also forward ARP and probes.
const STRAY: f64 = 0.01;

/// A client and a server on two hosts.
struct Path {
    name: &'static str,
    client: Namespace,
    server: Namespace,
    address: IpAddr,
    /// The network's namespace on each host. Empty unless the path is overlayd's.
    networks: Vec<Namespace>,
    is_fast: bool,
}

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Fast path\n");
    let no_docker = effort.swarm.then(|| missing(&[Feature::Docker])).flatten();
    if let Some((_, why)) = &no_docker {
        println!("Swarm is not measured: {why}.\n");
    }
    let has_swarm = effort.swarm && no_docker.is_none();
    let lab = Lab::quiet(if has_swarm { 6 } else { 4 })?;
    // Turn off br_netfilter on the fabric, which models a switch. That module would add the same
    // cost to every path and make the ratios look better.
    lab.fabric().exec(&["sysctl", "-qew", "net.bridge.bridge-nf-call-iptables=0"])?;
    let (bridged, fast, swarm) = (&lab.hosts()[..2], &lab.hosts()[2..4], &lab.hosts()[4..]);
    for host in bridged {
        host.configure("fast_path", Some("off"))?;
    }
    lab.form_cluster_of(4)?;
    lab.host(1).overlayd(&["network", "create", NETWORK])?.ok()?;
    let (bridge_path, _sandboxes) = Path::overlayd("overlayd, bridge path", bridged, false)?;
    let (fast_path, _sandboxes) = Path::overlayd("overlayd, fast path", fast, true)?;
    let engines = swarm.iter().map(Engine::start).collect::<Result<Vec<_>>>()?;

    let mut paths = vec![Path::hosts(bridged)?];
    if let [manager, worker] = &engines[..] {
        paths.push(Path::swarm(manager, worker)?);
    }
    paths.extend([bridge_path, fast_path]);

    // Run many short rounds, because the machine's speed drifts.
    let (rounds, slice) = (effort.rounds * 3, effort.slice / 10);
    for path in &paths {
        path.measure(Workload::Requests, slice).with_context(|| status(fast))?;
    }
    let (mut columns, mut busy, mut repeated) = (Vec::new(), Vec::new(), Vec::new());
    for workload in Workload::ALL {
        columns.push(Turns::take(rounds, paths.len(), |path| {
            let (sample, failures) = paths[path].measure(workload, slice)?;
            busy.push(sample.busy);
            repeated.extend(failures);
            Ok(sample.rate)
        })?);
    }

    let row = |(n, path): (usize, &Path)| Row {
        name: path.name,
        is_highlighted: path.is_fast,
        quartiles: columns.iter().map(|column| quartiles(column.ratios(n, 0))).collect(),
    };
    let rows: Vec<Row> = paths.iter().enumerate().skip(1).map(row).collect();
    let titles = Workload::ALL.map(Workload::name);
    println!(
        "Work per processor-second as a ratio to the hosts' network: median and quartiles of {rounds} rounds of {slice:?}.\n"
    );
    println!("| Path | {} |\n|---|---|---|---|---|", titles.join(" | "));
    let [gbit, requests, connections, datagrams] = [0, 1, 2, 3].map(|n| columns[n].median(0));
    println!(
        "| {} | {gbit:.1} Gbit | {requests:.0} round trips | {connections:.0} connections | {datagrams:.0} round trips |",
        paths[0].name
    );
    for row in &rows {
        let cell = |[low, ratio, high]: &[f64; 3]| format!("{ratio:.2} ({low:.2} to {high:.2})");
        let cells: Vec<_> = row.quartiles.iter().map(cell).collect();
        println!("| {} | {} |", row.name, cells.join(" | "));
    }
    println!("\nClient and server were charged {:.0} % of the elapsed time.", median(busy) * 100.0);
    if let Some(first) = repeated.first() {
        println!("Repeated measurements: {}. The first was {first}.", repeated.len());
    }
    if let Ok(file) = env::var("OVERLAYD_BENCH_CHART") {
        let caption =
            "Work per processor-second. The hosts' own network is 1.00; lines span the quartiles.";
        fs::write(&file, chart::draw(caption, &titles, &rows))
            .with_context(|| format!("cannot write the chart to {file}"))?;
    }
    Ok(())
}

impl Path {
    fn new(name: &'static str, [client, server]: [Namespace; 2], address: &str) -> Result<Self> {
        let address = address.parse().with_context(|| format!("not an address: {address}"))?;
        Ok(Self { name, client, server, address, networks: Vec::new(), is_fast: false })
    }

    fn hosts(hosts: &[Host]) -> Result<Self> {
        let ends = [0, 1].map(|n| hosts[n].namespace().clone());
        Self::new("hosts' network", ends, &hosts[1].address())
    }

    /// Starts a sandbox on each of two hosts.
    fn overlayd(name: &'static str, hosts: &[Host], is_fast: bool) -> Result<(Self, Vec<Sandbox>)> {
        let (mut sandboxes, mut networks) = (Vec::new(), Vec::new());
        for host in hosts {
            eventually("the host knows the network", SOON, || {
                host.overlayd(&["network", "inspect", NETWORK])?.ok()
            })?;
            sandboxes.push(host.run(NETWORK, host.name(), &["sleep", "3600"])?);
            let mut hidden = host.hidden_namespaces().into_iter();
            let found = hidden.find(|ns| packets(ns, "vx0").is_ok());
            networks.push(found.context("no namespace has a VXLAN device")?);
        }
        let ends = [0, 1].map(|n| Namespace::of_process(sandboxes[n].pid()));
        Ok((Self { networks, is_fast, ..Self::new(name, ends, sandboxes[1].v4())? }, sandboxes))
    }

    /// Forms a swarm, and starts a container on each host.
    fn swarm(manager: &Engine, worker: &Engine) -> Result<Self> {
        manager.form_swarm(std::slice::from_ref(worker))?;
        manager.docker(&["network", "create", "--driver", "overlay", "--attachable", "swarm"])?;
        let start = |engine: &Engine| -> Result<(Namespace, String)> {
            let run = ["run", "--detach", "--network", "swarm", "image", "sleep", "3600"];
            let id = engine.docker(&run)?;
            let inspect = |format| engine.docker(&["inspect", "--format", format, &id]);
            let namespace = Namespace::of_process(inspect("{{.State.Pid}}")?.parse()?);
            Ok((namespace, inspect("{{.NetworkSettings.Networks.swarm.IPAddress}}")?))
        };
        let ((client, _), (server, address)) = (start(manager)?, start(worker)?);
        Self::new("Docker Swarm", [client, server], &address)
    }

    /// Measures until the traffic takes the intended path. Also returns why each earlier attempt
    /// failed.
    fn measure(&self, workload: Workload, time: Duration) -> Result<(Sample, Vec<String>)> {
        let mut failures = Vec::new();
        let what = format!("{} ({})", workload.name(), self.name);
        let sample = eventually(&format!("a valid measurement of {what}"), SOON, || {
            self.measure_once(workload, time)
                .inspect_err(|error| failures.push(format!("{what}: {error:#}")))
        })?;
        Ok((sample, failures))
    }

    fn measure_once(&self, workload: Workload, time: Duration) -> Result<Sample> {
        let tunnelled = || self.networks.iter().map(|ns| packets(ns, "vx0")).sum::<Result<f64>>();
        let before = (packets(&self.client, "eth0")?, tunnelled()?);
        let sample = workload.measure(&self.client, &self.server, self.address, time)?;
        let (all, slow) = (packets(&self.client, "eth0")? - before.0, tunnelled()? - before.1);
        ensure!(
            self.networks.is_empty() || (slow <= all * STRAY) == self.is_fast,
            "the traffic took the wrong path: the client counted {all} packets, and the two VXLAN devices {slow}"
        );
        Ok(sample)
    }
}

/// The packets that a link has received and sent.
fn packets(ns: &Namespace, link: &str) -> Result<f64> {
    let table = ns.within(|| Ok(fs::read_to_string("/proc/thread-self/net/dev")?))?;
    let prefix = format!("{link}:");
    let line = table.lines().find_map(|line| line.trim_start().strip_prefix(&prefix));
    let fields = line.with_context(|| format!("no link {link}"))?.split_whitespace();
    // Each direction has eight counters, of which packets are the second.
    fields.skip(1).step_by(8).map(|count| Ok(count.parse::<f64>()?)).sum()
}

/// What the hosts report about their fast path, for an error message.
fn status(hosts: &[Host]) -> String {
    let of = |host: &Host| match host.local_status() {
        Ok(status) => format!("{} has fast_path {}", host.name(), status["fast_path"]),
        Err(error) => format!("{} has no status ({error})", host.name()),
    };
    hosts.iter().map(of).collect::<Vec<_>>().join("; ")
}
