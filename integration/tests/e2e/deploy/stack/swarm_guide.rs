//! The guide "Migrate from Swarm", with the commands in its text, while a client writes to
//! PostgreSQL through Traefik. The stacks need no IPVS, so they publish a host port and use `dnsrr`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use integration::recipes::read_guide;
use integration::{
    Feature, HttpClient, Lab, Scenario, eventually, eventually_empty, traefik_binary,
};

use super::team::shell;
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::{needs, scenario};
use crate::services::write;
use crate::soak::load::{Load, get};

const EDGE: &str = r#"
version: "3.9"
services:
  traefik:
    image: traefik:v3
    command:
      - /traefik
      - --global.checknewversion=false
      - --global.sendanonymoususage=false
      - --providers.swarm.exposedbydefault=false
      - --providers.swarm.network=proxy
      - --entrypoints.web.address=:80
    volumes: ["BINARY:/traefik:ro", "/var/run/docker.sock:/var/run/docker.sock:ro"]
    ports: [{target: 80, published: 80, mode: host}]
    networks: [proxy]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.labels.edge == true]}}
networks: {proxy: {external: true}}
"#;

const SHOP: &str = r#"
version: "3.9"
services:
  db:
    image: postgres:17
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/db_password}
    secrets: [db_password]
    stop_signal: SIGINT
    volumes: ["data:/var/lib/postgresql/data", "/usr:/usr:ro"]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.labels.db == true]}}
  web:
    image: shop:1
    secrets: [db_password]
    volumes: ["/usr:/usr:ro"]
    networks: [default, proxy]
    deploy:
      replicas: 2
      endpoint_mode: dnsrr
      labels:
        traefik.enable: "true"
        traefik.http.routers.shop.rule: Host(`shop.example`)
        traefik.http.services.shop.loadbalancer.server.port: "8000"
volumes: {data: {}}
networks: {proxy: {external: true}}
secrets: {db_password: {external: true}}
"#;

const CREATE_TABLE: &str = "docker exec $(docker ps -qf name=shop_db) \
    psql -c 'CREATE TABLE orders (id bigint PRIMARY KEY, done bool)'";
const SWARM_DEPLOY: &str =
    "docker stack deploy -c shop.yml shop; docker stack deploy -c edge.yml edge";
const SWARM_STATE: &str = "for kind in service secret network; do docker $kind ls -q; done
    docker service ps -q edge_traefik shop_db shop_web";

pub(super) fn scenarios() -> Vec<Scenario> {
    let all = [&needs()[..], &[Feature::Servers, Feature::Traefik]].concat();
    vec![scenario("stack::the_swarm_guide_loses_no_row", 3, follow).needs(&all).full_tier()]
}

fn follow(lab: &Lab) -> Result<()> {
    let guide = read_guide("migrate-from-swarm.md")?;
    let blocks = Vec::from_iter(guide.split("```").filter_map(|block| block.strip_prefix("sh\n")));
    let [import, prepare, switch, go_back] = blocks[..] else { bail!("expected four scripts") };
    let fleet = Fleet::start(lab)?;
    start_swarm(&fleet)?;
    let files = run(lab, "cat edge.yml shop.yml")?;
    let load = Load::start(lab, &lab.hosts()[..1])?;
    let in_swarm = outage(lab, &load, || redeploy_in_swarm(&fleet))?;

    let before = run(lab, SWARM_STATE)?;
    let imported = run(lab, import)?;
    let shown = guide.split("```").find_map(|block| block.strip_prefix("text\n"));
    ensure!(shown == Some(&imported), "the guide shows another output than:\n{imported}");
    run(lab, prepare)?;
    ensure!(run(lab, SWARM_STATE)? == before, "the Swarm has changed");
    load.has_lost_nothing()?;

    let moving = outage(lab, &load, || {
        let output = run(lab, switch)?;
        ensure!(output.contains("edge is deployed") && output.contains("shop is deployed"));
        Ok(())
    })?;
    fleet.has("db", &[0, 0, 1])?;
    ensure!(run(lab, "docker service ls -q")?.is_empty());

    let returning = outage(lab, &load, || run(lab, go_back).map(drop))?;
    fleet.has("db", &[0, 0, 0])?;
    ensure!(run(lab, "cat edge.yml shop.yml")? == files);
    println!("{load}");
    println!("outage: {moving:.1?} to move, {returning:.1?} to go back, {in_swarm:.1?} in Swarm");
    Ok(())
}

/// Runs a script on the manager. No registry has the lab's images.
fn run(lab: &Lab, script: &str) -> Result<String> {
    let script = script.replace("stack deploy", "stack deploy --resolve-image never");
    let finished = shell(lab.host(1), &script)?;
    print!("{}", finished.stderr);
    finished.ok()
}

fn start_swarm(fleet: &Fleet<'_>) -> Result<()> {
    let lab = fleet.lab;
    let manager = lab.host(1);
    write(manager, "app.py", include_str!("../../soak/app.py"))?;
    shell(manager, include_str!("database_guide/images.sh"))?.ok()?;
    run(lab, "docker tag image traefik:v3; docker save -o images.tar postgres:17 shop:1")?;
    let archive = manager.home().join("images.tar").display().to_string();
    for worker in &fleet.engines[1..] {
        worker.docker(&["load", "-i", &archive])?;
    }
    write(manager, "edge.yml", &EDGE.replace("BINARY", &traefik_binary()?.to_string_lossy()))?;
    write(manager, "shop.yml", SHOP)?;
    fleet.engines[0].form_swarm(&fleet.engines[1..])?;
    for (index, label) in [(0, "edge"), (2, "db")] {
        let node = fleet.engines[index].docker(&["info", "--format", "{{.Swarm.NodeID}}"])?;
        run(lab, &format!("docker node update --label-add {label}=true {node}"))?;
    }
    run(lab, "docker network create -d overlay proxy")?;
    run(lab, "echo ovt-password | docker secret create db_password -")?;
    run(lab, SWARM_DEPLOY)?;
    eventually("the table is created", RUN, || shell(lab.host(3), CREATE_TABLE)?.ok())?;
    eventually("Swarm serves", RUN, || rows(lab)).map(drop)
}

/// Removes and deploys both stacks as fast as is safe for the database.
fn redeploy_in_swarm(fleet: &Fleet<'_>) -> Result<()> {
    run(fleet.lab, "docker stack rm edge shop")?;
    for engine in &fleet.engines {
        for kind in ["container", "network"] {
            eventually_empty("Swarm has removed the stacks", RUN, || {
                engine.docker(&[kind, "ls", "-qf", "label=com.docker.stack.namespace"])
            })?;
        }
    }
    run(fleet.lab, SWARM_DEPLOY).map(drop)
}

fn rows(lab: &Lab) -> Result<BTreeSet<u64>> {
    let page = get(lab.fabric(), lab.host(1).address().parse()?, "/rows")?;
    Ok(page.lines().map(str::parse).collect::<Result<_, _>>()?)
}

/// Makes a change, and requires that no row is lost. Returns the longest time without a response.
fn outage(lab: &Lab, load: &Load, change: impl FnOnce() -> Result<()> + Send) -> Result<Duration> {
    load.has_lost_nothing()?;
    load.allow_failures();
    let longest = thread::scope(|scope| {
        let changing = scope.spawn(change);
        let mut last_success = Instant::now();
        let mut longest = Duration::ZERO;
        let mut successes = 0;
        while successes < 10 && last_success.elapsed() < RUN {
            if responds(lab).is_ok() {
                longest = longest.max(last_success.elapsed());
                last_success = Instant::now();
                successes += usize::from(changing.is_finished());
            } else {
                successes = 0;
            }
            thread::sleep(Duration::from_millis(200));
        }
        changing.join().map_err(|_| anyhow!("the change panicked"))?.map(|()| longest)
    })?;
    load.forbid_failures();
    load.has_lost_nothing()?;
    let acknowledged = load.acknowledged();
    ensure!(rows(lab)?.is_superset(&acknowledged), "an acknowledged row is lost");
    Ok(longest)
}

/// Queries the database through Traefik. A longer timeout would distort the measurement.
fn responds(lab: &Lab) -> Result<String> {
    let address = SocketAddr::new(lab.host(1).address().parse()?, 80);
    HttpClient::connect(lab.fabric(), address, Duration::from_secs(1))?.get("shop.example", "/done")
}
