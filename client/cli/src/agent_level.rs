//! The two checks of the protocol level: the lowest supported one, and the gate for level 7.

use api::client::Client;
use api::error::Failure;
use api::types::Status;
use codes::ErrorCode;
use gossip::Level;

/// Refuses a cluster below the lowest supported level. Its agents may ignore fields of a request,
/// such as a restriction, without an error.
pub(crate) fn require_supported_level(status: &Status) -> Result<(), Failure> {
    let lowest = Level::HISTORY;
    if status.cluster.as_ref().is_none_or(|cluster| cluster.level >= Some(lowest.0)) {
        return Ok(());
    }
    let message = format!("the cluster is below protocol level {lowest}");
    Err(Failure::conflict(ErrorCode::UpgradeRequired, message)
        .because_of("its agents may ignore settings, including restrictions")
        .hint("upgrade every host to 0.5.0, and then run `overlayd cluster raise-level`"))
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
