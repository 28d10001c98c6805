//! Checks the protocol level of the agent that a command talks to.

use api::client::Client;
use api::error::Failure;
use codes::ErrorCode;
use gossip::Level;

/// Refuses an agent that is older than this command and would ignore `feature`.
pub(crate) async fn require_level_4(client: &Client, feature: &str) -> anyhow::Result<()> {
    let node = client.status().await?.node;
    if node.is_some_and(|node| node.level < Some(Level::STACKS.0)) {
        let message = format!("the running agent is too old for {feature}");
        let hint = "upgrade all hosts, and then run `overlayd cluster raise-level` on a manager";
        return Err(Failure::conflict(ErrorCode::UpgradeRequired, message).hint(hint).into());
    }
    Ok(())
}

/// Refuses an agent that would ignore a request to encrypt.
pub(crate) async fn require_path_encryption(client: &Client) -> anyhow::Result<()> {
    let status = client.status().await?;
    if status.cluster.is_some() && status.paths.is_none() {
        let message = format!("the agent has version {}, which cannot do this", status.version);
        let hint = "upgrade all hosts, and then run `overlayd cluster raise-level` on a manager";
        return Err(Failure::new(message).hint(hint).into());
    }
    Ok(())
}
