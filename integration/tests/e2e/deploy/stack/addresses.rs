//! A replica with data keeps its addresses for as long as it is on its host.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually};

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::{needs, scenario};

pub(super) fn scenarios() -> Vec<Scenario> {
    let current = [&needs()[..], &[Feature::CurrentDocker]].concat();
    vec![
        scenario("stack::replicas_keep_their_addresses", 2, system_docker).full_tier(),
        scenario("stack::replicas_keep_their_addresses_on_current_docker", 2, current_docker)
            .full_tier()
            .needs(&current),
        scenario("stack::pruned_replica_keeps_its_address_after_a_scale_down", 1, scale_down)
            .full_tier(),
    ]
}

/// Each host has one replica of each service. They start together at a boot.
const STACK: &str = r#"
services:
  db:
    <<: *server
    environment: {PAGE: VERSION}
    networks: [default, back]
    volumes: ['data:/data']
    deploy: {replicas: 2, update_config: {monitor: 100ms, order: ORDER, failure_action: rollback}}
  log:
    <<: *idle
    environment: {PAGE: VERSION}
    networks: [default, own]
    volumes: ['log:/log']
    deploy: {mode: global, update_config: {monitor: 100ms, order: ORDER, failure_action: rollback}}
networks: {back: {}, own: {external: true}}
volumes: {data: {name: 'data-{{.Task.Slot}}'}, log: {}}
"#;

fn stack(version: &str, order: &str) -> String {
    let stack = STACK.replace("VERSION", version).replace("ORDER", order);
    if version == "broken" {
        return stack.replace("<<: *server", "<<: *server\n    command: [sh, -c, 'exit 3']");
    }
    stack
}

fn system_docker(lab: &Lab) -> Result<()> {
    keeps_addresses(&Fleet::start(lab)?)
}

fn current_docker(lab: &Lab) -> Result<()> {
    keeps_addresses(&Fleet::start_with(lab, |host| Engine::start_current(host))?)
}

fn keeps_addresses(fleet: &Fleet<'_>) -> Result<()> {
    let create = ["network", "create", "-d", "overlayd", "--ipam-driver", "overlayd"];
    fleet.engines[0].docker(&[&create[..], &["--subnet", "10.77.0.0/27", "own"]].concat())?;
    fleet.engines[1].has_network("own")?;
    // These containers have no reservation, like those of an earlier release.
    fleet.stack_deploy(&stack("one", "start-first"), &[])?.ok()?;
    let before = addresses(fleet)?;
    let are_kept = |event: &str| {
        eventually(&format!("the addresses are the same after {event}"), RUN, || {
            let now = addresses(fleet)?;
            ensure!(now == before, "{before:#?} became {now:#?}");
            Ok(())
        })
    };
    for version in ["two", "three"] {
        fleet.stack_deploy(&stack("broken", "stop-first"), &[])?.explains(1, &["rolled back"])?;
        are_kept("a rollback")?;
        fleet.stack_deploy(&stack(version, "stop-first"), &[])?.ok()?;
        are_kept("an update")?;
    }

    let engine = &fleet.engines[1];
    let address = withstands_competitors(fleet, engine)?;
    fleet.stack_deploy(&stack("three", "stop-first"), &[])?.ok()?;
    are_kept("a prune")?;

    fleet.engines.iter().try_for_each(|engine| fleet.lab.power_off(engine))?;
    fleet.engines.iter().try_for_each(|engine| fleet.lab.boot(engine))?;
    are_kept("a power cut")?;

    engine.host.stop_agent()?;
    fs::write(engine.host.data_dir().join(FILE), "{")?;
    engine.host.start_agent(&[])?;
    is_reserved(engine, &address, true)?;

    fleet.lab.converged()?;
    fleet.overlayd(1, &["service", "scale", "shop_db=0"])?.ok()?;
    is_reserved(engine, &address, false)?;
    eventually("another host gets the address", RUN, || {
        fleet.engines[0].docker(&run_with(&address))
    })?;
    fleet.overlayd(1, &["stack", "rm", "shop"])?.ok()?;
    fleet.engines.iter().try_for_each(|engine| is_reserved(engine, "shop", false))
}

/// Compose's replicas have no slots. The first is scaled away, and the second is then pruned.
fn scale_down(lab: &Lab) -> Result<()> {
    let stack = |replicas: u32| {
        format!(
            "services:
  db:
    <<: *idle
    volumes: ['data:/data']
    deploy: {{replicas: {replicas}, update_config: {{monitor: 100ms}}}}
volumes: {{data: {{}}}}
"
        )
    };
    let fleet = Fleet::start(lab)?;
    let engine = &fleet.engines[0];
    let running = |holder: &str| {
        let filter = format!("label=io.overlayd.address-holder{holder}");
        engine.docker(&["ps", "--quiet", "--filter", &filter])
    };
    let addresses_of = |id: &str| {
        let format =
            "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}";
        engine.docker(&["inspect", "--format", format, id])
    };
    fleet.up(&stack(2))?.ok()?;
    let (first, second) = (running("=only")?, running("=extra-2")?);
    let before = addresses_of(&second)?;
    engine.docker(&["stop", &first])?;
    fleet.up(&stack(1))?.ok()?;
    ensure!(running("")? == second, "the running replica was scaled away");
    is_reserved(engine, "only", false)?;

    engine.docker(&["stop", &second])?;
    engine.docker(&["container", "prune", "--force"])?;
    fleet.up(&stack(1))?.ok()?;
    let after = addresses_of(&running("")?)?;
    ensure!(after == before, "{before} became {after}");
    Ok(())
}

/// Stops and prunes a replica, while others try to get its address. Returns that address.
fn withstands_competitors(fleet: &Fleet<'_>, engine: &Engine<'_>) -> Result<String> {
    let address_of = |id: &str| -> Result<String> {
        let format = "{{.NetworkSettings.Networks.shop_back.IPAddress}}";
        Ok(engine.docker(&["inspect", "-f", format, id])?.trim().to_owned())
    };
    let stopped = fleet.containers("db")?[1].pop().context("h2 has no container of db")?;
    let address = address_of(&stopped)?;
    engine.docker(&["stop", &stopped])?;
    refuses_connection(engine, &address)?;
    // A new agent has no quarantine.
    engine.host.kill_agent()?;
    engine.docker(&["container", "prune", "--force"])?;
    engine.host.start_agent(&[])?;
    fleet.lab.converged()?;

    let other =
        engine.docker(&["run", "-d", "--network", "shop_back", "image", "sleep", "3600"])?;
    ensure!(address_of(other.trim())? != address, "another container has got {address}");
    engine.docker(&["rm", "--force", other.trim()])?;
    let refusal = engine.refusal(&run_with(&address))?;
    ensure!(refusal.contains("by a stopped replica of shop_db"), "{refusal}");
    refuses_connection(engine, &address)?;
    fleet.engines[0].refusal(&run_with(&address))?;
    let run = ["run", "--network", "shop_back", "--ip", &address, "--", "true"];
    engine.host.overlayd(&run)?.explains(125, &["by a replica of shop_db"])?;
    Ok(address)
}

/// Requires that a running container cannot connect with a reserved address.
fn refuses_connection(engine: &Engine<'_>, address: &str) -> Result<()> {
    let other = engine.docker(&["run", "-d", "--network", "own", "image", "sleep", "3600"])?;
    let other = other.trim();
    let refusal = engine.refusal(&["network", "connect", "--ip", address, "shop_back", other])?;
    ensure!(refusal.contains("replica of shop_db"), "{refusal}");
    engine.docker(&["rm", "--force", other]).map(drop)
}

fn run_with(address: &str) -> [&str; 8] {
    ["run", "--rm", "--network", "shop_back", "--ip", address, "image", "true"]
}

/// One line for each running container, with its host, service and addresses.
fn addresses(fleet: &Fleet<'_>) -> Result<Vec<String>> {
    let script = r#"docker ps -q | xargs docker inspect -f '{{index .Config.Labels "com.docker.compose.service"}}
        {{- range .NetworkSettings.Networks}} {{.IPAddress}} {{.GlobalIPv6Address}}{{end}}' | sort"#;
    let mut lines = Vec::new();
    for host in fleet.lab.hosts() {
        let listed = host.exec(&["sh", "-c", script])?;
        lines.extend(listed.lines().map(|line| format!("{} {line}", host.name())));
    }
    ensure!(lines.len() == 4, "{lines:#?}");
    Ok(lines)
}

/// Waits until a host's stored reservations have an address or a project, or lack it.
fn is_reserved(engine: &Engine<'_>, text: &str, is_wanted: bool) -> Result<()> {
    eventually(&format!("the reservation of {text} is {is_wanted}"), RUN, || {
        let stored = fs::read_to_string(engine.host.data_dir().join(FILE))?;
        ensure!(stored.contains(&format!("\"{text}\"")) == is_wanted, "{stored}");
        Ok(())
    })
}

const FILE: &str = "replica-addresses";
