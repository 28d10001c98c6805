//! `overlayd backup`: saves a node's identity and records, and optionally the releases.

use std::path::PathBuf;

use api::client::Client;
use backup_file::Backup;
use deploy::Output;

use crate::services::hosts::{SshArgs, printer, require_manager};
use crate::terminal::output::Io;

/// Arguments of `overlayd backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// The file to write, with mode 0600: it holds the node's private keys
    file: PathBuf,
    /// Include the stacks' saved releases, and the stored secrets and configs; needs a manager
    #[arg(long)]
    with_releases: bool,
    #[command(flatten)]
    ssh: SshArgs,
}

pub(crate) async fn backup(
    client: &Client,
    args: BackupArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let backup = if args.with_releases {
        require_manager(client, "backup --with-releases").await?;
        let ssh = args.ssh.into_options(client);
        Box::pin(deploy::backup_with_releases(client, &ssh, Output(&printer(io, || ())))).await?
    } else {
        Backup::from_answer(&client.backup().await?)?
    };
    backup.save(&args.file)?;
    io.answer(&format!("Saved {backup} to {}.\n", args.file.display()))?;
    Ok(0)
}
