//! Operating a cluster from a laptop, with the client-only build and `-H`.

mod ci_guide;
mod connection;
mod from_download;
mod interruptions;
mod operations;
mod projects;
mod provisioning;
mod readme;
mod release_scripts;
mod systemd;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Finished, Host, Job, Lab, Laptop, Scenario, eventually};
use rustix::process::{Pid, Signal, kill_process_group};

use super::fleet::HEADER;
use super::scenario;
use crate::machine::{package, share_binary};

const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn scenarios() -> Vec<Scenario> {
    let mut all = from_download::scenarios();
    all.extend(ci_guide::scenarios());
    all.extend(connection::scenarios());
    all.extend(projects::scenarios());
    all.extend(provisioning::scenarios());
    all.extend(interruptions::scenarios());
    all.extend(operations::scenarios());
    all.extend(readme::scenarios());
    all.extend(release_scripts::scenarios());
    all.extend(systemd::scenarios());
    all
}

/// A scenario of the full tier.
fn full(name: &str, hosts: usize, test: fn(&Lab) -> Result<()>) -> Scenario {
    scenario(&format!("remote::{name}"), hosts, test).full_tier()
}

/// Writes the laptop's `compose.yaml`.
fn write_stack(laptop: &Laptop<'_>, stack: &str) -> Result<()> {
    laptop.write("compose.yaml", &format!("{HEADER}{stack}"))
}

/// Deploys `stack` from the laptop.
fn up(laptop: &Laptop<'_>, stack: &str) -> Result<Finished> {
    write_stack(laptop, stack)?;
    laptop.overlayd(&["up"])
}

/// Packages the binary under test as a release, in the laptop's `dist`.
fn make_release(lab: &Lab, laptop: &Laptop<'_>) -> Result<()> {
    package(lab, "tar", &share_binary(lab)?, &laptop.home().join("dist")).map(drop)
}

/// Interrupts the job's process group, as a terminal does.
fn press_ctrl_c(job: Job) -> Result<Finished> {
    let group = Pid::from_raw(job.pid().try_into()?).context("a job has a pid")?;
    kill_process_group(group, Signal::INT)?;
    job.wait(EXIT_TIMEOUT)
}

/// Waits until the laptop has no leftovers, and no host has any [`ssh_activity`].
fn leaves_nothing(lab: &Lab, laptop: &Laptop<'_>) -> Result<()> {
    laptop.has_no_leftovers()?;
    eventually("the hosts have no leftovers", EXIT_TIMEOUT, || {
        for host in lab.hosts() {
            let left = ssh_activity(host)?;
            ensure!(left.is_empty(), "{}: {left}", host.name());
        }
        Ok(())
    })
}

/// Lists a host's SSH connections, and the processes that any have started.
fn ssh_activity(host: &Host) -> Result<String> {
    let script = r#"
        ss -Htnp state established state close-wait '( sport = :22 or dport = :22 )'
        pids=$(pgrep --ns $$ --nslist net)
        for file in $(grep -slzx "SSH_CONNECTION=.* $0 22" $(printf '/proc/%s/environ ' $pids)); do
            tr '\0' ' ' <"${file%environ}cmdline"; echo
        done"#;
    host.exec(&["sh", "-ec", script, &host.address()])
}
