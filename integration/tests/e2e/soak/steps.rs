//! The chores and faults. Each fault has ended when its step returns.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::cluster::{Cluster, HOSTS};
use super::invariants::{fails_over, reports, wait_until};
use super::schedule::{Kind, Step};
use super::stack::Stack;

pub(super) fn run(step: Step, cluster: &mut Cluster<'_>, stack: &mut Stack) -> Result<()> {
    let host = step.host.context("the step needs a host");
    match step.kind {
        Kind::Update => stack.update(cluster),
        Kind::BadRelease => stack.deploy_bad_release(cluster),
        Kind::Rollback => stack.update_and_roll_back(cluster),
        Kind::Move => move_replicas(cluster, host?),
        Kind::Prune => prune(cluster),
        Kind::DockerRestart => cluster.sh(host?, "systemctl restart docker").map(drop),
        Kind::Reboot => reboot(cluster, host?),
        Kind::PowerLoss => lose_power(cluster, host?, stack.version()),
        Kind::Partition => partition(cluster, host?, stack.version()),
        Kind::FullDisk => crash_on_full_disk(cluster, host?),
        Kind::Blackout => black_out(cluster),
    }
}

fn move_replicas(cluster: &Cluster<'_>, host: usize) -> Result<()> {
    let node = cluster.node_name(host);
    cluster.overlayd(&["node", "drain", &node, "--move"])?.ok()?;
    wait_until("the drained host is empty", || {
        let running = cluster.sh(host, &format!("{LIST_CONTAINERS} --format '{{{{.Names}}}}'"))?;
        ensure!(running.is_empty(), "it runs {running}");
        Ok(())
    })?;
    cluster.overlayd(&["node", "drain", &node, "--undo"])?.ok()?;
    cluster.overlayd(&["stack", "rebalance", "shop"])?.ok().map(drop)
}

fn prune(cluster: &Cluster<'_>) -> Result<()> {
    for host in HOSTS {
        let list = format!("{LIST_CONTAINERS} --all --quiet --filter label=overlayd.standby");
        let count_standbys = || cluster.sh(host, &list).map(|ids| ids.lines().count());
        let before = count_standbys()?;
        cluster.sh(host, "docker system prune -af")?;
        wait_until("the standbys exist again", || {
            let after = count_standbys()?;
            ensure!(after == before, "h{host} has {after} of {before}");
            Ok(())
        })?;
    }
    Ok(())
}

fn reboot(cluster: &mut Cluster<'_>, host: usize) -> Result<()> {
    cluster.shut_down(host)?;
    cluster.power_on(host)
}

fn lose_power(cluster: &mut Cluster<'_>, host: usize, version: u32) -> Result<()> {
    cluster.power_off(host)?;
    fails_over(cluster, host, version)?;
    cluster.power_on(host)
}

fn partition(cluster: &Cluster<'_>, host: usize, version: u32) -> Result<()> {
    let others: Vec<_> = HOSTS.into_iter().filter(|&other| other != host).collect();
    cluster.lab.cut(&[host], &others)?;
    let start = Instant::now();
    fails_over(cluster, host, version)?;
    wait_until("the isolated host notices", || reports(cluster, host, "members_down"))?;
    thread::sleep(MIN_PARTITION.saturating_sub(start.elapsed()));
    cluster.lab.heal()
}

/// Kills a host's containers while its disk is full, and frees it after Docker's restart attempts.
fn crash_on_full_disk(cluster: &Cluster<'_>, host: usize) -> Result<()> {
    wait_until("status reports the full disk", || {
        // Programs on the host may have freed some space.
        cluster.fill_disk(host)?;
        reports(cluster, host, "disk")
    })?;
    for id in cluster.sh(host, &format!("{LIST_CONTAINERS} --quiet"))?.lines() {
        let inspect = |field: &str| {
            cluster.sh(host, &format!("docker inspect --format '{{{{.State.{field}}}}}' {id}"))
        };
        let pid: u32 = inspect("Pid")?.trim().parse()?;
        if pid == 0 {
            continue;
        }
        cluster.fill_disk(host)?;
        // `docker kill` would count as a manual stop. The container may just have crashed by itself.
        cluster.sh(host, &format!("kill -KILL {pid} || test ! -e /proc/{pid}"))?;
        wait_until("Docker has tried to restart the container", || {
            ensure!(inspect("Pid")?.trim() != pid.to_string(), "{id} still has its process");
            ensure!(
                inspect("Restarting")?.trim() == "false" || inspect("ExitCode")?.trim() != "137",
                "{id} is in backoff"
            );
            Ok(())
        })?;
    }
    cluster.fill_disk(host)?;
    cluster.overlayd(&["stack", "ps", "shop"])?.ok()?;
    cluster.free_disk(host)
}

fn black_out(cluster: &mut Cluster<'_>) -> Result<()> {
    HOSTS.into_iter().try_for_each(|host| cluster.power_off(host))?;
    HOSTS.into_iter().try_for_each(|host| cluster.power_on(host))
}

/// Long enough for the isolated host to start its own standbys.
const MIN_PARTITION: Duration = Duration::from_secs(50);
const LIST_CONTAINERS: &str = "docker ps --filter label=com.docker.stack.namespace=shop";
