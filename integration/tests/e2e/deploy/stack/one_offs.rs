//! `service run`.

use anyhow::{Result, ensure};
use integration::{Internet, Lab, Scenario, eventually, eventually_empty};
use rustix::process::Signal;

use super::releases::run;
use super::team::{shell, state_files};
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    let full = |name: &str, hosts, test| {
        scenario(&format!("stack::one_offs::{name}"), hosts, test).full_tier()
    };
    vec![
        full("a_command_has_its_services_secrets_and_restrictions", 1, settings),
        full("an_interrupted_command_leaves_nothing", 2, interruptions),
        full("a_command_avoids_foreign_writers_and_ends_with_its_stack", 1, neighbours),
    ]
}

const STACK: &str = r#"
services:
  web:
    <<: *server
    hostname: shop
    environment: [PAGE=replica]
    ports: ["80:80"]
    secrets: [key]
    volumes: [data:/data]
    deploy: {<<: *quick, placement: {constraints: [node.hostname == NODE]}}
    x-overlayd: {allow_to: []}
  report:
    <<: *idle
    command: [curl, -s, "http://web/"]
    deploy: {replicas: 0}
  backup: {<<: *idle, volumes: ['data:/data:ro'], deploy: {replicas: 0}}
  restore: {<<: *idle, volumes: ['data:/data'], deploy: {replicas: 0}}
volumes: {data: {}}
secrets: {key: {external: true}}
networks:
  default: {driver_opts: {encrypted: "true"}}
"#;

fn deploy<'a>(lab: &'a Lab, node: &str) -> Result<Fleet<'a>> {
    let fleet = Fleet::start(lab)?;
    shell(lab.host(1), "echo s3cret | overlayd secret create key -")?.ok()?;
    fleet.stack_deploy(&STACK.replace("NODE", node), &[])?.ok()?;
    Ok(fleet)
}

fn has_only_the_replica(fleet: &Fleet<'_>, host: usize) -> Result<()> {
    ensure!(fleet.engines[host - 1].docker(&["ps", "-aq"])?.lines().count() == 1);
    let files = state_files(fleet.lab.host(host), "*/files/*")?;
    ensure!(files.lines().count() == 1, "{files}");
    Ok(())
}

fn settings(lab: &Lab) -> Result<()> {
    let _internet = Internet::start(lab, "")?;
    let fleet = deploy(lab, "h1")?;
    let probe = "curl -so /dev/null -m 2 203.0.113.1 && echo open || echo denied";
    ensure!(shell(lab.host(1), probe)?.ok()?.trim() == "open", "the server is down");
    let script =
        format!("busybox cat - /run/secrets/key; echo $PAGE; {probe}; test -d /data || exit 7");
    let finished = shell(
        lab.host(1),
        &format!("echo input | overlayd service run --no-volumes shop_web -- sh -c '{script}'"),
    )?;
    ensure!(finished.stdout == "input\ns3cret\nreplica\ndenied\n", "{finished}");
    finished.fails(7)?;
    shell(lab.host(1), "overlayd service run shop_web -- sh -c true")?
        .explains(125, &["a replica writes to volume shop_data at /data", "--no-volumes"])?;
    shell(lab.host(1), "overlayd service run shop_restore -- sh -c 'echo rows >/data/table'")?
        .ok()?;
    ensure!(run(&fleet, 1, "service run shop_backup -- busybox cat /data/table")?.trim() == "rows");
    has_only_the_replica(&fleet, 1)?;
    ensure!(!run(&fleet, 1, "events --since 1h")?.contains("crashed"));
    Ok(())
}

fn interruptions(lab: &Lab) -> Result<()> {
    let fleet = deploy(lab, "h2")?;
    let h1 = lab.host(1);
    ensure!(run(&fleet, 1, "service run report")?.trim() == "replica");
    shell(h1, "overlayd service run web --no-volumes --node h1 true")?
        .explains(125, &["no reachable host"])?;
    shell(h1, "tar -C docker/root -c . | docker import -c 'ENV IMAGE=next' - image:2")?.ok()?;
    let command = r#"overlayd service run web --no-volumes --image image:2 sh -c 'test -t 0 -a \$IMAGE = next && exit 9'"#;
    shell(h1, &format!(r#"script -qec "{command}" /dev/null"#))?.fails(9)?;

    let start = || {
        let script = "echo run >>/data/runs; httpd -p 80 -h /www; echo listening; sleep 600";
        let mut job = h1.spawn(&["service", "run", "--volumes", "web", "sh", "-c", script])?;
        job.until("a server", RUN, |output| output.find("listening"))?;
        anyhow::Ok(job)
    };
    let killed = start()?;
    run(&fleet, 1, "stack rebalance shop")?;
    ensure!(
        !state_files(lab.host(2), "*/compose.json")?.is_empty(),
        "a deployment has deleted its files"
    );
    let fetch = "for n in 1 2 3 4 5 6 7 8; do curl -s http://web/ http://tasks.web/; done";
    let pages = fleet.overlayd(1, &["service", "run", "report", "sh", "-c", fetch])?.ok()?;
    ensure!(pages == "replica\n".repeat(16), "{pages}");
    killed.stop(Signal::KILL, RUN)?;
    eventually("the killed command's container is gone", RUN, || has_only_the_replica(&fleet, 2))?;

    let cut_off = start()?;
    fleet.servers[1].drop_connections()?;
    cut_off.wait(RUN)?.explains(125, &["was interrupted"])?;
    eventually("the cut-off command's container is gone", RUN, || has_only_the_replica(&fleet, 2))?;
    ensure!(fleet.exec(2, "web", "busybox cat /data/runs")? == "run\nrun");

    // A restore is the only writer, until its client goes quiet.
    run(&fleet, 1, "service scale shop_web=0")?;
    let script = "busybox cat /data/runs; sleep 600";
    let mut restore = h1.spawn(&["service", "run", "web", "sh", "-c", script])?;
    restore.until("the data", RUN, |output| output.find("run\nrun"))?;
    shell(h1, "overlayd service scale shop_web=1")?.fails(1)?;
    restore.signal(Signal::STOP)?;
    eventually_empty("the restore is stopped", RUN, || fleet.engines[1].docker(&["ps", "-aq"]))?;
    restore.stop(Signal::KILL, RUN)?;
    eventually_empty("h1 has no container", RUN, || fleet.engines[0].docker(&["ps", "-aq"]))
}

fn neighbours(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let host = lab.host(1);
    let stack = "services: {tool: {<<: *idle, volumes: ['data:/data'], deploy: {replicas: 0}}}\nvolumes: {data: {external: true}}";
    shell(host, "docker create --name writer -v data:/data image sh")?.ok()?;
    fleet.stack_deploy(stack, &[])?.ok()?;
    shell(host, "overlayd service run shop_tool -- sh -c true")?
        .explains(125, &["writer on h1 may write"])?;
    let mut tool = host.spawn(&[
        "service",
        "run",
        "--volumes",
        "shop_tool",
        "--",
        "sh",
        "-c",
        "sleep 3; echo begun; sleep 3600",
    ])?;
    tool.until("its start", RUN, |output| output.find("begun"))?;
    run(&fleet, 1, "stack rm shop")?;
    tool.wait(RUN)?.fails(137)?;
    fleet.has("tool", &[0])
}
