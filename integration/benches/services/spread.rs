//! Measures how connections are distributed by weight, and how client affinity survives backend
//! changes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use integration::Namespace;
use loadbalancer::{Affinity, Service};

use crate::Effort;
use crate::load::{Connection, Server};
use crate::net::{Net, between, service, vip};
use crate::stats::chi_square;

const BACKENDS: [u8; 3] = [11, 12, 13];
/// The number of source ports per destination port. Each flow has a unique pair of source and
/// destination port.
const SOURCES: u16 = 10_000;
const PORTS: std::ops::Range<u16> = 80..90;

pub(crate) fn run(effort: &Effort) -> Result<()> {
    let net = Net::new()?;
    let client = net.plug("client", 1)?;
    let mut servers = Vec::new();
    for last in BACKENDS {
        let ns = net.plug(&format!("b{last}"), last)?;
        // The client namespace owns this whole subnet, so it can act as many clients.
        ns.ip(&["route", "add", "10.1.0.0/16", "via", "10.0.0.1"])?;
        servers.push(Server::start(&ns, &PORTS.collect::<Vec<_>>(), last)?);
    }
    shares(&net, &client, effort)?;
    affinity(&net, &client, effort)
}

fn shares(net: &Net, client: &Namespace, effort: &Effort) -> Result<()> {
    println!("\n### Distribution by weight\n");
    println!(
        "{} connections with distinct flows. Weights are rounded to whole slots. The chi-square test compares connections with slots.\n",
        effort.flows
    );
    println!(
        "| Weights | Slots | Connections | Share | Chi-square | p |\n|---|---|---|---|---|---|"
    );
    for weights in [[1_u16, 1, 1], [1, 1, 2], [1, 2, 3]] {
        let backends: Vec<(u8, u16)> = BACKENDS.into_iter().zip(weights).collect();
        let services = [service(0, &backends)];
        net.write("client", &services)?;
        let seen = client.within(|| count(effort.flows))?;
        let slots = slots(&services[0]);
        let all: usize = slots.values().sum();
        let total: usize = seen.values().sum();
        let seen: Vec<f64> =
            BACKENDS.iter().map(|b| seen.get(b).copied().unwrap_or(0) as f64).collect();
        let expected: Vec<f64> =
            BACKENDS.iter().map(|b| total as f64 * slots[b] as f64 / all as f64).collect();
        let chi = chi_square(&seen, &expected);
        // The chi-squared p-value for two degrees of freedom.
        let p = (-chi / 2.0).exp();
        println!(
            "| {} | {} | {} | {} | {chi:.2} | {p:.3} |",
            join(&weights, |w| w.to_string()),
            join(&BACKENDS, |b| slots[b].to_string()),
            join(&seen, |s| format!("{s:.0}")),
            join(&seen, |s| format!("{:.4}", s / total as f64)),
        );
        ensure!(p > 0.001, "connections do not follow the weights");
    }
    Ok(())
}

/// How many of the flows each backend gets.
fn count(flows: usize) -> Result<BTreeMap<u8, usize>> {
    let mut seen = BTreeMap::new();
    let sources = PORTS.flat_map(|port| (0..SOURCES).map(move |n| (port, 20_000 + n)));
    for (port, source) in sources.take(flows) {
        let to = SocketAddr::new(vip(0).ip(), port);
        let from = SocketAddr::new(crate::net::address(1).into(), source);
        *seen.entry(Connection::open(to, Some(from))?.ask()?).or_default() += 1;
    }
    Ok(seen)
}

/// The number of slots per backend.
fn slots(service: &Service) -> BTreeMap<u8, usize> {
    let table = crate::net::rules(std::slice::from_ref(service));
    let mut slots = BTreeMap::new();
    for element in overlay::texts(&table.elements["vip_slot4"]) {
        let last = element.rsplit('.').next().and_then(|last| last.parse().ok());
        *slots.entry(last.unwrap_or_default()).or_default() += 1;
    }
    slots
}

fn affinity(net: &Net, client: &Namespace, effort: &Effort) -> Result<()> {
    client.ip(&["route", "add", "local", "10.1.0.0/16", "dev", "lo"])?;
    let clients: Vec<SocketAddr> = (0..effort.clients)
        .map(|n| SocketAddr::new(IpAddr::from([10, 1, (n / 250) as u8, (n % 250 + 1) as u8]), 0))
        .collect();
    let with = |drained: Option<u8>, other: &[(u8, u16)]| {
        let all: Vec<(u8, u16)> = BACKENDS.into_iter().map(|b| (b, 1)).collect();
        let mut service_0 = service(0, &all);
        service_0.affinity = Affinity::ClientIp;
        service_0.consistent_buckets = Some(loadbalancer::slots::consistent::base(0));
        if let Some(backend) = drained.and_then(|b| service_0.backends.get_mut(&format!("b{b}"))) {
            backend.draining = true;
        }
        [service_0, service(1, other)]
    };
    let whole = with(None, &[(11, 1), (12, 1)]);
    net.write("client", &whole)?;
    let ask = || -> Result<Vec<u8>> {
        client.within(|| {
            clients.iter().map(|from| Connection::open(vip(0), Some(*from))?.ask()).collect()
        })
    };
    let before = ask()?;
    ensure!(before == ask()?, "a client's second connection goes elsewhere");

    println!("\n### Client affinity\n");
    println!(
        "{} clients of a service with three backends and `client-ip` affinity.\n",
        clients.len()
    );
    println!("| Change | Clients whose backend remains | Moved |\n|---|---|---|");
    let other = with(None, &[(12, 1), (13, 1)]);
    let row = |what: &str, gone: Option<u8>, now: &[u8]| {
        let stay: Vec<_> = before.iter().zip(now).filter(|(b, _)| Some(**b) != gone).collect();
        let moved = stay.iter().filter(|(b, n)| b != n).count();
        println!(
            "| {what} | {} | {moved} ({:.1} %) |",
            stay.len(),
            100.0 * moved as f64 / stay.len() as f64
        );
        moved
    };
    net.change("client", &between(&whole, &other))?;
    let moved = row("another service's backend leaves", None, &ask()?);
    ensure!(moved == 0, "another service's backend moves clients");
    net.change("client", &between(&other, &whole))?;
    let drained = with(Some(12), &[(11, 1), (12, 1)]);
    net.change("client", &between(&whole, &drained))?;
    let now = ask()?;
    ensure!(!now.contains(&12), "a drained backend gets connections");
    row("one of its three backends leaves", Some(12), &now);
    net.change("client", &between(&drained, &whole))?;
    let moved = row("that backend returns (compared with the start)", None, &ask()?);
    ensure!(moved == 0, "a backend that comes back does not get its clients back");
    Ok(())
}

fn join<T>(items: &[T], text: impl Fn(&T) -> String) -> String {
    items.iter().map(text).collect::<Vec<_>>().join(" : ")
}
