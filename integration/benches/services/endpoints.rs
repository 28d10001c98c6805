//! What it costs a host to start and end an endpoint, by how many it has already.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use integration::{Host, Job, Lab, eventually};

use crate::stats::median;
use crate::{Effort, work};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### An endpoint more, by how many there are\n");
    println!(
        "`overlayd run --network app -- true` on one host; the same as a backend of one of {SERVICES} services, which every sandbox there balances.\n"
    );
    println!(
        "| endpoints on the host | start and end, ms | of the first | agent's processor time, ms | of the first | in the kernel, ms | as a backend: start and end, ms | processor time, ms |\n|---|---|---|---|---|---|---|---|"
    );
    let lab = Lab::quiet(1)?;
    let host = lab.host(1);
    let agent = host.spawn_agent(&[])?;
    eventually("the agent answers", LONG, || host.json(&["status"]))?;
    host.overlayd(&["init"])?.ok()?;
    host.overlayd(&["network", "create", "app", "--subnet", "10.9.0.0/20"])?.ok()?;
    let services: String =
        (0..SERVICES).map(|n| format!("  v{n}: {{networks: [app]}}\n")).collect();
    let file = lab.directory().join("stack.yaml");
    fs::write(
        &file,
        format!("name: p\nservices:\n{services}networks:\n  app: {{external: true}}\n"),
    )?;
    host.overlayd(&["apply", "-f", &file.to_string_lossy()])?.ok()?;
    let (mut standing, mut first) = (Vec::new(), None);
    for count in effort.endpoints {
        while standing.len() < *count {
            let (name, service) = (format!("s{}", standing.len()), format!("v{}", standing.len()));
            standing.push(host.run_with(
                "app",
                &name,
                &["--service", &service],
                &["sleep", "3600"],
            )?);
        }
        let [took, work, in_kernel] = starts(effort, host, &agent, &[])?;
        let [as_backend, its_work, _] = starts(effort, host, &agent, &["--service", "v0"])?;
        let [least_took, least_work] = *first.get_or_insert([took, work]);
        println!(
            "| {count} | {took:.0} | {:.1} | {work:.0} | {:.1} | {in_kernel:.0} | {as_backend:.0} | {its_work:.0} |",
            took / least_took,
            work / least_work
        );
    }
    Ok(())
}

/// Milliseconds that one takes, those of the agent's processor time, and of these in the kernel. Medians of rounds: once a minute the agent looks at everything.
fn starts(effort: &Effort, host: &Host, agent: &Job, flags: &[&str]) -> Result<[f64; 3]> {
    let command = [&["run", "--network", "app"], flags, &["--", "true"]].concat();
    let (mut took, mut worked, mut in_kernel) = (Vec::new(), Vec::new(), Vec::new());
    let (count, aftermath) = (effort.containers.div_ceil(2), effort.calm / 15);
    sleep(aftermath);
    for _ in 0..effort.rounds.div_ceil(5) {
        let before = work::of_job(agent)?;
        for _ in 0..count {
            let begun = Instant::now();
            host.overlayd(&command)?.ok()?;
            took.push(begun.elapsed().as_secs_f64() * 1000.0);
        }
        sleep(aftermath);
        let after = work::of_job(agent)?;
        for (n, times) in [&mut worked, &mut in_kernel].into_iter().enumerate() {
            times.push((after[n] - before[n]) * 1000.0 / count as f64);
        }
    }
    Ok([took, worked, in_kernel].map(median))
}

const SERVICES: usize = 20;
const LONG: Duration = Duration::from_secs(30);
