//! Unedited Traefik stacks read Swarm's API from the discovery socket.

mod caddy;
mod comparison;

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Finished, HttpLoad, Lab, Release, Scenario};
use integration::{eventually, traefik_binary};
use serde_json::Value;

use super::{DEPLOY, HEADER};
use crate::deploy::fleet::{Fleet, RUN, SITE};
use crate::deploy::under_load::gets_only;
use crate::deploy::{needs, scenario};
use crate::discovery_traefik::addresses;
use crate::services::write;

/// Traefik on host 1, with its default interval. It defines a middleware for other stacks.
const EDGE: &str = r#"
services:
  web:
    image: image
    user: "65534"
    read_only: true
    stop_signal: SIGKILL
    command:
      - /traefik
      - --global.checknewversion=false
      - --global.sendanonymoususage=false
      - --api.insecure
      - --entrypoints.web.address=:8000
      - --providers.swarm.network=proxy
    volumes: ["TRAEFIK:/traefik:ro", "DOCKER:/var/run/docker.sock:ro"]
    secrets: [note]
    ports: ["80:8000"]
    networks: [proxy]
    deploy:
      <<: *quick
      placement: {constraints: [node.hostname == h1]}
      labels:
        - traefik.http.middlewares.zip.compress=true
        - traefik.http.services.unused.loadbalancer.server.port=1
secrets: {note: {file: note}}
networks: {proxy: {external: true}}
"#;

/// Its service has the same name as Traefik's, on the same network.
const SHOP: &str = r#"
services:
  web:
    <<: *server
    environment: [PAGE=v1]
    networks: [default, proxy]
    deploy:
      <<: *quick
      replicas: 2
      labels:
        - traefik.http.routers.shop.rule=Host(`shop.example`)
        - traefik.http.routers.shop.middlewares=zip@swarm
        - traefik.http.services.shop.loadbalancer.server.port=80
networks: {proxy: {external: true}}
"#;

/// HAProxy, as in the common images of socket proxies.
const SOCKET_PROXY: &str = r#"
services:
  socket:
    <<: *idle
    command:
      - sh
      - -c
      - |
        echo 'listen docker
          bind :2375
          mode http
          timeout client 10m
          timeout connect 10s
          timeout server 10m
          http-request deny unless METH_GET
          server socket /var/run/docker.sock' >/tmp/haproxy.cfg
        exec /usr/sbin/haproxy -n 64 -f /tmp/haproxy.cfg
    volumes: ["/usr:/usr:ro", "DOCKER:/var/run/docker.sock:ro"]
    networks: [proxy]
    x-overlayd: {docker_socket: swarm}
networks: {proxy: {external: true}}
"#;

const REPLACED: &str = "mount the read-only discovery socket";
const CURL: &str = "curl -sS -m 20 --unix-socket /var/run/docker.sock";

pub(super) fn scenarios() -> Vec<Scenario> {
    let needs = [&needs()[..], &[Feature::Traefik]].concat();
    let with_swarm = [&needs[..], &[Feature::CurrentDocker]].concat();
    let named =
        |name: &str, hosts, test| scenario(&format!("stack::swarm_api::{name}"), hosts, test);
    vec![
        named("an_unedited_traefik_serves_without_dockers_socket", 1, serves_unedited)
            .full_tier()
            .needs(&needs),
        named("routes_survive_faults", 3, faults).needs(&needs).full_tier(),
        named("an_update_behind_a_socket_proxy_loses_no_request", 1, socket_proxy)
            .needs(&[&needs[..], &[Feature::Recipes]].concat())
            .full_tier(),
        named("the_key_chooses_the_socket", 1, stated_sockets).full_tier(),
        named("caddys_requests_find_its_sites", 2, caddy::finds_its_sites).full_tier(),
        named("a_traefik_of_the_previous_release_keeps_its_socket", 1, upgrade)
            .needs(&needs)
            .needs_release(Release::Previous),
        named("readers_find_the_same_as_in_swarm", 2, comparison::readers_agree)
            .needs(&with_swarm)
            .full_tier(),
    ]
}

fn serves_unedited(lab: &Lab) -> Result<()> {
    let fleet = start(lab, &[])?;
    deploy(&fleet, "shop", SHOP)?.ok()?;
    let plan = deploy(
        &fleet,
        "edge",
        &EDGE.replace("- --api.insecure", "- --providers.swarm.refreshSeconds=1"),
    )?
    .ok()?;
    ensure!(plan.contains(REPLACED), "{plan}");
    serves(lab, addresses(lab)?[0], "v1")?;
    let answer = exec(lab, 1, "edge_web", &format!("{CURL} -d '' docker/containers/create"))?;
    ensure!(answer.contains("not supported"), "{answer}");
    Ok(())
}

fn faults(lab: &Lab) -> Result<()> {
    let fleet = start(lab, &["--encrypted"])?;
    let shop = SHOP.replace("replicas: 2", "replicas: 3");
    let shop = shop.replace("    deploy:", "    x-overlayd: {allow_from: [edge_web]}\n    deploy:");
    deploy(&fleet, "edge", EDGE)?.ok()?;
    deploy(&fleet, "shop", &shop)?.ok()?;
    let address = addresses(lab)?[0];
    serves(lab, address, "v1")?;
    let load = HttpLoad::start(lab.fabric(), &[address], SITE);
    lab.host(1).kill_agent()?;
    lab.host(1).start_agent(&[])?;
    lab.all_alive()?;
    deploy(&fleet, "shop", &shop.replace("PAGE=v1", "PAGE=v2"))?.ok()?;
    gets_only(&load, "v2")?;
    drop(load);

    lab.host(1).kill_keeper()?;
    fleet.overlayd(1, &["node", "drain", "h2"])?.ok()?;
    has_servers(lab, |servers| servers.iter().all(|url| !is_on(&fleet, 2, url)))?;
    fleet.overlayd(1, &["node", "update", "--availability", "active", "h2"])?.ok()?;
    let servers = has_servers(lab, |servers| {
        servers.len() == 3 && servers.iter().any(|url| is_on(&fleet, 2, url))
    })?;
    let doomed = servers.iter().find(|url| is_on(&fleet, 3, url)).context("none is on h3")?;
    // These requests take longer than one of Traefik's intervals, so its next poll is held.
    let load = HttpLoad::start(lab.fabric(), &[address], SITE);
    while load.requests() < 700 {
        gets_only(&load, "v2")?;
    }
    drop(load);

    let began = Instant::now();
    lab.power_off(&fleet.engines[2])?;
    has_servers(lab, |servers| !servers.contains(doomed))?;
    println!("the dead host left the routes after {:.1?}", began.elapsed());
    has_servers(lab, |servers| servers.len() == 3).context("with the standby")?;
    let load = HttpLoad::start(lab.fabric(), &[address], SITE);
    lab.boot(&fleet.engines[2])?;
    has_servers(lab, |servers| {
        servers.len() == 3 && servers.iter().any(|url| is_on(&fleet, 3, url))
    })?;
    lab.host(1).expect_problem("failover_active", false)?;
    gets_only(&load, "v2").context("when the host returned")?;
    fleet.overlayd(2, &["node", "pre-shutdown"])?.ok()?;
    lab.power_off(&fleet.engines[1])?;
    gets_only(&load, "v2").context("in a shutdown")?;
    drop(load);

    lab.power_off(&fleet.engines[0])?;
    lab.boot(&fleet.engines[0])?;
    serves(lab, address, "v2").context("after a reboot")
}

fn socket_proxy(lab: &Lab) -> Result<()> {
    let fleet = start(lab, &[])?;
    let edge = EDGE.replace(r#", "DOCKER:/var/run/docker.sock:ro""#, "");
    let edge = edge.replace("api.insecure", "providers.swarm.endpoint=tcp://socket:2375");
    deploy(&fleet, "relay", SOCKET_PROXY)?.ok()?;
    deploy(&fleet, "shop", SHOP)?.ok()?;
    deploy(&fleet, "edge", &edge)?.ok()?;
    let address = addresses(lab)?[0];
    serves(lab, address, "v1")?;
    let load = HttpLoad::start(lab.fabric(), &[address], SITE);
    deploy(&fleet, "shop", &SHOP.replace("PAGE=v1", "PAGE=v2"))?.ok()?;
    gets_only(&load, "v2")
}

fn stated_sockets(lab: &Lab) -> Result<()> {
    let fleet = start(lab, &[])?;
    let stack = r#"
services:
  reader:
    <<: *idle
    volumes: ["DOCKER:/var/run/docker.sock"]
    networks: [proxy]
    deploy: {<<: *quick, labels: [team=blue]}
    x-overlayd: {docker_socket: KEY}
  other: *idle
networks: {proxy: {external: true}}
"#;
    let services = |key| {
        deploy(&fleet, "shop", &stack.replace("KEY", key))?.ok()?;
        exec(lab, 1, "shop_reader", &format!("{CURL} docker/services"))
    };
    let all = services("swarm")?;
    ensure!(all.contains("shop_other") && all.contains("blue"), "{all}");
    let run = ["service", "run", "shop_reader", "--", "sh", "-c", &format!("{CURL} docker/nodes")];
    let nodes = fleet.overlayd(1, &run)?.ok()?;
    ensure!(nodes.contains(r#""Hostname":"h1""#), "{nodes}");
    let one = services("proxy")?;
    ensure!(
        one.contains("shop_reader") && !one.contains("shop_other") && !one.contains("blue"),
        "{one}"
    );
    lab.host(1).exec(&[
        "rm",
        "-r",
        &lab.host(1).state_directory().join("shop/files").to_string_lossy(),
    ])?;
    services("proxy").context("after the link was deleted")?;
    let dockers = services("host")?;
    ensure!(dockers.contains("not a swarm manager"), "{dockers}");
    deploy(&fleet, "shop", &stack.replace("KEY", "typo"))?.explains(1, &["no overlay network typo"])
}

fn upgrade(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    host.install(Some(Release::Previous));
    let fleet = start(lab, &[])?;
    deploy(&fleet, "shop", SHOP)?.ok()?;
    deploy(&fleet, "edge", EDGE)?.ok()?;
    let before = fleet.containers("web")?;
    host.switch_to(None)?;
    deploy(&fleet, "edge", EDGE)?.prints(&["up to date"])?;
    deploy(&fleet, "shop", SHOP)?.prints(&["up to date"])?;
    ensure!(fleet.containers("web")? == before, "the upgrade has replaced a container");

    // Traefik finds the new replicas only if the socket in its container still responds.
    deploy(&fleet, "shop", &SHOP.replace("PAGE=v1", "PAGE=v2"))?.ok()?;
    serves(lab, addresses(lab)?[0], "v2")
}

/// Starts a cluster with the network `proxy`.
fn start<'a>(lab: &'a Lab, flags: &[&str]) -> Result<Fleet<'a>> {
    let fleet = Fleet::start(lab)?;
    fleet.overlayd(1, &[&["network", "create", "proxy"], flags].concat())?.ok()?;
    write(lab.host(1), "note", "secret")?;
    Ok(fleet)
}

fn deploy(fleet: &Fleet<'_>, name: &str, stack: &str) -> Result<Finished> {
    let mut stack = stack.replace("DOCKER", &fleet.engines[0].at("docker.sock"));
    if stack.contains("TRAEFIK") {
        stack = stack.replace("TRAEFIK", &traefik_binary()?.to_string_lossy());
    }
    write(fleet.lab.host(1), "stack.yml", &format!("{HEADER}{stack}"))?;
    fleet.lab.host(1).spawn(&[&DEPLOY[..], &[name]].concat())?.wait(RUN * 3)
}

/// Runs a command in a service's container, whichever tool has created it.
fn exec(lab: &Lab, host: usize, service: &str, command: &str) -> Result<String> {
    let container = format!("$(docker ps -qlf label=com.docker.swarm.service.name={service})");
    lab.host(host).exec(&["sh", "-c", &format!("docker exec {container} {command}")])
}

fn read_json(lab: &Lab, host: usize, service: &str, url: &str) -> Result<Value> {
    Ok(serde_json::from_str(&exec(lab, host, service, &format!("curl -fsS -m 20 {url}"))?)?)
}

fn serves(lab: &Lab, address: SocketAddr, page: &str) -> Result<()> {
    eventually(&format!("{address} serves only {page}"), RUN, || {
        gets_only(&HttpLoad::start(lab.fabric(), &[address], SITE), page)
    })
}

/// Waits until the URLs of the shop's servers in Traefik meet a condition, and returns them.
fn has_servers(lab: &Lab, is_met: impl Fn(&[String]) -> bool) -> Result<Vec<String>> {
    eventually("Traefik has the expected servers", RUN, || {
        let service = read_json(lab, 1, "edge_web", "127.0.0.1:8080/api/http/services/shop@swarm")?;
        let servers = service["serverStatus"].as_object().context("no servers")?;
        let urls = Vec::from_iter(servers.keys().cloned());
        ensure!(is_met(&urls), "{urls:?}");
        Ok(urls)
    })
}

/// Whether a container on `host` has the address in `url`.
fn is_on(fleet: &Fleet<'_>, host: usize, url: &str) -> bool {
    let script = "docker ps -q | xargs -r docker inspect -f \
        'http://{{.NetworkSettings.Networks.proxy.IPAddress}}:80'";
    let urls = fleet.lab.host(host).exec(&["sh", "-c", script]).unwrap_or_default();
    urls.lines().any(|own| own == url)
}
