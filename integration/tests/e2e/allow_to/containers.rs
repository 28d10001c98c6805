//! Docker reveals a container's labels only after its start, and has a resolver of its own.

use std::fs;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Lab, eventually, fetch_compose};

use super::site::{SOON, Site};
use crate::compose::run;

/// Each container sends its packets and queries as soon as it starts, and prints curl's exit codes.
const STACK: &str = r#"
x-base: &base
  image: image
  dns: [192.0.2.254]
  command:
    - sh
    - -c
    - for url in $$URLS; do (curl -so /dev/null -m 50 $$url; echo $$url=$$?) & done | busybox sort
services:
  worker:
    <<: *base
    environment: {URLS: 198.19.0.1 198.19.9.9 a.secret.test api.test}
    x-overlayd: {allow_to: ["api.test:80", "198.19.0.1:80"]}
  free:
    <<: *base
    environment: {URLS: 198.19.0.2 other.test}
"#;

pub(super) fn first_packet(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    let site = Site::start(lab, "")?;
    fetch_compose(lab)?;
    let directory = host.home().join("shop");
    fs::create_dir(&directory)?;
    fs::write(directory.join("compose.yaml"), STACK)?;
    site.overlayd("apply -f shop/compose.yaml")?;
    engine.has_network("shop_default")?;
    let prints = |container: &str, expected: &str| {
        engine.docker(&["wait", container])?;
        let log = engine.docker(&["logs", container])?.replace('\n', " ");
        ensure!(log == expected, "{container}: {log}");
        Ok(())
    };
    // curl exits with 6 if a name does not resolve, and with 7 if it is refused.
    let restricted = "198.19.0.1=0 198.19.9.9=7 a.secret.test=6 api.test=0";
    run(&engine, 2, &directory, &["up", "-d"])?;
    prints("shop-worker-1", restricted)?;
    prints("shop-free-1", "198.19.0.2=0 other.test=0")?;
    engine.docker(&["start", "shop-worker-1"])?;
    prints("shop-worker-1", &format!("{restricted} {restricted}"))?;
    run(&engine, 2, &directory, &["run", "-d", "-T", "--name", "once", "worker"])?;
    prints("once", restricted)?;

    let contacted = site.internet.take_contacted()?;
    let has = |address: &str| contacted.iter().any(|contact| contact.to_string() == address);
    ensure!(has("198.19.0.1") && !has("198.19.9.9"), "{contacted:?}");
    site.no_query_leaked()?;
    site.settle()
}

pub(super) fn connect(lab: &Lab) -> Result<()> {
    let engine = Engine::start(lab.host(1))?;
    let site = Site::start(lab, "")?;
    for network in ["app", "aaa"] {
        site.overlayd(&format!("network create {network}"))?;
        engine.has_network(network)?;
    }
    let docker = |line: &str| engine.docker(&line.split(' ').collect::<Vec<_>>());
    docker(&format!("run -d --name job --network app --dns {} image sleep 3600", lab.router()))?;
    let job = engine.namespace("job")?;
    let fetch = |url: &str| docker(&format!("exec job curl -sSf -m 3 {url}"));
    let ask_docker = |name: &str| -> Result<[bool; 2]> {
        let ask = |protocol, transport| -> Result<bool> {
            let sockets = job.exec(&["ss", "-Hlnp", protocol])?;
            let line = sockets.lines().find(|line| line.contains("dockerd"));
            let port = line.and_then(|line| line.split("127.0.0.11:").nth(1)?.split(' ').next());
            let port = port.with_context(|| format!("Docker has no resolver: {sockets}"))?;
            let dig = ["dig", "+tries=1", "+time=1", transport, "-p", port, "@127.0.0.11", name];
            Ok(job.exec(&dig).is_ok())
        };
        Ok([ask("--udp", "+notcp")?, ask("--tcp", "+tcp")?])
    };
    let is_restricted = |expected: bool| {
        eventually(&format!("the container is restricted: {expected}"), SOON, || {
            fetch("api.test")?;
            ensure!(fetch("198.19.0.2").is_err() == expected, "not for addresses");
            ensure!(ask_docker("job")? == [!expected; 2], "not for Docker's resolver");
            Ok(())
        })
    };
    is_restricted(false)?;
    // The upstream is listed, so only the block stops the queries that Docker's resolver forwards.
    let with_upstream = site.allow("job", &format!("api.test:80 {}", lab.router()))?;
    is_restricted(true)?;
    ask_docker("a.secret.test")?;

    // The container keeps trying while it gets a second network, which has no list.
    let script = "until test -e /stop; do curl -m 0.2 198.19.9.9 b.secret.test; \
                  curl -m 0.2 --interface eth1 198.19.9.9; done";
    engine.docker(&["exec", "-d", "job", "sh", "-c", script])?;
    docker("network connect aaa job")?;
    is_restricted(true)?;
    eventually("the second network works", SOON, || fetch("-4 --interface eth1 api.test"))?;
    docker("exec job busybox touch /stop")?;
    site.settle()?;
    let contacted = site.internet.take_contacted()?;
    ensure!(!contacted.contains(&"198.19.9.9".parse()?), "{contacted:?}");
    site.no_query_leaked()?;

    // `NET_ADMIN` can lift the block. An unlisted `--dns` server still gets no query.
    site.allow("job", "api.test:80")?;
    site.overlayd(&format!("policy rm {with_upstream}"))?;
    site.settle()?;
    lab.host(1).with_agent_paused(|| {
        job.exec(&["nft", "delete table inet overlayd"])?;
        eventually("Docker's resolver responds", SOON, || {
            ensure!(ask_docker("job")? == [true; 2], "it is still blocked");
            Ok(())
        })?;
        ask_docker("c.secret.test")
    })?;
    site.settle()?;
    site.no_query_leaked()?;

    docker("network disconnect app job")?;
    is_restricted(false)
}
