//! Address and subnet allocation across hosts, and subnets that are refused.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Lab, Scenario, binary, eventually};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("addresses::a_small_network_is_filled_from_three_hosts", 3, small_network),
        Scenario::new("addresses::subnets_that_overlap_a_members_routes_are_refused", 3, site)
            .full_tier(),
        Scenario::new("addresses::init_avoids_a_route_that_covers_the_pool", 1, covered_pool),
        Scenario::new("addresses::a_manager_changes_the_pool", 2, changed_pool).full_tier(),
        Scenario::new("addresses::one_apply_uses_the_ranges_of_all_managers", 3, large_batch)
            .full_tier()
            .needs(Feature::SERVICES),
    ]
}

fn covered_pool(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    host.exec(&["ip", "route", "add", "10.0.0.0/8", "via", lab.router()])?;
    host.start_agent(&[])?;
    host.overlayd(&["init", "--pool", "10.64.0.0/16"])?.explains(1, &["10.0.0.0/8", "--pool"])?;
    host.overlayd(&["init"])?.ok()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let sandbox = host.run("app", "a", &["sleep", "600"])?;
    ensure!(sandbox.v4().starts_with("172.16."), "{}", sandbox.v4());
    Ok(())
}

fn changed_pool(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let set = |host: &Host, pool: &str| host.overlayd(&["cluster", "set", &format!("pool={pool}")]);
    let create = |host: &Host, name: &str, subnet: &str| {
        host.overlayd(&["network", "create", name])?.prints(&[subnet])
    };
    create(h1, "first", "10.128.0.0/20")?;
    let server = h1.run("first", "server", &["sleep", "600"])?;

    set(h1, "10.128.0.0/9,22")?.prints(&["pool=10.128.0.0/9,22"])?;
    create(h1, "second", "10.128.16.0/22")?;
    lab.converged()?;
    set(h2, "192.0.2.0/24")?.explains(1, &["cover the pool"])?;
    set(h2, "10.64.0.0/16,12")?.explains(1, &["cannot be split"])?;
    set(h2, "10.64.0.0/16")?.prints(&["pool=10.64.0.0/16,24"])?;
    lab.converged()?;
    eventually("both managers own subnets of the new pool", TIMEOUT, || {
        let rings = h1.list(&["ipam", "status"])?;
        let subnets = rings.iter().find(|ring| ring.to_string().contains("subnets4"));
        let owners = subnets.context("no pool")?.to_string();
        ensure!(owners.contains("h1") && owners.contains("h2"), "{owners}");
        Ok(())
    })?;

    lab.cut(&[1], &[2])?;
    h1.expect_node("h2", "down", TIMEOUT)?;
    h1.kill_agent()?;
    h1.start_agent(&[])?;
    set(h1, "10.64.0.0/12")?.explains(1, &["unreachable manager", "h2"])?;
    create(h2, "right", "10.64.0.0/24")?;
    create(h1, "left", "10.64.128.0/24")?;
    lab.heal()?;
    lab.all_alive()?;
    let client = h2.run("first", "client", &["sleep", "600"])?;
    eventually("the first network still works", TIMEOUT, || client.ping(server.v4()))
}

/// Each service needs a VIP in both families of two networks. No manager owns enough of them.
fn large_batch(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    lab.host(1).overlayd(&["node", "promote", "h3"])?.ok()?;
    lab.converged()?;
    for network in ["front --subnet 10.77.0.0/24", "back --subnet 10.78.0.0/23 --subnet fd77::/120"]
    {
        lab.host(1)
            .overlayd(&Vec::from_iter(format!("network create {network}").split(' ')))?
            .ok()?;
    }
    let mut stack = "name: shop
networks: {front: {external: true}, back: {external: true}}
services:
"
    .to_owned();
    stack.extend((0..150).map(|n| format!("  s{n}: {{image: x, networks: [front, back]}}\n")));
    lab.host(1).apply(&stack)?;
    let services = serde_json::to_string(&lab.host(1).list(&["service", "ls"])?)?;
    ensure!(services.matches("fd77::").count() == 150, "{services}");
    Ok(())
}

/// Three hosts use up all five IPv4 addresses of a dual-stack /29.
fn small_network(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    lab.host(1).overlayd(&["network", "create", "small", "--subnet", "10.77.0.0/29"])?.ok()?;
    let mut running = Vec::new();
    let sleep = ["sleep", "600"];
    // Host 3, a worker, owns no range in either family before its first endpoint.
    for (host, name, address) in [(3, "a", "10.77.0.6"), (2, "b", "10.77.0.3")] {
        let flags = ["--ip", address];
        let sandbox = lab.host(host).run_with("small", name, &flags, &sleep)?;
        let all = lab.host(host).list(&["endpoint", "ls"])?;
        let own = all.iter().find(|one| one["name"] == name).map(|one| one["ips"].to_string());
        ensure!(own.as_ref().is_some_and(|ips| ips.contains(address)), "{own:?}");
        running.push(sandbox);
    }
    for (host, name) in [(3, "c"), (1, "d"), (2, "e")] {
        running.push(lab.host(host).run("small", name, &sleep)?);
    }
    lab.host(1)
        .overlayd(&["run", "--network", "small", "--", "true"])?
        .explains(125, &["network small (10.77.0.0/29) is full: 5 in all"])
}

/// Host 3 has the same name as host 2, and a route that overlaps half of the pool.
fn site(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h3.exec(&["ip", "route", "add", "10.55.0.0/21", "via", "192.0.2.254"])?;
    for host in [h1, h2] {
        host.start_agent(&[])?;
    }
    let mut agent = h3.command(binary()?);
    let config = h3.config_file();
    agent.args(["agent", "--name", "h2", "--config"]).arg(config);
    let _agent = h3.spawn_command(agent)?;
    h3.expect_phase("unjoined", TIMEOUT)?;
    h1.overlayd(&["init", "--pool", "10.55.0.0/20,31"])?.explains(2, &["/20 to /30"])?;
    let init = h1.json(&["init", "--pool", "10.55.0.0/20,26"])?;
    for (host, token) in [(h2, "manager_token"), (h3, "worker_token")] {
        let token = init[token].as_str().context("no token")?;
        host.overlayd(&["join", &h1.address(), "--token", token])?.ok()?;
    }

    let create = |words: &[&str]| h1.overlayd(&[&["network", "create"], words].concat());
    eventually("h1 hears of the route", TIMEOUT, || {
        let created = create(&["taken", "--subnet", "10.55.2.0/24"])?;
        if created.code == 0 {
            h1.overlayd(&["network", "rm", "taken"])?.ok()?;
        }
        created.explains(1, &["h2", "route to 10.55.0.0/21", "another subnet"])
    })?;
    create(&["link", "--subnet", "fe80::/64"])?.explains(1, &["cannot be given to hosts"])?;
    create(&["app"])?.ok()?;
    // Names are case-insensitive, as in DNS.
    let app = h1.json(&["network", "inspect", "App"])?;
    let subnet = app["subnets"][0].as_str().context("no subnet")?.to_owned();
    ensure!(subnet == "10.55.8.0/26", "the first that is clear is the second manager's: {app}");

    h2.exec(&["ip", "route", "add", "10.55.8.0/28", "via", "192.0.2.254"])?;
    eventually("status names what came later", TIMEOUT, || {
        let status = h1.json(&["status"])?;
        let problems = status["problems"].as_array().context("no problems")?;
        let named = problems.iter().find(|problem| problem["code"] == "subnet_overlaps");
        let message = named.context("it does not")?["message"].to_string();
        ensure!(
            message.contains("route to 10.55.8.0/28") && message.contains(&subnet),
            "{message}"
        );
        Ok(())
    })?;

    // The name now matches two nodes.
    for words in
        [&["node", "rm", "--force", "h2"][..], &["node", "drain", "h2"], &["node", "inspect", "h2"]]
    {
        h1.overlayd(words)?.explains(1, &["h2 is ambiguous", "id"])?;
    }
    ensure!(h1.list(&["node", "ls"])?.len() == 3, "one was removed");
    Ok(())
}

/// The timeout for gossip to propagate a change.
const TIMEOUT: Duration = Duration::from_secs(20);
