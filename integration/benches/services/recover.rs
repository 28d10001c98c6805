//! Measures failover times after a host fails, returns, changes its address or is removed.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Lab, Sandbox};

use crate::Effort;
use crate::stats::median;

const WHAT: [&str; 6] = [
    "A host fails, until DNS stops returning its addresses",
    "The same, within its first second on the network",
    "`overlayd run` takes over a failed host's endpoint name, until the name resolves to the new endpoint",
    "A partition heals, until the host's names resolve again",
    "A host's address changes, until its names resolve again",
    "A failed host is removed, until its address ranges are reclaimed",
];

pub(crate) fn run(effort: &Effort) -> Result<()> {
    println!("\n### Failover\n");
    println!("Three hosts with one endpoint each, observed from the first.\n");
    println!("| Event | Median, s | Maximum, s |\n|---|---|---|");
    let mut times = vec![Vec::new(); WHAT.len()];
    for _ in 0..effort.rounds.div_ceil(3) {
        for (times, took) in times.iter_mut().zip(round()?) {
            times.push(took);
        }
    }
    for (what, times) in WHAT.iter().zip(times) {
        let longest = times.iter().copied().fold(0.0, f64::max);
        println!("| {what} | {:.1} | {longest:.1} |", median(times));
    }
    Ok(())
}

fn round() -> Result<[f64; WHAT.len()]> {
    let lab = Lab::quiet(3)?;
    lab.form_cluster()?;
    let [h1, h2, h3] = [1, 2, 3].map(|n| lab.host(n));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    for host in [h2, h3] {
        until(|| Ok(host.overlayd(&["network", "inspect", "app"])?.code == 0))?;
    }
    let client = h1.run("app", "client", &["sleep", "600"])?;
    let old = h2.run("app", "db", &["sleep", "600"])?;
    let other = h3.run("app", "other", &["sleep", "600"])?;
    let leads_to = |name: &str, to: &Sandbox| {
        until(|| Ok(client.resolve(name, 4).is_ok_and(|found| found == [to.v4()])))
    };
    leads_to("db", &old)?;

    lab.cut(&[2], &[1, 3])?;
    let lost_early = until(|| Ok(client.resolve("db", 4).is_err()))?;
    lab.heal()?;
    let back = leads_to("db", &old)?;
    lab.all_alive()?;

    let eth0 = h2.namespace();
    eth0.ip(&["-4", "addr", "flush", "dev", "eth0"])?;
    eth0.ip(&["addr", "add", "192.0.2.77/24", "dev", "eth0"])?;
    let moved = until(|| Ok(client.ping(old.v4()).is_ok()))?;
    lab.all_alive()?;

    leads_to("db", &old)?;
    lab.cut(&[2], &[1, 3])?;
    let begun = Instant::now();
    // Each host detects the failure independently, and the next step uses host 3.
    for asked in [&client, &other] {
        until(|| Ok(asked.resolve("db", 4).is_err()))?;
    }
    let lost = begun.elapsed().as_secs_f64();
    // DNS follows the tunnel probes. A name can be taken over only once gossip has lost the host
    // too.
    until(|| Ok(h3.json(&["node", "inspect", "h2"])?["state"] == "down"))?;
    let begun = Instant::now();
    let new = h3.run("app", "db", &["sleep", "600"])?;
    leads_to("db", &new)?;
    let taken_over = begun.elapsed().as_secs_f64();

    let begun = Instant::now();
    h1.overlayd(&["node", "rm", "h2", "--force"])?.ok()?;
    until(|| Ok(!h1.overlayd(&["ipam", "status"])?.ok()?.contains("h2")))?;
    Ok([lost, lost_early, taken_over, back, moved, begun.elapsed().as_secs_f64()])
}

/// Returns the seconds until the condition is true.
fn until(holds: impl Fn() -> Result<bool>) -> Result<f64> {
    let begun = Instant::now();
    while !holds()? {
        ensure!(begun.elapsed() < LONGEST, "timed out");
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(begun.elapsed().as_secs_f64())
}

const LONGEST: Duration = Duration::from_secs(90);
