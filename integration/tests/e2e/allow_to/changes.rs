//! Open connections and learned addresses, when lists change or components fail.

use std::io::Write;
use std::process::Stdio;
use std::time::Duration;
use std::{mem, thread};

use anyhow::{Context, Result, anyhow, ensure};
use integration::{Internet, Lab, Sandbox, eventually, eventually_lacks};

use super::site::{Connections, SOON, Site, fetch, idle, is_nxdomain, namespace, reaches, router};

const API: &[&str] = &["203.0.113.1:80", "[2001:db8:2::1]:80"];
const OTHER: &[&str] = &["203.0.113.2:80", "[2001:db8:2::2]:80"];
const UNLISTED: &[&str] = &["198.19.9.9:80", "[2001:db8:2::9]:80"];

pub(super) fn edits(lab: &Lab) -> Result<()> {
    let (site, host) = (Site::start(lab, "")?, lab.host(1));
    site.overlayd("network create app")?;
    let (client, free) = (idle(host, "app", "client", &[])?, idle(host, "app", "free", &[])?);
    site.settle()?;
    fetch(&client, "api.test other.test")?;
    let listed = Connections::open(&client, &[API, &["198.19.0.1:80"]].concat())?;
    let unlisted = Connections::open(&client, &[OTHER, &["203.0.113.1:443"]].concat())?;
    let unrestricted = Connections::open(&free, OTHER)?;
    let _server = Internet::serve(lab, &namespace(&client))?;
    let inbound = Connections::open_in(host.namespace(), &[&format!("{}:80", client.v4())])?;
    let others_survive = |event| {
        [&listed, &unrestricted, &inbound]
            .iter()
            .try_for_each(|connection| connection.survive(event))
    };
    let is_denied = |servers: &[&str]| {
        site.settle()?;
        eventually("new connections are denied", SOON, || site.denies(&client, servers))
    };

    let first = site.allow("client", "api.test:80 198.19.0.1:80")?;
    is_denied(OTHER)?;
    unlisted.are_cut(&site).context("after adding a list")?;
    others_survive("adding a list")?;

    let second = site.allow("client", "other.test:80 198.19.0.0/24")?;
    reaches(&client, "other.test 198.19.0.2")?;
    let servers = [OTHER, &["198.19.0.2:80"]].concat();
    let removed = eventually("all are admitted", SOON, || {
        fetch(&client, "other.test")?;
        Connections::open(&client, &servers)
    })?;
    others_survive("adding entries")?;
    site.overlayd(&format!("policy rm {second}"))?;
    is_denied(&servers)?;
    removed.are_cut(&site).context("after removing entries")?;
    eventually("the name is unlisted", SOON, || is_nxdomain(&client, "other.test"))?;
    others_survive("removing entries")?;

    site.overlayd(&format!("policy rm {first}"))?;
    reaches(&client, "other.test 198.19.9.9")?;
    site.settle()?;
    others_survive("removing the list")?;
    eventually_lacks("the learned table is gone", SOON, "learned", || {
        router(host)?.exec(&["nft", "list tables"])
    })
}

/// The client resolves each name once, as nginx does.
pub(super) fn shared_addresses(lab: &Lab) -> Result<()> {
    let records = "old.test A 203.0.113.1\nold.test A 203.0.113.3\nnever.test A 203.0.113.1";
    let (site, host) = (Site::start(lab, records)?, lab.host(1));
    site.overlayd("network create app")?;
    let client = idle(host, "app", "client", &[])?;
    site.settle()?;
    fetch(&client, "old.test api.test other.test never.test")?;
    let open = Connections::open(&client, API)?;
    let mut policy = site.allow("client", "old.test:80 api.test:80 other.test:80")?;
    eventually("the list applies", SOON, || is_nxdomain(&client, "never.test"))?;
    reaches(&client, "203.0.113.3")?;
    fetch(&client, "old.test")?;
    let removed = Connections::open(&client, &["203.0.113.3:80"])?;

    // Each step has the new entries, and the servers that they no longer allow.
    for (restarts, entries, denied) in [
        (false, "api.test:80 other.test:80", &["203.0.113.3:80"][..]),
        (true, "*.test:80", &["203.0.113.1:443"]),
        (true, "api.test:79-80 api.test:443", OTHER),
        (false, "api.test:80-81", &["203.0.113.1:443"]),
    ] {
        if restarts {
            host.kill_keeper()?;
            eventually("the next keeper responds", SOON, || is_nxdomain(&client, "unlisted"))?;
        }
        while_connecting(&client, API, || {
            let earlier = mem::replace(&mut policy, site.allow("client", entries)?);
            site.overlayd(&format!("policy rm {earlier}"))?;
            site.settle()?;
            eventually("the rest is denied", SOON, || site.denies(&client, denied))?;
            site.denies(&client, denied).context("a denial has not lasted")
        })
        .context(entries)?;
        Connections::open(&client, API).context(entries)?;
        let dialled = site.internet.take_dialled()?;
        for server in API {
            ensure!(dialled.contains(&server.parse()?), "{server} is not in {dialled:?}");
        }
        open.survive(entries)?;
    }
    removed.are_cut(&site)
}

/// Runs `change` while the client keeps opening connections, none of which may fail.
fn while_connecting(
    client: &Sandbox,
    servers: &[&str],
    change: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    thread::scope(|scope| {
        let change = scope.spawn(change);
        while !change.is_finished() {
            Connections::open(client, servers)?;
            thread::sleep(Duration::from_millis(5));
        }
        change.join().map_err(|_| anyhow!("the change panicked"))?
    })
}

/// The client runs on the last host. With a second host, the events include a partition.
pub(super) fn survival(lab: &Lab) -> Result<()> {
    let records: String = (1..=30).map(|n| format!("n{n}.pool.test A 198.19.1.{n}\n")).collect();
    let (site, host) = (Site::start(lab, &records)?, lab.host(2));
    site.overlayd("network create app")?;
    // With 256 ports each, 16 addresses reach the bound.
    site.allow("client", "api.test:80 *.pool.test:1-256 198.19.0.1")?;
    site.settle()?;
    let client = idle(host, "app", "client", &[])?;
    fetch(&client, "api.test")?;
    let open = Connections::open(&client, &[API, &["198.19.0.1:80"]].concat())?;
    fetch(&client, "n[1-20].pool.test")?;
    site.denies(&client, &[API, &["198.19.1.4:80"]].concat()).context("beyond the bound")?;
    fetch(&client, "198.19.1.[5-20]")?;
    host.expect_problem("allow_to_table_full", true)?;

    let mut latest = 20;
    let mut check = |event: &'static str| {
        open.survive(event)?;
        fetch(&client, &format!("198.19.1.{latest}")).context(event)?;
        latest += 1;
        reaches(&client, &format!("n{latest}.pool.test")).context(event)?;
        fetch(&client, &format!("198.19.1.{}", latest - 1)).context(event)?;
        is_nxdomain(&client, "a.secret.test").context(event)?;
        site.denies(&client, UNLISTED).context(event)?;
        open.survive(event)
    };
    check("eviction")?;
    host.kill_keeper()?;
    check("killing the keeper")?;
    host.switch_to(None)?;
    site.settle()?;
    check("restarting the agent")?;

    host.kill_agent()?;
    host.kill_keeper()?;
    open.survive("killing both")?;
    site.denies(&client, UNLISTED)?;
    host.start_agent(&[])?;
    check("restarting both")?;

    while_partitioned(lab, || check("a partition"))?;

    site.overlayd("policy isolate app")?;
    site.settle()?;
    check("a rewrite of the router's table")?;
    let _web = idle(host, "app", "web", &["-p", "8080:80"])?;
    site.settle()?;
    check("publishing a port")?;

    fetch(&client, "api.test").context("a lookup admits an evicted address again")?;
    site.no_query_leaked()
}

/// Runs `check` while the second host regards the first as unreachable.
fn while_partitioned(lab: &Lab, check: impl FnOnce() -> Result<()>) -> Result<()> {
    lab.all_alive()?;
    lab.cut(&[1], &[2])?;
    eventually("the other host is unreachable", SOON, || {
        let nodes = lab.host(2).list(&["node", "ls"])?;
        ensure!(
            nodes.iter().any(|node| node["state"] != "alive" && node["state"] != "suspect"),
            "{nodes:?}"
        );
        Ok(())
    })?;
    check()?;
    lab.heal()?;
    lab.all_alive()
}

pub(super) fn deleted_tables(lab: &Lab) -> Result<()> {
    let (site, host) = (Site::start(lab, "")?, lab.host(1));
    site.overlayd("network create app")?;
    site.allow("client", "api.test:80 other.test:80")?;
    let client = idle(host, "app", "client", &[])?;
    fetch(&client, "api.test")?;
    let router = router(host)?;
    for verb in ["delete", "flush"] {
        host.with_agent_paused(|| {
            router.exec(&["nft", verb, "table inet overlayd-learned"])?;
            site.denies(&client, UNLISTED)
        })?;
        // The client does not resolve the name again.
        reaches(&client, &API.join(" ")).context(verb)?;
        site.settle()?;
    }
    router.exec(&["nft", "flush ruleset"])?;
    site.settle()?;
    reaches(&client, &API.join(" "))?;
    site.denies(&client, OTHER)?;
    fetch(&client, "other.test").map(drop)
}

pub(super) fn unwritable_table(lab: &Lab) -> Result<()> {
    let (site, host) = (Site::start(lab, "")?, lab.host(1));
    site.overlayd("network create app")?;
    site.allow("client", "api.test:80 other.test:80")?;
    let client = idle(host, "app", "client", &[])?;
    fetch(&client, "api.test")?;
    // Only its owner can change such a table, and the kernel removes it when the owner exits.
    let table = "table inet overlayd-learned";
    let mut nft = router(host)?.command("nft");
    let mut owner = nft.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    let mut input = owner.stdin.take().context("nft has no input")?;
    writeln!(input, "delete {table}; add {table} {{ flags owner; }}")?;
    host.expect_problem("allow_to_names_failing", true)?;
    site.denies(&client, OTHER)?;
    drop(input);
    owner.wait()?;
    host.expect_problem("allow_to_names_failing", false)?;
    fetch(&client, "other.test").map(drop)
}

pub(super) fn reused_address(lab: &Lab) -> Result<()> {
    let (site, host) = (Site::start(lab, "")?, lab.host(1));
    site.overlayd("network create app --subnet 10.9.0.0/24")?;
    site.allow("*", "api.test:80")?;
    // This endpoint keeps the network's tables on the host.
    let _other = idle(host, "app", "other", &["--ip", "10.9.0.8"])?;
    let script = "! curl -s -m 30 203.0.113.1 && curl -4 -sSf -m 30 api.test";
    for _ in 0..3 {
        let run = ["run", "--network", "app", "--ip", "10.9.0.9", "--", "sh", "-c", script];
        host.overlayd(&run)?.ok()?;
    }
    eventually_lacks("the addresses are deleted with their endpoint", SOON, "203.0.113.1", || {
        router(host)?.exec(&["nft", "list table inet overlayd-learned"])
    })
}
