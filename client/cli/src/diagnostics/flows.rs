//! `overlayd flows`: which workloads connected to which, on all hosts.

mod increase;

use std::time::{Duration, SystemTime};

use api::client::Client;
use api::error::harmless;
use api::types::{FlowEdge, FlowQuery};
use clap::builder::NonEmptyStringValueParser;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::increase::Baseline;
use crate::terminal::flow_gaps::warnings;
use crate::terminal::output::{Io, Table, bytes, count, optional, span, timestamp_ms, unix_ms};
use crate::terminal::values::parse_seconds;

/// Arguments of `overlayd flows`.
#[derive(Debug, clap::Args)]
pub struct FlowsArgs {
    /// Keep running, and print a line for each flow that has new traffic
    #[arg(short, long)]
    follow: bool,
    /// How far to look back, such as 10m [default: the whole history, or none of it with --follow]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    since: Option<u64>,
    /// Show only flows from this service, endpoint or address
    #[arg(long, value_name = "SOURCE", value_parser = NonEmptyStringValueParser::new())]
    from: Option<String>,
    /// Show only flows to this service, endpoint, DNS name or address
    #[arg(long, value_name = "DESTINATION", value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// Show only flows that a policy denied
    #[arg(long)]
    denied: bool,
    /// Print the API response as JSON; with --follow, one line of JSON for each flow
    #[arg(long)]
    json: bool,
}

pub(crate) async fn flows(client: &Client, args: FlowsArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let FlowsArgs { follow: is_following, since, from, to, denied, json } = args;
    let query = FlowQuery { since_seconds: since, since_unix_ms: None, from, to, denied };
    if is_following {
        return follow(client, query, json, POLL_INTERVAL, io).await;
    }
    let history = client.flows(&query).await?;
    if json {
        io.json(&history)?;
    } else if history.edges.is_empty() {
        io.explain(&no_flows(&query))?;
    } else {
        io.answer(&table(&history.edges, unix_ms(SystemTime::now())))?;
    }
    io.explain(&warnings(&history))?;
    Ok(0)
}

/// Prints the history if the query has a window, and then each poll's increases until stdout is
/// closed.
async fn follow(
    client: &Client,
    query: FlowQuery,
    json: bool,
    interval: Duration,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let print = |mut edges: Vec<FlowEdge>, io: &mut Io<'_>| {
        edges.sort_by_key(|edge| edge.last_unix_ms);
        edges
            .iter()
            .try_for_each(|edge| if json { io.json_line(edge) } else { io.answer(&line(edge)) })
    };
    if query.since_seconds.is_some() {
        print(client.flows(&query).await?.edges, io)?;
    }
    // All polls use a fixed start time. With a sliding window, expiring traffic would cancel out
    // new traffic in the totals.
    let since_unix_ms = Some(unix_ms(SystemTime::now()).saturating_sub(FOLLOW_MARGIN_MS));
    let query = FlowQuery { since_seconds: None, since_unix_ms, ..query };
    let first = client.flows(&query).await?;
    let mut warned = warnings(&first);
    io.explain(&format!("{warned}Waiting for new traffic. Press Ctrl-C to stop.\n"))?;
    let mut baseline = Some(Baseline::new(&first, unix_ms(SystemTime::now())));
    while !is_stdout_closed() {
        tokio::time::sleep(interval).await;
        let response = client.flows(&query).await;
        let now_unix_ms = unix_ms(SystemTime::now());
        let warning = match (response, &mut baseline) {
            (Ok(history), Some(baseline)) => {
                print(baseline.advance(&history, now_unix_ms), io)?;
                warnings(&history)
            }
            (Ok(history), None) => {
                io.explain("The agent responds again. Traffic in between is not shown.\n")?;
                baseline = Some(Baseline::new(&history, now_unix_ms));
                warnings(&history)
            }
            (Err(error), _) => {
                // The totals of a restarted agent cannot be compared with the earlier ones.
                baseline = None;
                format!("warning: {}; retrying\n", harmless(&error.to_string(), &[]))
            }
        };
        if warning != warned {
            io.explain(&warning)?;
            warned = warning;
        }
    }
    Ok(0)
}

/// Whether stdout is a pipe without a reader. A write detects that too, but there may be no more
/// traffic to print.
fn is_stdout_closed() -> bool {
    let stdout = std::io::stdout();
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled[0].revents().contains(PollFlags::ERR)
}

fn table(edges: &[FlowEdge], now_unix_ms: u64) -> String {
    let mut table = Table::new([
        "from",
        "to",
        "port",
        "verdict",
        "policy",
        "connections",
        "bytes",
        "last seen",
    ]);
    for edge in edges {
        table.row([
            edge.from.name.clone(),
            edge.to.name.clone(),
            port(edge),
            verdict(edge),
            optional(edge.policy.as_ref()),
            edge.connections.to_string(),
            bytes(edge.bytes),
            format!("{} ago", span(now_unix_ms.saturating_sub(edge.last_unix_ms) / 1000)),
        ]);
    }
    table.render()
}

/// `14:02:05.120Z web -> db 5432/tcp allowed: +2 connections, +1.5 kB (policy: …)`, in UTC.
fn line(edge: &FlowEdge) -> String {
    let amount = match (edge.connections, edge.bytes) {
        (0, 0) => "new traffic, amount unknown".to_owned(),
        (connections, size) => format!("+{}, +{}", count(connections, "connection"), bytes(size)),
    };
    let policy = optional(edge.policy.as_ref().map(|policy| format!(" (policy: {policy})")));
    let at = timestamp_ms(edge.last_unix_ms, false);
    let from = &edge.from.name;
    let to = &edge.to.name;
    let line = format!("{at} {from} -> {to} {} {}: {amount}{policy}", port(edge), verdict(edge));
    format!("{}\n", harmless(&line, &[]))
}

/// `5432/tcp`, or `icmp`.
fn port(edge: &FlowEdge) -> String {
    optional(edge.port.map(|port| format!("{port}/"))) + &edge.protocol
}

fn verdict(edge: &FlowEdge) -> String {
    match edge.refused {
        _ if edge.denied => "denied".into(),
        0 => "allowed".into(),
        refused if refused >= edge.connections => "refused".into(),
        refused => format!("allowed, {refused} refused"),
    }
}

fn no_flows(query: &FlowQuery) -> String {
    let kind = if query.denied { "denied flows" } else { "flows" };
    let from = optional(query.from.as_ref().map(|from| format!(" from {from}")));
    let to = optional(query.to.as_ref().map(|to| format!(" to {to}")));
    let window = query.since_seconds.map(|seconds| format!(" in the last {}", span(seconds)));
    let hint = if *query == FlowQuery::default() {
        "To wait for traffic, run `overlayd flows --follow`."
    } else {
        "`overlayd flows` without flags shows the whole history."
    };
    format!("No {kind}{from}{to}{}. {hint}\n", optional(window))
}

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How far back `--follow` starts its totals. It covers the current one-minute bucket, and hosts
/// whose clocks are behind.
const FOLLOW_MARGIN_MS: u64 = 5 * 60_000;

#[cfg(test)]
mod tests {
    use api::types::FlowHistory;
    use std::collections::VecDeque;
    use std::io::{self, Write};
    use std::sync::{Arc, Mutex};

    use api::error::Failure;
    use api::testing::serve;
    use axum::http::StatusCode;
    use axum::routing::post;
    use axum::{Json, Router};

    use super::*;
    use crate::fixtures::flows::history;

    const NOW_UNIX_MS: u64 = 1_795_528_925_120;

    #[test]
    fn flows_as_a_table_and_as_lines() {
        let mut edges = history(NOW_UNIX_MS).edges;
        // Another host's clock may be ahead.
        edges[0].last_unix_ms = u64::MAX;
        let unknown = FlowEdge { connections: 0, bytes: 0, ..edges[1].clone() };
        let lines: String = edges.iter().chain([&unknown]).map(line).collect();
        insta::assert_snapshot!(table(&edges, NOW_UNIX_MS) + "\n" + &lines);
    }

    #[test]
    fn text_from_the_agent_has_no_control_characters() {
        let text = "a\n\t\u{1b}[2J\u{202e}".to_owned();
        let mut edge = history(NOW_UNIX_MS).edges.swap_remove(0);
        (edge.from.name, edge.to.name) = (text.clone(), text.clone());
        (edge.protocol, edge.policy) = (text.clone(), Some(text.clone()));
        let history = FlowHistory { unreachable: vec![text], ..FlowHistory::default() };
        for (printed, lines) in [(line(&edge), 1), (table(&[edge], 0), 2), (warnings(&history), 1)]
        {
            assert!(printed.is_ascii(), "{printed}");
            assert_eq!(printed.matches(char::is_control).count(), lines, "{printed}");
        }
    }

    /// A pipe whose reader exits after some lines.
    struct Head {
        text: String,
        lines: usize,
    }

    impl Write for Head {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.text.lines().count() == self.lines {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            self.text.push_str(&String::from_utf8_lossy(bytes));
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn follow_prints_increases_across_an_agent_restart_until_the_pipe_closes() {
        // The total in each response. `None` is an error.
        let totals =
            [Some(4), Some(10), Some(10), Some(13), None, None, Some(50), Some(52), Some(53)];
        let totals = Arc::new(Mutex::new(VecDeque::from(totals)));
        let respond = move |Json(query): Json<FlowQuery>| async move {
            let total = totals.lock().expect("no panic").pop_front().expect("a response is left");
            assert_eq!(query.since_seconds.is_some(), total == Some(4));
            assert_eq!(query.since_unix_ms.is_none(), total == Some(4));
            let mut history = history(NOW_UNIX_MS);
            history.edges.truncate(1);
            history.truncated.clear();
            let failure = Json(Failure::new("the agent is stopping"));
            history.edges[0].connections =
                total.ok_or((StatusCode::SERVICE_UNAVAILABLE, failure))?;
            Ok::<_, (StatusCode, Json<Failure>)>(Json(history))
        };
        let agent = serve(Router::new().route("/v1/flows", post(respond)));
        let (mut out, mut err) = (Head { text: String::new(), lines: 3 }, Vec::new());
        let query = FlowQuery { since_seconds: Some(60), ..FlowQuery::default() };
        let (client, mut io) = (Client::new(&agent.socket), Io { out: &mut out, err: &mut err });
        let error = follow(&client, query, true, Duration::ZERO, &mut io).await.expect_err("EPIPE");

        // `main` exits quietly on this error.
        assert_eq!(error.downcast_ref().map(io::Error::kind), Some(io::ErrorKind::BrokenPipe));
        let edges = out.text.lines().map(serde_json::from_str::<FlowEdge>);
        let printed: Vec<_> = edges.map(|edge| edge.expect("JSON").connections).collect();
        assert_eq!(printed, [4, 3, 2]);
        insta::assert_snapshot!("follow_stderr", String::from_utf8_lossy(&err));
    }
}
