//! Formats service settings as text.

use words::spec::{HealthGate, Probe};

/// Describes a service's health check in one line. Pass it through [`mask::health`](crate::mask::health) before printing it.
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
