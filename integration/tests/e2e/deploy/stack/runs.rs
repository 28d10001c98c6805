//! The recorded runs, and the release that `stack rollback` chooses from them.

use anyhow::{Result, ensure};
use integration::{Lab, Release, Scenario};
use serde_json::{Value, json};

use super::releases::{history, run};
use super::{DEPLOY, HEADER};
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::runs_that_fail_roll_back_to_the_last_finished_release", 1, failed_runs)
            .full_tier(),
        scenario("stack::runs_continue_a_stack_of_the_previous_release", 2, older_stack)
            .needs_release(Release::Previous),
        scenario("stack::runs_that_are_killed_are_undone_from_another_manager", 2, |lab| {
            killed_run(lab, None)
        })
        .full_tier(),
        scenario("stack::runs_of_the_previous_client_are_undone_too", 2, |lab| {
            killed_run(lab, Some(Release::Previous))
        })
        .needs_release(Release::Previous),
    ]
}

fn web(page: &str, settings: &str) -> String {
    format!("services:\n  web: {{<<: *idle, environment: [PAGE={page}], {settings}}}\n")
}

/// Requires that all containers on all hosts have this page.
fn has_only(fleet: &Fleet<'_>, page: &str) -> Result<()> {
    let found = inspect_all(fleet, "{{.Config.Env}}")?;
    let expected = format!("PAGE={page}");
    ensure!(!found.is_empty() && found.iter().all(|line| line.contains(&expected)), "{found:?}");
    Ok(())
}

fn inspect_all(fleet: &Fleet<'_>, format: &str) -> Result<Vec<String>> {
    let script = r#"docker ps -aq | xargs -r docker inspect -f "$0""#;
    let mut lines = Vec::new();
    for host in fleet.lab.hosts() {
        lines.extend(host.exec(&["sh", "-c", script, format])?.lines().map(String::from));
    }
    Ok(lines)
}

fn last_run(fleet: &Fleet<'_>) -> Result<Value> {
    let mut runs = fleet.lab.host(1).list(&["stack", "history", "shop", "--runs"])?;
    Ok(runs.pop().unwrap_or_default())
}

fn failed_runs(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.stack_deploy("services: [", &[])?.fails(1)?;
    ensure!(last_run(&fleet)?.is_null(), "a stack that does not exist has a record");
    for page in ["v1", "v2"] {
        fleet.stack_deploy(&web(page, ""), &[])?.ok()?;
    }
    let unhealthy = "healthcheck: {test: 'exit 1', interval: 100ms, retries: 1}";
    for (stack, outcome) in [
        ("services: [".to_owned(), "aborted"),
        (web("v3", "deploy: {placement: {constraints: [node.hostname == h9]}}"), "aborted"),
        (web("v3", unhealthy), "rolled_back"),
    ] {
        fleet.stack_deploy(&stack, &[])?.fails(1)?;
        let recorded = last_run(&fleet)?;
        ensure!(recorded["outcome"] == outcome && recorded["source"] == 2, "{recorded}");
        ensure!(run(&fleet, 1, "stack rollback shop")?.contains("shop is up to date"));
    }
    has_only(&fleet, "v2")?;
    let text = run(&fleet, 1, "stack history shop")?;
    ensure!(text.contains("failed before any change") && text.contains("rolled back"), "{text}");
    ensure!(history(&fleet, "number")? == json!([1, 2]));

    run(&fleet, 1, "stack rm shop")?;
    ensure!(last_run(&fleet)?.is_null(), "the runs outlast their stack");
    Ok(())
}

fn older_stack(lab: &Lab) -> Result<()> {
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    let fleet = Fleet::start(lab)?;
    let stack = |page| {
        let job = "command: [sleep, '0'], deploy: {mode: replicated-job}";
        format!("{}  migrate: {{<<: *idle, environment: [PAGE={page}], {job}}}\n", web(page, ""))
    };
    for page in ["v1", "v2"] {
        fleet.stack_deploy(&stack(page), &[])?.ok()?;
    }
    let starts = || inspect_all(&fleet, "{{.Id}} {{.State.StartedAt}}");
    let before = starts()?;
    let restarts_nothing = || {
        let output = fleet.stack_deploy(&stack("v2"), &[])?.ok()?;
        ensure!(output.contains("shop is up to date") && starts()? == before, "{output}");
        Ok(())
    };
    for host in lab.hosts() {
        host.switch_to(None)?;
        lab.all_alive()?;
        restarts_nothing()?;
    }
    ensure!(last_run(&fleet)?["outcome"] == "succeeded");
    run(&fleet, 1, "cluster raise-level")?;
    restarts_nothing()?;
    ensure!(run(&fleet, 2, "stack rollback shop")?.contains("return to release 1"));
    has_only(&fleet, "v1")
}

/// The killed run deploys the version of the previous release.
fn killed_run(lab: &Lab, client: Option<Release>) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let stack = |page| web(page, "deploy: {replicas: 2, update_config: {monitor: 1s, delay: 10s}}");
    for page in ["bad", "good"] {
        fleet.stack_deploy(&stack(page), &[])?.ok()?;
    }
    write(lab.host(1), "stack.yml", &format!("{HEADER}{}", stack("bad")))?;
    lab.host(1).install(client);
    let mut deployment = lab.host(1).spawn(&[&DEPLOY[..], &["shop"]].concat())?;
    deployment.until("a new replica", RUN, |output| output.find(": ready "))?;
    drop(deployment);
    lab.host(1).install(None);
    for host in lab.hosts() {
        host.kill_agent()?;
        host.start_agent(&[])?;
    }
    lab.all_alive()?;
    ensure!(last_run(&fleet)?["outcome"] == "running");
    run(&fleet, 2, "stack rollback shop")?;
    has_only(&fleet, "good")
}
