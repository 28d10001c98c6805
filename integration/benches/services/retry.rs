//! Measures how much the retry rules lower the connection rate. They retry refused connections.
//!
//! One client's table is rewritten between measurements, with and without the rule that leads into
//! the retry rules.

use anyhow::{Result, ensure};

use crate::Effort;
use crate::cost::{PORT, Workload};
use crate::net::{Net, rules, service, vip};
use crate::stats::{Turns, quartiles};

/// Each round is split into this many shorter ones, because the measured difference is small.
const SPLIT: u32 = 10;

pub(crate) fn run(effort: &Effort) -> Result<()> {
    let net = Net::new()?;
    let (client, server) = (net.plug("client", 5)?, net.plug("server", 11)?);
    server.exec(&["ip", "addr", "add", "10.0.0.12/8", "dev", "eth0"])?;
    let with = rules(&[service(0, &[(11, 1), (12, 1)])]);
    let mut without = with.clone();
    for chain in without.ruleset.chains.values_mut() {
        chain.rules.retain(|rule| !rule.ends_with("jump vip_retry"));
    }
    ensure!(with != without, "no rule enters the chain vip_retry");
    let to = (vip(0).ip(), PORT).into();
    let turns = Turns::take(effort.rounds * SPLIT as usize, 2, |variant| {
        net.write_rules("client", [&without, &with][variant].clone())?;
        Ok(Workload::Connections.measure(&client, &server, to, effort.slice / SPLIT)?.rate)
    })?;
    let [low, ratio, high] = quartiles(turns.ratios(1, 0));
    let [without, with] = [0, 1].map(|variant| turns.median(variant));
    println!("\n### Retry of refused connections\n");
    println!(
        "| Without, 1/s | With, 1/s | Ratio | Quartiles of the rounds' ratios |\n|---|---|---|---|"
    );
    println!("| {without:.0} | {with:.0} | {ratio:.3} | {low:.3} to {high:.3} |");
    Ok(())
}
