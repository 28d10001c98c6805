//! The real Traefik routes to the Docker containers of three hosts. Host 3 is a worker.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use integration::{
    Engine, Feature, HttpClient, HttpLoad, Lab, Scenario, Traefik, eventually, fetch_compose,
};

use crate::compose::run;
use crate::discovery::has_running;
use crate::docker::TIMEOUT;
use crate::services::write;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker, Feature::Traefik]].concat();
    vec![
        Scenario::new("discovery_traefik::one_proxy_serves_the_sites_of_all_hosts", 3, one_proxy)
            .full_tier()
            .needs(&needs),
        Scenario::new("discovery_traefik::three_proxies_survive_crashes_and_updates", 3, faults)
            .needs(&needs)
            .full_tier(),
    ]
}

/// Only `blog` has a port label. Each page names its site and its host.
const STACK: &str = r#"
name: shop
x-site: &site
  image: image
  stop_signal: SIGKILL
  command: [sh, -c, 'read page </www/index.html; echo $$SITE: $$page >/tmp/index.html; exec httpd -f -p 81 -h /tmp']
services:
  proxy: PROXY
  web:
    <<: *site
    environment: [SITE=web]
    expose: [81]
    labels: ["traefik.http.routers.web.rule=Host(`web.example`)"]
  blog:
    <<: *site
    environment: [SITE=blog]
    labels:
      - traefik.http.routers.blog.rule=Host(`blog.example`)
      - traefik.http.services.blog.loadbalancer.server.port=81
  wiki:
    <<: *site
    environment: [SITE=wiki]
    expose: [81]
    deploy: {labels: ["traefik.http.routers.wiki.rule=Host(`wiki.example`)"]}
networks:
  default:
    x-overlayd: {discovery: true}
"#;

fn one_proxy(lab: &Lab) -> Result<()> {
    let engines = start_engines(lab)?;
    up(&engines[0], &["web"])?;
    up(&engines[1], &["web", "blog"])?;
    up(&engines[2], &["wiki"])?;
    let proxy = start_proxy(&engines[0], &["shop-blog-1", WEB, WEB, "shop-wiki-1"])?;
    for (site, host) in [("web", "h1"), ("web", "h2"), ("blog", "h2"), ("wiki", "h3")] {
        serves(lab, &format!("{site}.example"), &format!("{site}: hello from {host}"))?;
    }

    let load = HttpLoad::start(lab.fabric(), &addresses(lab)?[..1], "web.example");
    load.has_lost_nothing()?;
    lab.host(1).kill_agent()?;
    load.has_lost_nothing()?;
    lab.host(1).start_agent(&[])?;

    lab.host(2).overlayd(&["service", "drain", "shop_web", WEB])?.ok()?;
    proxy.has_servers("web", 1)?;
    load.has_lost_nothing()?;
    engines[1].docker(&["stop", WEB])?;
    load.has_lost_nothing().map(drop)
}

fn faults(lab: &Lab) -> Result<()> {
    let engines = start_engines(lab)?;
    engines.iter().try_for_each(|engine| up(engine, &["web"]))?;
    let (mut proxies, mut running) = (Vec::new(), vec![WEB; 3]);
    for engine in &engines {
        proxies.push(start_proxy(engine, &running)?);
        running.insert(0, PROXY);
    }
    let have_servers = |proxies: &[Traefik], count| {
        proxies.iter().try_for_each(|proxy| proxy.has_servers("web", count))
    };
    have_servers(&proxies, 3)?;
    for host in lab.hosts() {
        serves(lab, "web.example", &format!("web: hello from {}", host.name()))?;
    }

    let addresses = addresses(lab)?;
    let load = HttpLoad::start(lab.fabric(), &addresses, "web.example");
    for host in lab.hosts() {
        host.kill_agent()?;
        load.has_lost_nothing()?;
        host.start_agent(&[])?;
        load.has_lost_nothing()?;
        host.kill_keeper()?;
        has_running(host, &host.discovery_socket(NETWORK), &running)?;
    }

    // One container is replaced with a new rule, while the two others keep the old label.
    let rule = "Host(`web.example`)";
    apply(lab, &STACK.replace(rule, &format!("{rule} || Host(`new.example`)")))?;
    lab.host(2).overlayd(&["service", "drain", "shop_web", WEB])?.ok()?;
    have_servers(&proxies, 2)?;
    load.has_lost_nothing()?;
    up(&engines[1], &["web"])?;
    have_servers(&proxies, 3)?;
    serves(lab, "new.example", "web: hello from h1")?;
    load.has_lost_nothing()?;
    drop(load);

    lab.cut(&[3], &[1, 2])?;
    have_servers(&proxies[..2], 2)?;
    let pages = eventually("the errors end", TIMEOUT, || {
        HttpLoad::start(lab.fabric(), &addresses[..2], "web.example").has_lost_nothing()
    })?;
    ensure!(pages.iter().eq(["web: hello from h1", "web: hello from h2"]), "{pages:?}");
    lab.heal()?;
    have_servers(&proxies, 3)
}

/// Forms a cluster with Docker on every host, and applies the stack.
fn start_engines(lab: &Lab) -> Result<Vec<Engine<'_>>> {
    let engines = lab.hosts().iter().map(Engine::start).collect::<Result<Vec<_>>>()?;
    lab.form_cluster()?;
    fetch_compose(lab)?;
    apply(lab, STACK)?;
    engines.iter().try_for_each(|engine| engine.has_network(NETWORK))?;
    Ok(engines)
}

fn apply(lab: &Lab, stack: &str) -> Result<()> {
    let text = stack.replace("PROXY", &Traefik::compose_service(NETWORK)?);
    lab.hosts().iter().try_for_each(|host| write(host, "compose.yaml", &text).map(drop))?;
    lab.host(1).overlayd(&["apply", "-f", "compose.yaml"])?.ok()?;
    lab.converged()
}

fn up(engine: &Engine<'_>, services: &[&str]) -> Result<()> {
    run(engine, 2, &engine.host.home(), &[&["up", "-d"], services].concat())
}

/// Starts Traefik once its socket shows the containers `running`.
fn start_proxy(engine: &Engine<'_>, running: &[&str]) -> Result<Traefik> {
    has_running(engine.host, &engine.host.discovery_socket(NETWORK), running)?;
    up(engine, &["proxy"])?;
    Traefik::in_container(engine, PROXY)
}

/// Waits until a site has served `page` through every host.
pub(crate) fn serves(lab: &Lab, site: &str, page: &str) -> Result<()> {
    addresses(lab)?.into_iter().try_for_each(|address| serves_at(lab, address, site, page))
}

/// As [`serves`], for one address.
pub(crate) fn serves_at(lab: &Lab, address: SocketAddr, site: &str, page: &str) -> Result<()> {
    eventually(&format!("{address} serves {page:?} for {site}"), TIMEOUT, || {
        let got = HttpClient::connect(lab.fabric(), address, TIMEOUT)?.get(site, "/")?;
        ensure!(got.trim() == page, "{got}");
        Ok(())
    })
}

/// The published port 80 of every host.
pub(crate) fn addresses(lab: &Lab) -> Result<Vec<SocketAddr>> {
    lab.hosts().iter().map(|host| Ok(SocketAddr::new(host.address().parse()?, 80))).collect()
}

const NETWORK: &str = "shop_default";
const PROXY: &str = "shop-proxy-1";
const WEB: &str = "shop-web-1";
