//! Probes of hosts and sandboxes that the migration scenarios share.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Namespace};
use serde_json::Value;

pub(super) fn notices(host: &Host) -> Result<String> {
    let status = host.json(&["status"])?;
    let notices = status["notices"].as_array().into_iter().flatten().filter_map(Value::as_str);
    Ok(notices.collect::<Vec<_>>().join("\n"))
}

/// Returns a name's IPv4 address, from the sandbox's own DNS server.
pub(super) fn resolve(sandbox: &Namespace, name: &str) -> Result<String> {
    let answer = sandbox.exec(&["dig", "+short", "+tries=1", "@127.0.0.11", name])?;
    let address = answer.lines().next();
    Ok(address.with_context(|| format!("{name} does not resolve"))?.to_owned())
}

pub(super) fn fetch(from: &Namespace, address: &str) -> Result<()> {
    let page = from.exec(&["curl", "-fsS", "-m", "2", &format!("http://{address}/")])?;
    ensure!(page == "hello from h1\n", "{page}");
    Ok(())
}

pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
