//! Starts and stops on one host run concurrently, and conflicting ones still exclude each other.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Finished, Host, Job, Lab, Namespace, Scenario, eventually};
use serde_json::Value;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("concurrent_starts::a_stuck_start_blocks_only_its_own_sandbox", 1, run)]
}

fn run(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    for network in ["app", "other"] {
        host.overlayd(&["network", "create", network])?.ok()?;
    }
    stuck_start(lab, host)?;
    conflicts(lab, host)
}

/// The keeper cannot start a DNS server in a namespace where its port is taken, so an attach waits
/// until the port is free.
fn stuck_start(lab: &Lab, host: &Host) -> Result<()> {
    let sandbox = lab.namespace("stuck")?;
    let port = sandbox.within(|| Ok(UdpSocket::bind("0.0.0.0:65053")?))?;
    let start = || attach(host, &sandbox, &["--network", "app", "--name", "stuck"]);
    let id = |name| Ok(host.json(&["endpoint", "inspect", name])?["id"].clone());

    // The agent gives up on a stuck start after a while. If a slow machine reaches that timeout,
    // `eventually` repeats this block.
    let stuck = eventually("others start and stop while one is stuck", LONG, || {
        let killed = host.run("app", "killed", &["sleep", "600"])?;
        let stuck = start()?;
        let before: Value = eventually("its record is written", SOON, || id("stuck"))?;
        let others = (|| {
            drop(killed);
            host.overlayd(&["run", "--network", "app", "-p", "8080:80", "--", "true"])?.ok()?;
            eventually("only the stuck one is left", LONG, || {
                let listed = host.list(&["endpoint", "ls"])?;
                ensure!(listed.iter().all(|one| one["name"] == "stuck"), "{listed:?}");
                Ok(())
            })?;
            ensure!(id("stuck")? == before, "the others finished after it");
            Ok(())
        })();
        match others {
            Ok(()) => Ok(stuck),
            Err(error) => stuck.wait(LONG).and(Err(error)),
        }
    })?;

    // A repeated request waits for the first request. It returns the same endpoint, unless the
    // first request has just timed out.
    let repeated = start()?;
    drop(port);
    let (first, repeated) = (stuck.wait(LONG)?, endpoint(repeated.wait(LONG)?)?);
    if first.code == 0 {
        ensure!(endpoint(first)?["id"] == repeated["id"], "the repeated request made another");
    } else {
        first.explains(1, &["the keeper has not started its DNS server"])?;
    }
    host.overlayd(&["detach", "stuck"])?.ok().map(drop)
}

/// Of two requests for the same name, address, MAC address or port, exactly one succeeds.
fn conflicts(lab: &Lab, host: &Host) -> Result<()> {
    host.overlayd(&["network", "create", "fixed", "--subnet", "10.77.0.0/24"])?.ok()?;
    let contested = [
        (["--name", "web"], "already has an endpoint web"),
        (["--ip", "10.77.0.200"], "is in use"),
        (["--mac", "02:00:5e:10:00:01"], "is already the MAC address"),
        (["--publish", "8081:80"], "is taken by"),
    ];
    let sandboxes = (0..=2 * contested.len()).map(|n| lab.namespace(&format!("s{n}")));
    let sandboxes = sandboxes.collect::<Result<Vec<_>>>()?;
    let shared = sandboxes.last().context("one more than the pairs")?;
    let mut pairs = Vec::new();
    for ((flag, _), pair) in contested.iter().zip(sandboxes.chunks(2)) {
        let flags = [&["--network", "fixed"][..], flag].concat();
        pairs.push([attach(host, &pair[0], &flags)?, attach(host, &pair[1], &flags)?]);
    }
    let several = ["app", "other"].map(|network| attach(host, shared, &["--network", network]));

    for ([first, second], (_, refusal)) in pairs.into_iter().zip(contested) {
        let mut done = [first.wait(LONG)?, second.wait(LONG)?];
        done.sort_by_key(|done| done.code);
        let [winner, loser] = done;
        winner.ok()?;
        loser.explains(1, &[refusal])?;
    }
    let mut ifnames = BTreeSet::new();
    for job in several {
        ifnames.insert(endpoint(job?.wait(LONG)?)?["ifname"].to_string());
    }
    ensure!(ifnames.len() == 2, "one sandbox got {ifnames:?}");
    let routes = shared.ip(&["route", "show", "default"])?;
    // Only the first network's default route has no metric.
    ensure!(routes.lines().filter(|route| !route.contains("metric")).count() == 1, "{routes}");

    let listed = host.list(&["endpoint", "ls"])?;
    let addresses: BTreeSet<_> = listed.iter().map(|one| one["ips"][0].to_string()).collect();
    ensure!(listed.len() == contested.len() + 2 && addresses.len() == listed.len(), "{listed:?}");
    let mounted = std::fs::read_dir(host.run_dir().join("netns"))?.count();
    ensure!(mounted == contested.len() + 1 + NETWORKS, "{mounted} namespaces are mounted");
    Ok(())
}

fn attach(host: &Host, sandbox: &Namespace, flags: &[&str]) -> Result<Job> {
    let path = sandbox.path().to_string_lossy();
    host.spawn(&[&["attach", "--json", "--netns", &path], flags].concat())
}

fn endpoint(attached: Finished) -> Result<Value> {
    Ok(serde_json::from_str(&attached.ok()?)?)
}

/// Each network has its own namespace.
const NETWORKS: usize = 3;
const SOON: Duration = Duration::from_secs(30);
const LONG: Duration = Duration::from_secs(60);
