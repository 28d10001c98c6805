//! `overlayd key`: rotates this node's WireGuard key.

use api::client::Client;

use crate::terminal::output::Io;

/// Commands on this node's keys.
#[derive(Debug, clap::Subcommand)]
pub enum KeyCommand {
    /// Rotate this node's WireGuard key without interrupting traffic
    ///
    /// The agent also rotates the key automatically every 30 days.
    Rotate,
}

pub(crate) async fn run(
    client: &Client,
    KeyCommand::Rotate: KeyCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    client.rotate_key().await?;
    io.answer(&crate::remote::name_host(client, "Rotated this node's WireGuard key.\n"))?;
    Ok(0)
}
