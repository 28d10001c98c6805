//! Measures an agent's memory and the cost of one more endpoint, by the number of endpoint records
//! in a three-host cluster.
//!
//! No machine has room for 100,000 sandboxes, so a [`Member`] signs the first host's records.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::{Host, Job, Lab, eventually};
use rustix::process::Signal;

use crate::member::Member;
use crate::stats::print_ratios;
use crate::underlay::Underlay;
use crate::{Effort, crowd, sizes, work};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Cost by the number of endpoint records\n");
    println!(
        "Three hosts. The benchmark signs records for endpoints of the first host, all on one network, without sandboxes. The second host has an endpoint on that network, so it programs all of them. The third has one on another network. Each then starts and stops one more endpoint on its own network. Memory is the agent's resident set, and CPU is the agent's.\n"
    );
    let counts = sizes("OVERLAYD_BENCH_RECORDS", effort.records)?;
    ensure!(counts.is_sorted(), "the numbers of records must ascend");
    ensure!(counts.iter().all(|count| *count <= MAX_RECORDS), "at most {MAX_RECORDS} records fit");
    let lab = Lab::quiet(3)?;
    let mut agents = crowd::start(&lab)?;
    crowd::join(&lab, Underlay::Plain, 2)?;
    let [first, second, third] = [1, 2, 3].map(|n| lab.host(n));
    first.overlayd(&["network", "create", "large", "--subnet", "10.8.0.0/14"])?.ok()?;
    first.overlayd(&["network", "create", "small"])?.ok()?;
    for (host, network) in [(second, "large"), (third, "small")] {
        eventually("the network is known", LONG, || host.json(&["network", "inspect", network]))?;
    }
    let sleeping = |host: &Host, network| host.run(network, host.name(), &["sleep", "3600"]);
    let (template, peer) = (sleeping(first, "large")?, sleeping(second, "large")?);
    let _third = sleeping(third, "small")?;
    eventually("the first host has programmed the second", LONG, || peer.ping(template.v4()))?;
    agents.remove(0).stop(Signal::TERM, LONG)?.ok()?;
    let member = Member::resume(first)?;

    let (mut columns, mut written) = (Vec::new(), 0);
    for count in &counts {
        member.write(template.id().parse()?, written..*count, |_| None)?;
        written = *count;
        let last = format!("large/e{}", count - 1);
        for host in [second, third] {
            eventually("the last record is valid", LONG, || {
                let endpoint = host.json(&["endpoint", "inspect", &last])?;
                ensure!(endpoint["state"] == "up", "{endpoint}");
                Ok(())
            })?;
        }
        eventually("the last name resolves", LONG, || peer.resolve(&format!("e{}", count - 1), 4))?;
        sleep(effort.calm / 3);
        let on = one_more(effort, second, "large", &agents[0])?;
        let off = one_more(effort, third, "small", &agents[1])?;
        columns.push([on[0], on[1], on[2], off[0], off[1], off[2]]);
    }
    let rows = [
        "On the network: memory, MB",
        "On the network: start and stop, ms",
        "On the network: CPU of a start and stop, ms",
        "On another network: memory, MB",
        "On another network: start and stop, ms",
        "On another network: CPU of a start and stop, ms",
    ];
    print_ratios("records", &counts, rows, &columns);
    Ok(())
}

/// The agent's memory in MB, and the duration and CPU time of a start and stop in milliseconds.
fn one_more(effort: &Effort, host: &Host, network: &str, agent: &Job) -> Result<[f64; 3]> {
    let (begun, before, count) = (Instant::now(), work::of_job(agent)?[0], effort.containers * 2);
    for _ in 0..count {
        host.spawn(&["run", "--network", network, "--", "true"])?.wait(LONG)?.ok()?;
    }
    let took = begun.elapsed().as_secs_f64();
    sleep(effort.slice);
    let worked = work::of_job(agent)?[0] - before;
    let status = fs::read_to_string(format!("/proc/{}/status", agent.pid()))?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: f64 =
        resident.and_then(|line| line.split_whitespace().next()).context("VmRSS")?.parse()?;
    Ok([kib * 1024.0 / 1e6, took * 1e3 / count as f64, worked * 1e3 / count as f64])
}

/// The largest record count. It fits in a manager's record quota, and in the half of the subnet
/// that the first host keeps.
const MAX_RECORDS: usize = 125_000;
const LONG: Duration = Duration::from_secs(600);
