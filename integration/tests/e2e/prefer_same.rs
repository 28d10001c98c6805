//! `prefer_same` keeps traffic on the nodes that share a label with the client's node.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use integration::{Lab, Sandbox, Scenario, ask, echo, eventually_equals};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("prefer_same::traffic_stays_in_its_site", 3, stays_in_its_site)]
}

const TIMEOUT: Duration = Duration::from_secs(20);
const FILE: &str = "\
name: shop
services:
  web: {networks: [net], ports: ['7000:7', '7000:7/udp'], x-overlayd: {prefer_same: zone}}
networks:
  net: {name: net}
";

/// The clients use host 1, which has no backend.
fn stays_in_its_site(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let h1 = lab.host(1);
    h1.apply(FILE)?;
    let mut backends = Vec::new();
    for host in &lab.hosts()[1..] {
        let (name, flags) = (host.name(), ["--service", "web"]);
        backends.push(host.run_with("net", name, &flags, &echo(name, &["7"]))?);
    }
    let client = h1.run("net", "client", &["sleep", "600"])?;
    let label = |node, zone| h1.overlayd(&["node", "update", "--label-add", zone, node])?.ok();
    let expect = |names: &[&str]| expect_backends(lab, &client, &backends, names);
    expect(&["h2", "h3"])?;

    for (node, zone) in [("h1", "zone=home"), ("h2", "zone=home"), ("h3", "zone=office")] {
        label(node, zone)?;
    }
    expect(&["h2"])?;
    label("h1", "zone=office")?;
    expect(&["h3"])?;
    h1.overlayd(&["node", "drain", "h3"])?.ok()?;
    expect(&["h2"])
}

/// Waits until the VIP, the published port and DNS all use exactly the backends of these hosts.
fn expect_backends(
    lab: &Lab,
    client: &Sandbox,
    backends: &[Sandbox],
    hosts: &[&str],
) -> Result<()> {
    let expected: BTreeSet<_> = hosts.iter().map(|name| name.to_string()).collect();
    let responders = |replies: String| -> BTreeSet<String> {
        replies.lines().filter_map(|line| line.split(' ').nth(2)).map(str::to_owned).collect()
    };
    eventually_equals("the VIP's backends", TIMEOUT, expected.clone(), || {
        client.exec(&ask(&[&["each", "7"][..], &["web"; 10]].concat())).map(responders)
    })?;
    let ingress = lab.host(1).address();
    eventually_equals("the published port's backends", TIMEOUT, expected.clone(), || {
        let words = [&["each", "7000"][..], &[ingress.as_str(); 10]].concat();
        lab.fabric().exec(&ask(&words)).map(responders)
    })?;
    eventually_equals("the records of tasks.web", TIMEOUT, expected, || {
        let addresses = client.resolve("tasks.web", 4)?;
        let all = lab.hosts()[1..].iter().zip(backends);
        let listed = all.filter(|(_, backend)| addresses.iter().any(|at| at == backend.v4()));
        Ok(listed.map(|(host, _)| host.name().to_owned()).collect::<BTreeSet<_>>())
    })
}
