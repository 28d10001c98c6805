//! What must hold during and after a step. No check runs a command that changes the cluster.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use integration::eventually;
use serde_json::Value;

use super::cluster::{Cluster, DATABASE_HOST, DEPLOYING_HOST, HOSTS};
use super::{load, log};

/// Waits until every host serves `version` and reports no problem, and all replicas run. `status`
/// must not stay clean while requests fail.
pub(super) fn recovers(cluster: &Cluster<'_>, version: u32) -> Result<()> {
    let mut unreported_since = None;
    wait_until("the stack recovers", || {
        let since = unreported_since.take();
        for host in HOSTS {
            let problems = problems(cluster, host)?;
            ensure!(problems.is_empty(), "h{host} reports {problems:?}");
        }
        let served = HOSTS.into_iter().try_for_each(|host| {
            serves_version(cluster, host, version)?;
            accepts_writes(cluster, host)
        });
        if let Err(error) = served {
            if unreported_since.insert(since.unwrap_or_else(Instant::now)).elapsed() > STATUS_LAG {
                // The inner error ends the wait.
                return Ok(Err(anyhow!(
                    "status is clean, but requests have failed for {STATUS_LAG:?}: {error:#}"
                )));
            }
            return Err(error);
        }
        runs_all_replicas(cluster, &HOSTS).map(Ok)
    })?
}

/// Waits until the hosts other than `lost` run all stateless replicas, and their `status` reports
/// the outage that clients see.
pub(super) fn fails_over(cluster: &Cluster<'_>, lost: usize, version: u32) -> Result<()> {
    let survivors: Vec<_> = HOSTS.into_iter().filter(|&host| host != lost).collect();
    wait_until("the other hosts take over", || {
        runs_all_replicas(cluster, &survivors)?;
        for &host in &survivors {
            reports(cluster, host, "members_down")?;
            serves_version(cluster, host, version)?;
            let problems = problems(cluster, host)?;
            let down: Vec<_> =
                problems.iter().filter(|problem| problem.code == "service_down").collect();
            if lost == DATABASE_HOST {
                ensure!(
                    matches!(down[..], [only] if only.message.contains("shop_db")),
                    "only the database is down, but h{host} reports {problems:?}"
                );
                ensure!(accepts_writes(cluster, host).is_err(), "h{host} has a second database");
            } else {
                accepts_writes(cluster, host)?;
                ensure!(down.is_empty(), "writes succeed, but h{host} reports {down:?}");
            }
        }
        Ok(())
    })
}

/// Waits until no standby runs.
pub(super) fn standbys_stop(cluster: &Cluster<'_>) -> Result<()> {
    let start = Instant::now();
    loop {
        let running = running_services(cluster, &HOSTS, STANDBY)?;
        if running.is_empty() {
            return Ok(());
        }
        ensure!(start.elapsed() < STANDBY_HOLD, "standbys still run:\n{running}");
        thread::sleep(POLL_INTERVAL);
    }
}

/// Checks that the database has the `acknowledged` rows, and waits until the worker has seen them.
pub(super) fn has_rows(cluster: &Cluster<'_>, acknowledged: &BTreeSet<u64>) -> Result<()> {
    let lists_all = |path: &str| {
        let page = get(cluster, DEPLOYING_HOST, path)?;
        let rows = page.lines().map(str::parse).collect::<Result<_, _>>()?;
        let missing = acknowledged - &rows;
        ensure!(
            missing.is_empty(),
            "{path} lacks {} acknowledged rows, from {:?}",
            missing.len(),
            missing.first()
        );
        Ok(())
    };
    lists_all("/rows")?;
    wait_until("the worker processes all rows", || lists_all("/done"))
}

/// Checks that systemd has restarted no agent or keeper. That would also hide a leak.
pub(super) fn no_daemon_crashed(cluster: &Cluster<'_>) -> Result<()> {
    for host in HOSTS {
        for unit in ["overlayd", "overlayd-keeper"] {
            let restarts = cluster.sh(host, &format!("systemctl show -P NRestarts {unit}"))?;
            ensure!(restarts.trim() == "0", "{unit} on h{host} exited {} times", restarts.trim());
        }
    }
    Ok(())
}

/// Checks that a host's `status` has a problem with this code.
pub(super) fn reports(cluster: &Cluster<'_>, host: usize, code: &str) -> Result<()> {
    let problems = problems(cluster, host)?;
    ensure!(
        problems.iter().any(|problem| problem.code == code),
        "h{host} does not report {code}: {problems:?}"
    );
    Ok(())
}

/// As [`eventually`], but polls slowly, and logs the reason for a long wait.
pub(super) fn wait_until<T>(what: &str, mut condition: impl FnMut() -> Result<T>) -> Result<T> {
    let mut logged = Instant::now();
    eventually(what, TIMEOUT, || {
        condition().inspect_err(|error| {
            if logged.elapsed() > LOG_INTERVAL {
                log(&format!("  waiting until {what}: {error:#}"));
                logged = Instant::now();
            }
            thread::sleep(POLL_INTERVAL);
        })
    })
}

#[derive(Debug)]
struct Problem {
    code: String,
    message: String,
}

/// A host's own problems, without `failover_active`: a standby may run for another 15 minutes
/// after repeated faults.
fn problems(cluster: &Cluster<'_>, host: usize) -> Result<Vec<Problem>> {
    let status: Value = serde_json::from_str(&cluster.sh(host, "overlayd status --local --json")?)?;
    let problems = status["problems"].as_array().context("status has no list of problems")?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Ok(problems
        .iter()
        .filter(|problem| problem["code"] != "failover_active")
        .map(|problem| Problem { code: text(&problem["code"]), message: text(&problem["message"]) })
        .collect())
}

/// Counts the healthy containers in Docker, independently of overlayd's view. Standbys count only
/// while a host is lost.
fn runs_all_replicas(cluster: &Cluster<'_>, hosts: &[usize]) -> Result<()> {
    let healthy = running_services(cluster, hosts, HEALTHY)?;
    let standbys = running_services(cluster, hosts, &format!("{HEALTHY} {STANDBY}"))?;
    let databases = usize::from(hosts.contains(&DATABASE_HOST));
    for (service, wanted) in
        [("shop_traefik", 2), ("shop_web", 2), ("shop_worker", 1), ("shop_db", databases)]
    {
        let count = |names: &str| names.lines().filter(|name| *name == service).count();
        let all = count(&healthy);
        let standbys = count(&standbys);
        let is_complete = if hosts == HOSTS { all == wanted + standbys } else { all >= wanted };
        ensure!(
            is_complete,
            "{service} needs {wanted} replicas, but has {all} with {standbys} standbys"
        );
    }
    Ok(())
}

/// Lists the service of each running container that matches Docker's `filters`.
fn running_services(cluster: &Cluster<'_>, hosts: &[usize], filters: &str) -> Result<String> {
    let template = r#"{{.Label "com.docker.swarm.service.name"}}"#;
    let list = format!("docker ps --filter status=running {filters} --format '{template}'");
    hosts.iter().map(|&host| cluster.sh(host, &list)).collect()
}

fn serves_version(cluster: &Cluster<'_>, host: usize, version: u32) -> Result<()> {
    for _ in 0..PROBES {
        let served: u32 = get(cluster, host, "/version")?.trim().parse()?;
        ensure!(served == version, "h{host} serves version {served}, not {version}");
    }
    Ok(())
}

fn accepts_writes(cluster: &Cluster<'_>, host: usize) -> Result<()> {
    (0..PROBES).try_for_each(|_| get(cluster, host, "/write/0").map(drop))
}

fn get(cluster: &Cluster<'_>, host: usize, path: &str) -> Result<String> {
    let address = cluster.lab.host(host).address().parse()?;
    load::get(cluster.lab.fabric(), address, path)
        .with_context(|| format!("{path} through h{host}"))
}

const HEALTHY: &str = "--filter health=healthy --filter health=none";
const STANDBY: &str = "--filter label=overlayd.standby";
/// The longest time for which a standby runs beside a full set of replicas, and a margin.
const STANDBY_HOLD: Duration = Duration::from_secs(17 * 60);
/// One request for each pair of a proxy and a web replica.
const PROBES: usize = 4;
const STATUS_LAG: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(45);
