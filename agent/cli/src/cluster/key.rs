//! `overlayd key …`

use api::client::Client;

use crate::terminal::output::Io;

/// Commands on this node's keys.
#[derive(Debug, clap::Subcommand)]
pub enum KeyCommand {
    /// Give this node's WireGuard tunnels a new key; traffic goes on. It happens by itself every 30 days
    Rotate,
}

pub(crate) async fn run(
    client: &Client,
    KeyCommand::Rotate: KeyCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    client.rotate_key().await?;
    io.answer("This node's tunnels have a new key.\n")?;
    Ok(0)
}
