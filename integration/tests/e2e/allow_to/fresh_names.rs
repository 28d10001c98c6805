//! A name admits its address before the client has the answer.

use std::thread;

use anyhow::{Result, anyhow, ensure};
use integration::{Internet, Lab, Sandbox, eventually, is_full_run};

use super::site::{SOON, Site, fetch, idle};

const ROUNDS: usize = 4;
const NAMES: usize = 250;

pub(super) fn while_reconciling(lab: &Lab) -> Result<()> {
    let (site, client) = start(lab)?;
    let (host, internet) = (lab.host(1), &site.internet);
    thread::scope(|scope| {
        let load = scope.spawn(|| connect_to_each(internet, &client));
        while !load.is_finished() {
            let list = site.allow("guest", "other.test:80 203.0.113.0/24")?;
            // The first policy between containers rewrites the router's table.
            let policy = site.overlayd("policy allow -q --network app client guest:80")?;
            site.overlayd("run --network app --name guest -- curl -sSf -m 30 203.0.113.1")?;
            site.overlayd(&format!("policy rm {list} {policy}"))?;
            let status = host.local_status()?;
            ensure!(status["data_plane"]["failed"][0].is_null(), "{status}");
        }
        load.join().map_err(|_| anyhow!("the client panicked"))?
    })?;
    site.denies(&client, &["198.19.200.1:80"])?;
    site.settle()
}

pub(super) fn without_the_agent(lab: &Lab) -> Result<()> {
    let (site, client) = start(lab)?;
    lab.host(1).kill_agent()?;
    connect_to_each(&site.internet, &client)?;
    site.denies(&client, &["198.19.200.1:80"])?;
    lab.host(1).start_agent(&[])?;
    site.settle()?;
    // A client may cache an address beyond its TTL.
    fetch(&client, &address(0, 1)).map(drop)
}

fn start(lab: &Lab) -> Result<(Site<'_>, Sandbox)> {
    let site = Site::start(lab, "")?;
    site.overlayd("network create app")?;
    site.allow("client", "*.pool.test:80")?;
    let client = idle(lab.host(1), "app", "client", &[])?;
    site.settle()?;
    Ok((site, client))
}

/// Connects to a new address with each name. Every round gives all names other addresses.
fn connect_to_each(internet: &Internet, client: &Sandbox) -> Result<()> {
    let rounds = if is_full_run() { ROUNDS } else { 1 };
    for round in 0..rounds {
        let record = |n| format!("n{n}.pool.test A {}\n", address(round, n));
        internet.publish(&(0..=NAMES + ROUNDS).map(record).collect::<String>())?;
        // The previous round resolved this extra name last, so it leaves the cache last.
        let last = |round| client.resolve(&format!("n{}.pool.test", NAMES + round), 4);
        eventually("the old answers have expired", SOON, || {
            ensure!(last(round)? == [address(round, NAMES + round)], "they are cached");
            Ok(())
        })?;
        let pages = fetch(client, &format!("n[0-{}].pool.test", NAMES - 1))?;
        let servers = pages.lines().filter_map(|line| line.split(' ').next());
        ensure!(servers.eq((0..NAMES).map(|n| address(round, n))), "round {round}: {pages}");
        last(round + 1)?;
    }
    Ok(())
}

fn address(round: usize, name: usize) -> String {
    format!("198.19.{round}.{}", name + 1)
}
