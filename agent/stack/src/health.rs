//! Parses Compose's `healthcheck` and `x-overlayd.healthcheck`, which adds TCP and HTTP probes.

use std::time::Duration;

use api::types::{HealthCheck, HealthGate, Probe};

use super::diagnostic::Findings;
use super::duration;
use super::fields;
use super::keys;
use super::node::{Kind, Map, Node, Value};
use super::ports;

/// Combines both health checks. The probe and timings of `x-overlayd` override Compose's.
pub(super) fn read(
    compose: Option<&Node>,
    ours: Option<&Node>,
    findings: &mut Findings,
) -> HealthGate {
    let x =
        ours.and_then(|node| keys::X_HEALTHCHECK.check("`x-overlayd.healthcheck`", node, findings));
    let map = compose.and_then(|node| keys::HEALTHCHECK.check("`healthcheck`", node, findings));
    let times = times(x, map, findings);
    let test = map.and_then(|map| map.get("test")).and_then(|node| exec(node, findings));
    let disabled = map
        .and_then(|map| map.get("disable"))
        .is_some_and(|node| fields::boolean("`disable`", node, findings) == Some(true));
    if let (Some(map), Some(node)) = (x, ours) {
        let probe = match (map.get("tcp"), map.get("http")) {
            (Some(port), None) => {
                ports::one("`tcp`", port, findings).map(|port| Probe::Tcp { port })
            }
            (None, Some(node)) => http(node, findings),
            (Some(_), Some(http)) => {
                findings.error(&http.place, "a health check cannot have both `tcp` and `http`");
                None
            }
            (None, None) => {
                findings
                    .error(&node.place, "`x-overlayd.healthcheck` has no probe")
                    .hint("add `tcp: PORT` or `http: {port: PORT, path: /}`");
                None
            }
        };
        return probe
            .map_or(HealthGate::Engine, |probe| HealthGate::Check(HealthCheck { probe, ..times }));
    }
    match test {
        _ if disabled => HealthGate::Disabled,
        Some(Test::None) => HealthGate::Disabled,
        Some(Test::Exec(command)) => {
            HealthGate::Check(HealthCheck { probe: Probe::Exec { command }, ..times })
        }
        None => HealthGate::Engine,
    }
}

enum Test {
    None,
    Exec(Vec<String>),
}

fn exec(node: &Node, findings: &mut Findings) -> Option<Test> {
    let shell = |command: String| Test::Exec(vec!["/bin/sh".into(), "-c".into(), command]);
    if node.kind() != Kind::List {
        return fields::word("`test`", node, findings).map(shell);
    }
    let Value::List(items) = &node.value else { return None };
    let words: Option<Vec<_>> =
        items.iter().map(|item| fields::scalar("an item of `test`", item, findings)).collect();
    let mut words = words?.into_iter();
    let first = words.next();
    let rest: Vec<_> = words.collect();
    match (first.as_deref(), rest.len()) {
        (Some("NONE"), 0) => Some(Test::None),
        (Some("CMD"), 1..) => Some(Test::Exec(rest)),
        (Some("CMD-SHELL"), 1) => rest.into_iter().next().map(shell),
        (Some("NONE"), _) => {
            findings.error(&node.place, "`test` takes no command after NONE");
            None
        }
        (Some("CMD" | "CMD-SHELL"), 0) => {
            findings.error(&node.place, "`test` has no command");
            None
        }
        (Some("CMD-SHELL"), _) => {
            findings
                .error(&node.place, "`test` takes exactly one string after CMD-SHELL")
                .hint("write the command as one string, or begin the list with CMD");
            None
        }
        (first, _) => {
            let first = first.map_or("an empty list".into(), |first| format!("`{first}`"));
            findings
                .error(
                    &node.place,
                    format!("`test` must begin with NONE, CMD or CMD-SHELL; found {first}"),
                )
                .hint("to run the command in a shell, write `test` as a string");
            None
        }
    }
}

fn http(node: &Node, findings: &mut Findings) -> Option<Probe> {
    let what = "`x-overlayd.healthcheck.http`";
    let map = keys::X_HTTP.check(what, node, findings)?;
    let path = map.get("path").map_or(Some("/".to_owned()), |node| {
        let path = fields::word("`path`", node, findings)?;
        let good = path.starts_with('/') && path.bytes().all(|b| b.is_ascii_graphic());
        if !good {
            findings.error(&node.place, format!("`path` must be a URL path, not `{path}`"));
        }
        good.then_some(path)
    });
    let Some(port) = map.get("port") else {
        findings.error(&node.place, format!("{what} requires `port`"));
        return None;
    };
    let port = ports::one("`port`", port, findings);
    Some(Probe::Http { port: port?, path: path?, host: None })
}

/// The timings, with Compose's defaults. The caller replaces the placeholder probe.
fn times(ours: Option<&Map>, compose: Option<&Map>, findings: &mut Findings) -> HealthCheck {
    let mut read = |key: &str, default: u64| {
        let node = ours.and_then(|m| m.get(key)).or_else(|| compose.and_then(|m| m.get(key)));
        node.and_then(|node| fields::duration(&format!("`{key}`"), node, findings))
            .unwrap_or(Duration::from_secs(default))
    };
    let (interval, timeout) = (read("interval", 30), read("timeout", 30));
    let (start_period, start_interval) = (read("start_period", 0), read("start_interval", 5));
    let retries =
        ours.and_then(|m| m.get("retries")).or_else(|| compose.and_then(|m| m.get("retries")));
    let retries = retries
        .and_then(|node| fields::integer("`retries`", 1..=1_000, node, findings))
        .unwrap_or(3);
    let mut within = |key: &str, value: Duration, least_ms: u64| {
        let node = [ours, compose].into_iter().flatten().find_map(|m| m.get(key));
        if let Some(node) = node {
            fields::within(&format!("`{key}`"), value, least_ms, node, findings);
        }
    };
    within("interval", interval, 100);
    within("timeout", timeout, 1);
    within("start_period", start_period, 0);
    within("start_interval", start_interval, 100);
    HealthCheck {
        probe: Probe::Exec { command: Vec::new() },
        interval_ms: duration::millis(interval),
        timeout_ms: duration::millis(timeout),
        retries,
        start_period_ms: duration::millis(start_period),
        start_interval_ms: duration::millis(start_interval),
    }
}
