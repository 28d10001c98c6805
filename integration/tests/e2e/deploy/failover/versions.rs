//! Standbys across the versions of a service, and of overlayd.

use anyhow::{Context, Result, ensure};
use integration::{Lab, Release, eventually};

use super::service::{Container, Service, load_on, sees_node, with_anchors};
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::traffic::FAILING_JOB;

const STACK: &str = r#"
services:
  web:
    <<: *web
    environment: {RELEASE: VERSION}
    ports: ["80:80"]
    deploy: {replicas: 3, update_config: {parallelism: 0, monitor: 100ms}}
    x-overlayd: {KEYS}
"#;

fn stack(version: &str, keys: &str) -> String {
    with_anchors(STACK).replace("VERSION", version).replace("KEYS", keys)
}

pub(super) fn from_up_to_down(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let web = Service::new(&fleet, "web");
    let stack = |version| stack(version, "failover: {delay: 5s}");
    let settles_at = |version| {
        web.idle_standbys()?;
        web.runs(3, 0)?;
        have_version(&web.containers()?, version)
    };
    let deploy = |version| fleet.up(&stack(version))?.ok().and_then(|_| settles_at(version));
    let fail_update = || {
        let failing = stack("bad").replace("services:", FAILING_JOB);
        fleet.up(&failing)?.explains(1, &["smoke", "was rolled back"])
    };
    deploy("v1")?;
    let load = load_on(lab, &[1], &web.runs(3, 0)?)?;
    deploy("v2")?;
    fail_update()?;
    settles_at("v2")?;
    load.has_lost_nothing()?;
    drop(load);

    lab.power_off(&fleet.engines[2])?;
    let load = load_on(lab, &[1], &web.runs(2, 1)?)?;
    sees_node(lab.host(1), "h3", "down")?;
    fail_update()?;
    web.has_ready(3)?;
    have_version(&web.containers()?, "v2").context("after a rollback during the outage")?;
    load.has_lost_nothing().context("in a rollback during the outage")?;
    deploy("v3")?;
    load.has_lost_nothing().context("in an update during the outage")?;

    lab.boot(&fleet.engines[2])?;
    lab.all_alive()?;
    lab.converged()?;
    have_version(&web.runs(3, 0)?, "v3")?;
    deploy("v3")?;
    load.has_lost_nothing().context("when the host returned")?;
    drop(load);

    web.runs(3, 0)?[0].docker(&["rm", "--force"])?;
    have_version(&web.runs(2, 1)?, "v3")?;
    fleet.overlayd(1, &["down"])?.ok()?;
    fleet.has("web", &[0, 0, 0])?;
    let problems = ["standby_missing", "failover_active", "failover_at_risk"];
    problems.into_iter().try_for_each(|code| lab.host(1).expect_problem(code, false))
}

fn have_version(containers: &[Container], version: &str) -> Result<()> {
    for container in containers {
        let (name, variables) = (container.field("Name")?, container.field("Config.Env")?);
        let has_version = variables.contains(&format!("RELEASE={version}"));
        ensure!(has_version, "{name} on {} is not {version}: {variables}", container.node());
    }
    Ok(())
}

/// Host 2 runs the previous release, and starts its standbys from the new deployer's record.
pub(super) fn older_host(lab: &Lab) -> Result<()> {
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    let fleet = Fleet::start(lab)?;
    lab.host(1).switch_to(None)?;
    lab.all_alive()?;
    let web = Service::new(&fleet, "web");
    let stack = |version| stack(version, "failover: {delay: 5s}");
    fleet.up(&stack("v1"))?.ok()?;
    let load = load_on(lab, &[1, 2], &web.runs(3, 0)?)?;
    fleet.up(&stack("v2"))?.ok()?;
    load.has_lost_nothing()?;
    drop(load);
    web.idle_standbys()?;
    fleet.is_up_to_date(1, &stack("v2"))?;

    lab.power_off(&fleet.engines[0])?;
    eventually("a standby runs on h2", RUN, || {
        let filter = ["ps", "-q", "--filter", "label=overlayd.standby"];
        ensure!(!fleet.engines[1].docker(&filter)?.is_empty(), "none runs");
        Ok(())
    })
}

const STOP_FIRST: &str = r#"
services:
  web:
    <<: *server
    ports: ["80:80"]
    environment: {PAGE: first-page}
    deploy: {update_config: {monitor: 100ms, order: stop-first}}
    x-overlayd: {failover: {delay: 5s}}
"#;

pub(super) fn stop_first(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(STOP_FIRST)?.ok()?;
    let web = Service::new(&fleet, "web");
    web.runs(1, 0)?[0].docker(&["rm", "--force"])?;
    let standby = web.runs(0, 1)?.remove(0);
    web.has_ready(1)?;

    let started = standby.field("State.StartedAt")?;
    fleet.up(&STOP_FIRST.replace("first-page", "broken"))?.explains(1, &["was rolled back"])?;
    ensure!(standby.field("State.StartedAt")? != started, "it ran beside the new version");
    web.reports(&["running"])?;
    web.has_ready(1)?;

    fleet.up(&STOP_FIRST.replace("first-page", "second-page"))?.ok()?;
    web.runs(1, 0)?;
    web.idle_standbys().map(drop)
}
