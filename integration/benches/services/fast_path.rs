//! Compares every kind of traffic on the fast path with `fast_path: off`, Docker and bare hosts.
//!
//! `OVERLAYD_BENCH_PATHS` selects paths by substrings of their names. `OVERLAYD_BENCH_CHART` names
//! an SVG file to write.

mod paths;
mod report;
mod setup;
mod traffic;

use std::collections::BTreeSet;
use std::{env, thread};

use anyhow::{Result, anyhow};
use integration::{Feature, missing};

use self::paths::{Hosts, Path};
use self::report::Report;
use self::setup::Pair;
pub(crate) use self::setup::lab;
use crate::Effort;
use crate::cost::Workload;
use crate::stats::{Turns, median};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Fast path\n");
    let filter = env::var("OVERLAYD_BENCH_PATHS").ok().filter(|filter| !filter.is_empty());
    let mut paths = paths::select(filter.as_deref().unwrap_or_default())?;
    let needs_docker = |path: &Path| path.hosts == Hosts::Docker;
    paths.retain(|path| !needs_docker(path) || effort.swarm || filter.is_some());
    if paths.iter().any(needs_docker)
        && let Some((_, why)) = missing(&[Feature::Docker])
    {
        println!("Docker is not measured: {why}.\n");
        paths.retain(|path| !needs_docker(path));
    }

    let kinds: BTreeSet<Hosts> = paths.iter().map(|path| path.hosts).collect();
    let labs = kinds.iter().map(|_| lab(2)).collect::<Result<Vec<_>>>()?;
    let (mut pairs, mut traffic) = (Vec::new(), Vec::new());
    for (hosts, lab) in kinds.into_iter().zip(&labs) {
        let mut pair = Pair::start(lab, hosts)?;
        for path in paths.iter().filter(|path| path.hosts == hosts) {
            traffic.push(pair.connect(*path)?);
        }
        pairs.push(pair);
    }
    traffic.sort_by_key(|traffic| traffic.path);
    pairs.iter().try_for_each(Pair::wait_until_ready)?;

    // Run many short rounds, because the machine's speed drifts. An odd number has an exact median.
    let (rounds, slice) = (effort.rounds * 2 - 1, effort.slice / 16);
    for (n, traffic) in traffic.iter().enumerate() {
        traffic.measure(Workload::Requests, slice)?;
        if filter.is_some() {
            eprintln!("The threads of {} are named {n}-WORKLOAD.", traffic.path);
        }
    }
    let (mut columns, mut busy, mut repeated) = (Vec::new(), Vec::new(), Vec::new());
    let mut tracked = 0;
    for workload in Workload::ALL {
        columns.push(Turns::take(rounds, traffic.len(), |n| {
            let (sample, failures) =
                named(format!("{n}-{workload:?}"), || traffic[n].measure(workload, slice))?;
            busy.push(sample.busy);
            repeated.extend(failures);
            Ok(sample.rate)
        })?);
        for pair in &pairs {
            tracked = tracked.max(pair.check_conntrack()?);
        }
    }

    println!(
        "Work per processor-second as a ratio to the bare hosts: median and quartiles of {rounds} rounds of {slice:.0?}.\n"
    );
    let report = Report { paths, columns };
    report.print_ratios();
    report.print_comparisons();
    println!("\nClient and server were charged {:.0} % of the elapsed time.", median(busy) * 100.0);
    println!("The largest conntrack table had {tracked} entries.");
    if let Some(first) = repeated.first() {
        println!("Repeated measurements: {}. The first was {first}.", repeated.len());
    }
    env::var("OVERLAYD_BENCH_CHART").map_or(Ok(()), |file| report.write_chart(&file))
}

/// Runs `task` on a named thread. The threads that it starts inherit the name, so
/// `perf report --comms` can select one path and workload.
fn named<T: Send>(name: String, task: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name(name).spawn_scoped(scope, task)?;
        thread.join().map_err(|_| anyhow!("the measurement panicked"))?
    })
}
