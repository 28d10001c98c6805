//! What `swarm import`, `--prepare` and `stack deploy` do to protect the data of a live Swarm.

use anyhow::{Context, Result, ensure};
use integration::{Finished, Lab, Scenario, eventually, eventually_contains, eventually_empty};

use super::HEADER;
use super::team::shell;
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;
use crate::services::write;

/// `db` stops slowly, and logs its starts and stops in both of its volumes.
const SHOP: &str = r#"
services:
  db:
    image: ovt-db
    command:
      - sh
      - -c
      - |
        log() { echo $$1 >>/data/log; echo $$1 >>/anonymous/log; }
        trap 'sleep 8; log stop; exit' TERM
        log start
        sleep 3600 & wait
    stop_grace_period: 1m
    ports: [{target: 80, published: 8080, mode: host}]
    volumes: ["data:/data", /anonymous, /cache]
    environment: {SAME: a$$b, EMPTY: "", LEVEL: ovt-info, NODE: "{{.Service.Name}}"}
    secrets: [own, key]
    configs: [settings]
    deploy: &deploy {<<: *quick, endpoint_mode: dnsrr, labels: [team=blue, empty, same=a$$b]}
  migrate:
    <<: *idle
    command: [sh, -c, ":"]
    deploy: {<<: *deploy, restart_policy: {condition: none}}
volumes: {data: {}}
secrets: {own: {file: own.txt}, key: {external: true}}
configs: {settings: {external: true}}
"#;

/// Uses the network of `shop`.
const WIKI: &str = r#"
services:
  web: {<<: *idle, volumes: ["pages:/pages"], deploy: {<<: *quick, endpoint_mode: dnsrr}}
volumes: {pages: {}}
networks: {default: {external: true, name: shop_default}}
"#;

const BACKUP: &str = r#"
services:
  dump: {<<: *idle, volumes: ["data:/data"], deploy: {mode: global}}
volumes: {data: {external: true, name: shop_data}}
"#;

/// Starts both stacks on host 2, and leaves stale volumes on host 1.
const START: &str = r"
printf 'ovt\377\0\n' >key.bin
echo ovt-own >own.txt
docker secret create key key.bin
docker secret create unused key.bin
echo ovt-settings | docker config create settings -
docker volume create shop_data
docker node update --availability pause $(docker info -f '{{.Swarm.NodeID}}')
docker stack deploy -c shop.yml shop
docker stack deploy -c wiki.yml wiki
";

const PREPARE: &str = "overlayd stack deploy --prepare -c shop.yml shop";

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![scenario("stack::a_move_from_swarm_protects_data", 2, protects_data).full_tier()]
}

fn run(lab: &Lab, script: &str) -> Result<Finished> {
    shell(lab.host(1), &script.replace("stack deploy", "stack deploy --resolve-image never"))
}

fn protects_data(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    for (name, stack) in [("shop.yml", SHOP), ("wiki.yml", WIKI), ("backup.yml", BACKUP)] {
        write(lab.host(1), name, &format!("{HEADER}{stack}"))?;
    }
    run(lab, "docker tag image ovt-db; docker save -o images.tar image ovt-db")?.ok()?;
    let archive = lab.host(1).home().join("images.tar").display().to_string();
    fleet.engines[1].docker(&["load", "-i", &archive])?;
    fleet.engines[0].form_swarm(&fleet.engines[1..])?;
    run(lab, START)?.ok()?;
    await_task(lab, "shop_db", "Running")?;
    await_task(lab, "shop_migrate", "Complete")?;
    await_task(lab, "wiki_web", "Running")?;

    imports(lab)?;
    starts_no_second_writer(&fleet)?;
    prepares(lab)?;
    reschedule_wiki(&fleet)?;

    // Unlike a host port, an ingress port must be free before the deployment starts.
    run(lab, "sed -i 's/mode: host/mode: ingress/; s/dnsrr/vip/' shop.yml")?.ok()?;
    run(lab, "overlayd stack deploy --dry-run -c shop.yml shop")?.explains(1, &["is taken"])?;
    // A second run must not forget the task of a stopped service.
    run(lab, "docker service scale -d wiki_web=0")?.ok()?;
    eventually_empty("the task is gone", RUN, || {
        fleet.engines[0].docker(&["ps", "-aqf", "name=wiki"])
    })?;
    run(lab, "overlayd stack deploy --prepare -c wiki.yml wiki")?
        .explains(0, &["from h2 to h1"])?;
    run(lab, "docker service rm wiki_web; docker stack rm shop")?.ok()?;
    let deployed = run(lab, "overlayd stack deploy -c shop.yml shop")?;
    let cleanup = deployed.stderr.split('`').find(|part| part.starts_with("docker rm"));
    let unused = fleet.engines[1].docker(&["volume", "ls", "-qf", "dangling=true"])?;
    shell(lab.host(2), cleanup.with_context(|| deployed.to_string())?)?.ok()?;
    ensure!(fleet.engines[1].docker(&["volume", "ls", "-qf", "dangling=true"])? == unused);
    deployed.explains(0, &["no container mounts Swarm's volume for /cache on h2"])?;
    for volume in ["data", "anonymous"] {
        let log = fleet.exec(2, "db", &format!("busybox cat /{volume}/log"))?;
        ensure!(log == "start\nstop\nstart", "{volume}: {log}");
    }
    let read = "busybox cat /settings /run/secrets/own; busybox base64 /run/secrets/key";
    ensure!(fleet.exec(2, "db", read)? == "ovt-settings\novt-own\nb3Z0/wAK");
    ensure!(fleet.engines[1].docker(&["ps", "-aqf", "name=overlayd-keep"])?.is_empty());
    run(lab, "overlayd stack deploy -c wiki.yml wiki")?.ok()?;
    fleet.has("web", &[1, 0])?;

    fleet.engines[1].docker(&["swarm", "leave"])?;
    eventually("--prepare is refused", RUN, || {
        run(lab, PREPARE)?.explains(1, &["Swarm node", "is down"]).map(drop)
    })
}

fn await_task(lab: &Lab, service: &str, state: &str) -> Result<()> {
    eventually_contains(&format!("{service} is {state}"), RUN, state, || {
        run(lab, &format!("docker service ps --format '{{{{.CurrentState}}}}' {service}"))?.ok()
    })
}

fn imports(lab: &Lab) -> Result<()> {
    let additions = "+ network shop_default\n+ secret key\n+ config settings\n";
    for (flags, start) in [("--dry-run", additions), ("", additions), ("", "The Swarm is")] {
        let import = run(lab, &format!("overlayd swarm import {flags}"))?;
        ensure!(import.stdout.starts_with(start), "{import}");
        ensure!(import.stdout.contains("docker stack rm wiki shop"), "{import}");
        import.explains(0, &["cannot read secret unused: no running task"])?;
    }
    Ok(())
}

fn starts_no_second_writer(fleet: &Fleet<'_>) -> Result<()> {
    run(fleet.lab, "overlayd stack deploy --timeout 1s -c shop.yml shop")?
        .explains(1, &["db: Swarm deletes the anonymous volume at /anonymous on h2"])?;
    run(fleet.lab, "overlayd stack deploy --timeout 1s --start-empty db -c shop.yml shop")?
        .explains(1, &["Swarm still has service shop_db"])?;
    run(fleet.lab, "overlayd stack deploy --timeout 1s -c backup.yml backup")?
        .explains(1, &["Swarm still has a task of shop_db that uses volume shop_data on h2"])?;
    fleet.has("db", &[0, 0])?;
    fleet.has("dump", &[0, 0])
}

/// Prepares with a moved tag, edited settings, and a secret whose source file is lost and then wrong.
fn prepares(lab: &Lab) -> Result<()> {
    run(lab, "rm own.txt; docker commit -c 'ENV NEW=1' $(docker create image sh) ovt-db")?.ok()?;
    run(lab, &format!("{PREPARE}s"))?.explains(1, &["Swarm has no stack shops"])?;
    let failed = run(lab, PREPARE)?;
    let saved = failed.stdout.split_whitespace().find(|word| word.ends_with("/secret-shop_own"));
    let saved = saved.filter(|_| failed.code == 1).with_context(|| failed.to_string())?;
    run(lab, "sed -i 's/ovt-info/ovt-debug/; s/team=blue/owner=blue/; s|, /cache||' shop.yml")?
        .ok()?;
    let prepared = run(lab, &format!("echo other >own.txt; {PREPARE}"))?;
    ensure!(!prepared.stderr.contains("migrate: image"), "{prepared}");
    ensure!(!prepared.stderr.contains("migrate: these variables"), "{prepared}");
    prepared.explains(
        0,
        &[
            "db: image ovt-db now differs",
            "db: /run/secrets/own will differ",
            "db: these variables will differ from Swarm's: LEVEL;",
            "db: these labels will differ from Swarm's: owner, team;",
            "migrate: this job has run in Swarm",
        ],
    )?;
    run(lab, &format!("cp {saved} own.txt"))?.ok()?;
    run(lab, "overlayd stack deploy --prepare -c wiki.yml wiki")?.ok().map(drop)
}

/// Makes Swarm move a prepared task to host 1.
fn reschedule_wiki(fleet: &Fleet<'_>) -> Result<()> {
    let script = "docker node update --availability active $(docker info -f '{{.Swarm.NodeID}}')
        docker service update -d --constraint-add node.role==manager wiki_web";
    run(fleet.lab, script)?.ok()?;
    eventually_contains("the task runs on h1", RUN, "wiki_web", || fleet.engines[0].docker(&["ps"]))
}
