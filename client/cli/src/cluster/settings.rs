//! `overlayd cluster`: changes the cluster's settings and its protocol level.

use api::client::Client;
use api::text::some_of;
use api::types::{HubStatus, RaiseLevelRequest, RaisedLevel, SettingsRequest};
use gossip::{ParseWorkerPermissionsError, TrustedRanges, WorkerPermissions};

use crate::agent_level::require_level_7_agent;
use crate::terminal::output::{Io, ShowFormat};

/// Commands on the cluster as a whole.
#[derive(Debug, clap::Subcommand)]
pub enum ClusterCommand {
    /// Change a cluster setting, on a manager
    Set {
        /// `trusted=LIST` replaces the underlay ranges within which traffic is not encrypted: private
        /// (the default), or a CIDR range; or none. `encrypted=BOOL` sets whether new networks are
        /// encrypted even there. `workers-may=LIST`
        /// replaces the worker permissions: networks=NUMBER (own that many networks each), serve
        /// (run backends of other nodes' services that list no nodes), services (create services),
        /// ports (publish ports on all nodes), names (assign DNS names with a dot), discovery
        /// (define proxy routes with their own labels); or nothing. `hub=NODE[,NODE][:PORT]` makes a
        /// manager relay between hosts that have no direct path, as behind NAT, and a second one take
        /// over if it fails; `hub=none` ends that. `pool=CIDR[,PREFIX]` sets the range and the prefix
        /// length of new networks' IPv4 subnets
        #[arg(value_name = "SETTING=VALUE", value_parser = parse_setting)]
        setting: SettingsRequest,
    },
    /// Finish an upgrade: raise the cluster's protocol level, on a manager
    ///
    /// Raises it to the highest level that every host supports. This cannot be undone: afterwards
    /// no host can be rolled back to a version below that level. Level 7 encrypts every path
    /// that is not trusted, after a test of its tunnel.
    RaiseLevel {
        /// Underlay ranges within which traffic is not encrypted, comma-separated: private, or a CIDR
        /// range; or none [default: private]
        #[arg(long, value_name = "LIST")]
        trusted: Option<TrustedRanges>,
        #[command(flatten)]
        format: ShowFormat,
    },
}

pub(crate) async fn run(
    client: &Client,
    command: ClusterCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        ClusterCommand::Set { setting } => set(client, setting, io).await,
        ClusterCommand::RaiseLevel { trusted, format } => {
            let trusted = trusted.as_ref().map(ToString::to_string);
            if trusted.is_some() {
                require_level_7_agent(client).await?;
            }
            let request = RaiseLevelRequest { trusted };
            let answer = client.raise_level(&request).await?;
            if let Some(trusted) = request.trusted {
                io.explain(&format!("The trusted ranges are now {trusted}.\n"))?;
            }
            format.print(&answer, raised, io)
        }
    }
}

fn raised(RaisedLevel { level, previous, encrypted }: &RaisedLevel) -> String {
    if level == previous {
        return format!("The cluster is already at protocol level {level}.\n");
    }
    let mut text = format!("Raised the cluster's protocol level from {previous} to {level}.\n");
    if !encrypted.is_empty() {
        let hosts = some_of(encrypted);
        text.push_str(&format!(
            "Traffic to and from the untrusted addresses of {hosts} is now encrypted.\n"
        ));
    }
    text
}

async fn set(client: &Client, setting: SettingsRequest, io: &mut Io<'_>) -> anyhow::Result<u8> {
    if setting.trusted.is_some() || setting.pool.is_some() {
        require_level_7_agent(client).await?;
    }
    client.set(&setting).await?;
    if let Some(trusted) = setting.trusted {
        io.answer(&format!("trusted={trusted}\n"))?;
        if trusted != "none" {
            io.explain(
                "Trusted hosts need the VXLAN port between them. Check it with overlayd test.\n",
            )?;
        }
    }
    if let Some(workers_may) = setting.workers_may {
        io.answer(&format!("workers-may={workers_may}\n"))?;
    }
    if let Some(encrypted) = setting.encrypted {
        io.answer(&format!("encrypted={encrypted}\n"))?;
    }
    if setting.hub.is_some() {
        report_hub(client, io).await?;
    }
    if setting.pool.is_some() {
        report_pool(client, io).await?;
    }
    Ok(0)
}

/// Prints the pool with the prefix length that the agent has chosen.
async fn report_pool(client: &Client, io: &mut Io<'_>) -> anyhow::Result<()> {
    if let Some(pool) = client.status().await?.cluster.and_then(|cluster| cluster.pool) {
        io.answer(&format!("pool={pool}\n"))?;
    }
    io.explain("Existing networks keep their subnets.\n")
}

/// Prints the hub with the names and the port that the agent has resolved.
async fn report_hub(client: &Client, io: &mut Io<'_>) -> anyhow::Result<()> {
    match client.status().await?.hub {
        Some(HubStatus { node, nodes, port, .. }) => {
            let nodes = if nodes.is_empty() { vec![node] } else { nodes };
            io.answer(&format!("hub={}\n", nodes.join(",")))?;
            let nodes = nodes.join(" and ");
            io.explain(&format!("All hosts must be able to reach UDP port {port} of {nodes}.\n"))
        }
        None => io.answer("hub=none\n"),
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
        Some(("trusted", value)) => {
            let trusted = value.parse::<TrustedRanges>().map_err(|error| error.to_string())?;
            Ok(SettingsRequest { trusted: Some(trusted.to_string()), ..SettingsRequest::default() })
        }
        Some(("hub", "")) => Err("name a manager, or use hub=none".into()),
        Some(("hub", value)) => {
            Ok(SettingsRequest { hub: Some(value.into()), ..SettingsRequest::default() })
        }
        Some(("pool", value)) => {
            Ok(SettingsRequest { pool: Some(value.into()), ..SettingsRequest::default() })
        }
        _ => Err("unknown setting; use encrypted=BOOL, hub=NODE, pool=CIDR, trusted=LIST or workers-may=LIST"
            .into()),
    }
}
