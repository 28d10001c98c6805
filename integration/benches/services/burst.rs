//! Measures many starts at once on one host, against the same starts one after another.

use std::time::{Duration, Instant};

use anyhow::Result;
use integration::{Host, Job, Lab, eventually};
use rustix::process::Signal;

use crate::{Effort, crowd, sizes, work};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Many starts on one host\n");
    println!(
        "`overlayd run` on a host that is already on the network, until every command runs. The stops are one SIGTERM to each command, at the same time or after the previous one has exited. CPU is the agent's, without `nft`.\n"
    );
    println!(
        "| Endpoints | Order | Failures | Starts, s | Starts: CPU, s | Stops, s | Stops: CPU, s |\n|---|---|---|---|---|---|---|"
    );
    let lab = Lab::quiet(1)?;
    let (agents, host) = (crowd::start(&lab)?, lab.host(1));
    host.overlayd(&["init", "--trusted", Lab::TRUSTED])?.ok()?;
    host.overlayd(&["network", "create", "app", "--subnet", "10.9.0.0/18"])?.ok()?;
    let _first = wait_for_all(vec![start(host)?])?;
    for count in sizes("OVERLAYD_BENCH_STARTS", effort.bursts)? {
        let mut rows = Vec::new();
        for (order, at_once) in [("one after another", 1), ("at once", count)] {
            let (failures, row) = measure(host, &agents, count, at_once)?;
            println!("| {count} | {order} | {failures} | {} |", cells(row));
            rows.push(row);
        }
        println!(
            "| {count} | ratio | | {} |",
            cells([0, 1, 2, 3].map(|n| rows[1][n] / rows[0][n]))
        );
    }
    Ok(())
}

/// The number of failures, and the seconds and CPU seconds of the starts and of the stops.
fn measure(host: &Host, agent: &[Job], count: usize, at_once: usize) -> Result<(usize, [f64; 4])> {
    let origin = Instant::now();
    let now = || work::of_jobs(agent).map(|cpu| [origin.elapsed().as_secs_f64(), cpu]);
    let (before, mut groups) = (now()?, Vec::new());
    for _ in 0..count / at_once {
        groups.push(wait_for_all((0..at_once).map(|_| start(host)).collect::<Result<_>>()?)?);
    }
    let (started, running) = (now()?, groups.iter().map(Vec::len).sum::<usize>());
    for group in groups {
        group.iter().try_for_each(|job| job.signal(Signal::TERM))?;
        group.into_iter().try_for_each(|job| job.wait(LONG).map(drop))?;
    }
    // Wait for the detaches here, because `overlayd run` may exit before its detach finishes.
    eventually("the endpoints are gone", LONG, || {
        anyhow::ensure!(host.list(&["endpoint", "ls"])?.len() == 1, "some are left");
        Ok(())
    })?;
    let stopped = now()?;
    let [starts, stops] = [[before, started], [started, stopped]]
        .map(|[from, to]| [to[0] - from[0], to[1] - from[1]]);
    Ok((count - running, [starts[0], starts[1], stops[0], stops[1]]))
}

/// Starts a command on the network `app` that prints a line once it runs.
pub(crate) fn start(host: &Host) -> Result<Job> {
    host.spawn(&["run", "--network", "app", "--", "sh", "-c", "echo started; exec sleep 3600"])
}

/// Waits until each job of [`start`] runs its command or has failed. Returns those that run, and
/// prints why the others failed.
pub(crate) fn wait_for_all(jobs: Vec<Job>) -> Result<Vec<Job>> {
    let mut running = Vec::new();
    for mut job in jobs {
        // Poll directly, because the interval of `eventually` is longer than a start takes.
        while job.stdout().is_empty() && job.is_running()? {
            std::thread::sleep(POLL_INTERVAL);
        }
        if job.stdout().is_empty() {
            eprintln!("a start failed: {}", job.stderr().trim_end());
        } else {
            running.push(job);
        }
    }
    Ok(running)
}

fn cells(row: [f64; 4]) -> String {
    row.map(|value| format!("{value:.2}")).join(" | ")
}

const POLL_INTERVAL: Duration = Duration::from_millis(2);
const LONG: Duration = Duration::from_secs(180);
