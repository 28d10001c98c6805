//! `overlayd why`: prints the stages of one connection, and what to do about the first that fails.

use std::net::IpAddr;

use api::client::Client;
use api::error::harmless;
use api::types::{Protocol, StageResult, WhyAnswer, WhyRequest};

use super::events;
use crate::terminal::output::{Io, ShowFormat};

/// Arguments of `overlayd why`.
#[derive(Debug, clap::Args)]
pub struct WhyArgs {
    /// The client: an endpoint, container or service, or `outside` for a published port
    from: String,
    /// The destination as the client names it, as HOST, HOST:PORT or HOST:PORT/udp
    #[arg(value_parser = parse_destination)]
    to: Destination,
    #[command(flatten)]
    format: ShowFormat,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Destination {
    host: String,
    port: Option<u16>,
    protocol: Protocol,
}

pub(crate) async fn why(client: &Client, args: WhyArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let Destination { host, port, protocol } = args.to;
    let answer = client.why(&WhyRequest { from: args.from, to: host, port, protocol }).await?;
    args.format.print(&answer, render, io)?;
    Ok(u8::from(!answer.ok))
}

fn parse_destination(text: &str) -> Result<Destination, String> {
    if text.contains("://") {
        return Err("expected HOST:PORT, such as web:80, and not a URL".into());
    }
    let (address, protocol) = match text.rsplit_once('/') {
        None => (text, None),
        Some((address, name)) if name.eq_ignore_ascii_case("tcp") => (address, Some(Protocol::Tcp)),
        Some((address, name)) if name.eq_ignore_ascii_case("udp") => (address, Some(Protocol::Udp)),
        Some(_) => {
            return Err(
                "only tcp or udp can follow the slash; for a name on a network, write NAME.NETWORK"
                    .into(),
            );
        }
    };
    let has_port = address.parse::<IpAddr>().is_err() && !address.ends_with(']');
    let (host, port) = match address.rsplit_once(':').filter(|_| has_port) {
        Some((host, port)) => {
            let port = port.parse().ok().filter(|port| *port != 0);
            (host, Some(port.ok_or("the port must be a number from 1 to 65535")?))
        }
        None if protocol.is_some() => {
            return Err("a protocol needs a port, as in dns:53/udp".into());
        }
        None => (address, None),
    };
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host) {
        "" => Err("expected a name or an address before the port".into()),
        host => Ok(Destination { host: host.into(), port, protocol: protocol.unwrap_or_default() }),
    }
}

fn render(answer: &WhyAnswer) -> String {
    let mut lines = Vec::new();
    // The events come first, so that nothing separates a failure from its remedy.
    if !answer.events.is_empty() {
        lines.push("Recent events on this path:".into());
        lines.extend(answer.events.iter().map(|event| format!("  {}", events::line(event, true))));
        lines.push(String::new());
    }
    for stage in &answer.stages {
        let (verdict, prefix) = match stage.result {
            StageResult::Ok => ("ok", ""),
            StageResult::NotChecked => ("-", "not checked: "),
            StageResult::Warning => ("WARN", ""),
            StageResult::Failed => ("FAIL", ""),
        };
        let name = match stage.stage.as_str() {
            acronym @ ("dns" | "vip" | "mtu") => acronym.to_uppercase(),
            name => name.to_owned(),
        };
        lines.push(format!("{verdict:<5} {name:<10} {prefix}{}", stage.message));
    }
    lines.push(conclusion(answer));
    lines.iter().map(|line| format!("{}\n", harmless(line, &[]))).collect()
}

fn conclusion(answer: &WhyAnswer) -> String {
    let first = |result| answer.stages.iter().find(|stage| stage.result == result);
    if let Some(cause) = first(StageResult::Failed) {
        return cause.hint.clone().unwrap_or_else(|| "The connection fails.".into());
    }
    let tested_port = answer.stages.iter().all(|stage| !stage.message.starts_with("ping to "));
    let mut unchecked = answer.stages.iter().filter(|row| row.result == StageResult::NotChecked);
    let verdict = if !answer.ok {
        "No fault was found, but the connection is not confirmed."
    } else if !tested_port {
        "Ping works. Name a port to test a server."
    } else if unchecked.any(|row| row.stage == "server") {
        "The port responds, but the server's state was not checked."
    } else {
        "The connection works."
    };
    match first(StageResult::Warning).and_then(|warning| warning.hint.as_ref()) {
        Some(hint) => format!("{verdict} {hint}"),
        None => verdict.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_take_every_form_that_clients_use() {
        for (text, host, port, protocol) in [
            ("db", "db", None, Protocol::Tcp),
            ("db.app:5432", "db.app", Some(5432), Protocol::Tcp),
            ("10.0.0.2:53/UDP", "10.0.0.2", Some(53), Protocol::Udp),
            ("fd00::80", "fd00::80", None, Protocol::Tcp),
            ("[fd00::2]", "fd00::2", None, Protocol::Tcp),
            ("[fd00::2]:80/tcp", "fd00::2", Some(80), Protocol::Tcp),
        ] {
            assert_eq!(
                parse_destination(text),
                Ok(Destination { host: host.into(), port, protocol })
            );
        }
        for text in ["", ":80", "db:", "db:0", "db:65536", "db/udp", "db:1/sctp", "http://db/"] {
            assert!(parse_destination(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_last_line_is_the_hint_of_the_first_failure_and_text_stays_on_its_line() {
        let answer = serde_json::json!({
            "ok": false,
            "stages": [
                {"stage": "dns", "result": "ok", "message": "db is 10.0.0.4"},
                {"stage": "mtu", "result": "not_checked", "message": "no tunnel"},
                {"stage": "listener", "result": "failed", "message": "a\nok", "hint": "First."},
                {"stage": "connection", "result": "failed", "message": "refused", "hint": "Second."},
            ],
            "events": [{"at_unix_ms": 1000, "subject": "endpoint", "name": "app/db", "action": "attached", "requested_by": "h2"}],
        });
        let expected = "\
Recent events on this path:
  1970-01-01T00:00:01.000Z endpoint app/db attached (requested on h2)

ok    DNS        db is 10.0.0.4
-     MTU        not checked: no tunnel
FAIL  listener   a\\nok
FAIL  connection refused
First.
";
        assert_eq!(render(&serde_json::from_value(answer).expect("an answer")), expected);
    }
}
