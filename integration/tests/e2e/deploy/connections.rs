//! Lost connections, locks, and hosts that cannot be used.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{HttpLoad, Job, Lab, Release, Scenario, eventually, eventually_lacks};
use rustix::process::Signal;

use super::fleet::{Fleet, RUN, SITE};
use super::scenario;
use crate::discovery_traefik::{addresses, serves};
use crate::docker::TIMEOUT;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario(
            "wrong_daemons_are_refused_and_a_dropped_connection_resumes",
            2,
            dropped_connection,
        )
        .full_tier(),
        scenario("a_frozen_deployer_loses_its_lock_and_stops", 2, frozen_deployer).full_tier(),
        scenario("logs_resume_and_a_broken_host_is_skipped", 2, broken_host).full_tier(),
        scenario("an_update_through_a_jump_host_survives_a_cut_link", 2, cut_link).full_tier(),
        scenario("a_previous_agent_and_deployer_work_with_this_one", 2, previous_release)
            .needs_release(Release::Previous),
    ]
}

/// A service on host 2 that becomes healthy when `check` succeeds. Version 1 stops only when the
/// test creates a file in it.
fn web(version: u32, check: &str) -> String {
    let signal = if version == 1 { "SIGTERM" } else { "SIGKILL" };
    format!(
        r#"
services:
  web:
    <<: *idle
    command:
      - sh
      - -c
      - "trap ': >/tmp/stopping' TERM; until test -e /tmp/stop; do busybox sleep 0.1; done"
    environment: {{VERSION: {version}}}
    stop_signal: {signal}
    stop_grace_period: 2m
    healthcheck: {{test: "{check}", interval: 200ms, retries: 3000}}
    deploy: {{update_config: {{order: stop-first, monitor: 1ms}}}}
    x-overlayd: {{nodes: [h2]}}
"#
    )
}

/// Starts an update from host 1 whose container never becomes healthy, and freezes the command.
fn freeze_update(fleet: &Fleet<'_>) -> Result<Job> {
    let mut up = fleet.spawn_up(&web(3, "exit 1"))?;
    up.until("a started container", RUN, |output| output.find("web on h2: started"))?;
    up.signal(Signal::STOP)?;
    Ok(up)
}

/// Requires that a frozen command stops when it continues, and leaves version 4 as it is.
fn stops_without_a_change(fleet: &Fleet<'_>, frozen: Job) -> Result<()> {
    let before = fleet.containers("web")?;
    frozen.signal(Signal::CONT)?;
    frozen.wait(RUN)?.explains(1, &["lost its lock", "root on h2"])?;
    ensure!(fleet.containers("web")? == before, "the command has changed containers");
    ensure!(fleet.exec(2, "web", "echo $VERSION")?.trim() == "4");
    Ok(())
}

/// Leads the SSH destination of host 2 to host 1, and then the `docker` of host 1 to host 2.
fn refuses_wrong_daemons(fleet: &Fleet<'_>) -> Result<()> {
    let h1 = fleet.lab.host(1);
    fleet.write(1, &web(2, "exit 0"))?;
    let refusal = fleet.overlayd(1, &["up", "--ssh-host", &format!("h2={}", h1.address())])?;
    refusal.explains(1, &["reached for h2", "the daemon of h1"])?;

    let client = h1.programs().join("docker");
    let original = fs::read_to_string(&client)?;
    let [own, other] = [0, 1].map(|host| fleet.engines[host].at("docker.sock"));
    fs::write(&client, original.replace(&own, &other))?;
    fleet.overlayd(1, &["up"])?.explains(1, &["reached for h1", "DOCKER_HOST"])?;
    fs::write(&client, original)?;
    fleet.has("web", &[0, 0])
}

/// Host 2 runs the previous release. Each deployer respects the other's lock.
fn previous_release(lab: &Lab) -> Result<()> {
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    let fleet = Fleet::start(lab)?;
    lab.host(1).switch_to(None)?;
    lab.all_alive()?;
    refuses_wrong_daemons(&fleet)?;
    fleet.up(&web(2, "exit 0"))?.ok()?;

    let gated = web(3, "test -e /tmp/ready");
    fleet.write(1, &gated)?;
    fleet.write(2, &gated)?;
    let mut current = lab.host(1).spawn(&["up"])?;
    current.until("a started container", RUN, |output| output.find("web on h2: started"))?;
    fleet.overlayd(2, &["rollout"])?.explains(1, &["is running", "root on h1"])?;
    fleet.exec(2, "web", ": >/tmp/ready")?;
    current.wait(RUN)?.ok()?;

    fleet.write(2, &web(4, "exit 1"))?;
    let mut previous = lab.host(2).spawn(&["rollout"])?;
    previous.until("a started container", RUN, |output| output.find("web on h2: started"))?;
    fleet.overlayd(1, &["up"])?.explains(1, &["is running", "root on h2"])
}

fn dropped_connection(lab: &Lab) -> Result<()> {
    let mut fleet = Fleet::start(lab)?;
    fleet.servers[1].configure("MaxSessions 2")?;
    refuses_wrong_daemons(&fleet)?;
    fleet.up(&web(1, "exit 0"))?.ok()?;

    let mut up = fleet.spawn_up(&web(2, "exit 0"))?;
    let old = fleet.containers("web")?[1].pop().expect("version 1 runs");
    let in_old = |script| fleet.engines[1].docker(&["exec", &old, "sh", "-c", script]);
    eventually("docker stop is in flight", RUN, || in_old("test -e /tmp/stopping"))?;
    fleet.servers[1].drop_connections()?;
    up.until("a reconnection", TIMEOUT, |output| output.find("connection to h2 was lost"))?;
    // The container may exit before `docker exec` does.
    let _ = in_old(": >/tmp/stop");
    up.wait(RUN)?.ok()?;
    fleet.has("web", &[0, 1])?;
    ensure!(fleet.exec(2, "web", "echo $VERSION")?.trim() == "2");

    let frozen = freeze_update(&fleet)?;
    fleet.write(2, &web(4, "exit 0"))?;
    fleet.overlayd(2, &["rollout"])?.explains(1, &["is running", "root on h1 since 2"])?;
    fleet.servers[1].drop_connections()?;
    fleet.overlayd(2, &["rollout"])?.ok()?;
    stops_without_a_change(&fleet, frozen)
}

/// Unlike a killed connection, a cut link is noticed only by its silence.
fn cut_link(lab: &Lab) -> Result<()> {
    let (fleet, h1) = (Fleet::start(lab)?, lab.host(1));
    let config = h1.home().join("ssh/config");
    let jump = format!("Host {}\nProxyJump {}\n", lab.host(2).address(), h1.address());
    fs::write(&config, fs::read_to_string(&config)? + &jump)?;
    fleet.up(&web(2, "exit 0"))?.ok()?;
    ensure!(fleet.logins() == [1, 1], "{:?}", fleet.logins());

    let mut up = fleet.spawn_up(&web(3, "test -e /tmp/ready"))?;
    up.until("a started container", RUN, |output| output.find("web on h2: started"))?;
    lab.cut(&[1], &[2])?;
    up.until("a reconnection", RUN, |output| output.find("connection to h2 was lost"))?;
    lab.heal()?;
    fleet.exec(2, "web", ": >/tmp/ready")?;
    up.wait(RUN)?.ok()?;
    fleet.has("web", &[0, 1])?;
    ensure!(fleet.exec(2, "web", "echo $VERSION")?.trim() == "3");
    eventually_lacks("no ssh outlives the command", TIMEOUT, "\"ssh\"", || {
        h1.exec(&["ss", "-Htnp", "state", "established"])
    })
}

fn frozen_deployer(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(&web(2, "exit 0"))?.ok()?;
    let (frozen, began) = (freeze_update(&fleet)?, Instant::now());
    let stack = web(4, "exit 0").replace("    x-overlayd", "    ports: ['80:80']\n    x-overlayd");
    fleet.write(2, &stack)?;
    loop {
        let is_late = began.elapsed() > Duration::from_secs(60);
        let Err(error) = fleet.overlayd(2, &["up"])?.ok() else { break };
        ensure!(!is_late && format!("{error:#}").contains("is running"), "{error:#}");
    }
    let definition = || lab.host(1).json(&["service", "inspect", "shop_web"]);
    let before = definition()?["ports"].clone();
    stops_without_a_change(&fleet, frozen)?;
    ensure!(!before.is_null() && definition()?["ports"] == before, "the definition is rolled back");
    fleet.is_up_to_date(2, &stack)
}

/// Each container counts in its log, and goes on counting after a restart.
const COUNTERS: &str = r#"
services:
  counter:
    <<: *idle
    command:
      - sh
      - -c
      - while :; do n=$$(($$(busybox cat /n 2>/dev/null) + 1)); echo $$n >/n; echo "line $$n";
        busybox sleep 0.2; done
    deploy: {mode: global}
"#;

const PAGES: &str = "
  web:
    <<: *server
    environment: {PAGE: one}
    ports: ['80:80']
    deploy: {replicas: 2, update_config: {monitor: 1ms}}
";

fn broken_host(lab: &Lab) -> Result<()> {
    let (fleet, stack) = (Fleet::start(lab)?, format!("{COUNTERS}{PAGES}"));
    fleet.up(&stack)?.ok()?;
    let counted = |output: &str| -> Vec<String> {
        let lines =
            output.lines().filter_map(|line| line.strip_prefix("h2 shop_counter.h2 | line "));
        lines.map(|number| format!("line {number}")).collect()
    };
    let grows = |logs: &mut Job| {
        let before = counted(&logs.stdout()).len();
        logs.until("lines of h2", RUN, |output| (counted(output).len() > before + 5).then_some(()))
    };
    let mut logs = lab.host(1).spawn(&["logs", "--follow", "counter"])?;
    grows(&mut logs)?;
    // The earlier lines are printed before the stream starts.
    let id = &fleet.containers("counter")?[1][0];
    let earlier = fleet.engines[1].docker(&["logs", id])?.lines().count();
    logs.until("a new line", RUN, |output| (counted(output).len() > earlier).then_some(()))?;
    fleet.servers[1].drop_connections()?;
    logs.until("a resumption", RUN, |output| output.find("now following the logs of h2"))?;
    grows(&mut logs)?;

    fleet.engines[1].stop()?;
    logs.until("a second warning", RUN, |output| {
        output.matches("h2 are interrupted").nth(1).map(drop)
    })?;
    fleet.up(&stack)?.explains(1, &["cannot use Docker on h2", "add --skip-host h2"])?;
    let mut late = lab.host(1).spawn(&["logs", "--follow", "counter"])?;
    late.until("a warning", RUN, |output| output.find("cannot use Docker on h2"))?;
    fleet.engines[1].daemon()?;
    grows(&mut logs)?;
    grows(&mut late)?;
    for job in [logs, late] {
        let printed = counted(&job.stdout());
        let logged = fleet.engines[1].docker(&["logs", id])?;
        ensure!(logged.lines().take(printed.len()).eq(&printed), "{printed:?}\n{logged}");
    }

    // The skipped host works, so its agent stops the replaced container of `web`.
    let (stack, logins) = (stack.replace("PAGE: one", "PAGE: two"), fleet.logins());
    fleet.write(1, &stack)?;
    fleet.overlayd(1, &["up", "--skip-host", "h1"])?.explains(1, &["this host"])?;
    fleet.overlayd(1, &["up", "--skip-host", "h9"])?.explains(1, &["not a node"])?;
    fleet
        .overlayd(1, &["up", "--skip-host", "h2"])?
        .explains(0, &["h2 is skipped", "may still run"])?;
    ensure!(fleet.logins() == logins, "h2 was contacted");
    fleet.has("web", &[2, 1])?;
    fleet.has_stopped(2, "web")?;
    serves(lab, SITE, "two")?;
    let load = HttpLoad::without_keep_alive(lab.fabric(), &addresses(lab)?, SITE);
    let pages = load.has_lost_nothing()?;
    ensure!(pages.iter().eq(["two"]), "the replaced container gets traffic: {pages:?}");
    drop(load);
    fleet.overlayd(1, &["down", "--skip-host", "h2"])?.explains(1, &["skipped: h2"])?;
    fleet.has("web", &[0, 1])?;
    fleet.overlayd(1, &["down"])?.ok()?;
    fleet.has("web", &[0, 0])
}
