//! DNS inside Compose containers: a service's own name, and links.

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually};

use crate::compose::{fetch, run};
use crate::docker::PATIENCE;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![Scenario::new("compose_dns::own_names_and_links", 1, own_names_and_links).needs(&needs)]
}

/// As soon as they start, `broker` binds a socket to its own name, and `a` and `b` connect to `db`, which is also a service.
/// curl resolves a name once, however often it retries.
const STACK: &str = r#"
x-base: &base {image: image, stop_grace_period: 0s}
x-server: &server [sh, -c, "busybox hostname >/www/index.html; exec httpd -f -h /www"]
x-client: &client [sh, -c, "curl -s --retry 20 --retry-delay 1 --retry-connrefused http://db/ || echo failed"]
services:
  broker:
    <<: *base
    command: [sh, -c, "httpd -h /www; curl -sS --interface 'host!broker' http://127.0.0.1/ 2>&1"]
  api:
    <<: *base
    command: *server
    deploy: {replicas: 2}
    healthcheck: {test: [CMD, curl, -sSf, "http://api/"], interval: 300ms, retries: 2, start_period: 30s}
  a: {<<: *base, command: *client, links: ["one:db"], depends_on: {api: {condition: service_healthy}}}
  b: {<<: *base, command: *client, links: ["two:db"], depends_on: {api: {condition: service_healthy}}}
  one: {<<: *base, command: *server, hostname: first}
  two: {<<: *base, command: *server, hostname: second}
  db: {<<: *base, command: *server, deploy: {replicas: 0}}
"#;

fn own_names_and_links(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    fetch(lab)?;
    let directory = host.home().join("shop");
    std::fs::create_dir_all(&directory)?;
    let file = directory.join("compose.yaml");
    std::fs::write(&file, STACK)?;
    let applied = host.overlayd(&["apply", "-f", &file.to_string_lossy()])?.ok()?;
    ensure!(applied.contains("link db"), "{applied}");
    let shown = host.overlayd(&["service", "inspect", "shop_a"])?.ok()?;
    ensure!(shown.contains("db -> one"), "{shown}");
    engine.has_network("shop_default")?;
    // This fails unless `api` passes a health check by its own name.
    run(&engine, 2, &directory, &["up", "-d"])?;

    let hello = format!("hello from {}", host.name());
    for (client, expected) in
        [("shop-broker-1", &*hello), ("shop-a-1", "first"), ("shop-b-1", "second")]
    {
        let page = eventually(&format!("{client} has made its request"), PATIENCE, || {
            let log = engine.docker(&["logs", client])?;
            (!log.is_empty()).then_some(log).context("no output yet")
        })?;
        ensure!(page == expected, "{client} got: {page}");
    }
    let one_off = r#"test "$(curl -sS http://db/)" = second"#;
    run(&engine, 2, &directory, &["run", "--rm", "--no-deps", "-T", "b", "sh", "-c", one_off])?;

    // The sibling still serves, so only a check of the container itself can fail.
    engine.docker(&["exec", "shop-api-1", "busybox", "rm", "/www/index.html"])?;
    eventually("only the broken replica is unhealthy", PATIENCE, || {
        let format = "{{.State.Health.Status}}";
        let health = engine.docker(&["inspect", "-f", format, "shop-api-1", "shop-api-2"])?;
        ensure!(health == "unhealthy\nhealthy", "{health}");
        Ok(())
    })?;
    eventually("tasks.api reaches the sibling", PATIENCE, || {
        engine.docker(&["exec", "shop-api-1", "curl", "-sSf", "http://tasks.api/"])
    })?;
    Ok(())
}
