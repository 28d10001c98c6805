//! `node upgrade` with a new agent that does not start or that crashes, under steady requests.

use std::fs;

use anyhow::{Result, ensure};
use integration::{HttpLoad, Job, Lab, Laptop, Release, eventually};
use rustix::process::Signal;

use super::{
    DEFINITIONS, START_WEB, VERSION, boot_all, published_ports, runs_this_build,
    start_previous_cluster, wait_for_mesh,
};
use crate::deploy::fleet::RUN;
use crate::machine::{Machine, package, share_binary, shared};

/// Keeps the version `$0` from starting while `/run/ovt-broken` exists.
const ADD_FAULT: &str = r#"
mkdir -p /etc/systemd/system/overlayd.service.d
cat >/etc/systemd/system/overlayd.service.d/ovt.conf <<END
[Service]
ExecStartPre=/bin/sh -c 'test ! -e /run/ovt-broken || ! overlayd --version | grep -F $0'
END
systemctl daemon-reload
"#;

/// Holds dpkg's lock until `/run/ovt-unlock` exists.
const HOLD_LOCK: &str = "
import fcntl, os, time
lock = open('/var/lib/dpkg/lock-frontend', 'w')
fcntl.lockf(lock, fcntl.LOCK_EX)
print('locked', flush=True)
while not os.path.exists('/run/ovt-unlock'): time.sleep(0.1)
";

/// A `dpkg` that notes its failures.
const WATCH_DPKG: &str = r#"
mv /usr/bin/dpkg /usr/local/bin/dpkg
printf '#!/bin/sh\n/usr/local/bin/dpkg "$@" || { touch /run/ovt-refused; exit 2; }\n' >/usr/bin/dpkg
chmod +x /usr/bin/dpkg
"#;

/// The manager h1 has the Debian package, and the worker h2 the tarball's files.
pub(super) fn run(lab: &Lab) -> Result<()> {
    let laptop = Laptop::new(lab)?;
    package(lab, "deb,tar", &share_binary(lab)?, &laptop.home().join("dist"))?;
    let machines = boot_all(lab, &laptop)?;
    let (manager, worker) = (&machines[0], &machines[1]);
    start_previous_cluster(lab, manager, worker)?;
    fs::write(shared(lab).join("shop.yaml"), DEFINITIONS)?;
    manager.run(&["overlayd", "apply", "-p", "shop", "-f", "/mnt/shop.yaml"])?;
    for machine in &machines {
        machine.run(&["sh", "-ec", START_WEB])?;
        machine.run(&["sh", "-ec", ADD_FAULT, VERSION])?;
    }
    wait_for_mesh(lab)?;
    let load = HttpLoad::without_keep_alive(lab.fabric(), &published_ports(lab)?, "web");

    for machine in [worker, manager] {
        let name = node_name(machine)?;
        machine.run(&["touch", "/run/ovt-broken"])?;
        is_restored(upgrade(&laptop, &format!("{name} --timeout 30s"))?, machine)?;
        machine.run(&["rm", "/run/ovt-broken"])?;
    }
    crash_after_a_killed_run(&laptop, worker)?;
    late_crash_while_dpkg_is_locked(&laptop, manager, worker)?;

    worker.run(&["systemctl", "stop", "overlayd"])?;
    upgrade(&laptop, "--monitor 1s")?.wait(RUN)?.prints(&["h2 was repaired", "h1 already runs"])?;
    runs_this_build(manager, "/usr/bin/overlayd")?;
    runs_this_build(worker, "/usr/local/bin/overlayd")?;
    machines.iter().try_for_each(has_no_previous_binary)?;
    load.has_lost_nothing()?;

    manager.run(&["sh", "-ec", "touch /usr/bin/.overlayd-previous.5.1; dpkg --remove overlayd"])?;
    worker.run(&[
        "sh",
        "-ec",
        "touch /usr/local/bin/.overlayd-previous.5.1; overlayd uninstall",
    ])?;
    machines.iter().try_for_each(has_no_previous_binary)
}

fn crash_after_a_killed_run(laptop: &Laptop<'_>, worker: &Machine<'_>) -> Result<()> {
    let start_monitoring = || {
        let job = upgrade(laptop, "--monitor 1h")?;
        eventually("h2 is monitored", RUN, || {
            ensure!(job.stderr().contains("h2 to stay healthy"), "{}", job.stderr());
            Ok(())
        })?;
        anyhow::Ok(job)
    };
    start_monitoring()?.stop(Signal::KILL, RUN)?;
    let rerun = start_monitoring()?;
    crash(worker)?;
    is_restored(rerun, worker)?;

    // This time, the rerun finds an agent that cannot start.
    start_monitoring()?.stop(Signal::KILL, RUN)?;
    worker.run(&["touch", "/run/ovt-broken"])?;
    crash(worker)?;
    is_restored(upgrade(laptop, "--monitor 1s")?, worker)?;
    worker.run(&["rm", "/run/ovt-broken"]).map(drop)
}

fn late_crash_while_dpkg_is_locked(
    laptop: &Laptop<'_>,
    manager: &Machine<'_>,
    worker: &Machine<'_>,
) -> Result<()> {
    manager.run(&["sh", "-ec", WATCH_DPKG])?;
    let mut holder = manager.spawn(&["python3", "-c", HOLD_LOCK])?;
    holder.until("the lock", RUN, |output| output.find("locked"))?;
    let job = upgrade(laptop, "--monitor 1s --timeout 30s")?;
    eventually("dpkg meets the lock", RUN, || {
        manager
            .run(&["test", "-e", "/run/ovt-refused"])
            .map_err(|error| error.context(job.stderr()))
    })?;
    worker.run(&["touch", "/run/ovt-broken"])?;
    crash(worker)?;
    manager.run(&["touch", "/run/ovt-unlock"])?;
    is_restored(job, worker)?;
    worker.run(&["rm", "/run/ovt-broken"])?;
    runs_this_build(manager, "/usr/bin/overlayd")
}

fn upgrade(laptop: &Laptop<'_>, arguments: &str) -> Result<Job> {
    laptop.spawn(&Vec::from_iter(format!("node upgrade --from dist/ {arguments}").split(' ')))
}

fn node_name(machine: &Machine<'_>) -> Result<String> {
    Ok(machine.run(&["uname", "-n"])?.trim().to_owned())
}

fn crash(machine: &Machine<'_>) -> Result<()> {
    let pid = machine.pid_of("overlayd")?;
    ensure!(pid.trim().parse::<u32>()? > 1, "the agent does not run");
    machine.run(&["sh", "-c", "kill -9 $0", pid.trim()]).map(drop)
}

/// Checks that an upgrade fails, and that both units of the host run the previous release.
fn is_restored(upgrade: Job, machine: &Machine<'_>) -> Result<()> {
    let name = node_name(machine)?;
    let restored = format!("{name} runs {} again", Release::Previous.version());
    upgrade.wait(RUN)?.explains(1, &[&format!("stopped at {name}"), &restored])?;
    for unit in ["overlayd", "overlayd-keeper"] {
        eventually(&format!("{unit} runs the previous release"), RUN, || {
            let program = format!("/proc/{}/exe", machine.pid_of(unit)?.trim());
            machine.run(&["cmp", "/mnt/previous", &program])
        })?;
    }
    has_no_previous_binary(machine)
}

fn has_no_previous_binary(machine: &Machine<'_>) -> Result<()> {
    machine.run(&["sh", "-c", "! ls -A /usr/bin /usr/local/bin | grep overlayd-previous"]).map(drop)
}
