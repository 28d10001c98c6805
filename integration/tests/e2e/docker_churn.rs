//! Many short containers, while agents and Docker daemons are killed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Host, Lab, Scenario, eventually};

use crate::docker::{TIMEOUT, no_endpoints};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![Scenario::new("docker_churn::leaves_nothing", 2, leaves_nothing).full_tier().needs(&needs)]
}

/// In each round both hosts start containers, while the agent or daemon on one host is killed.
/// `OVERLAYD_CHURN` sets the total number of containers.
fn leaves_nothing(lab: &Lab) -> Result<()> {
    let wanted: usize =
        std::env::var("OVERLAYD_CHURN").ok().and_then(|n| n.parse().ok()).unwrap_or(24);
    let engines = [Engine::start(lab.host(1))?, Engine::start(lab.host(2))?];
    lab.form_cluster()?;
    lab.host(1).overlayd(&["network", "create", "app", "--subnet", "10.68.0.0/24"])?.ok()?;
    for engine in &engines {
        engine.has_network("app")?;
    }
    let before: Vec<_> = lab.hosts().iter().map(kernel).collect::<Result<_>>()?;

    let (begun, lived, refused) = (Instant::now(), AtomicUsize::new(0), AtomicUsize::new(0));
    for round in 0..wanted.div_ceil(AT_ONCE * engines.len()) {
        let (host, engine) = (&lab.hosts()[round / 2 % 2], &engines[round / 2 % 2]);
        thread::scope(|scope| {
            for engine in &engines {
                for _ in 0..AT_ONCE {
                    scope.spawn(|| {
                        let run = ["run", "--rm", "--network", "app", "image", "ip", "addr"];
                        let ran = engine.docker(&run).is_ok_and(|text| text.contains("10.68.0."));
                        let count = if ran { &lived } else { &refused };
                        count.fetch_add(1, Ordering::Relaxed);
                    });
                }
            }
            // Vary the delay, so that each kill hits a different stage of the container lifecycle.
            thread::sleep(Duration::from_millis(u64::try_from(round * 397 % 1500)?));
            if round % 2 == 0 {
                host.kill_agent()?;
                host.start_agent(&[])
            } else {
                engine.kill()?;
                engine.daemon()
            }
        })?;
    }
    let (lived, refused) = (lived.into_inner(), refused.into_inner());
    println!("{lived} containers lived, {refused} were cut short, in {:?}", begun.elapsed());
    ensure!(lived > 0, "none lived");

    for engine in &engines {
        let left = engine.docker(&["ps", "--all", "--quiet"])?;
        for id in left.split_whitespace() {
            engine.docker(&["rm", "--force", id])?;
        }
    }
    no_endpoints(lab.host(1))?;
    for (host, before) in lab.hosts().iter().zip(&before) {
        eventually("nothing is left", TIMEOUT, || {
            let now = kernel(host)?;
            let (added, gone) = (now.difference(before), before.difference(&now));
            let changed: Vec<_> = added.chain(gone).collect();
            ensure!(changed.is_empty(), "{changed:#?}");
            host.overlayd(&["verify"])?.ok()
        })?;
    }
    for ring in lab.host(1).list(&["ipam", "status"])? {
        let mut shares = ring["shares"].as_array().into_iter().flatten();
        let is_free = shares.all(|share| share["used"] == 0);
        ensure!(
            is_free || ring["ring"].as_str().is_some_and(|name| !name.contains("app")),
            "{ring}"
        );
    }
    Ok(())
}

/// Links, addresses, routes, tables and mounts.
fn kernel(host: &Host) -> Result<BTreeSet<String>> {
    let traces = host.traces()?.to_string();
    let lines = traces.lines().filter(|line| !line.starts_with("process"));
    Ok(lines.map(str::to_owned).collect())
}

/// Containers that one host starts at once.
const AT_ONCE: usize = 4;
