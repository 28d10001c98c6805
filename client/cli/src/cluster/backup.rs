//! `overlayd backup`: saves a node's identity and records, a manager's secrets, and optionally the
//! releases.

use std::path::PathBuf;

use api::client::Client;
use backup_file::Backup;
use deploy::{BackupScope, Output};

use crate::services::hosts::{SshArgs, manager_status, printer};
use crate::terminal::output::Io;

/// Arguments of `overlayd backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// The file to write, with mode 0600: it holds the node's private keys, and on a manager the
    /// stored secrets and configs
    file: PathBuf,
    /// Include the stacks' saved releases; needs a manager
    #[arg(long)]
    with_releases: bool,
    /// Leave out the stored secrets and configs
    #[arg(long, conflicts_with = "with_releases")]
    no_secrets: bool,
    #[command(flatten)]
    ssh: SshArgs,
}

pub(crate) async fn backup(
    client: &Client,
    args: BackupArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let scope = if args.with_releases {
        manager_status(client, "backup --with-releases").await?;
        Some(BackupScope::Releases)
    } else {
        let is_manager = client.status().await?.node.is_some_and(|node| node.is_manager());
        (is_manager && !args.no_secrets).then_some(BackupScope::Secrets)
    };
    let backup = if let Some(scope) = scope {
        let ssh = args.ssh.into_options(client);
        let print = printer(io, || ());
        Box::pin(deploy::backup_with_files(client, scope, &ssh, Output(&print))).await?
    } else {
        Backup::from_answer(&client.backup().await?)?
    };
    backup.save(&args.file)?;
    io.answer(&format!("Saved {backup} to {}.\n", args.file.display()))?;
    Ok(0)
}
