//! No site gets the answers of another, or depends on which containers discovery hides.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Engine, Feature, HttpClient, Lab, Scenario, Traefik, eventually, fetch_compose};

use crate::compose::run;
use crate::discovery::has_running;
use crate::discovery_traefik::{addresses, serves};
use crate::docker::TIMEOUT;
use crate::services::write;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    let traefik = [&docker[..], &[Feature::Traefik]].concat();
    vec![
        Scenario::new("discovery_sites::projects_with_one_name_stay_apart", 2, projects)
            .full_tier()
            .needs(&traefik),
        Scenario::new(
            "discovery_sites::shared_definitions_outlast_their_container",
            1,
            definitions,
        )
        .full_tier()
        .needs(&traefik),
        Scenario::new("discovery_sites::drained_proxy_finds_its_own_container", 1, own_container)
            .full_tier()
            .needs(&docker),
        Scenario::new("discovery_sites::apply_and_up_name_the_hidden_labels", 1, notices)
            .full_tier()
            .needs(&docker),
    ]
}

/// Both hosts run a project `app`. `web` has Traefik's default service, `api` states the same names
/// on both hosts, and `docs` is really one site.
const APP: &str = r#"
name: app
x-site: &site
  image: image
  stop_signal: SIGKILL
  command: [httpd, -f, -p, "81", -h, /www]
  expose: [81]
services:
  web:
    <<: *site
    labels: ["traefik.http.routers.HOST.rule=Host(`web.HOST`)"]
  api:
    <<: *site
    labels:
      - traefik.http.routers.api.rule=Host(`api.HOST`)
      - traefik.http.routers.api.service=api
      - traefik.http.routers.api.middlewares=name@docker
      - traefik.http.middlewares.name.headers.customresponseheaders.site=HOST
      - traefik.http.services.api.loadbalancer.server.port=81
  docs:
    <<: *site
    labels: ["traefik.http.routers.docs.rule=Host(`docs`)"]
networks: {default: {external: true, name: edge_default}}
"#;

fn projects(lab: &Lab) -> Result<()> {
    let engines = start(lab, "")?;
    let proxy = start_traefik(&engines[0])?;
    for engine in &engines {
        let directory = engine.host.home().join("app");
        fs::create_dir(&directory)?;
        fs::write(directory.join("compose.yaml"), APP.replace("HOST", engine.host.name()))?;
        run(engine, 2, &directory, &["up", "-d"])?;
    }
    proxy.has_servers("docs", 2)?;
    let sites = [("web", "h1"), ("web", "h2"), ("api", "h1"), ("api", "h2")]
        .map(|(service, host)| (format!("{service}.{host}"), format!("hello from {host}")));
    sites.iter().try_for_each(|(site, page)| serves(lab, site, page))?;
    let mut client = HttpClient::connect(lab.fabric(), addresses(lab)?[0], TIMEOUT)?;
    for (site, page) in sites.iter().flat_map(|site| [site; 4]) {
        let got = client.get(site, "/")?;
        ensure!(got.trim() == page, "{site}: {got}");
    }
    lab.host(1).expect_problem("discovery_clash", true)
}

/// `web` and the site `alias` depend on what `shared` defines.
const SHARING: &str = r#"
  shared:
    <<: *site
    labels:
      - traefik.http.routers.shared.rule=Host(`shared`)
      - traefik.http.routers.alias.rule=Host(`alias`)
      - traefik.http.routers.alias.service=web
      - traefik.http.middlewares.guard.chain.middlewares=pages
      - traefik.http.middlewares.pages.errors.status=500
      - traefik.http.middlewares.pages.errors.service=shared-edge
      - traefik.http.routers.plain.rule=Host(`plain`)
      - traefik.http.routers.plain.middlewares=secure
      - traefik.http.middlewares.secure.redirectscheme.scheme=https
  web:
    <<: *site
    labels:
      - traefik.http.routers.web.rule=Host(`web`) || Host(`shared`)
      - traefik.http.routers.web.priority=1
      - traefik.http.routers.web.middlewares=guard@docker
      - traefik.http.services.web.loadbalancer.server.port=80
"#;

fn definitions(lab: &Lab) -> Result<()> {
    let engines = start(lab, SHARING)?;
    let (engine, host) = (&engines[0], lab.host(1));
    let proxy = start_traefik(engine)?;
    run(engine, 2, &host.home(), &["up", "-d", "shared", "web"])?;
    let all_work = || {
        let get =
            |site| HttpClient::connect(lab.fabric(), addresses(lab)?[0], TIMEOUT)?.get(site, "/");
        ["web", "alias", "shared"].into_iter().try_for_each(|site| get(site).map(drop))?;
        let redirect = get("plain").map_err(|error| error.to_string());
        ensure!(redirect.as_ref().is_err_and(|status| status.contains("302")), "{redirect:?}");
        Ok(())
    };
    proxy.has_servers("shared", 1)?;
    eventually("all sites work", TIMEOUT, all_work)?;

    host.overlayd(&["service", "drain", "edge_shared", "edge-shared-1"])?.ok()?;
    proxy.has_no_router("shared")?;
    all_work()?;
    proxy.has_no_router("shared-edge")?;

    // The new router shows when Traefik has read the state without the container.
    engine.docker(&["rm", "-f", "edge-shared-1"])?;
    has_running(host, &host.discovery_socket(NETWORK), &["edge-proxy-1", "edge-web-1"])?;
    let marker = ["-l", "traefik.http.routers.marker.rule=Host(`marker`)", "--expose=1", "image"];
    engine
        .docker(&[&["run", "-d", "--network", NETWORK], &marker[..], &["sleep", "600"]].concat())?;
    proxy.has_servers("marker", 1)?;
    all_work()
}

const CLIENTS: &str = r#"
  nginx: &client
    <<: *site
    volumes: ["${OVERLAYD_RUN_DIR}/discovery/edge_default:/discovery:ro"]
  starting:
    <<: *client
    healthcheck: {test: [CMD, test, -e, /ready], interval: 1h}
"#;

/// Makes the request with which docker-gen lists the containers for nginx-proxy's template.
fn own_container(lab: &Lab) -> Result<()> {
    let engines = start(lab, CLIENTS)?;
    let (engine, host) = (&engines[0], lab.host(1));
    run(engine, 2, &host.home(), &["up", "-d", "nginx", "starting"])?;
    let socket = host.discovery_socket(NETWORK);
    has_running(host, &socket, &["edge-nginx-1"])?;
    host.overlayd(&["service", "drain", "edge_nginx", "edge-nginx-1"])?.ok()?;
    has_running(host, &socket, &[])?;
    let url =
        "http://localhost/containers/json?all=1&filters=%7B%22status%22:%5B%22running%22%5D%7D";
    for name in ["edge-nginx-1", "edge-starting-1"] {
        let id = engine.docker(&["inspect", "--format", "{{.Id}}", name])?;
        eventually(&format!("{name} sees only itself"), TIMEOUT, || {
            let curl =
                ["exec", name, "curl", "-sSfg", "--unix-socket", "/discovery/docker.sock", url];
            let list: Vec<serde_json::Value> = serde_json::from_str(&engine.docker(&curl)?)?;
            ensure!(list.len() == 1 && list[0]["Id"] == id, "{list:?}");
            Ok(())
        })?;
    }
    Ok(())
}

const HIDING: &str = r#"
name: edge
services:
  proxy:
    image: image
    volumes:
      - ${OVERLAYD_RUN_DIR}/discovery/edge_default:/discovery:ro
      - ./static.toml:/etc/traefik/traefik.toml:ro
  media: {image: image, network_mode: "service:proxy", labels: [traefik.enable=true]}
networks: {default: {x-overlayd: {discovery: true}}}
"#;

fn notices(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    fetch_compose(lab)?;
    let engine = Engine::start(host)?;
    engine.install_client()?;
    lab.form_cluster()?;
    write(host, "static.toml", "[providers.docker]\nconstraints = '!Label(`tier`,`private`)'")?;
    write(host, "compose.yaml", HIDING)?;
    for command in [&["up", "--dry-run"][..], &["apply"]] {
        host.overlayd(command)?.explains(1, &["the label tier", "discovery_labels: [tier]"])?;
    }
    let showing = HIDING.replace("discovery: true", "discovery: true, discovery_labels: [tier]");
    write(host, "compose.yaml", &showing)?;
    for command in [&["up", "--dry-run"][..], &["apply"]] {
        host.overlayd(command)?.explains(0, &["variables of media"])?;
    }
    // The network keeps the labels that a file omits.
    write(host, "compose.yaml", HIDING)?;
    let again = host.overlayd(&["apply"])?;
    ensure!(again.code == 0 && !again.stderr.contains("tier"), "{}", again.stderr);
    Ok(())
}

/// Forms a cluster with Docker, and applies the project `edge` with Traefik and `services`.
fn start<'a>(lab: &'a Lab, services: &str) -> Result<Vec<Engine<'a>>> {
    let engines = lab.hosts().iter().map(Engine::start).collect::<Result<Vec<_>>>()?;
    lab.form_cluster()?;
    fetch_compose(lab)?;
    // A scenario that does not start Traefik does not need it.
    let proxy = Traefik::compose_service(NETWORK).unwrap_or_else(|_| "{image: image}".into());
    let text = format!(
        "name: edge
x-site: &site {{image: image, stop_signal: SIGKILL, command: [httpd, -f, -h, /www], expose: [80]}}
networks: {{default: {{x-overlayd: {{discovery: true}}}}}}
services:
  proxy: {proxy}{services}"
    );
    write(lab.host(1), "compose.yaml", &text)?;
    lab.host(1).overlayd(&["apply"])?.ok()?;
    engines.iter().try_for_each(|engine| engine.has_network(NETWORK))?;
    has_running(lab.host(1), &lab.host(1).discovery_socket(NETWORK), &[])?;
    Ok(engines)
}

fn start_traefik(engine: &Engine<'_>) -> Result<Traefik> {
    run(engine, 2, &engine.host.home(), &["up", "-d", "proxy"])?;
    Traefik::in_container(engine, "edge-proxy-1")
}

const NETWORK: &str = "edge_default";
