//! `overlayd backup` and `overlayd restore`: save and restore a node's identity and records.

use std::path::PathBuf;

use agent::backup::{Backup, Summary};
use api::client::Client;
use client::terminal::output::{Io, count, span};
use config::{Config, Flags};

/// Arguments of `overlayd backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// The file to write, with mode 0600: it holds this node's private keys
    file: PathBuf,
}

/// Arguments of `overlayd restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// A file written by `overlayd backup`
    file: PathBuf,
    /// The agent's configuration file [default: /etc/overlayd/config.yaml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The agent's data directory [default: /var/lib/overlayd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

pub(crate) async fn backup(
    client: &Client,
    args: BackupArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let backup = Backup::from_answer(&client.backup().await?)?;
    backup.save(&args.file)?;
    io.answer(&format!("Saved {} to {}.\n", describe(&backup.summary()), args.file.display()))?;
    Ok(0)
}

pub(crate) fn restore(args: RestoreArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let RestoreArgs { file, config, data_dir } = args;
    let config = Config::load(Flags { config, data_dir, ..Flags::default() })?;
    let backup = Backup::read(&file)?;
    let replaced = backup.restore(&config.data_dir)?;
    let summary = backup.summary();
    let (what, age) = (describe(&summary), span(summary.age_seconds));
    io.answer(&format!("Restored {what} from a backup made {age} ago.\n"))?;
    if let Some(dir) = replaced {
        io.explain(&format!("The replaced files are in {}.\n", dir.display()))?;
    }
    if let Some(advertise) = summary.advertise.filter(|_| config.advertise.is_none()) {
        io.explain(&format!(
            "The node advertises {advertise}. If that is wrong on this host, start the agent with --advertise.\n"
        ))?;
    }
    io.explain("Start the agent. It fetches newer records from other members before it writes.\n")?;
    Ok(0)
}

fn describe(summary: &Summary) -> String {
    let Summary { node, cluster, records, .. } = summary;
    format!("node {node} of cluster {cluster} ({})", count(*records, "record"))
}
