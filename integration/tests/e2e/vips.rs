//! What clients and backends see on their sockets when they use a VIP or a published port. These
//! tests read no rules and no conntrack entries, so they hold for any data plane.

mod distribution;
mod flow;
mod packets;
mod timeouts;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use integration::{Host, Sandbox, Scenario, echo, eventually, eventually_equals};

pub(crate) use flow::{Flow, Path};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("vips::packets_of_every_kind_are_translated", 2, packets::run),
        Scenario::new("vips::service_keys_choose_the_backends", 2, distribution::run),
        Scenario::new("vips::outages_and_drains_reset_only_after_their_delays", 2, timeouts::run),
    ]
}

const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts an echo server on port 7 of the network `net`.
fn start_backend(host: &Host, name: &str, flags: &[&str]) -> Result<Sandbox> {
    let mut backend = host.run_with("net", name, flags, &echo(name, &["7"]))?;
    backend.job().expect_output("ready", TIMEOUT)?;
    Ok(backend)
}

/// The IPv4 and the IPv6 VIP of a service.
fn resolve_vips(client: &Sandbox, service: &str) -> Result<[IpAddr; 2]> {
    let resolve = |family| anyhow::Ok(client.resolve(service, family)?[0].parse()?);
    eventually(&format!("{service} resolves"), TIMEOUT, || Ok([resolve(4)?, resolve(6)?]))
}

/// Waits until `tasks.SERVICE` resolves to exactly these backends.
fn expect_tasks(client: &Sandbox, service: &str, backends: &[&Sandbox]) -> Result<()> {
    let name = format!("tasks.{service}");
    let mut addresses: Vec<_> = backends.iter().map(|backend| backend.v4()).collect();
    addresses.sort_unstable();
    eventually_equals(&name, TIMEOUT, addresses, || client.resolve(&name, 4))
}
