//! Compose replicas, which have the same names on every host.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use integration::{
    Engine, Feature, Host, Lab, Scenario, eventually, eventually_contains, fetch_compose,
};

use crate::compose::run;
use crate::docker::TIMEOUT;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![Scenario::new("replicas::are_served_counted_and_addressed", 2, replicas).needs(&needs)]
}

/// The volume pins `web` to the host that starts it first.
const STACK: &str = "
name: shop
services:
  web:
    image: image
    command: [sh, -c, 'busybox hostname >/www/index.html; exec httpd -f -h /www']
    stop_grace_period: 0s
    networks: [front, back]
    ports: ['8111-8112:80']
    volumes: ['uploads:/data']
  job: {image: image, networks: [front, back]}
networks: {front: {}, back: {}}
volumes: {uploads: {}}
";

fn overlayd(host: &Host, line: &str) -> Result<String> {
    host.overlayd(&line.split(' ').collect::<Vec<_>>())?.ok()
}

fn replicas(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let (one, two) = (Engine::start(h1)?, Engine::start(h2)?);
    lab.form_cluster()?;
    fetch_compose(lab)?;
    let waiting = h2.spawn(&["wait", "--service", "web", "--backends", "2", "--timeout", "1h"])?;
    h1.apply(STACK)?;
    let up = |engine: &Engine<'_>, scale| {
        let directory = engine.host.home().join("shop");
        std::fs::create_dir_all(&directory)?;
        std::fs::write(directory.join("compose.yaml"), STACK)?;
        engine.has_network("shop_front")?;
        engine.has_network("shop_back")?;
        run(engine, 2, &directory, &["up", "-d", "--scale", scale, "web"])
    };
    up(&one, "web=2")?;
    waiting.wait(TIMEOUT)?.ok()?;
    let port = h1.json(&["service", "inspect", "web"])?["ports"][0]["published"].clone();
    let (url, mut pages) = (format!("http://{}:{port}/", h1.address()), BTreeSet::new());
    eventually("both containers with the volume respond", TIMEOUT, || {
        pages.insert(h2.exec(&["curl", "-sSf", "-m", "5", &url])?);
        ensure!(pages.len() == 2, "{pages:?}");
        Ok(())
    })?;

    up(&two, "web=1")?;
    eventually("all replicas are up", TIMEOUT, || {
        let all = h1.list(&["endpoint", "ls"])?;
        let up = all
            .iter()
            .filter(|backend| backend["service"] == "shop_web" && backend["state"] == "up");
        ensure!(up.count() == 6, "{all:?}");
        Ok(())
    })?;
    let output = overlayd(h1, "events --since 1h")? + &h1.agent_log()? + &h2.agent_log()?;
    ensure!(!output.contains("conflicted") && !output.contains("claimed the name"), "{output}");

    let id = two.docker(&["inspect", "-f", "{{.Id}}", "shop-web-1"])?;
    for (host, name) in [(h2, "shop-web-1"), (h1, "h2/shop-web-1"), (h1, id.as_str())] {
        ensure!(host.json(&["endpoint", "inspect", name])?["node"] == "h2", "{name}");
        overlayd(h2, &format!("exec {name} -- true"))?;
        overlayd(h1, &format!("policy test {name} {name}:80 --network shop_back"))?;
        overlayd(host, &format!("service drain web {name}"))?;
        are_drained(lab, 2)?;
        overlayd(host, &format!("service drain web {name} --undo"))?;
        are_drained(lab, 0)?;
    }
    h2.overlayd(&["network", "disconnect", "h2", "shop-web-1"])?.explains(1, &["no endpoint"])?;
    overlayd(h2, "exec shop-web-1 -- curl -sSf --retry 9 --retry-all-errors shop-web-2")?;
    for name in ["h2/shop-web-1", id.as_str()] {
        eventually_contains("the replica's flow is found", TIMEOUT, "shop_web", || {
            overlayd(h1, &format!("flows --from {name}"))
        })?;
    }
    unnamed_backend_counts_once(h1)
}

/// Waits until every host lists this many drained backends, all of them on host 2.
fn are_drained(lab: &Lab, count: usize) -> Result<()> {
    eventually(&format!("{count} backends are drained"), TIMEOUT, || {
        for host in lab.hosts() {
            let mut found = host.list(&["service", "ps", "web"])?;
            found.retain(|backend| backend["reason"] == "it is drained");
            ensure!(
                found.len() == count && found.iter().all(|backend| backend["node"] == "h2"),
                "{found:?}"
            );
        }
        Ok(())
    })
}

fn unnamed_backend_counts_once(host: &Host) -> Result<()> {
    let line = "run --network shop_front --network shop_back --service job -- sleep 900";
    let _job = host.spawn(&line.split(' ').collect::<Vec<_>>())?;
    eventually("the process is on both networks", TIMEOUT, || {
        let found = host.list(&["service", "ps", "job"])?;
        ensure!(
            found.len() == 2 && found.iter().all(|backend| backend["ready"] == true),
            "{found:?}"
        );
        Ok(())
    })?;
    let wait = ["wait", "--service", "job", "--backends", "2", "--timeout", "1s"];
    eventually("the agent responds within the timeout", TIMEOUT, || {
        host.overlayd(&wait)?.explains(1, &["has 1 eligible backend and needs 2"])
    })
}
