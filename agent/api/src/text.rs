//! Formats service settings, quantities and lists as text.

use std::fmt::Display;

use types::spec::{HealthGate, Probe};

/// Replaces "this host" and "this node" in an agent's message with `host`, for a reader who is on
/// another machine.
pub fn with_host_name(message: &str, host: &str) -> String {
    message.replace("this host", host).replace("this node", host)
}

/// Describes a service's health check in one line. Pass it through
/// [`mask::health`](crate::mask::health) before printing it.
pub fn health_text(health: &HealthGate) -> String {
    let health = match health {
        HealthGate::Engine => return "reported by the container engine".into(),
        HealthGate::Disabled => return "not checked".into(),
        HealthGate::Check(check) => check,
    };
    let probe = match &health.probe {
        Probe::Tcp { port } => format!("tcp {port}"),
        Probe::Http { port, path, host: None } => format!("http {port}{path}"),
        Probe::Http { port, path, host: Some(host) } => format!("http {port}{path} (Host: {host})"),
        Probe::Exec { command } => format!("exec {}", command.join(" ")),
    };
    let mut text = format!(
        "{probe} every {}, timeout {}, {} tries",
        millis(health.interval_ms),
        millis(health.timeout_ms),
        health.retries
    );
    if health.start_period_ms > 0 {
        text.push_str(&format!(
            ", start period {} (every {})",
            millis(health.start_period_ms),
            millis(health.start_interval_ms)
        ));
    }
    text
}

/// Formats milliseconds in the largest unit that is exact: `2m`, `90s` or `2500ms`.
pub fn millis(ms: u64) -> String {
    match ms {
        0 => "0s".into(),
        _ if ms.is_multiple_of(60_000) => format!("{}m", ms / 60_000),
        _ if ms.is_multiple_of(1_000) => format!("{}s", ms / 1_000),
        _ => format!("{ms}ms"),
    }
}

/// Formats as `1 endpoint` or `2 endpoints`.
pub fn count<N: Display + PartialEq + From<u8>>(n: N, noun: &str) -> String {
    if n == N::from(1) { format!("1 {noun}") } else { format!("{n} {noun}s") }
}

/// Formats a time span, rounded down: `90 s`, `47 h`. A larger unit is used once the span reaches
/// two of that unit.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats as `999 B`, `1.5 kB` or `12 GB`.
pub fn bytes(n: u64) -> String {
    const UNITS: [&str; 5] = ["kB", "MB", "GB", "TB", "PB"];
    if n < 1000 {
        return format!("{n} B");
    }
    let mut value = n as f64 / 1e3;
    let mut unit = 0;
    while value >= 999.5 && unit + 1 < UNITS.len() {
        value /= 1e3;
        unit += 1;
    }
    let unit = UNITS[unit];
    if value < 9.95 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
}

/// Formats as `a, b, c`.
pub fn comma_separated(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Lists the first ten names, and counts the rest: `a, b and 3 more`.
pub fn some_of(names: &[impl AsRef<str>]) -> String {
    abridged(names, 10, ", ")
}

/// Joins the first `limit` items with `separator`, and counts the rest.
pub fn abridged(items: &[impl AsRef<str>], limit: usize, separator: &str) -> String {
    let shown: Vec<_> = items.iter().take(limit).map(AsRef::as_ref).collect();
    match items.len() - shown.len() {
        0 => shown.join(separator),
        more => format!("{} and {more} more", shown.join(separator)),
    }
}
