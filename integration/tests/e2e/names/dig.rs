//! DNS queries from inside a sandbox.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Sandbox, eventually_equals};

/// Returns all that `dig` prints about the reply.
pub(crate) fn dig(client: &Sandbox, query: &[&str]) -> Result<String> {
    client.exec(&[&["dig", "+tries=1", "+time=10"], query].concat())
}

/// The data of the answer's records, in their order.
pub(super) fn records(client: &Sandbox, query: &[&str]) -> Result<Vec<String>> {
    let answer = dig(client, &[&["+short"], query].concat())?;
    Ok(answer.lines().map(str::to_owned).collect())
}

/// Waits until `name` has exactly these A records, in any order.
pub(super) fn expect_addresses(client: &Sandbox, name: &str, expected: &[&str]) -> Result<()> {
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    eventually_equals(&format!("{name} resolves in {}", client.v4()), SOON, expected, || {
        let mut found = records(client, &[name])?;
        found.sort_unstable();
        Ok(found)
    })
}

/// Waits until each of `names` has `address` as its only A record.
pub(super) fn expect_all_resolve_to(client: &Sandbox, names: &[&str], address: &str) -> Result<()> {
    let what = format!("{names:?} resolve in {}", client.v4());
    eventually_equals(&what, SOON, vec![address; names.len()], || records(client, names))
}

/// Waits until `address` has this PTR record.
pub(super) fn expect_pointer(client: &Sandbox, address: &str, name: &str) -> Result<()> {
    eventually_equals(&format!("{address} has a PTR record"), SOON, [name], || {
        records(client, &["-x", address])
    })
}

/// Checks that `name` gets NXDOMAIN.
pub(super) fn expect_missing(client: &Sandbox, name: &str) -> Result<()> {
    let reply = dig(client, &[name])?;
    ensure!(reply.contains("status: NXDOMAIN"), "{reply}");
    Ok(())
}

/// The command of a sandbox that only sends queries.
pub(super) const IDLE: &[&str] = &["sleep", "600"];
pub(super) const SOON: Duration = Duration::from_secs(10);
