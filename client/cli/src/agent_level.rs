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
