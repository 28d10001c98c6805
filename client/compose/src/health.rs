//! Parses Compose's `healthcheck` and `x-overlayd.healthcheck`, which adds TCP and HTTP probes.

use api::types::{HealthCheck, HealthGate, Probe};

use super::diagnostic::Findings;
use super::duration;
use super::fields;
use super::keys;
use super::node::{Map, Node, Value};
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
    let test = map
        .and_then(|map| map.get("test"))
        .filter(|node| !node.is_null())
        .and_then(|node| exec(node, findings));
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
    let shell = |words: &[String]| Test::Exec([&["/bin/sh".into(), "-c".into()], words].concat());
    let Value::List(items) = &node.value else {
        return fields::text("`test`", node, findings).map(|command| shell(&[command]));
    };
    let words: Option<Vec<_>> =
        items.iter().map(|item| fields::scalar("an item of `test`", item, findings)).collect();
    let words = words?;
    // An empty list keeps the image's check.
    let (first, rest) = words.split_first()?;
    match first.as_str() {
        "NONE" => Some(Test::None),
        "CMD" => Some(Test::Exec(rest.to_vec())),
        "CMD-SHELL" => {
            if rest.len() > 1 {
                findings
                    .notice(&node.place, "the shell runs only the first string after CMD-SHELL")
                    .hint("write the command as one string, or begin the list with CMD");
            }
            Some(shell(rest))
        }
        _ => {
            findings
                .error(
                    &node.place,
                    format!("`test` must begin with NONE, CMD or CMD-SHELL; found `{first}`"),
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
///
/// Compose's keys take any value, and 0 means the default. The agent clamps them to what a record
/// can hold.
fn times(ours: Option<&Map>, compose: Option<&Map>, findings: &mut Findings) -> HealthCheck {
    let ours = |key: &str| ours.and_then(|map| map.get(key));
    let compose = |key: &str| compose.and_then(|map| fields::given(map, key));
    let mut read = |key: &str, least_ms: u64, default_ms: u64| {
        let what = format!("`{key}`");
        let value = ours(key).or_else(|| compose(key));
        let value = value.and_then(|node| fields::duration(&what, node, findings));
        if let (Some(value), Some(node)) = (value, ours(key)) {
            fields::within(&what, value, least_ms, node, findings);
        }
        value.map(duration::millis).filter(|ms| *ms > 0).unwrap_or(default_ms)
    };
    let interval_ms = read("interval", 100, 30_000);
    let timeout_ms = read("timeout", 1, 30_000);
    let start_period_ms = read("start_period", 0, 0);
    let start_interval_ms = read("start_interval", 100, 5_000);
    let retries = match ours("retries") {
        Some(node) => fields::integer("`retries`", 1..=1_000, node, findings),
        None => compose("retries").and_then(|node| retries(node, findings)),
    };
    HealthCheck {
        probe: Probe::Exec { command: Vec::new() },
        interval_ms,
        timeout_ms,
        retries: retries.filter(|retries| *retries > 0).unwrap_or(3),
        start_period_ms,
        start_interval_ms,
    }
}

/// Parses `retries`. As in Compose, a fraction is truncated and no value is too large.
fn retries(node: &Node, findings: &mut Findings) -> Option<u32> {
    let number = node.scalar().and_then(|text| text.parse::<f64>().ok());
    match number.filter(|number| *number >= 0.0) {
        Some(number) => format!("{}", number.trunc().min(u32::MAX.into())).parse().ok(),
        None => fields::integer("`retries`", 0..=u32::MAX, node, findings),
    }
}
