//! The two checks of the protocol level: the lowest supported one, and the gate for level 7.

use api::client::Client;
use api::error::Failure;
use api::types::Status;

/// Refuses a cluster below the lowest supported level. Its agents may ignore fields of a request,
/// such as a restriction, without an error.
pub(crate) fn require_supported_level(status: &Status) -> Result<(), Failure> {
    let Some(cluster) = &status.cluster else { return Ok(()) };
    deploy::require_lowest_level(cluster).map_err(|failure| {
        failure.because_of("its agents may ignore settings, including restrictions")
    })
}

/// Refuses an agent that would ignore a setting of level 7. One that knows the setting checks the
/// cluster's level itself.
pub(crate) async fn require_level_7_agent(client: &Client) -> anyhow::Result<()> {
    let status = client.status().await?;
    if status.cluster.is_some() && status.paths.is_none() {
        let message = format!("the agent has version {}, which cannot do this", status.version);
        let hint = "upgrade all hosts, and then run `overlayd cluster raise-level` on a manager";
        return Err(Failure::new(message).hint(hint).into());
    }
    Ok(())
}
