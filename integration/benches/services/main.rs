//! Benchmarks of networks and services. Prints Markdown tables; `integration/bench.sh` builds and
//! runs it as root.
//!
//! Arguments name the parts to run (default: all). `--brief` runs each part just long enough to
//! check that it works.

#![allow(clippy::print_stdout, reason = "this is what it is for")]

mod apply;
mod burst;
mod chart;
mod churn;
mod cost;
mod crowd;
mod discovery;
mod east_west;
mod encryption;
mod endpoints;
mod failover;
mod fast_path;
mod floating;
mod flows;
mod hosts;
mod hub;
mod lists;
mod load;
mod member;
mod mesh;
mod names;
mod net;
mod programs;
mod prune;
mod records;
mod recover;
mod remote;
mod retry;
mod scale;
mod spread;
mod start;
mod stats;
mod tunnels;
mod underlay;
mod up;
mod volume_move;
mod wireguard_go;
mod work;

use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use integration::{Feature, missing};

/// The durations, repetitions and sizes of the measurements.
pub(crate) struct Effort {
    /// Rounds of interleaved measurements.
    pub(crate) rounds: usize,
    /// Duration of one rate measurement.
    pub(crate) slice: Duration,
    /// Rounds of throughput measurements.
    pub(crate) streams: usize,
    /// Duration of one throughput measurement.
    pub(crate) stream: Duration,
    /// Requests per latency measurement.
    pub(crate) requests: usize,
    /// Numbers of services that are compared.
    pub(crate) services: &'static [usize],
    /// Numbers of services that one `apply` creates.
    pub(crate) applied: &'static [usize],
    /// The number of backend changes that are timed.
    pub(crate) updates: usize,
    /// The number of connections whose distribution over the backends is measured.
    pub(crate) flows: usize,
    /// Clients with affinity.
    pub(crate) clients: usize,
    /// Containers that are started on each network.
    pub(crate) containers: usize,
    /// Numbers of hosts that join at once.
    pub(crate) hosts: &'static [usize],
    /// Numbers of hosts that share a network.
    pub(crate) shared_hosts: &'static [usize],
    /// Numbers of endpoint records in a cluster.
    pub(crate) records: &'static [usize],
    /// Numbers of endpoints that start at once on one host.
    pub(crate) bursts: &'static [usize],
    /// Numbers of endpoints on one host.
    pub(crate) endpoints: &'static [usize],
    /// Numbers of containers on a small and a large network with discovery.
    pub(crate) discovered: [usize; 2],
    /// Tunnels that one host has.
    pub(crate) tunnels: usize,
    /// Idle standbys in a cluster.
    pub(crate) standbys: usize,
    /// MiB of random bytes in the images that are pruned.
    pub(crate) image_mib: &'static [usize],
    /// The size of the database that moves, in steps of about 13 MB.
    pub(crate) pgbench_scale: usize,
    /// How long new connections are opened, for each way of closing them.
    pub(crate) churn_s: usize,
    /// How long idle agents are observed.
    pub(crate) calm: Duration,
    /// Whether the fast path, `up` and failover are compared with a swarm, which is slow to start.
    pub(crate) swarm: bool,
}

const WHOLE: Effort = Effort {
    rounds: 15,
    slice: Duration::from_millis(500),
    streams: 11,
    stream: Duration::from_secs(1),
    requests: 5_000,
    services: &[1, 100, 10_000],
    applied: &[250, 500, 1_000, 2_000],
    updates: 50,
    flows: 100_000,
    clients: 2_000,
    containers: 20,
    hosts: &[40, 100],
    shared_hosts: &[25, 100],
    records: &[100, 100_000],
    bursts: &[100],
    endpoints: &[1, 100, 500],
    discovered: [100, 1_000],
    tunnels: 200,
    standbys: 100,
    image_mib: &[0, 1_000],
    pgbench_scale: 70,
    churn_s: 300,
    calm: Duration::from_secs(30),
    swarm: true,
};

const BRIEF: Effort = Effort {
    rounds: 1,
    slice: Duration::from_millis(50),
    streams: 1,
    stream: Duration::ZERO,
    requests: 200,
    services: &[1, 20],
    applied: &[2, 20],
    updates: 3,
    flows: 3_000,
    clients: 100,
    containers: 1,
    hosts: &[3],
    shared_hosts: &[2],
    records: &[10],
    bursts: &[2],
    endpoints: &[1, 3],
    discovered: [3, 10],
    tunnels: 3,
    standbys: 10,
    image_mib: &[0],
    pgbench_scale: 1,
    churn_s: 1,
    calm: Duration::from_secs(1),
    swarm: false,
};

type Part = fn(&Effort) -> Result<()>;

const PLAIN: &str = "Traffic between hosts takes the plain path.";
const ENCRYPTED: &str = "Traffic between hosts takes the encrypted path.";
const BOTH: &str = "The labels say whether traffic between hosts is plain or encrypted.";
const ONE_HOST: &str = "No traffic passes between the hosts of a cluster.";

/// Each part's name, its function, and the path that it measures.
const PARTS: &[(&str, Part, &str)] = &[
    ("east-west", east_west::run, PLAIN),
    ("fast-path", fast_path::run, PLAIN),
    ("programs", programs::run, BOTH),
    ("swarm", programs::beside_swarm, PLAIN),
    ("churn", churn::run, PLAIN),
    ("lists", lists::run, ONE_HOST),
    ("flows", flows::run, PLAIN),
    ("retry", retry::run, ONE_HOST),
    ("encryption", encryption::run, BOTH),
    ("hub", hub::run, BOTH),
    ("tunnels", tunnels::run, ENCRYPTED),
    ("mesh", mesh::run, PLAIN),
    ("scale", scale::run, ONE_HOST),
    ("apply", apply::run, ONE_HOST),
    ("spread", spread::run, ONE_HOST),
    ("start", start::run, ONE_HOST),
    ("names", names::run, ONE_HOST),
    ("recover", recover::run, PLAIN),
    ("floating", floating::run, PLAIN),
    ("crowd", crowd::run, PLAIN),
    ("endpoints", endpoints::run, PLAIN),
    ("burst", burst::run, ONE_HOST),
    ("hosts", hosts::run, BOTH),
    ("records", records::run, PLAIN),
    ("discovery", discovery::run, PLAIN),
    ("up", up::run, PLAIN),
    ("remote", remote::run, PLAIN),
    ("failover", failover::recovery, PLAIN),
    ("standbys", failover::idle_cost, PLAIN),
    ("prune", prune::run, PLAIN),
    ("move", volume_move::run, PLAIN),
];

/// The sizes that an environment variable lists, separated by commas, or else `default`.
pub(crate) fn sizes(variable: &str, default: &[usize]) -> Result<Vec<usize>> {
    let Ok(text) = std::env::var(variable) else { return Ok(default.to_vec()) };
    let sizes = text.split(',').map(|size| size.trim().parse().map(NonZeroUsize::get));
    let sizes = sizes.collect::<Result<_, _>>();
    sizes.with_context(|| format!("{variable} must be positive numbers, such as 10,25"))
}

/// The number in `OVERLAYD_BENCH_ROUNDS`, or else `default`.
pub(crate) fn rounds(default: usize) -> Result<usize> {
    let Ok(text) = std::env::var("OVERLAYD_BENCH_ROUNDS") else { return Ok(default) };
    let rounds = text.parse().map(NonZeroUsize::get);
    rounds.context("OVERLAYD_BENCH_ROUNDS must be a positive number")
}

/// Whether `name` contains one of the substrings in `OVERLAYD_BENCH_CLUSTERS`, or that is not set.
pub(crate) fn is_selected(name: &str) -> bool {
    matches_filter("OVERLAYD_BENCH_CLUSTERS", name)
}

/// Whether `name` contains one of the substrings in an environment variable, or that is not set.
pub(crate) fn matches_filter(variable: &str, name: &str) -> bool {
    let filter = std::env::var(variable).unwrap_or_default();
    filter.split(',').any(|part| name.contains(part.trim()))
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    // cargo passes --bench.
    let mut named: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let brief = named.iter().any(|arg| arg == "--brief");
    named.retain(|arg| arg != "--brief");
    if let Some(unknown) = named.iter().find(|name| !PARTS.iter().any(|(part, ..)| part == name)) {
        let parts: Vec<&str> = PARTS.iter().map(|(name, ..)| *name).collect();
        bail!("unknown part {unknown}; the parts are {}", parts.join(", "));
    }
    if let Some((_, why)) = missing(Feature::SERVICES) {
        if brief {
            println!("skipped: {why}");
            return Ok(());
        }
        bail!("cannot measure here: {why}");
    }
    let effort = if brief { &BRIEF } else { &WHOLE };
    for (name, part, path) in PARTS {
        if named.is_empty() || named.iter().any(|wanted| wanted == name) {
            part(effort).with_context(|| format!("{name} failed"))?;
            println!("\n{path}");
        }
    }
    Ok(())
}
