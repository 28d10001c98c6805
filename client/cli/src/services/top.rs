//! `overlayd top`: traffic statistics. The display refreshes on a terminal; otherwise the totals
//! are printed once.

mod screen;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use api::client::Client;
use api::types::{Traffic, TrafficOfBackend};
use clap::Subcommand;

use crate::terminal::output::{Io, Table, bytes, list, optional};
use screen::Screen;

/// Commands that show traffic.
#[derive(Debug, Subcommand)]
pub enum TopCommand {
    /// Show connections and bytes per backend, summed over all nodes; press q to quit
    Services {
        /// Print the API response once, as JSON
        #[arg(long)]
        json: bool,
    },
}

pub(crate) async fn run(
    client: &Client,
    command: TopCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let TopCommand::Services { json } = command;
    if json || !std::io::stdout().is_terminal() {
        let traffic = client.traffic().await?;
        if json {
            io.json(&traffic)?;
            return Ok(0);
        }
        io.answer(&totals(&traffic))?;
        io.explain(&gaps(&traffic))?;
        return Ok(0);
    }
    let mut screen = Screen::open()?;
    let mut before: Option<Traffic> = None;
    loop {
        let current = tokio::select! {
            current = client.traffic() => current?,
            () = screen.quit() => return Ok(0),
        };
        screen.show(|rows| rates(&current, before.as_ref(), rows))?;
        before = Some(current);
        tokio::select! {
            () = tokio::time::sleep(REFRESH) => {}
            () = screen.quit() => return Ok(0),
        }
    }
}

/// The totals of all backends.
fn totals(traffic: &Traffic) -> String {
    let mut table = Table::new(["service", "backend", "node", "connections", "sent", "received"]);
    for row in &traffic.backends {
        table.row([
            row.service.clone(),
            row.backend.clone(),
            optional(row.node.as_ref()),
            row.connections.to_string(),
            bytes(row.sent_bytes),
            bytes(row.received_bytes),
        ]);
    }
    table.render()
}

/// The busiest backends that fit in `rows` lines, with their rates since `before`.
fn rates(current: &Traffic, before: Option<&Traffic>, rows: usize) -> String {
    let seconds =
        before.map(|before| current.at_unix_ms.saturating_sub(before.at_unix_ms) as f64 / 1e3);
    let earlier: BTreeMap<_, _> =
        before.iter().flat_map(|before| &before.backends).map(|row| (key(row), row)).collect();
    let rate = |row: &TrafficOfBackend, of: fn(&TrafficOfBackend) -> u64| {
        // For a new or reset counter, the whole value is the increase.
        let earlier = earlier.get(&key(row)).map_or(0, |row| of(row));
        let seconds = seconds.filter(|seconds| *seconds > 0.0)?;
        let since = of(row).checked_sub(earlier).unwrap_or(of(row));
        Some(since as f64 / seconds)
    };
    let mut busiest: Vec<_> = current
        .backends
        .iter()
        .map(|row| (row, rate(row, |row| row.connections), rate(row, all_bytes)))
        .collect();
    busiest.sort_by_key(|(row, _, per_second)| {
        (Reverse(per_second.map_or(0, |n| n as u64)), Reverse(all_bytes(row)), key(row))
    });
    let mut table = Table::new([
        "service",
        "backend",
        "node",
        "new/s",
        "bytes/s",
        "connections",
        "sent",
        "received",
    ]);
    let notes = gaps(current);
    let room = rows.saturating_sub(HEADER_LINES + notes.lines().count());
    for (row, new, per_second) in busiest.iter().take(room) {
        table.row([
            row.service.clone(),
            row.backend.clone(),
            optional(row.node.as_ref()),
            optional(new.map(|n| format!("{n:.1}"))),
            optional(per_second.map(|n| bytes(n as u64))),
            row.connections.to_string(),
            bytes(row.sent_bytes),
            bytes(row.received_bytes),
        ]);
    }
    let mut text = table.render() + &notes;
    if let Some(more) = busiest.len().checked_sub(room).filter(|more| *more > 0) {
        text.push_str(&format!("and {more} more\n"));
    }
    text
}

fn key(row: &TrafficOfBackend) -> (&str, Option<&str>, &str) {
    (&row.service_id, row.backend_id.as_deref(), &row.backend)
}

fn all_bytes(row: &TrafficOfBackend) -> u64 {
    row.sent_bytes.saturating_add(row.received_bytes)
}

/// Names the hosts whose counters are missing or truncated.
fn gaps(traffic: &Traffic) -> String {
    let gaps = [
        (&traffic.silent, "No response from", "traffic that entered there is missing"),
        (&traffic.not_asked, "Ran out of time to ask", "traffic that entered there is missing"),
        (&traffic.truncated, "Too many counters on", "the smallest are missing"),
    ];
    let gaps = gaps.into_iter().filter(|(hosts, ..)| !hosts.is_empty());
    gaps.map(|(hosts, what, result)| format!("{what} {}: {result}.\n", list(hosts))).collect()
}

const REFRESH: Duration = Duration::from_secs(2);
/// The table's header, and the line that indicates omitted rows.
const HEADER_LINES: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn totals_list_every_backend() {
        insta::assert_snapshot!(totals(&fixtures::traffic()) + &gaps(&fixtures::traffic()));
    }

    #[test]
    fn incomplete_counts_name_their_hosts() {
        let (not_asked, truncated) = (vec!["h4".into()], vec!["h5".into()]);
        let text = gaps(&Traffic { not_asked, truncated, ..fixtures::traffic() });
        assert!(text.contains("to ask h4") && text.contains("counters on h5"), "{text}");
    }

    #[test]
    fn backends_are_sorted_by_rate() {
        let before = fixtures::traffic();
        let mut now = before.clone();
        now.at_unix_ms += 2_000;
        now.backends[1].connections += 5;
        now.backends[1].received_bytes += 30_000;
        let text = rates(&now, Some(&before), 40);
        let second = text.lines().nth(1).expect("a row");
        assert!(second.starts_with("app_web") && second.contains("web2"), "{text}");
        assert!(second.contains("2.5") && second.contains("15 kB"), "{text}");
        // The counters were reset.
        now.backends[1].connections = 4;
        assert!(rates(&now, Some(&before), 40).contains("2.0"), "{text}");
        let first = rates(&now, None, 40);
        assert!(first.contains("No response from h3") && !first.contains("more"), "{first}");
        assert!(rates(&now, None, 4).ends_with("and 2 more\n"), "{}", rates(&now, None, 4));
    }
}
