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
        "`overlayd run --network app -- true` on one of two hosts; the same as a backend of one of {SERVICES} services, which every sandbox there balances.\n"
    );
    println!(
        "| endpoints on the host | start and end, ms | of the first | its agent's own code, ms | of the first | its agent in the kernel, ms | both, of the first | the other host's agent, ms | as a backend: start and end, ms | its agent, ms |\n|---|---|---|---|---|---|---|---|---|---|"
    );
    let lab = Lab::quiet(2)?;
    let [host, other] = [1, 2].map(|n| lab.host(n));
    let agents = [host.spawn_agent(&[])?, other.spawn_agent(&[])?];
    for host in lab.hosts() {
        eventually("the agent answers", LONG, || host.json(&["status"]))?;
    }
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
    let token = host.overlayd(&["token", "create", "-q"])?.ok()?;
    other.overlayd(&["join", &host.address(), "--token", token.trim()])?.ok()?;
    let _elsewhere = other.run("app", "elsewhere", &["sleep", "3600"])?;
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
        let [took, own, in_kernel, elsewhere] =
            starts(effort, effort.containers * 2, host, &agents, &[])?;
        let as_backend =
            starts(effort, effort.containers.div_ceil(4), host, &agents, &["--service", "v0"])?;
        let least = *first.get_or_insert([took, own, own + in_kernel]);
        println!(
            "| {count} | {took:.0} | {:.1} | {own:.1} | {:.1} | {in_kernel:.1} | {:.1} | {elsewhere:.1} | {:.0} | {:.0} |",
            took / least[0],
            own / least[1],
            (own + in_kernel) / least[2],
            as_backend[0],
            as_backend[1] + as_backend[2]
        );
    }
    Ok(())
}

/// Milliseconds that one takes; of its agent's processor time outside the kernel, and inside; and of the other agent's. Medians of rounds: once a minute
/// an agent looks at everything.
fn starts(
    effort: &Effort,
    count: usize,
    host: &Host,
    agents: &[Job; 2],
    flags: &[&str],
) -> Result<[f64; 4]> {
    let command = [&["run", "--network", "app"], flags, &["--", "true"]].concat();
    let worked = || -> Result<[f64; 3]> {
        let [all, in_kernel] = work::of_job(&agents[0])?;
        Ok([all - in_kernel, in_kernel, work::of_job(&agents[1])?[0]])
    };
    let (mut times, aftermath) = (<[Vec<f64>; 4]>::default(), effort.calm / 15);
    sleep(aftermath);
    for _ in 0..effort.rounds.div_ceil(3) {
        let before = worked()?;
        for _ in 0..count {
            let begun = Instant::now();
            host.overlayd(&command)?.ok()?;
            times[0].push(begun.elapsed().as_secs_f64() * 1000.0);
        }
        sleep(aftermath);
        for (n, after) in worked()?.into_iter().enumerate() {
            times[n + 1].push((after - before[n]) * 1000.0 / count as f64);
        }
    }
    Ok(times.map(median))
}

const SERVICES: usize = 20;
const LONG: Duration = Duration::from_secs(30);
