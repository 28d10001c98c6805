//! Faults that must start no standby, and then a partition that must start one.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Job, Lab, eventually};

use super::service::{Service, load_on, sees_node, with_anchors};
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::under_load::gets_only;
use crate::services::write;

const STACK: &str = r#"
services:
  web:
    <<: *web
    environment: {RELEASE: first}
    ports: ["80:80"]
    deploy: {update_config: {order: stop-first, monitor: 100ms}}
    x-overlayd: {failover: true}
"#;

/// How long a fault is observed: twice the default delay.
const FAULT: Duration = Duration::from_secs(20);
const LOSS: Duration = Duration::from_secs(3);

pub(super) fn faults(lab: &Lab) -> Result<()> {
    let (fleet, h1, stack) = (Fleet::start(lab)?, lab.host(1), with_anchors(STACK));
    let watchers = watch_standby_starts(lab)?;
    let starts = || watchers.iter().map(Job::stdout).collect::<String>();
    let starts_nothing = |fault: &str| {
        ensure!(starts().is_empty(), "{fault} started a standby: {}", starts());
        Ok(())
    };
    fleet.up(&stack)?.ok()?;
    let web = Service::new(&fleet, "web");
    let (replicas, standby) = (web.runs(1, 0)?, web.idle_standbys()?.remove(0));

    lab.cut(&[1], &[2, 3])?;
    sleep(LOSS);
    lab.heal()?;
    sleep(FAULT - LOSS);
    starts_nothing("packet loss")?;

    for host in [standby.engine.host, h1] {
        host.stop_agent()?;
        host.start_agent(&[])?;
    }
    lab.all_alive()?;
    starts_nothing("an agent's restart")?;

    let load = load_on(lab, &[2], &replicas)?;
    h1.kill_agent()?;
    sees_node(standby.engine.host, "h1", "agent-lost")?;
    sleep(FAULT);
    starts_nothing("a dead agent")?;
    // This agent has never seen the dead one alive.
    standby.engine.host.kill_agent()?;
    standby.engine.host.start_agent(&[])?;
    sleep(FAULT);
    h1.start_agent(&[])?;
    lab.all_alive()?;
    starts_nothing("a restart beside a dead agent")?;
    gets_only(&load, &replicas[0].id)?;
    drop(load);

    fleet.intercept_docker(1, r#"while test "$1" = start -a ! -e ~/go; do sleep 0.2; done"#)?;
    let update = fleet.spawn_up(&stack.replace("RELEASE: first", "RELEASE: second"))?;
    web.runs(0, 0)?;
    sleep(FAULT);
    starts_nothing("a slow update")?;
    web.runs(0, 0)?;
    h1.exec(&["touch", "go"])?;
    update.wait(RUN)?.ok()?;
    web.idle_standbys()?;
    starts_nothing("the end of an update")?;

    lab.cut(&[1], &[2, 3])?;
    let copies = web.runs(1, 1)?;
    let loads = [load_on(lab, &[1], &copies[..1])?, load_on(lab, &[2, 3], &copies[1..])?];
    lab.heal()?;
    web.runs(1, 0)?;
    loads.iter().try_for_each(|load| gets_only(load, &copies[0].id))?;
    eventually("the partition's start is the only one", RUN, || {
        ensure!(starts().lines().count() == 1, "{}", starts());
        Ok(())
    })
}

/// All standbys are on h2. `stated` and `slow` accept an extra copy.
const SCHEDULERS: &str = "
services:
  scheduler: &scheduler
    image: image
    command: [sleep, '3600']
    stop_signal: SIGKILL
    deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.hostname != h3]}}
  stated: {<<: *scheduler, x-overlayd: {failover: true}}
  slow: {<<: *scheduler, x-overlayd: {failover: {delay: 15s}}}
";

pub(super) fn scheduler(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let stack = SCHEDULERS.to_owned();
    let deploy = ["stack", "deploy", "--resolve-image", "never", "-c", "stack.yml", "shop"];
    for file in [stack.replace("!= h3", "== h1"), stack] {
        write(lab.host(1), "stack.yml", &file)?;
        fleet.overlayd(1, &deploy)?.ok()?;
    }
    let [scheduler, stated, slow] =
        ["scheduler", "stated", "slow"].map(|name| Service::new(&fleet, name));
    let standby = scheduler.idle_standbys()?.remove(0);
    let controls = [stated.idle_standbys()?.remove(0), slow.idle_standbys()?.remove(0)];
    ensure!(standby.node() == "h2" && controls.iter().all(|control| control.node() == "h2"));

    // `slow` has the longest delay, so its start shows that the scheduler's turn has passed.
    lab.cut(&[2], &[1, 3])?;
    eventually("the standbys of stated and slow run", RUN, || {
        for control in &controls {
            ensure!(control.field("State.Status")? == "running");
        }
        Ok(())
    })?;
    ensure!(standby.field("State.Status")? == "created", "the scheduler ran twice");
    lab.heal()?;
    lab.all_alive()?;

    let replica = scheduler.runs(1, 0)?.remove(0);
    replica.docker(&["stop"])?;
    scheduler.runs(0, 1)?;
    replica.docker(&["start"])?;
    // The bound is 3 s. The rest is for Docker's stop and for this check, on a busy host.
    eventually("the standby has stopped", Duration::from_secs(8), || {
        ensure!(standby.field("State.Status")? == "exited");
        Ok(())
    })?;
    scheduler.runs(1, 0)?;
    let log = standby.engine.host.agent_log()?;
    let is_drain = |line: &str| line.contains("drain a standby") && line.contains("scheduler");
    ensure!(!log.lines().any(is_drain), "the scheduler's standby has waited for a drain");
    Ok(())
}

/// Starts a job on each host that prints a line whenever a standby starts.
fn watch_standby_starts(lab: &Lab) -> Result<Vec<Job>> {
    let watchers = lab.hosts().iter().map(|host| {
        let mut events = host.command("docker");
        events.args(["events", "--filter=event=start", "--filter=label=overlayd.standby"]);
        host.spawn_command(events)
    });
    watchers.collect()
}
