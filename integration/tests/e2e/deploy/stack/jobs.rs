//! Completed jobs through prunes, restarts, failover and the loss of their host.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Lab, Scenario, eventually, eventually_contains, eventually_equals};

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::jobs::a_prune_repeats_no_job", 1, prune).full_tier(),
        scenario("stack::jobs::only_a_stopped_batch_fails_over", 2, failover).full_tier(),
        scenario("stack::jobs::a_lost_host_repeats_no_job", 2, lost_host).full_tier(),
        scenario("stack::jobs::a_shutdown_of_docker_is_no_completion", 1, shutdown).full_tier(),
    ]
}

/// A service that exits with 0 when it is stopped, or once it has the file `/tmp/done`.
fn batch(name: &str, deploy: &str) -> String {
    let script = "trap 'exit 0' TERM; until test -e /tmp/done; do sleep 1; done";
    format!(
        "  {name}: {{image: image, command: [sh, -c, \"{script}\"], \
         deploy: {{<<: *quick, {deploy}}}}}\n"
    )
}

const ONE_OFF: &str = "restart_policy: {condition: none}";
/// The label makes it a server, which gets a standby.
const ON_FAILURE: &str = "restart_policy: {condition: on-failure}, labels: [traefik.enable=false]";

fn run(fleet: &Fleet<'_>, line: &str) -> Result<String> {
    fleet.overlayd(1, &Vec::from_iter(line.split(' ')))?.ok()
}

/// The host and the ID of a service's running container.
fn running(fleet: &Fleet<'_>, service: &str) -> Result<(usize, String)> {
    let filter = format!("label=com.docker.compose.service={service}");
    let mut found = Vec::new();
    for (index, engine) in fleet.engines.iter().enumerate() {
        let ids = engine.docker(&["ps", "-q", "--filter", &filter])?;
        found.extend(ids.lines().map(|id| (index + 1, id.to_owned())));
    }
    ensure!(found.len() == 1, "{service} runs {found:?}");
    Ok(found.remove(0))
}

fn finish(fleet: &Fleet<'_>, service: &str) -> Result<()> {
    let (host, id) = running(fleet, service)?;
    fleet.engines[host - 1].docker(&["exec", "-d", &id, "sh", "-c", ": >/tmp/done"])?;
    fleet.has_stopped(host, service)
}

fn await_completion(fleet: &Fleet<'_>, service: &str) -> Result<()> {
    eventually_equals(&format!("{service} has completed"), RUN, 1, || {
        let name = format!("shop_{service}");
        Ok(fleet.lab.host(1).json(&["service", "inspect", &name])?["completed"].take())
    })
}

/// Requires that this many tasks are complete, and that nothing is reported as failed.
fn lists_as_complete(fleet: &Fleet<'_>, count: usize) -> Result<()> {
    let states = run(fleet, "stack ps shop --format {{.CurrentState}}")?;
    ensure!(states.matches("Complete").count() == count, "{states}");
    let tasks = run(fleet, "stack ps shop")?;
    ensure!(!tasks.contains("Failed") && !tasks.contains("Unknown"), "{tasks}");
    let services = run(fleet, "service ls")?;
    ensure!(services.matches("(1 completed)").count() == count, "{services}");
    let status = fleet.overlayd(1, &["status"])?.stdout;
    ensure!(!status.replace("shop_default", "").contains("shop_"), "{status}");
    Ok(())
}

fn prune(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let stack = format!(
        "services:\n  web: *idle\n{}{}",
        "  migrate: {<<: *idle, command: ['true'], deploy: {mode: replicated-job}}\n",
        batch("mailer", ON_FAILURE)
    );
    // The job is removed before the deployer can read its exit code.
    let client = lab.host(1).programs().join("docker");
    let unchanged = fs::read(&client)?;
    let job = "$(docker ps -aq -f label=com.docker.compose.service=migrate -f \"id=$2\")";
    let steps = "docker container start \"$2\"; docker wait \"$2\"; exec docker rm \"$2\"";
    fleet.intercept_docker(
        1,
        &format!("if [ \"$1\" = start ] && [ \"{job}\" ]; then {steps}; fi"),
    )?;
    fleet.stack_deploy(&stack, &[])?.ok()?;
    fs::write(client, unchanged)?;
    fleet.has("migrate", &[0])?;

    finish(&fleet, "mailer")?;
    fleet.engines[0].docker(&["container", "prune", "-f"])?;
    lab.host(1).kill_agent()?;
    lab.host(1).start_agent(&[])?;
    await_completion(&fleet, "mailer")?;
    lists_as_complete(&fleet, 2)?;
    let services = run(&fleet, "stack services shop")?;
    ensure!(services.contains("0/1 (1/1 completed)"), "{services}");

    run(&fleet, "service scale shop_web=0")?;
    fleet.stack_deploy(&stack, &[])?.ok()?;
    fleet.has("migrate", &[0])?;
    fleet.has("mailer", &[0])
}

fn failover(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let services = ["finished", "stopped", "clock"].map(|name| batch(name, ON_FAILURE));
    let stack = format!("services:\n{}", services.concat());
    fleet.stack_deploy(&stack, &[])?.ok()?;
    let fails_over = |service| {
        let (host, id) = running(&fleet, service)?;
        fleet.engines[host - 1].docker(&["stop", &id])?;
        ensure!(fleet.engines[host - 1].docker(&["wait", &id])?.trim() == "0");
        eventually("its standby runs", RUN, || running(&fleet, service))
    };
    finish(&fleet, "finished")?;
    fails_over("stopped")?;
    finish(&fleet, "stopped")?;
    // This takes as long as another start of the other two would.
    fails_over("clock")?;
    finish(&fleet, "clock")?;
    let all_running = || fleet.engines.iter().map(|engine| engine.docker(&["ps", "-q"]));
    ensure!(all_running().collect::<Result<String>>()?.is_empty(), "a batch runs again");
    await_completion(&fleet, "clock")?;

    fleet.stack_deploy(&stack, &[])?.ok()?;
    ensure!(all_running().collect::<Result<String>>()?.is_empty(), "the deployment ran a batch");
    lists_as_complete(&fleet, 3)
}

fn lost_host(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let deploy = format!("{ONE_OFF}, placement: {{constraints: [node.labels.seed == yes]}}");
    let stack = format!("services:\n{}", batch("seed", &deploy));
    run(&fleet, "node update h2 --label-add seed=yes")?;
    fleet.stack_deploy(&stack, &[])?.ok()?;
    run(&fleet, "node update h1 --label-add seed=yes")?;
    finish(&fleet, "seed")?;
    await_completion(&fleet, "seed")?;

    lab.power_off(&fleet.engines[1])?;
    eventually_equals("h2 is down", RUN, "down", || {
        Ok(lab.host(1).json(&["node", "inspect", "h2"])?["state"].take())
    })?;
    lists_as_complete(&fleet, 1)?;
    // A real run would write the completion into the record before the node is removed.
    let plan = run(&fleet, "stack rebalance shop --dry-run")?;
    ensure!(plan.contains("seed: skip 1 completed replica"), "{plan}");
    run(&fleet, "node rm h2 --force")?;
    lists_as_complete(&fleet, 1)?;
    run(&fleet, "stack rebalance shop")?;
    fleet.stack_deploy(&stack, &[])?.ok()?;
    ensure!(fleet.engines[0].docker(&["ps", "-aq"])?.is_empty(), "the job ran again");
    lists_as_complete(&fleet, 1)
}

fn shutdown(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let stack = format!("services:\n{}", batch("import", ONE_OFF));
    fleet.stack_deploy(&stack, &[])?.ok()?;
    for is_agent_down in [false, true] {
        if is_agent_down {
            lab.host(1).kill_agent()?;
        }
        fleet.engines[0].stop()?;
        if is_agent_down {
            lab.host(1).start_agent(&[])?;
        }
        fleet.engines[0].daemon()?;
        eventually_contains("the stop is reported", RUN, "the container was stopped", || {
            run(&fleet, "stack ps shop")
        })?;
        fleet.stack_deploy(&stack, &[])?.ok()?;
        running(&fleet, "import")?;
    }
    Ok(())
}
