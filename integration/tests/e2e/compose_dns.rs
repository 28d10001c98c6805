//! DNS inside Compose containers: a service's own name, and links.

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually, fetch_compose};

use crate::compose::run;
use crate::docker::TIMEOUT;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("compose_dns::own_names_and_links", 1, own_names_and_links)
            .full_tier()
            .needs(&needs),
    ]
}

/// As soon as they start, `broker` binds a socket to its own name, and `job` connects to `db`. Each
/// has a link named `db` with a different target, and a service has that name too. curl resolves a
/// name only once, even if it retries.
const STACK: &str = r#"
x-base: &base {image: image, stop_grace_period: 0s}
x-server: &server [sh, -c, "busybox hostname >/www/index.html; exec httpd -f -h /www"]
services:
  broker:
    <<: *base
    command:
      - sh
      - -c
      - httpd -h /www; echo $$(curl -sS --interface 'host!broker' http://127.0.0.1/ 2>&1; curl -s --retry 20 --retry-connrefused http://db/)
    links: ["one:db"]
    depends_on: {api: {condition: service_healthy}}
  job: {<<: *base, links: ["api:db"]}
  api:
    <<: *base
    command: *server
    hostname: second
    deploy: {replicas: 2}
    healthcheck: {test: [CMD, curl, -sSf, "http://api/"], interval: 300ms, retries: 2, start_period: 30s}
  one: {<<: *base, command: *server, hostname: first}
  db: *base
"#;

fn own_names_and_links(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    fetch_compose(lab)?;
    let directory = host.home().join("shop");
    std::fs::create_dir_all(&directory)?;
    let file = directory.join("compose.yaml");
    std::fs::write(&file, STACK)?;
    host.overlayd(&["apply", "-f", &file.to_string_lossy()])?.prints(&["link db"])?;
    host.overlayd(&["service", "inspect", "shop_broker"])?.prints(&["db -> one"])?;
    engine.has_network("shop_default")?;
    // This fails unless `api` passes a health check by its own name.
    run(&engine, 2, &directory, &["up", "-d", "broker"])?;

    let pages = eventually("broker has made its requests", TIMEOUT, || {
        let log = engine.docker(&["logs", "shop-broker-1"])?;
        (!log.is_empty()).then_some(log).context("no output yet")
    })?;
    ensure!(pages == format!("hello from {} first", host.name()), "broker got: {pages}");
    let one_off = r#"test "$(curl -sS http://db/)" = second"#;
    run(&engine, 2, &directory, &["run", "--rm", "--no-deps", "-T", "job", "sh", "-c", one_off])?;

    // The sibling still serves, so only a check of the container itself can fail.
    engine.docker(&["exec", "shop-api-1", "busybox", "rm", "/www/index.html"])?;
    eventually("only the broken replica is unhealthy", TIMEOUT, || {
        let format = "{{.State.Health.Status}}";
        let health = engine.docker(&["inspect", "-f", format, "shop-api-1", "shop-api-2"])?;
        ensure!(health == "unhealthy\nhealthy", "{health}");
        Ok(())
    })?;
    eventually("tasks.api reaches the sibling", TIMEOUT, || {
        engine.docker(&["exec", "shop-api-1", "curl", "-sSf", "http://tasks.api/"])
    })?;
    Ok(())
}
