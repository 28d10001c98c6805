//! `overlayd test`: prints the results of connectivity probes between each pair of hosts.

use api::client::Client;
use api::types::{Pair, TestRequest, Through, TransportResult};

use crate::terminal::output::{Io, ShowFormat, Table, count};

/// Arguments of `overlayd test`.
#[derive(Debug, clap::Args)]
pub struct TestArgs {
    /// Names or IDs of the nodes to test [default: all]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Also measure TCP throughput, for 1 s on each of at most 12 paths per transport
    #[arg(long)]
    throughput: bool,
    #[command(flatten)]
    format: ShowFormat,
}

pub(crate) async fn test(client: &Client, args: TestArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let TestArgs { nodes, throughput, format } = args;
    let pairs = client.test(&TestRequest { nodes, throughput }).await?;
    format.print(&pairs, |pairs| render(pairs, throughput), io)?;
    let mut results = pairs.iter().flat_map(rows);
    let is_unmeasured = |result: TransportResult| {
        result.wrong.is_none() && result.skipped.is_none() && result.throughput_mbps.is_none()
    };
    if throughput && results.any(is_unmeasured) {
        io.explain(
            "Some paths have no throughput: the measurement is limited to 12 paths per transport. Name the hosts to measure.\n",
        )?;
    }
    Ok(u8::from(pairs.iter().any(|pair| pair.wrong.is_some())))
}

/// The table rows of a pair, one for each transport. A pair that was not tested has a single row
/// without a transport.
fn rows(pair: &Pair) -> Vec<TransportResult> {
    if !pair.transports.is_empty() {
        return pair.transports.clone();
    }
    let Pair { wrong, skipped, .. } = pair.clone();
    vec![TransportResult { wrong, skipped, ..TransportResult::default() }]
}

fn render(pairs: &[Pair], throughput: bool) -> String {
    let mut text = probes(pairs);
    if throughput {
        text.push_str(&format!("\n{}", rates(pairs)));
    }
    let tested = pairs.iter().filter(|pair| pair.skipped.is_none()).count() as u64;
    let paths = count(tested, "path");
    let tested_rows = pairs.iter().flat_map(rows).filter(|row| row.skipped.is_none());
    let tunnels = count(tested_rows.count() as u64, "tunnel");
    text.push_str(&match pairs.iter().filter(|pair| pair.wrong.is_some()).count() {
        0 if tested == 0 => "\nNo path could be tested.\n".into(),
        0 => format!("\nAll {paths} work ({tunnels} tested).\n"),
        failed => format!("\n{failed} of {paths} fail ({tunnels} tested):\n"),
    });
    text.push_str(&lines(pairs, |pair| {
        let of_transports = pair.transports.iter().filter_map(|result| result.wrong.clone());
        pair.wrong.clone().into_iter().chain(of_transports).collect()
    }));
    text.push_str(&kinds(pairs));
    let skipped = lines(pairs, |pair| rows(pair).into_iter().filter_map(|r| r.skipped).collect());
    if !skipped.is_empty() {
        text.push_str(&format!("\nSkipped:\n{skipped}"));
    }
    let narrow = lines(pairs, |pair| pair.path_mtu.iter().map(u32::to_string).collect());
    if !narrow.is_empty() {
        text.push_str(&format!("\nNarrow underlay paths, with their MTU:\n{narrow}"));
    }
    text
}

/// Counts the tested paths that are plain, encrypted and relayed.
fn kinds(pairs: &[Pair]) -> String {
    let tested: Vec<_> = pairs.iter().filter(|pair| !pair.transports.is_empty()).collect();
    let relayed = tested.iter().filter(|pair| pair.via.is_some()).count();
    let encrypted = tested.iter().filter(|pair| pair.encrypted && pair.via.is_none()).count();
    let plain = tested.len() - relayed - encrypted;
    if tested.is_empty() {
        return String::new();
    }
    format!(
        "\nPaths: {plain} plain, {encrypted} encrypted, {relayed} relayed. A plain path uses wireguard only for encrypted networks.\n"
    )
}

/// One line for each distinct remark about a pair.
fn lines(pairs: &[Pair], remarks: impl Fn(&Pair) -> Vec<String>) -> String {
    let mut text = String::new();
    for pair in pairs {
        let mut remarks = remarks(pair);
        remarks.dedup();
        for remark in remarks {
            text.push_str(&format!("  {} to {}: {remark}\n", pair.from, pair.to));
        }
    }
    text
}

/// `h2`, or `h2 via h1`.
fn destination(pair: &Pair) -> String {
    pair.via.as_ref().map_or_else(|| pair.to.clone(), |hub| format!("{} via {hub}", pair.to))
}

fn probes(pairs: &[Pair]) -> String {
    let mut table =
        Table::new(["from", "to", "transport", "gossip", "name", "ipv4", "ipv6", "mtu", "loss"]);
    let took = |ms: Option<f64>| ms.map_or_else(|| "fails".into(), |ms| format!("{ms:.1} ms"));
    let path = |path: Option<Through>| took(path.map(|path| path.ms));
    for pair in pairs {
        for result in rows(pair) {
            let quality = result.quality();
            let paths = result.ipv4.iter().chain(&result.ipv6);
            let mtu = paths.min_by_key(|path| (path.whole, path.mtu)).map(|path| {
                if path.whole {
                    path.mtu.to_string()
                } else if quality.is_some_and(|quality| quality.is_lossy()) {
                    "unknown".into()
                } else {
                    format!("{} fails", path.mtu)
                }
            });
            let unless_skipped = |skipped: &Option<String>, cell: String| match skipped {
                Some(_) => "skipped".into(),
                None => cell,
            };
            table.row([
                pair.from.clone(),
                destination(pair),
                result.transport,
                unless_skipped(&pair.skipped, took(pair.gossip_ms)),
                unless_skipped(
                    &result.skipped,
                    if result.named { "found" } else { "fails" }.into(),
                ),
                unless_skipped(&result.skipped, path(result.ipv4)),
                unless_skipped(&result.skipped, path(result.ipv6)),
                mtu.unwrap_or_default(),
                quality.map(|quality| format!("{} %", quality.loss_percent())).unwrap_or_default(),
            ]);
        }
    }
    table.render()
}

fn rates(pairs: &[Pair]) -> String {
    let mut table = Table::new(["from", "to", "transport", "throughput"]);
    for pair in pairs {
        for result in &pair.transports {
            let Some(mbps) = result.throughput_mbps else { continue };
            let rate = format!("{mbps:.1} Mbit/s");
            table.row([pair.from.clone(), destination(pair), result.transport.clone(), rate]);
        }
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_skipped_and_measured_paths_are_rendered() {
        let quality = Some(api::types::LinkQuality { sent: 100, lost: 1, rtt_us: 400 });
        let works = Some(Through { ms: 0.4, mtu: 1370, whole: true, quality });
        let pair = |from: &str, to: &str| Pair {
            from: from.into(),
            to: to.into(),
            gossip_ms: Some(0.5),
            ..Pair::default()
        };
        let by = |name: &str| TransportResult { transport: name.into(), ..Default::default() };
        let wireguard = TransportResult {
            named: true,
            ipv4: works,
            ipv6: works,
            throughput_mbps: Some(940.0),
            ..by("wireguard")
        };
        let wrong = Some("udp/7948 is dropped; h2 to h1 works".to_owned());
        let dropped = TransportResult { wrong: wrong.clone(), ..by("vxlan") };
        let skipped = TransportResult { skipped: Some("behind NAT".into()), ..by("vxlan") };
        let pairs = [
            Pair { wrong, transports: vec![dropped, wireguard.clone()], ..pair("h1", "h2") },
            Pair { transports: vec![skipped, wireguard], ..pair("h1", "h3") },
            Pair { skipped: Some("both behind NAT".into()), ..pair("h3", "h4") },
        ];
        insta::assert_snapshot!("test_results", render(&pairs, true));
    }
}
