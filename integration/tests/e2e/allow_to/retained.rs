//! Containers keep their restrictions when their service is removed or moved.

use std::net::{TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use integration::{Engine, Host, Lab, Sandbox, echo, eventually};

use super::site::{Connections, SOON, Site, idle, namespace, reaches};
use crate::services::write;

const STACK: &str = r#"
name: shop
services:
  web:
    networks: [NETWORK]
    ports: ["8080:80"]
    x-overlayd: {allow_to: ["api.test:80", "198.19.0.1"], allow_from: [friend]}
networks: {app: {external: true}, next: {external: true}}
"#;

fn start(lab: &Lab) -> Result<Site<'_>> {
    let site = Site::start(lab, "")?;
    site.overlayd("network create app")?;
    site.overlayd("network create next")?;
    apply(&site, "app").map(|_| site)
}

fn apply(site: &Site, network: &str) -> Result<String> {
    write(site.lab.host(1), "compose.yaml", &STACK.replace("NETWORK", network))?;
    site.overlayd("apply")
}

/// The ID of the retained restrictions that the first host lists.
fn retained(site: &Site) -> Result<Option<String>> {
    let rows = site.lab.host(1).list(&["policy", "ls"])?;
    let row = rows.iter().find(|row| row["retained_from"] == "shop_web");
    Ok(row.and_then(|row| row["id"].as_str()).map(String::from))
}

/// Waits until a manager has removed the record `id`, and checks that a new container is free of it.
fn is_forgotten(site: &Site, id: &str) -> Result<()> {
    eventually("the record is removed", SOON * 2, || {
        let logs = site.lab.hosts().iter().map(Host::agent_log).collect::<Result<String>>()?;
        ensure!(logs.lines().any(|line| line.contains("removed retained") && line.contains(id)));
        Ok(())
    })?;
    site.settle()?;
    let fresh = idle(site.lab.host(1), "app", "fresh", &["--service", "shop_web"])?;
    reaches(&fresh, "other.test").map(drop)
}

pub(super) fn removal_and_move(lab: &Lab) -> Result<()> {
    let (site, h2) = (start(lab)?, lab.host(2));
    let [friend, other] = ["friend", "other"].map(|name| idle(lab.host(1), "app", name, &[]));
    let (friend, other) = (friend?, other?);
    site.settle()?;
    let start_web =
        || h2.run_with("app", "web1", &["--service", "shop_web"], &echo("web", &["81"]));
    let connect = |client: &Sandbox, web: &Sandbox| {
        let server = format!("{}:81", web.v4()).parse()?;
        namespace(client).within(|| Ok(TcpStream::connect_timeout(&server, SOON / 4)?))
    };
    let is_restricted = |web: &Sandbox| {
        site.settle()?;
        reaches(web, "api.test")?;
        site.denies(web, &["198.19.0.2:80"])?;
        eventually("an allowed client connects", SOON, || connect(&friend, web))?;
        ensure!(connect(&other, web).is_err(), "allow_from is lifted");
        Ok(())
    };
    let web = start_web()?;
    is_restricted(&web)?;
    let open = Connections::open(&web, &["198.19.0.1:80"])?;

    apply(&site, "next")?;
    is_restricted(&web)?;
    apply(&site, "app")?;
    ensure!(retained(&site)?.is_none(), "the service has not taken over");

    let removal = lab.host(1).overlayd(&["service", "rm", "shop_web"])?;
    removal.explains(0, &["keep `allow_from`, `allow_to` until they stop"])?;
    let id = retained(&site)?.context("the restrictions are not listed")?;
    h2.kill_agent()?;
    h2.start_agent(&[])?;
    is_restricted(&web)?;
    open.survive("a move, a removal and a restart")?;
    let status = h2.local_status()?["notices"].to_string();
    ensure!(status.contains("service shop_web has left allow_from, allow_to"), "{status}");
    eventually("the port is free", SOON, || {
        h2.namespace().within(|| Ok(TcpListener::bind("0.0.0.0:8080")?))
    })?;
    site.overlayd(&format!("policy rm {id}"))?;
    reaches(&web, "other.test")?;
    eventually("allow_from is lifted", SOON, || connect(&other, &web))?;
    drop(web);

    // The manager removes the service without knowing of the container.
    apply(&site, "app")?;
    site.settle()?;
    lab.cut(&[1], &[2])?;
    let web = start_web()?;
    site.overlayd("service rm shop_web")?;
    eventually("the manager has lost the host", SOON, || {
        let nodes = lab.host(1).list(&["node", "ls"])?;
        ensure!(nodes.iter().any(|node| node["state"] == "down"), "{nodes:?}");
        Ok(())
    })?;
    lab.heal()?;
    lab.all_alive()?;
    let id = eventually("the list is shown", SOON, || retained(&site)?.context("not listed"))?;
    is_restricted(&web)?;
    drop(web);
    is_forgotten(&site, &id)
}

/// Docker's delay between restarts doubles, so the container is soon gone for many seconds.
pub(super) fn crash_loop(lab: &Lab) -> Result<()> {
    let engine = Engine::start(lab.host(1))?;
    let site = start(lab)?;
    engine.has_network("app")?;
    let script =
        "curl -so /dev/null -m 50 198.19.0.2; echo $?; test -e /crash || sleep 3600; exit 1";
    let flags =
        "run -d --name web --restart always --network app -l overlayd.service=shop_web image sh -c";
    engine.docker(&flags.split(' ').chain([script]).collect::<Vec<_>>())?;
    let attempts = |count| {
        eventually(&format!("the container has run {count} times"), SOON * 3, || {
            let log = engine.docker(&["logs", "web"])?;
            ensure!(log.lines().count() >= count, "{log}");
            Ok(log)
        })
    };
    attempts(1)?;
    site.overlayd("service rm shop_web")?;
    let id = retained(&site)?.context("the restrictions are not listed")?;
    engine.docker(&["exec", "web", "sh", "-c", ": >/crash; busybox killall sleep"])?;
    let log = attempts(8)?;
    ensure!(log.lines().all(|code| code == "7"), "curl was not always refused: {log}");
    engine.docker(&["stop", "web"])?;
    is_forgotten(&site, &id)
}
