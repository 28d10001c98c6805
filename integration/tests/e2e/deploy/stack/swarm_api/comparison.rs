//! Deploys the same files with overlayd on host 1 and with Swarm on host 2, and compares what
//! Traefik 2, Traefik 3 and Prometheus find.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use integration::{Engine, HttpLoad, Lab, binary, eventually, traefik_binary};
use serde_json::{Value, json};

use super::{read_json, serves};
use crate::deploy::fleet::{Fleet, RUN, SITE};
use crate::deploy::under_load::gets_only;
use crate::discovery_traefik::addresses;

const FILES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/deploy/stack/swarm_api/files/.");

/// The ends of Prometheus's labels that identify a host or an object, or that overlayd leaves empty.
const UNEQUAL: [&str; 9] = [
    "_id",
    "_address",
    "node_hostname",
    "_architecture",
    "_engine_version",
    "_container_image",
    "_com_docker_stack_image",
    "network_label_com_docker_stack_namespace",
    "_updating_status",
];

pub(super) fn readers_agree(lab: &Lab) -> Result<()> {
    download(lab, "traefik.sh", "2")?;
    download(lab, "prometheus.sh", "--version")?;
    let fleet = Fleet::without_agents(lab, |host| Engine::start_current(host))?;
    lab.form_cluster_of(1)?;
    fleet.engines[1].form_swarm(&[])?;
    for host in [1, 2] {
        lab.host(host).exec(&["cp", "-r", FILES, "."])?;
        run(&fleet, host, "v1", "network create --driver overlay --attachable proxy")?;
        run(&fleet, host, "v1", "stack deploy --resolve-image never -c shop.yml Shop")?;
        let standalone = "run -d --network proxy -l traefik.enable=true \
            -l traefik.http.services.alone.loadbalancer.server.port=80 image sleep 3600";
        fleet.engines[host - 1].docker(&Vec::from_iter(standalone.split_whitespace()))?;
        run(&fleet, host, "v1", "stack deploy --resolve-image never -c edge.yml edge")?;
    }

    for (service, provider) in [("edge_three", "swarm"), ("edge_two", "docker")] {
        eventually(&format!("{service} has equal routes"), RUN, || {
            let found = equal(routes(lab, 1, service)?, routes(lab, 2, service)?)?;
            let routers = &found["routers"];
            ensure!(routers[format!("Shop-plain@{provider}")]["status"] == "enabled", "{found}");
            ensure!(routers[format!("admin@{provider}")].is_object(), "{found}");
            let servers = &found["services"][format!("shop@{provider}")]["loadBalancer"]["servers"];
            ensure!(*servers == json!(["80", "80"]), "{found}");
            Ok(())
        })?;
    }
    eventually("Prometheus has equal targets", RUN, || {
        let found = equal(targets(lab, 1)?, targets(lab, 2)?)?.to_string();
        let jobs = ["tasks", "services", "nodes"];
        ensure!(jobs.iter().all(|job| found.contains(&format!("job={job}"))), "{found}");
        Ok(())
    })?;

    let addresses = addresses(lab)?;
    let ours = update_under_load(&fleet, 1, addresses[0])?;
    gets_only(&ours, "v2")?;
    println!("overlayd: 0 of {} requests failed", ours.requests());
    drop(ours);
    let theirs = update_under_load(&fleet, 2, addresses[1])?;
    match theirs.has_lost_nothing() {
        Ok(_) => println!("Swarm: 0 of {} requests failed", theirs.requests()),
        Err(failures) => println!("Swarm: {failures}"),
    }
    fleet.engines[1].docker(&["swarm", "leave", "--force"]).map(drop)
}

fn update_under_load(fleet: &Fleet<'_>, host: usize, address: SocketAddr) -> Result<HttpLoad> {
    serves(fleet.lab, address, "v1")?;
    let load = HttpLoad::start(fleet.lab.fabric(), &[address; 3], SITE);
    run(fleet, host, "v2", "stack deploy --detach=false --resolve-image never -c shop.yml Shop")?;
    serves(fleet.lab, address, "v2")?;
    eventually("3,000 requests have ended", RUN, || {
        ensure!(load.requests() >= 3_000);
        Ok(())
    })?;
    Ok(load)
}

/// Lab hosts have no internet access, so the download comes first.
fn download(lab: &Lab, script: &str, argument: &str) -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(script);
    let output = lab.command(script).arg(argument).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Runs the same command line with `overlayd` on host 1, or with `docker` on host 2.
fn run(fleet: &Fleet<'_>, host: usize, page: &str, line: &str) -> Result<()> {
    let engine = &fleet.engines[host - 1];
    let program = if host == 1 { binary()? } else { engine.host.programs().join("docker") };
    let traefik = traefik_binary()?;
    let mut command = engine.host.command(program);
    command.args(line.split(' ')).env("PAGE", page).env("SOCKET", engine.at("docker.sock"));
    command.env("PROGRAMS", traefik.ancestors().nth(3).context("no target directory")?);
    engine.host.spawn_command(command)?.wait(RUN * 3)?.ok().map(drop)
}

fn equal(ours: Value, theirs: Value) -> Result<Value> {
    ensure!(ours == theirs, "overlayd: {ours}\nSwarm: {theirs}");
    Ok(ours)
}

/// Traefik's routers, middlewares and services. Each server is reduced to its port.
fn routes(lab: &Lab, host: usize, service: &str) -> Result<Value> {
    let mut all = read_json(lab, host, service, "127.0.0.1:8080/api/rawdata")?;
    for service in all["services"].as_object_mut().context("no services")?.values_mut() {
        service["serverStatus"].take();
        for server in service["loadBalancer"]["servers"].as_array_mut().into_iter().flatten() {
            *server = port(&server["url"]).into();
        }
    }
    Ok(all)
}

/// The port and the labels of each of Prometheus's targets.
fn targets(lab: &Lab, host: usize) -> Result<Value> {
    let page = read_json(lab, host, "edge_metrics", "127.0.0.1:9090/api/v1/targets")?;
    let mut targets = Vec::new();
    for target in page["data"]["activeTargets"].as_array().context("no targets")? {
        let labels = target["discoveredLabels"].as_object().context("no labels")?;
        let compared =
            labels.iter().filter(|(key, _)| !UNEQUAL.iter().any(|end| key.ends_with(end)));
        let words =
            compared.map(|(key, value)| match key.trim_start_matches("__meta_dockerswarm_") {
                "__address__" => format!("port={}", port(value)),
                key => format!("{key}={}", value.as_str().unwrap_or_default()),
            });
        targets.push(Vec::from_iter(words).join(" "));
    }
    targets.sort();
    Ok(targets.into())
}

fn port(address: &Value) -> &str {
    address.as_str().and_then(|text| text.rsplit(':').next()).unwrap_or_default()
}
