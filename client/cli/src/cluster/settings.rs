//! `overlayd cluster`: changes the cluster's settings and its protocol level.

use api::client::Client;
use api::error::Failure;
use api::types::{HubStatus, RaisedLevel, SettingsRequest};
use gossip::{ParseWorkerPermissionsError, WorkerPermissions};

use crate::terminal::output::{Io, ShowFormat};

/// Commands on the cluster as a whole.
#[derive(Debug, clap::Subcommand)]
pub enum ClusterCommand {
    /// Change a cluster setting, on a manager
    Set {
        /// `encrypted=BOOL` sets whether new networks are encrypted by default. `workers-may=LIST`
        /// replaces the worker permissions: networks=NUMBER (own that many networks each), serve
        /// (run backends of other nodes' services that list no nodes), services (create services),
        /// ports (publish ports on all nodes), names (assign DNS names with a dot), discovery
        /// (define proxy routes with their own labels); or nothing. `hub=NODE[:PORT]` makes a manager
        /// relay between hosts that have no direct path, as behind NAT; `hub=none` ends that
        #[arg(value_name = "SETTING=VALUE", value_parser = parse_setting)]
        setting: SettingsRequest,
    },
    /// Finish an upgrade: raise the cluster's protocol level, on a manager
    ///
    /// Raises it to the highest level that every host supports. This cannot be undone: afterwards
    /// no host can be rolled back to a version below that level.
    RaiseLevel(ShowFormat),
}

pub(crate) async fn run(
    client: &Client,
    command: ClusterCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        ClusterCommand::Set { setting } => set(client, setting, io).await,
        ClusterCommand::RaiseLevel(format) => {
            let text = |&RaisedLevel { level, previous }: &RaisedLevel| match level == previous {
                true => format!("The cluster is already at protocol level {level}.\n"),
                false => {
                    format!("Raised the cluster's protocol level from {previous} to {level}.\n")
                }
            };
            format.print(&client.raise_level().await?, text, io)
        }
    }
}

async fn set(client: &Client, setting: SettingsRequest, io: &mut Io<'_>) -> anyhow::Result<u8> {
    client.set(&setting).await?;
    if let Some(workers_may) = setting.workers_may {
        io.answer(&format!("workers-may={workers_may}\n"))?;
    }
    if let Some(encrypted) = setting.encrypted {
        io.answer(&format!("encrypted={encrypted}\n"))?;
    }
    if let Some(hub) = setting.hub {
        report_hub(client, &hub, io).await?;
    }
    Ok(0)
}

/// Reads the hub back, because an older agent ignores the setting.
async fn report_hub(client: &Client, requested_hub: &str, io: &mut Io<'_>) -> anyhow::Result<()> {
    match client.status().await?.hub {
        Some(HubStatus { node, port, .. }) => {
            io.answer(&format!("hub={node}\n"))?;
            io.explain(&format!("All hosts must be able to reach UDP port {port} of {node}.\n"))
        }
        None if requested_hub == "none" => io.answer("hub=none\n"),
        None => Err(Failure::new("this agent does not support a hub")
            .hint("upgrade overlayd on all hosts, and run overlayd cluster raise-level")
            .into()),
    }
}

fn parse_setting(text: &str) -> Result<SettingsRequest, String> {
    match text.split_once('=') {
        Some(("workers-may", value)) => {
            let may: WorkerPermissions =
                value.parse().map_err(|error: ParseWorkerPermissionsError| error.to_string())?;
            Ok(SettingsRequest { workers_may: Some(may.to_string()), ..SettingsRequest::default() })
        }
        Some(("encrypted", value)) => {
            let encrypted = value.parse().map_err(|_| "encrypted must be true or false")?;
            Ok(SettingsRequest { encrypted: Some(encrypted), ..SettingsRequest::default() })
        }
        Some(("hub", "")) => Err("name a manager, or use hub=none".into()),
        Some(("hub", value)) => {
            Ok(SettingsRequest { hub: Some(value.into()), ..SettingsRequest::default() })
        }
        _ => Err("unknown setting; use encrypted=BOOL, hub=NODE or workers-may=LIST".into()),
    }
}
