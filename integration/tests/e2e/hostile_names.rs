//! A compromised worker (host 3) tries to hijack other endpoints' DNS names and traffic.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Lab, Scenario, eventually, eventually_equals};
use serde_json::Value;

use crate::names::SERVER;
use crate::services::write;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("hostile_names::a_worker_takes_no_name", 3, no_name),
        Scenario::new("hostile_names::managers_set_what_workers_may", 3, a_setting),
    ]
}

/// A manager's stack: only host 1 serves `web`, which has the alias `shop`.
const OWN: &str = "\
name: own
services:
  web:
    networks: {app: {aliases: [shop]}}
    x-overlayd: {nodes: [h1]}
networks:
  app: {external: true}
";

const OPEN: &str = "\
name: own2
services:
  open: {networks: [app]}
networks:
  app: {external: true}
";

/// The attacker's stack, which claims the name `db`.
const THEFT: &str = "\
name: theft
services:
  db:
    networks: [app]
    x-overlayd: {select: {name: thief}}
networks:
  app: {external: true}
";

fn no_name(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h3) = (lab.host(1), lab.host(3));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    lab.host(2).expect_network("app")?;
    h3.expect_network("app")?;
    h1.apply(OWN)?;
    let db = h1.run("app", "db", SERVER)?;
    let _web = h1.run_with("app", "w1", &["--service", "web"], SERVER)?;
    let client = lab.host(2).run("app", "client", &["sleep", "600"])?;

    let theft = write(h3, "theft.yaml", THEFT)?;
    h3.overlayd(&["apply", "-f", &theft])?
        .explains(1, &["workers may not apply services", "on h1 or h2", "overlayd apply"])?;
    let run = |flags: &[&str]| {
        h3.overlayd(&[&["run", "--network", "app"], flags, &["--", "true"]].concat())
    };
    eventually("host 3 knows db", TIMEOUT, || {
        run(&["--name", "db"])?.explains(125, &["already has an endpoint db on h1"])
    })?;
    for flag in ["--alias", "--name"] {
        run(&[flag, "github.com"])?.explains(125, &["contain a dot, such as github.com", "h1"])?;
    }
    let flags = ["--service", "web", "--alias", "db", "--alias", "shop", "--alias", "web"];
    let thief = h3.run_with("app", "thief", &flags, SERVER)?;
    eventually("the client hears of the thief", TIMEOUT, || client.ping("thief"))?;
    for name in ["db", "web", "shop"] {
        let page = || client.curl(&format!("http://{name}/"));
        eventually(&format!("{name} answers"), TIMEOUT, page)?;
        for _ in 0..10 {
            let page = page()?;
            ensure!(page == "hello from h1\n", "{name} is {page}");
        }
    }
    ensure!(client.resolve("db", 4)? == [db.v4()], "db is somebody else");
    ensure!(thief.resolve("db", 4)? == [db.v4()], "db is somebody else on host 3");

    // A service that names no nodes is open to all members, unless managers say otherwise.
    h1.apply(OPEN)?;
    let _open = h1.run_with("app", "o1", &["--service", "open"], SERVER)?;
    let _taker = h3.run_with("app", "taker", &["--service", "open"], SERVER)?;
    let serving = || Ok::<_, anyhow::Error>(h1.list(&["service", "ps", "own2_open"])?.len());
    eventually("both serve it", TIMEOUT, || {
        ensure!(serving()? == 2);
        client.curl("http://open/")
    })?;
    h1.overlayd(&["cluster", "set", "workers-may=networks"])?.ok()?;
    eventually("the worker serves it no more", TIMEOUT, || {
        let pages: Vec<_> = (0..10).map(|_| client.curl("http://open/")).collect::<Result<_>>()?;
        ensure!(pages.iter().all(|page| page == "hello from h1\n"), "{pages:?}");
        Ok(())
    })?;

    // A worker that may create services still cannot take a name that is in use.
    h1.overlayd(&["cluster", "set", "workers-may=services"])?.ok()?;
    eventually("host 3 may", TIMEOUT, || {
        h3.overlayd(&["apply", "-f", &theft])?
            .explains(1, &["the name db is already used by endpoint db on h1"])
    })?;
    h3.apply(&THEFT.replace("  db:", "  mine:"))?;
    eventually_equals("his own service is his", TIMEOUT, "hello from h3\n", || {
        client.curl("http://mine/")
    })
}

fn a_setting(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    ensure!(h3.json(&["status"])?["workers_may"] == "networks=32,serve", "not the default");
    h3.overlayd(&["cluster", "set", "workers-may=services"])?.explains(1, &["worker", "h1"])?;
    h2.overlayd(&["cluster", "set", "workers-may=networks=1"])?.ok()?;
    for host in [h1, h3] {
        eventually_equals(&format!("{} shows it", host.name()), TIMEOUT, "networks=1", || {
            Ok(host.json(&["status"])?["workers_may"].take())
        })?;
    }
    h3.overlayd(&["network", "create", "a"])?.ok()?;
    let more = ["quota for workers: 1", "on h1 or h2: overlayd network create b"];
    h3.overlayd(&["network", "create", "b"])?.explains(1, &more)?;
    let two = write(h3, "theft.yaml", "name: x\nnetworks: {b: {}}\nservices: {}\n")?;
    h3.overlayd(&["apply", "-f", &two])?.explains(1, &["quota for workers: 1"])?;
    h3.overlayd(&["network", "rm", "a"])?.ok()?;
    h3.overlayd(&["network", "create", "b"])?.ok()?;
    // Managers have no network quota.
    h1.overlayd(&["network", "create", "c"])?.ok()?;
    h1.overlayd(&["network", "create", "d"])?.ok()?;
    h1.expect_network("b")?;
    let names: Vec<Value> =
        h1.list(&["network", "ls"])?.iter().map(|network| network["name"].clone()).collect();
    ensure!(names == ["b", "c", "d"], "{names:?}");
    Ok(())
}

const TIMEOUT: Duration = Duration::from_secs(15);
