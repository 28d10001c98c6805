//! Managers that become workers.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, eventually};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("demoted::its_endpoints_and_networks_keep_working", 3, goes_on).full_tier(),
        Scenario::new("demoted::one_that_is_cut_off_learns_it_when_it_is_back", 3, learns_it)
            .full_tier(),
    ]
}

fn goes_on(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h2.overlayd(&["network", "create", "app"])?.ok()?;
    let mut boxes = crate::traffic::attach_to_each(lab, "app")?;
    h1.overlayd(&["cluster", "set", "workers-may=nothing"])?.ok()?;
    lab.converged()?;

    h3.overlayd(&["node", "demote", "h2"])?.explains(1, &["a worker may not", "h1, h2"])?;
    h1.overlayd(&["node", "demote", "h3"])?.explains(1, &["h3 is already a worker"])?;
    h1.overlayd(&["node", "demote", "h1"])?.explains(1, &["itself", "another manager: h2"])?;
    let demoted = h1.overlayd(&["node", "demote", "h2"])?.ok()?;
    ensure!(demoted == "h2 is a worker now.\n", "{demoted}");
    h1.overlayd(&["node", "demote", "h1"])?.explains(1, &["only manager", "promote another"])?;
    h1.overlayd(&["node", "promote", "h2"])?.explains(1, &["demoted", "overlayd node leave"])?;

    let stands = || {
        for host in lab.hosts() {
            eventually(&format!("{} has it so", host.name()), SOON, || is(host, "h2", "worker"))?;
            host.overlayd(&["network", "inspect", "app"])?.ok()?;
        }
        h2.overlayd(&["network", "create", "more"])?.explains(1, &["workers may not"])?;
        eventually("what it runs is reached", SOON, || boxes[0].curl("http://s2/")).map(drop)
    };
    stands()?;
    for host in [h2, h1] {
        host.stop_agent()?;
        host.start_agent(&[])?;
    }
    lab.all_alive()?;
    stands()?;

    // Follow the hint in the promotion error: leave, and rejoin as a manager.
    drop(boxes.remove(1));
    eventually("its endpoint is gone", SOON, || h2.overlayd(&["node", "leave"])?.ok())?;
    let token = h1.overlayd(&["token", "create", "-q", "--role", "manager"])?.ok()?;
    h2.overlayd(&["join", &h1.address(), "--token", token.trim()])?.ok()?;
    is(h2, "h2", "manager")
}

fn learns_it(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(2)?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h2.overlayd(&["network", "create", "before"])?.ok()?;
    lab.converged()?;
    h3.start_agent(&[])?;
    lab.cut(&[1], &[2, 3])?;
    h1.overlayd(&["node", "demote", "h2"])?.ok()?;
    h3.join(h2)?;
    h2.overlayd(&["network", "create", "meanwhile"])?.ok()?;
    lab.heal()?;

    for host in [h1, h2] {
        eventually(&format!("{} has it so", host.name()), SOON, || {
            is(host, "h2", "worker")?;
            let networks = host.list(&["network", "ls"])?;
            ensure!(networks.len() == 1 && networks[0]["name"] == "before", "{networks:?}");
            host.overlayd(&["status"])?.prints(&["by h2 was rejected: written by a demoted"])
        })?;
    }
    eventually("whom it let in is told why it is out", SOON, || {
        let status = h3.json(&["status"])?;
        ensure!(status["phase"] == "removed", "{status}");
        let why = "by h1, which demoted h2 before h2 admitted this node";
        ensure!(status["problems"].to_string().contains(why), "{status}");
        Ok(())
    })
}

/// Checks that `host` lists the node `name` with this role.
fn is(host: &Host, name: &str, role: &str) -> Result<()> {
    let nodes = host.list(&["node", "ls"])?;
    let node = nodes.iter().find(|node| node["name"] == name).context("it is not listed")?;
    ensure!(node["role"] == role, "{node}");
    Ok(())
}

const SOON: Duration = Duration::from_secs(30);
