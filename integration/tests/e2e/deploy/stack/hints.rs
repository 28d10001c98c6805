//! Provokes the problems of `status`, runs the commands that their hints name, and sees them go.

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario, eventually};

use super::HEADER;
use crate::deploy::failover::prunes::delete_saved_settings;
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;
use crate::services::write;

/// A replica with a standby. The file is valid in both dialects.
const STACK: &str = r#"
services:
  web:
    <<: *idle
    ports: ["80:80"]
    command: [httpd, -f]
    deploy: {update_config: {monitor: 100ms, failure_action: pause}}
    x-overlayd: {failover: true, drain: 1ms}
"#;

/// Services without standbys.
const WITHOUT_STANDBYS: &str = r#"
services:
  web: {<<: *idle, ports: ["80:80"], command: [httpd, -f], x-overlayd: {failover: false}}
  db: {<<: *idle, volumes: ["data:/data"]}
  agent: {<<: *idle, deploy: {<<: *quick, mode: global}}
volumes:
  data: {}
"#;

/// The name has upper case, which the volumes and networks of a Swarm stack keep.
const DEPLOY: &str = "stack deploy -c FILE Shop";
const UP: &str = "up -p shop";
const REBALANCE: &str = "stack rebalance shop";

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::hints_repair_a_swarm_stack", 2, swarm_stack).full_tier(),
        scenario("stack::hints_repair_a_compose_project", 2, compose_project).full_tier(),
        scenario("stack::hints_repair_services_without_standbys", 1, without_standbys).full_tier(),
        scenario("stack::hints_repair_unfinished_deployments", 1, unfinished).full_tier(),
    ]
}

fn swarm_stack(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    write_file(lab, STACK)?;
    run(&fleet, DEPLOY)?;
    for command in [REBALANCE, DEPLOY] {
        remove(&fleet, "label=overlayd.standby")?;
        follow(&fleet, "standby_missing", command)?;
    }
    Ok(())
}

fn compose_project(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    write_file(lab, STACK)?;
    run(&fleet, UP)?;
    remove(&fleet, "label=overlayd.standby")?;
    ensure!(commands(lab, "standby_missing")? == [UP], "a command needs a release");
    follow(&fleet, "failover_at_risk", UP)?;

    run(&fleet, "up -p shop --save")?;
    remove(&fleet, "status=running")?;
    follow(&fleet, "failover_active", REBALANCE)
}

fn without_standbys(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    write_file(lab, WITHOUT_STANDBYS)?;
    run(&fleet, DEPLOY)?;
    remove(&fleet, "status=running")?;
    ensure!(commands(lab, "replicas_missing")? == [REBALANCE, DEPLOY], "other commands");
    follow(&fleet, "service_down", REBALANCE)?;

    lab.host(1).exec(&["sh", "-c", "docker stop $(docker ps -q)"])?;
    follow(&fleet, "replicas_missing", REBALANCE)?;

    run(&fleet, &format!("service drain shop_web {}", fleet.containers("web")?[0][0]))?;
    follow(&fleet, "backend_drained", &commands(lab, "backend_drained")?[0])
}

fn unfinished(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let working = STACK.replace("failover: true", "failover: false");
    let broken = working.clone() + "    healthcheck: {test: exit 1, interval: 1s, retries: 2}";
    // The first failure leaves no release.
    for named in [&[DEPLOY][..], &[DEPLOY, "stack rollback shop --to 1"]] {
        write_file(lab, &broken)?;
        ensure!(run(&fleet, DEPLOY).is_err(), "the broken file was deployed");
        lab.host(1).exec(&["sh", "-c", "docker stop $(docker ps -aq)"])?;
        ensure!(run(&fleet, REBALANCE).is_err(), "the stack can be rebalanced");
        let found = commands(lab, "service_down")?;
        ensure!(found == named, "{found:?}");
        write_file(lab, &working)?;
        follow(&fleet, "service_down", named[named.len() - 1])?;
    }
    Ok(())
}

/// Runs `command`, which the hint of the problem must name, and waits until no service has any.
fn follow(fleet: &Fleet<'_>, code: &str, command: &str) -> Result<()> {
    let named = commands(fleet.lab, code)?;
    ensure!(named.iter().any(|name| name == command), "{code} names only {named:?}");
    run(fleet, command)?;
    eventually(&format!("`{command}` has resolved {code}"), RUN, || {
        let problems = fleet.lab.host(1).local_status()?["problems"].to_string();
        ensure!(!problems.contains("service shop_"), "{problems}");
        Ok(())
    })
}

/// Waits for a problem, and returns the arguments of each `overlayd` command in its hint.
fn commands(lab: &Lab, code: &str) -> Result<Vec<String>> {
    eventually(&format!("{code} is reported"), RUN, || {
        let status = lab.host(1).local_status()?;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        let problem = problems.find(|problem| problem["code"] == code);
        let hint = problem.and_then(|problem| problem["hint"].as_str());
        let clauses = hint.with_context(|| status["problems"].to_string())?.split(';');
        Ok(clauses.filter_map(|clause| Some(clause.split_once(" overlayd ")?.1.into())).collect())
    })
}

fn run(fleet: &Fleet<'_>, command: &str) -> Result<String> {
    let command = command.replace("FILE", "compose.yaml");
    fleet.overlayd(1, &Vec::from_iter(command.split(' ')))?.ok()
}

fn write_file(lab: &Lab, stack: &str) -> Result<()> {
    write(lab.host(1), "compose.yaml", &format!("{HEADER}{stack}")).map(drop)
}

/// Removes the containers that match a filter of `docker ps` permanently, on all hosts.
fn remove(fleet: &Fleet<'_>, filter: &str) -> Result<()> {
    fleet.lab.hosts().iter().try_for_each(delete_saved_settings)?;
    let script = format!("docker ps -aq --filter {filter} | xargs -r docker rm --force");
    fleet.lab.hosts().iter().try_for_each(|host| host.exec(&["sh", "-c", &script]).map(drop))
}
