//! `overlayd node update`.

use std::io::sink;

use api::client::Client;
use api::types::{DrainRequest, NodeLabelsRequest};
use deploy::UpOptions;

use crate::node_lookup::find;
use crate::services::hosts::SshArgs;
use crate::services::stack::drain;
use crate::terminal::output::{Io, ShowFormat};
use crate::terminal::values::parse_label;

/// Arguments of `overlayd node update`.
#[derive(Debug, clap::Args)]
pub struct UpdateArgs {
    /// Node name or ID prefix
    node: String,
    /// Add or replace a label (repeatable)
    #[arg(long, value_name = "KEY=VALUE", required_unless_present_any = ["label_rm", "availability"], value_parser = parse_label)]
    label_add: Vec<(String, String)>,
    /// Remove a label (repeatable)
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// `drain` acts as `node drain --move`, and `active` as `node drain --undo`
    #[arg(long, value_name = "STATE", value_parser = parse_availability)]
    availability: Option<Availability>,
    #[command(flatten)]
    ssh: SshArgs,
    #[command(flatten)]
    format: ShowFormat,
}

#[derive(Clone, Copy, Debug)]
enum Availability {
    Active,
    Drain,
}

pub(super) async fn run(client: &Client, args: UpdateArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let UpdateArgs { node, label_add, label_rm, availability, ssh, format } = args;
    let add = label_add.into_iter().collect();
    let labels = NodeLabelsRequest { add, remove: label_rm.into_iter().collect() };
    let mut node = if labels.add.is_empty() && labels.remove.is_empty() {
        find(&client.nodes().await?, &node)?.clone()
    } else {
        client.label_node(&node, &labels).await?
    };
    match availability {
        None => {}
        Some(Availability::Active) => {
            client.drain_node(&node.id, &DrainRequest { undo: true }).await?;
            node.drained = false;
        }
        Some(Availability::Drain) => {
            let options = UpOptions { ssh: Some(ssh.into_options(client)), ..UpOptions::default() };
            // As with Docker, stdout has only the node.
            let mut progress = Io { out: &mut sink(), err: &mut *io.err };
            Box::pin(drain::vacate(client, &node, false, &options, &mut progress)).await?;
            node.drained = true;
        }
    }
    format.print(&node, |node| format!("{}\n", node.name), io)
}

fn parse_availability(text: &str) -> Result<Availability, &'static str> {
    match text.to_lowercase().as_str() {
        "active" => Ok(Availability::Active),
        "drain" => Ok(Availability::Drain),
        "pause" => Err("there is no equivalent, because only a command places replicas; \
                        `overlayd node drain NODE` keeps new replicas and also connections away"),
        _ => Err("expected active or drain"),
    }
}
