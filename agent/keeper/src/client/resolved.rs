//! Asks the keeper which names a sandbox resolved to external addresses, and which it was denied.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use dns::server::DeniedName;

use super::{ClientError, connect, exchange};
use crate::frames::Frames;
use crate::message::{ClientHello, NamesQuery, Reply, Request, Role};
use crate::upgrade::UpgradeLock;

/// The name that `sandbox` most recently resolved to each address. The result is empty if the
/// keeper is absent or is being replaced.
///
/// # Errors
/// The keeper does not respond.
pub async fn resolved_names(
    run_dir: &Path,
    sandbox: &str,
    addresses: &[IpAddr],
) -> Result<BTreeMap<IpAddr, String>, ClientError> {
    let query = NamesQuery {
        sandbox: sandbox.into(),
        addresses: addresses.to_vec(),
        ..NamesQuery::default()
    };
    Ok(match ask(run_dir, query).await? {
        Some(Reply::ResolvedNames(names)) => names,
        _ => BTreeMap::new(),
    })
}

/// The names that `allow_to` most recently denied to `sandbox`. The result is empty if the keeper
/// is absent or is being replaced.
///
/// # Errors
/// The keeper does not respond.
pub async fn denied_names(run_dir: &Path, sandbox: &str) -> Result<Vec<DeniedName>, ClientError> {
    let query = NamesQuery { sandbox: sandbox.into(), denied: true, ..NamesQuery::default() };
    Ok(match ask(run_dir, query).await? {
        Some(Reply::DeniedNames(names)) => names,
        _ => Vec::new(),
    })
}

/// The names of the SRV, TXT and similar records that `sandbox` most recently looked up. The result
/// is empty if the keeper is absent or is being replaced.
///
/// # Errors
/// The keeper does not respond.
pub async fn looked_up_names(run_dir: &Path, sandbox: &str) -> Result<Vec<String>, ClientError> {
    let query = NamesQuery { sandbox: sandbox.into(), lookups: true, ..NamesQuery::default() };
    Ok(match ask(run_dir, query).await? {
        Some(Reply::Lookups(names)) => names,
        _ => Vec::new(),
    })
}

/// The keeper's reply; `None` if it is absent or is being replaced.
async fn ask(run_dir: &Path, query: NamesQuery) -> Result<Option<Reply>, ClientError> {
    if UpgradeLock::is_held(run_dir) {
        return Ok(None);
    }
    let Some(stream) = connect(run_dir).await? else { return Ok(None) };
    let hello = ClientHello { resolved_names: Some(query), ..ClientHello::new(Role::Visitor) };
    exchange(&mut Frames::new(stream), &Request::Hello(hello), &[]).await.map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_absent_keeper_gives_no_names() {
        let dir = tempfile::tempdir().expect("a directory");
        let addresses = [IpAddr::from([198, 51, 100, 7])];
        assert!(resolved_names(dir.path(), "s", &addresses).await.expect("no error").is_empty());
    }
}
