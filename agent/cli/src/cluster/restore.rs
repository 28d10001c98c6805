//! `overlayd restore`: restores a node from a backup.

use std::path::PathBuf;

use agent::backup::{Backup, age_seconds, configured_address};
use client::terminal::output::{Io, span};
use config::{Config, Flags};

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

pub(crate) fn restore(args: RestoreArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let RestoreArgs { file, config, data_dir } = args;
    let config = Config::load(Flags { config, data_dir, ..Flags::default() })?;
    let backup = Backup::read(&file)?;
    let replaced = agent::backup::restore(&backup, &config.data_dir)?;
    let age = span(age_seconds(&backup));
    io.answer(&format!("Restored {backup} from a backup made {age} ago.\n"))?;
    if let Some(dir) = replaced {
        io.explain(&format!("The replaced files are in {}.\n", dir.display()))?;
    }
    if let Some(advertise) = configured_address(&backup).filter(|_| config.advertise.is_none()) {
        io.explain(&format!(
            "The node advertises {advertise}. If that is wrong on this host, start the agent with --advertise.\n"
        ))?;
    }
    io.explain("Start the agent. It fetches newer records from other members before it writes.\n")?;
    Ok(0)
}
