//! Measures the connection rate and the cost of a backend change with 1, 100 and 10,000 services.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::Effort;
use crate::load::{Server, connections};
use crate::net::{Net, at, between, rules, service, vip};
use crate::stats::{Turns, median};

const SERVER: u8 = 11;
const MARK: u8 = b'1';

pub(crate) fn run(effort: &Effort) -> Result<()> {
    let net = Net::new()?;
    let server = net.plug("server", SERVER)?;
    let _server = Server::start(&server, &[crate::net::PORT], MARK)?;
    let bare = net.plug("bare", 2)?;
    let linear = net.plug("linear", 3)?;
    linear_rules(&linear, *effort.services.last().context("a number of services")?)?;

    let mut clients = Vec::new();
    let mut updates = Vec::new();
    for (i, count) in effort.services.iter().enumerate() {
        let name = format!("c{count}");
        let client = net.plug(&name, 4 + u8::try_from(i)?)?;
        // Every service has two backends: the server and an unused address. The measured service,
        // the first, has only the server.
        let mut services: Vec<_> =
            (0..*count).map(|n| service(n, &[(SERVER, 1), (99, 1)])).collect();
        services[0] = service(0, &[(SERVER, 1)]);
        let start = Instant::now();
        let table = rules(&services);
        let rendered = start.elapsed();
        let elements: usize = table.elements.values().map(|e| e.len()).sum();
        let start = Instant::now();
        net.write(&name, &services)?;
        let written = start.elapsed();
        updates.push(update(&net, &name, &mut services, effort)?);
        clients.push((*count, client, elements, rendered, written));
    }

    let things = 3 + 2 * clients.len();
    let turns = Turns::take(effort.rounds, things, |thing| match thing {
        0 => connections(&bare, at(SERVER), effort.slice),
        1 => {
            connections(&linear, vip(effort.services[effort.services.len() - 1] - 1), effort.slice)
        }
        2 => connections(&linear, at(SERVER), effort.slice),
        _ => {
            let (_, client, ..) = &clients[(thing - 3) / 2];
            let to = if thing % 2 == 1 { at(SERVER) } else { vip(0) };
            connections(client, to, effort.slice)
        }
    })?;

    println!("\n### Connection rate by the number of services\n");
    println!(
        "One client and one server on a bridge, with overlayd's nftables rules and no agents. The last row is a linear rule list, as simple firewall-based load balancers use.\n"
    );
    println!(
        "| Rules in the client's namespace | Direct, 1/s | Through the VIP, 1/s | Ratio to direct | Ratio to no rules |\n|---|---|---|---|---|"
    );
    println!("| none (no connection tracking) | {:.0} | - | - | - |", turns.median(0));
    for (i, (count, ..)) in clients.iter().enumerate() {
        let (direct, by_vip) = (3 + 2 * i, 4 + 2 * i);
        println!(
            "| {count} services | {:.0} | {:.0} | {:.2} | {:.2} |",
            turns.median(direct),
            turns.median(by_vip),
            turns.ratio(by_vip, direct),
            turns.ratio(by_vip, 0)
        );
    }
    println!(
        "| {} linear rules | {:.0} | {:.0} | {:.2} | {:.2} |",
        effort.services[effort.services.len() - 1],
        turns.median(2),
        turns.median(1),
        turns.ratio(1, 2),
        turns.ratio(1, 0)
    );

    println!("\n### Backend change by the number of services\n");
    println!(
        "One backend leaves one sandbox's table. The service's slots are reassigned, and the changed map elements go to the kernel in one batch.\n"
    );
    println!(
        "| Services | Elements | Full render | Full write | Elements changed | Reassignment, µs | Kernel update, µs |\n|---|---|---|---|---|---|---|"
    );
    for ((count, _, elements, rendered, written), update) in clients.iter().zip(&updates) {
        println!(
            "| {count} | {elements} | {rendered:.1?} | {written:.1?} | {} | {:.0} | {:.0} |",
            update.elements, update.assigned, update.applied
        );
    }
    Ok(())
}

struct Update {
    elements: usize,
    /// Microseconds to reassign the service's slots and compute the diff.
    assigned: f64,
    /// Microseconds to apply the diff to the kernel.
    applied: f64,
}

/// Times the updates while one of two backends is repeatedly removed and added again.
fn update(
    net: &Net,
    name: &str,
    services: &mut [loadbalancer::Service],
    effort: &Effort,
) -> Result<Update> {
    let last = services.len() - 1;
    services[last] = service(last, &[(SERVER, 1), (99, 1)]);
    net.write(name, services)?;
    let (mut assigned, mut applied) = (Vec::new(), Vec::new());
    let mut elements = 0;
    for _ in 0..effort.updates {
        let before = [services[last].clone()];
        let mut after = before.clone();
        after[0].backends.get_mut("b99").context("the second backend")?.draining = true;
        let start = Instant::now();
        let change = between(&before, &after);
        assigned.push(micros(start.elapsed()));
        elements = change.count();
        let start = Instant::now();
        net.change(name, &change)?;
        applied.push(micros(start.elapsed()));
        net.change(name, &between(&after, &before))?;
    }
    ensure!(elements > 0, "a backend that leaves changes nothing");
    // Restore the state that the connection measurement needs.
    services[0] = service(0, &[(SERVER, 1)]);
    net.write(name, services)?;
    Ok(Update { elements, assigned: median(assigned), applied: median(applied) })
}

/// Installs the baseline: a linear chain with one rule per service. The measured service comes
/// last.
fn linear_rules(ns: &integration::Namespace, count: usize) -> Result<()> {
    let mut script = String::from(
        "table ip linear {\n chain out { type nat hook output priority -110; policy accept;\n",
    );
    for n in 0..count {
        let _ = writeln!(
            script,
            "  ip daddr {} tcp dport {} dnat to {}",
            vip(n).ip(),
            crate::net::PORT,
            at(SERVER)
        );
    }
    script += " }\n}\n";
    let file = std::env::temp_dir().join(format!("ovt-linear-{}", std::process::id()));
    std::fs::write(&file, script)?;
    let loaded = ns.exec(&["nft", "-f", &file.to_string_lossy()]);
    std::fs::remove_file(&file)?;
    loaded.map(drop)
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
