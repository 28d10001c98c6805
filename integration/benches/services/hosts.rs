//! Measures how a host's CPU use and traffic grow with the number of hosts. Each host has an
//! endpoint on the same network.

use std::fmt::Write as _;
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{fs, iter};

use anyhow::{Context, Result, ensure};
use integration::{Host, Job, Lab, eventually};
use serde_json::Value;

use crate::stats::print_ratios;
use crate::{Effort, burst, crowd, sizes, work};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Cost per host by the number of hosts\n");
    println!(
        "All agents share this machine. Every host starts one endpoint on one new network at the same time, and keeps it. CPU is the mean per agent. The CPU of a start and stop excludes the host that runs it, and the idle CPU of the same time. Idle traffic is what a host sends on its underlay interface.\n"
    );
    let counts = sizes("OVERLAYD_BENCH_HOSTS", effort.shared_hosts)?;
    ensure!(counts.iter().all(|count| (2..=250).contains(count)), "a lab has 2 to 250 hosts");
    let columns = counts.iter().map(|count| measure(effort, *count));
    let rows = [
        "Starts at once: failures",
        "Starts at once: duration, s",
        "Starts at once: CPU per host, ms",
        "Starts at once: the same without the idle CPU, ms",
        "Starts at once: CPU per host outside the kernel, ms",
        "Starts at once: the whole machine's CPU per host, ms",
        "A remote start and stop: CPU per host, ms",
        "Idle: CPU per host, ms/s",
        "Idle: traffic per host, bytes/s",
    ];
    print_ratios("hosts", &counts, rows, &columns.collect::<Result<Vec<_>>>()?);
    Ok(())
}

fn measure(effort: &Effort, count: usize) -> Result<[f64; 9]> {
    let lab = Lab::quiet(count)?;
    add_permanent_neighbours(&lab)?;
    let agents = crowd::start(&lab)?;
    crowd::join(&lab, JOINS_AT_ONCE)?;
    lab.host(1).overlayd(&["network", "create", "app", "--subnet", "10.200.0.0/20"])?.ok()?;
    for host in lab.hosts() {
        eventually("the network is known", LONG, || host.json(&["network", "inspect", "app"]))?;
    }
    // Each measurement continues for this long after its event, to include the follow-up work.
    let aftermath = effort.calm / 10;
    sleep(aftermath * 3);

    let begun = Instant::now();
    let before = cpu_per_host(&agents)?;
    let jobs = lab.hosts().iter().map(burst::start).collect::<Result<_>>()?;
    let running = burst::wait_for_all(jobs)?;
    let took = begun.elapsed().as_secs_f64();
    sleep(aftermath);
    let after = cpu_per_host(&agents)?;
    let [starts, user, machine] = [0, 1, 2].map(|index| after[index] - before[index]);
    sleep(aftermath * 3);

    let (others, last) = (&agents[..count - 1], lab.host(count));
    let [idle_cpu, idle_bytes] = idle(others, effort.calm / 2)?;
    let (begun, before) = (Instant::now(), work::of_jobs(others)?);
    for _ in 0..effort.containers {
        last.spawn(&["run", "--network", "app", "--", "true"])?.wait(LONG)?.ok()?;
        // Pause, so that the other hosts do not process several endpoints in one batch.
        sleep(effort.slice);
    }
    sleep(aftermath);
    let worked = (work::of_jobs(others)? - before) / others.len() as f64;
    let remote = (worked - idle_cpu * begun.elapsed().as_secs_f64()) / effort.containers as f64;
    let failures = (count - running.len()) as f64;
    let net = starts - idle_cpu * (took + aftermath.as_secs_f64());
    Ok([
        failures,
        took,
        starts * 1e3,
        net * 1e3,
        user * 1e3,
        machine * 1e3,
        remote * 1e3,
        idle_cpu * 1e3,
        idle_bytes,
    ])
}

/// The CPU seconds per host so far: the agent's, their part in user mode, and the machine's.
fn cpu_per_host(agents: &[Job]) -> Result<[f64; 3]> {
    let mut total = 0.0;
    let mut user = 0.0;
    for agent in agents {
        let [all, system] = work::of_job(agent)?;
        total += all;
        user += all - system;
    }
    Ok([total, user, work::of_all()?].map(|seconds| seconds / agents.len() as f64))
}

/// The CPU seconds and sent bytes per second and host.
fn idle(agents: &[Job], time: Duration) -> Result<[f64; 2]> {
    let read = || -> Result<[f64; 2]> {
        Ok([
            work::of_jobs(agents)?,
            agents.iter().map(Job::pid).map(sent_bytes).sum::<Result<_>>()?,
        ])
    };
    let (begun, before) = (Instant::now(), read()?);
    sleep(time);
    let (host_seconds, after) = (begun.elapsed().as_secs_f64() * agents.len() as f64, read()?);
    Ok([0, 1].map(|n| (after[n] - before[n]) / host_seconds))
}

/// The bytes that an agent's host has sent on its underlay interface (proc_pid_net(5)).
pub(crate) fn sent_bytes(agent_pid: u32) -> Result<f64> {
    let table = fs::read_to_string(format!("/proc/{agent_pid}/net/dev"))?;
    let counters = table.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"));
    let sent = counters.and_then(|counters| counters.split_whitespace().nth(8));
    Ok(sent.context("the host has no eth0")?.parse()?)
}

/// Adds permanent neighbour entries, which do not count towards the neighbour table's limit. All
/// namespaces share that table, and its default of 1,024 entries is too small for 33 hosts that all
/// talk to each other.
fn add_permanent_neighbours(lab: &Lab) -> Result<()> {
    let entry = |host: &Host| -> Result<String> {
        let link = host.namespace().ip(&["-json", "link", "show", "eth0"])?;
        let link: Value = serde_json::from_str(&link)?;
        let mac = link[0]["address"].as_str().context("eth0 has no MAC address")?;
        Ok(format!("{} lladdr {mac}", host.address()))
    };
    let entries = lab.hosts().iter().map(entry).collect::<Result<Vec<_>>>()?;
    let file = lab.directory().join("neighbours");
    for (host, own) in iter::zip(lab.hosts(), &entries) {
        let mut script = String::new();
        for entry in entries.iter().filter(|entry| *entry != own) {
            writeln!(script, "neighbour replace {entry} dev eth0 nud permanent")?;
        }
        fs::write(&file, script)?;
        host.namespace().ip(&["-batch", &file.to_string_lossy()])?;
    }
    Ok(())
}

/// The number of concurrent joins. The `crowd` benchmark covers all hosts joining at once.
const JOINS_AT_ONCE: usize = 8;
const LONG: Duration = Duration::from_secs(180);
