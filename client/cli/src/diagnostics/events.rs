//! `overlayd events`: the live stream of this node, and the merged history of the cluster.

use std::time::{Duration, SystemTime};

use api::client::Client;
use api::error::harmless;
use api::events::{awaits_name, one_per_change};
use api::types::{Event, EventHistory, EventQuery};
use tokio::time::{Instant, timeout_at};

use crate::terminal::output::{Io, list, timestamp_ms, unix_ms};
use crate::terminal::values::{check_period, parse_time};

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
    check_period(since, until)?;
    let filter = EventQuery { subject, name, ..EventQuery::default() };
    let has_history = since.is_some() || until.is_some();
    let print = |events: Vec<Event>, io: &mut Io<'_>| {
        if json {
            events.iter().try_for_each(|event| io.json_line(event))
        } else {
            (one_per_change(events).iter())
                .try_for_each(|event| io.answer(&format!("{}\n", line(event, has_history))))
        }
    };
    // Subscribing first leaves no gap between the history and the stream.
    let stream = if follow || !has_history { Some(client.events().await?) } else { None };
    let mut overlap = Vec::new();
    if has_history {
        let query = EventQuery { since_unix_ms: since, until_unix_ms: until, ..filter.clone() };
        let asked_at = unix_ms(SystemTime::now());
        let history = client.event_history(&query).await?;
        print(history.events.clone(), io)?;
        io.explain(&gaps(&history))?;
        overlap = history.events;
        overlap.retain(|event| event.at_unix_ms.saturating_add(SAME_EVENT_MS) >= asked_at);
    }
    let Some(mut stream) = stream else { return Ok(0) };
    let printed_at = unix_ms(SystemTime::now());
    let mut unnamed = Unnamed::default();
    let end = loop {
        let next = match unnamed.0.first() {
            // cancel-safe: a partial line stays in the stream's buffer
            Some((deadline, _)) => timeout_at(*deadline, stream.next()).await,
            None => Ok(stream.next().await),
        };
        let event = match next {
            Ok(Ok(Some(event))) => event,
            Ok(end) => break end,
            Err(_elapsed) => {
                print(unnamed.0.remove(0).1, io)?;
                continue;
            }
        };
        let printed = overlap.iter().position(|earlier| is_same(earlier, &event));
        match printed.filter(|_| event.at_unix_ms <= printed_at) {
            Some(index) => drop(overlap.swap_remove(index)),
            None if !filter.matches(&event) => {}
            None if json => print(vec![event], io)?,
            None => print(unnamed.pass(event), io)?,
        }
    };
    unnamed.0.into_iter().try_for_each(|(_, events)| print(events, io))?;
    end?;
    io.explain("The agent has stopped.\n")?;
    Ok(0)
}

/// The streamed events of each object that has no name yet, and the deadline for printing them.
/// Docker reveals a container's name only after its endpoint is attached.
#[derive(Default)]
struct Unnamed(Vec<(Instant, Vec<Event>)>);

impl Unnamed {
    /// Takes the next event, and returns those to print now.
    fn pass(&mut self, event: Event) -> Vec<Event> {
        let name = event.provisional_name.as_ref().unwrap_or(&event.name);
        match self.0.iter().position(|(_, held)| held[0].name == *name) {
            Some(at) if event.provisional_name.is_some() || event.action == "detached" => {
                return self.0.remove(at).1.into_iter().chain([event]).collect();
            }
            Some(at) => self.0[at].1.push(event),
            None if awaits_name(&event) => self.0.push((Instant::now() + NAME_WAIT, vec![event])),
            None => return vec![event],
        }
        Vec::new()
    }
}

/// Whether two events are duplicates. The history may hold another host's copy of a streamed event,
/// with a slightly different time.
fn is_same(a: &Event, b: &Event) -> bool {
    (&a.subject, &a.name, &a.replica, &a.action) == (&b.subject, &b.name, &b.replica, &b.action)
        && a.at_unix_ms.abs_diff(b.at_unix_ms) <= SAME_EVENT_MS
}

/// Warnings that name the hosts whose logs are missing from the history, or truncated.
fn gaps(history: &EventHistory) -> String {
    let gaps = [
        (&history.unreachable, "no response from", "events that only they logged are missing"),
        (&history.not_asked, "ran out of time to ask", "their events are missing"),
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
    let name = event.display_name();
    let line = format!("{at} {} {name} {}{detail}{notes}", event.subject, event.action);
    harmless(&line, &[]).into_owned()
}

const SUBJECTS: [&str; 13] = [
    "agent",
    "backend",
    "cluster",
    "container",
    "endpoint",
    "network",
    "node",
    "policy",
    "port",
    "problem",
    "service",
    "standby",
    "token",
];
const NAME_WAIT: Duration = Duration::from_secs(5);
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
    fn a_replica_is_shown_by_its_slot_and_found_by_either_name() {
        let event = Event {
            subject: "endpoint".into(),
            name: "app/shop-db-1".into(),
            replica: Some("shop_db.2".into()),
            action: "attached".into(),
            ..Event::default()
        };
        assert_eq!(line(&event, false), "00:00:00.000Z endpoint app/shop_db.2 attached");
        for name in ["shop-db-1", "shop_db.2", "app/shop_db.2"] {
            assert!(
                EventQuery { name: Some(name.into()), ..EventQuery::default() }.matches(&event)
            );
        }
    }

    #[test]
    fn the_stream_holds_only_the_events_of_an_unnamed_object() {
        let mut unnamed = Unnamed::default();
        let events = [("x7", Some("x7")), ("db", None), ("x7", None), ("web", Some("x7"))];
        let printed = events.map(|(name, provisional)| {
            let provisional_name = provisional.map(str::to_owned);
            unnamed.pass(Event { name: name.into(), provisional_name, ..Event::default() }).len()
        });
        assert_eq!(printed, [0, 1, 0, 3]);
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
