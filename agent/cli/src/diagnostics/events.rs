//! `overlayd events`: the live stream of this node, and the merged history of the cluster.

use std::time::SystemTime;

use api::client::Client;
use api::error::{Failure, harmless};
use api::types::{Event, EventHistory, EventQuery};

use crate::terminal::output::{Io, list, timestamp_ms, unix_ms};
use crate::terminal::values::parse_duration;

/// Arguments of `overlayd events`.
#[derive(Debug, clap::Args)]
pub struct EventsArgs {
    /// Print the history of all hosts from this time on, and exit: 1h, or 2026-01-31T14:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// Print the history up to this time, and exit
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow")]
    until: Option<u64>,
    /// Keep streaming after the history
    #[arg(short, long)]
    follow: bool,
    /// Show only events about this kind of object
    #[arg(long, value_name = "KIND", value_parser = SUBJECTS)]
    subject: Option<String>,
    /// Show only events whose name or detail contains this text
    #[arg(long, value_name = "TEXT")]
    name: Option<String>,
    /// Print each event as one line of JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn events(
    client: &Client,
    args: EventsArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let EventsArgs { since, until, follow, subject, name, json } = args;
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        return Err(Failure::new("--since is later than --until")
            .hint("a duration counts back from now, as in --since 2h --until 1h")
            .into());
    }
    let filter = EventQuery { subject, name, ..EventQuery::default() };
    let has_history = since.is_some() || until.is_some();
    let print = |event: &Event, io: &mut Io<'_>| match json {
        true => io.json_line(event),
        false => io.answer(&format!("{}\n", line(event, has_history))),
    };
    // Subscribing first leaves no gap between the history and the stream.
    let stream = if follow || !has_history { Some(client.events().await?) } else { None };
    let mut overlap = Vec::new();
    if has_history {
        let query = EventQuery { since_unix_ms: since, until_unix_ms: until, ..filter.clone() };
        let asked_at = unix_ms(SystemTime::now());
        let history = client.event_history(&query).await?;
        history.events.iter().try_for_each(|event| print(event, io))?;
        io.explain(&gaps(&history))?;
        overlap = history.events;
        overlap.retain(|event| event.at_unix_ms.saturating_add(SAME_EVENT_MS) >= asked_at);
    }
    let Some(mut stream) = stream else { return Ok(0) };
    let printed_at = unix_ms(SystemTime::now());
    while let Some(event) = stream.next().await? {
        let printed = overlap.iter().position(|it| is_same(it, &event));
        match printed.filter(|_| event.at_unix_ms <= printed_at) {
            Some(index) => drop(overlap.swap_remove(index)),
            None if filter.matches(&event) => print(&event, io)?,
            None => {}
        }
    }
    io.explain("The agent has stopped.\n")?;
    Ok(0)
}

/// Whether two events are duplicates. The history may hold another host's copy of a streamed event,
/// with a slightly different time.
fn is_same(a: &Event, b: &Event) -> bool {
    (&a.subject, &a.name, &a.action) == (&b.subject, &b.name, &b.action)
        && a.at_unix_ms.abs_diff(b.at_unix_ms) <= SAME_EVENT_MS
}

/// Warnings that name the hosts whose logs are missing from the history, or truncated.
fn gaps(history: &EventHistory) -> String {
    let gaps = [
        (&history.unreachable, "no response from", "events that only they logged are missing"),
        (&history.unsupported, "no event log on", "upgrade overlayd there"),
        (&history.truncated, "too many events on", "narrow the time range or add a filter"),
    ];
    let gaps = gaps.into_iter().filter(|(hosts, ..)| !hosts.is_empty());
    gaps.map(|(hosts, what, result)| format!("warning: {what} {}; {result}\n", list(hosts)))
        .collect()
}

/// `14:02:05.120Z node h2 unreachable: VXLAN, udp/7948 (seen by h1)`, in UTC.
pub(super) fn line(event: &Event, with_date: bool) -> String {
    let at = timestamp_ms(event.at_unix_ms, with_date);
    let detail = event.detail.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default();
    let notes = [
        event.requested_by.as_ref().map(|node| format!("requested on {node}")),
        event.node.as_ref().map(|node| format!("seen by {node}")),
        event.delayed.then(|| "happened earlier".to_owned()),
    ];
    let notes: Vec<_> = notes.into_iter().flatten().collect();
    let notes = if notes.is_empty() { String::new() } else { format!(" ({})", notes.join(", ")) };
    let line = format!("{at} {} {} {}{detail}{notes}", event.subject, event.name, event.action);
    harmless(&line, &[]).into_owned()
}

/// Parses a duration before now or a UTC timestamp into Unix milliseconds.
fn parse_time(text: &str) -> Result<u64, String> {
    if let Ok(at) = humantime::parse_rfc3339_weak(text) {
        return Ok(unix_ms(at));
    }
    let ago = parse_duration(text)
        .map_err(|error| format!("{error}, or a UTC time such as 2026-01-31T14:00:00Z"))?;
    Ok(SystemTime::now().checked_sub(ago).map_or(0, unix_ms))
}

const SUBJECTS: [&str; 11] = [
    "agent", "backend", "cluster", "endpoint", "network", "node", "policy", "port", "problem",
    "service", "token",
];
const SAME_EVENT_MS: u64 = 1_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line_whatever_its_text() {
        let mut event = Event {
            at_unix_ms: 1_795_528_925_120,
            subject: "node".into(),
            name: "h2".into(),
            action: "suspect".into(),
            detail: Some("no answer".into()),
            ..Event::default()
        };
        assert_eq!(line(&event, false), "14:02:05.120Z node h2 suspect: no answer");
        event.at_unix_ms = u64::MAX;
        (event.detail, event.node) = (Some("a\nb".into()), Some("h1".into()));
        assert_eq!(
            line(&event, true),
            "9999-12-31T23:59:59.000Z node h2 suspect: a\\nb (seen by h1)"
        );
    }

    #[test]
    fn a_time_is_a_timestamp_or_a_duration_before_now() {
        assert_eq!(parse_time("1970-01-01T00:00:01.5Z"), Ok(1_500));
        assert_eq!(parse_time("99999d"), Ok(0));
        assert!(parse_time("2h").expect("valid") < parse_time("1h").expect("valid"));
        for text in ["", "yesterday", "-1h", "2026-01-31T14:00:00+02:00"] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}
