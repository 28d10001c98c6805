//! Measures how a host's CPU use and traffic grow with the number of hosts, on plain and on
//! encrypted paths. Each host has an endpoint on the same network.

use std::fmt::Write as _;
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{fs, iter};

use anyhow::{Context, Result, ensure};
use integration::{Host, Job, Lab, eventually};
use serde_json::Value;

use crate::stats::print_columns;
use crate::underlay::Underlay;
use crate::{Effort, burst, crowd, is_selected, sizes, work};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Cost per host by the number of hosts\n");
    println!(
        "All agents share this machine. Every host starts one endpoint on one new network at the same time, and keeps it. Plain hosts are on a trusted range, and encrypted ones are public. CPU is the mean per agent, unless a row names the keeper. The CPU of a start and stop excludes the host that runs it, and the idle CPU of the same time. Idle traffic is what a host sends on its underlay interface."
    );
    let counts = sizes("OVERLAYD_BENCH_HOSTS", effort.shared_hosts)?;
    ensure!(counts.iter().all(|count| (2..=250).contains(count)), "a lab has 2 to 250 hosts");
    let mut underlays = vec![Underlay::Plain, Underlay::Encrypted];
    underlays.retain(|underlay| is_selected(underlay.name()));
    ensure!(!underlays.is_empty(), "OVERLAYD_BENCH_CLUSTERS matches neither plain nor encrypted");
    let rows = [
        "Starts at once: failures",
        "Starts at once: duration, s",
        "Starts at once: CPU per host, ms",
        "Starts at once: the same without the idle CPU, ms",
        "Starts at once: CPU per host outside the kernel, ms",
        "Starts at once: the whole machine's CPU per host, ms",
        "A remote start and stop: CPU per host, ms",
        "Idle: the agent's CPU, ms/s",
        "Idle: the keeper's CPU, ms/s",
        "Idle: traffic per host, bytes/s",
        "Endpoints that the last host cannot reach",
    ];
    for count in counts {
        let (mut heads, mut columns) = (Vec::new(), Vec::new());
        for underlay in &underlays {
            heads.push(format!("{count} hosts, {}", underlay.name()));
            columns.push(measure(effort, count, *underlay)?);
        }
        println!();
        print_columns(&heads, rows, &columns);
    }
    Ok(())
}

fn measure(effort: &Effort, count: usize, underlay: Underlay) -> Result<[f64; 11]> {
    let lab = Lab::quiet(count)?;
    add_permanent_neighbours(&lab)?;
    let agents = crowd::start(&lab)?;
    crowd::join(&lab, underlay, JOINS_AT_ONCE)?;
    lab.host(1).overlayd(&["network", "create", "app", "--subnet", "10.200.0.0/20"])?.ok()?;
    for host in lab.hosts() {
        eventually("the network is known", LONG, || host.json(&["network", "inspect", "app"]))?;
    }
    underlay.expect(lab.host(1), &lab.hosts()[1..])?;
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
    let keepers = lab.hosts()[..count - 1].iter().map(|host| work::keeper(host.namespace()));
    let keepers = keepers.collect::<Result<Vec<_>>>()?;
    let [idle_cpu, idle_keeper_cpu, idle_bytes] = idle(others, &keepers, effort.calm)?;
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
        idle_keeper_cpu * 1e3,
        idle_bytes,
        unreachable_endpoints(last)? as f64,
    ])
}

/// The number of endpoints that do not respond to a new one on `host`.
fn unreachable_endpoints(host: &Host) -> Result<usize> {
    let client = host.run("app", "client", &["sleep", "3600"])?;
    let endpoints = host.list(&["endpoint", "ls"])?;
    let addresses = endpoints.iter().map(|endpoint| endpoint["ips"][0].as_str());
    let mut pending =
        addresses.collect::<Option<Vec<_>>>().context("an endpoint has no address")?;
    let outcome = eventually("all endpoints respond", Duration::from_secs(10), || {
        pending.retain(|address| client.ping(address).is_err());
        ensure!(pending.is_empty(), "no response from {pending:?}");
        Ok(())
    });
    if let Err(error) = outcome {
        eprintln!("{error:#}");
    }
    Ok(pending.len())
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

/// Per second and host: the agent's CPU seconds, the keeper's, and the sent bytes.
fn idle(agents: &[Job], keepers: &[u32], time: Duration) -> Result<[f64; 3]> {
    let read = || -> Result<[f64; 3]> {
        Ok([
            work::of_jobs(agents)?,
            keepers.iter().map(|pid| Ok(work::of_process(*pid)?[0])).sum::<Result<_>>()?,
            agents.iter().map(Job::pid).map(sent_bytes).sum::<Result<_>>()?,
        ])
    };
    let (begun, before) = (Instant::now(), read()?);
    sleep(time);
    let (host_seconds, after) = (begun.elapsed().as_secs_f64() * agents.len() as f64, read()?);
    Ok([0, 1, 2].map(|n| (after[n] - before[n]) / host_seconds))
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
