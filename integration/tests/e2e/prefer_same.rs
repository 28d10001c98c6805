//! `prefer_same` keeps traffic on the nodes that share a label with the client's node.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Lab, Namespace, Sandbox, Scenario, ask, echo, eventually_equals};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("prefer_same::traffic_stays_in_its_site", 3, stays_in_its_site),
        Scenario::new("prefer_same::combines_with_weights_and_affinity", 2, combined).full_tier(),
    ]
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

/// The client's site has the backends `a` and `b`, and the other site has `far`.
fn combined(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.apply(FILE)?;
    h1.overlayd(&["node", "update", "--label-add", "zone=home", "h1"])?.ok()?;
    let mut backends = Vec::new();
    for (host, name) in [(h1, "a"), (h1, "b"), (h2, "far")] {
        backends.push(host.run_with("net", name, &["--service", "web"], &echo(name, &["7"]))?);
    }
    let client = h1.run("net", "client", &["sleep", "600"])?;
    let shares_with = |keys: &str| -> Result<[usize; 3]> {
        h1.apply(&FILE.replace("zone", &format!("zone, {keys}")))?;
        lab.converged()?;
        // A UDP flow that reuses the source port of an earlier one would keep that one's backend.
        Namespace::of_process(client.pid()).exec(&["conntrack", "-F"])?;
        let replies = client.exec(&ask(&[&["each", "7"][..], &["web"; 100]].concat()))?;
        Ok([" a ", " b ", " far "].map(|name| replies.matches(name).count()))
    };
    let [a, b, far] = shares_with("weight: {a: 7, b: 1, far: 100}")?;
    ensure!(a > 2 * b && b > 0 && far == 0, "weights: {a}, {b} and {far}");
    let shares = shares_with("weight: {a: 0, b: 0}")?;
    ensure!(shares == [0, 0, 200], "no eligible backend in the site: {shares:?}");
    let shares = shares_with("affinity: client-ip, weight: {far: 100}")?;
    ensure!([[200, 0, 0], [0, 200, 0]].contains(&shares), "affinity: {shares:?}");
    Ok(())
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
