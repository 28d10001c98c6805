//! Measures many hosts that join or restart at once: duration, false failure detections, and CPU
//! use afterwards.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Host, Job, Lab, eventually};

use crate::underlay::Underlay;
use crate::{Effort, sizes, work};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Many hosts at once\n");
    println!(
        "All agents share this machine. A restart follows a `kill -9` of every agent. A false failure is one agent logging a running peer as down. CPU is the mean per agent, in percent of one core, after all have started.\n"
    );
    println!(
        "| Hosts | Event | Duration, s | False failures | CPU, first {third} s | CPU, next {third} s | CPU, last {third} s |\n|---|---|---|---|---|---|---|",
        third = (effort.calm / 3).as_secs()
    );
    for count in sizes("OVERLAYD_BENCH_HOSTS", effort.hosts)? {
        let lab = Lab::quiet(count)?;
        let agents = start(&lab)?;
        watch(effort, "join", &agents, join(&lab, Underlay::Plain, count)?)?;

        drop(agents);
        lab.hosts().iter().try_for_each(Host::forget_boot)?;
        let begun = Instant::now();
        let mut agents = start(&lab)?;
        watch(effort, "restart", &agents, begun.elapsed())?;

        drop(agents.pop());
        eventually("a real failure is counted", LONG, || {
            ensure!(agents[0].stderr().contains(DOWN), "the first host logged no failure");
            Ok(())
        })?;
    }
    Ok(())
}

/// Creates a cluster on the first host, and joins the others as workers, `at_once` at a time.
/// Returns how long the joins took.
pub(crate) fn join(lab: &Lab, underlay: Underlay, at_once: usize) -> Result<Duration> {
    let first = lab.host(1);
    first.overlayd(&[&["init"], underlay.init_flags()].concat())?.ok()?;
    let token = first.overlayd(&["token", "create", "-q"])?.ok()?;
    let begun = Instant::now();
    let join = ["join", &first.address(), "--token", token.trim(), "--timeout", "120s"];
    for hosts in lab.hosts()[1..].chunks(at_once) {
        let joining: Vec<Job> =
            hosts.iter().map(|host| host.spawn(&join)).collect::<Result<_>>()?;
        for job in joining {
            job.wait(LONG)?.ok()?;
        }
    }
    Ok(begun.elapsed())
}

/// Starts every host's agent.
pub(crate) fn start(lab: &Lab) -> Result<Vec<Job>> {
    let agents = lab.hosts().iter().map(|host| host.spawn_agent(&[])).collect::<Result<_>>()?;
    for host in lab.hosts() {
        eventually("an agent answers", LONG, || host.local_status())?;
    }
    Ok(agents)
}

/// Observes agents that have just come up, and prints their table row.
fn watch(effort: &Effort, what: &str, agents: &[Job], took: Duration) -> Result<()> {
    let share = |_| {
        let (begun, before) = (Instant::now(), work::of_jobs(agents)?);
        std::thread::sleep(effort.calm / 3);
        let cores = (work::of_jobs(agents)? - before) / begun.elapsed().as_secs_f64();
        Ok(format!("{:.1}", 100.0 * cores / agents.len() as f64))
    };
    let shares = (0..3).map(share).collect::<Result<Vec<_>>>()?.join(" | ");
    let verdicts: usize = agents.iter().map(|agent| agent.stderr().matches(DOWN).count()).sum();
    println!("| {} | {what} | {:.1} | {verdicts} | {shares} |", agents.len(), took.as_secs_f64());
    Ok(())
}

/// The log message for a down member that shares no network with the agent.
const DOWN: &str = "peer is unreachable";
const LONG: Duration = Duration::from_secs(180);
