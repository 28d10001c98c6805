//! `overlayd test`: prints the results of connectivity probes between each pair of hosts.

use api::client::Client;
use api::types::{Pair, TestRequest, Through};

use crate::terminal::output::{Io, ShowFormat, Table, count};

/// Arguments of `overlayd test`.
#[derive(Debug, clap::Args)]
pub struct TestArgs {
    /// Names or IDs of the nodes to test [default: all]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    format: ShowFormat,
}

pub(crate) async fn test(client: &Client, args: TestArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let pairs = client.test(&TestRequest { nodes: args.nodes }).await?;
    args.format.print(&pairs, |pairs| render(pairs), io)?;
    Ok(u8::from(pairs.iter().any(|pair| pair.wrong.is_some())))
}

fn render(pairs: &[Pair]) -> String {
    let mut table = Table::new(["from", "to", "gossip", "name", "ipv4", "ipv6", "mtu"]);
    let took = |ms: Option<f64>| ms.map_or_else(|| "fails".into(), |ms| format!("{ms:.1} ms"));
    let path = |path: Option<Through>| took(path.map(|path| path.ms));
    for pair in pairs {
        let paths = pair.ipv4.iter().chain(&pair.ipv6);
        let mtu = paths.min_by_key(|path| (path.whole, path.mtu)).map(|path| match path.whole {
            true => path.mtu.to_string(),
            false => format!("{} fails", path.mtu),
        });
        table.row([
            pair.from.clone(),
            pair.to.clone(),
            took(pair.gossip_ms),
            if pair.named { "found" } else { "fails" }.into(),
            path(pair.ipv4),
            path(pair.ipv6),
            mtu.unwrap_or_default(),
        ]);
    }
    let mut text = table.render();
    let wrong: Vec<_> =
        pairs.iter().filter_map(|pair| Some((pair, pair.wrong.as_ref()?))).collect();
    match wrong.len() {
        0 => text.push_str(&format!("\nAll {} work.\n", count(pairs.len() as u64, "path"))),
        some => {
            text.push_str(&format!("\n{} of {} fail:\n", some, count(pairs.len() as u64, "path")))
        }
    }
    for (pair, wrong) in wrong {
        text.push_str(&format!("  {} to {}: {wrong}\n", pair.from, pair.to));
    }
    let narrow: String = pairs
        .iter()
        .filter_map(|pair| Some(format!("  {} to {}: {}\n", pair.from, pair.to, pair.path_mtu?)))
        .collect();
    if !narrow.is_empty() {
        text.push_str(&format!("\nNarrow underlay paths, with their MTU:\n{narrow}"));
    }
    text
}
