//! `overlayd image`: the images that deployments have brought to the hosts.

use api::client::Client;
use api::error::Failure;
use clap::Subcommand;
use deploy::{Output, PrunedImage};

use super::hosts::{SshArgs, printer, require_manager};
use crate::terminal::output::{Io, Table, list, short};

/// Commands on images.
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Remove the delivered images that nothing uses, from all hosts
    ///
    /// Removes an image if a deployment brought it to the host, and no container, standby or saved
    /// release uses it. Images that you built, pulled or tagged stay. Exits with 1 if a host is down
    /// or a deployment is running there, after it has pruned the other hosts.
    Prune(PruneArgs),
}

/// Arguments of `overlayd image prune`.
#[derive(Debug, clap::Args)]
pub struct PruneArgs {
    /// List the images, and remove nothing
    #[arg(long)]
    dry_run: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    ssh: SshArgs,
}

pub(crate) async fn run(
    client: &Client,
    ImageCommand::Prune(PruneArgs { dry_run, json, ssh }): ImageCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    require_manager(client, "image prune").await?;
    let ssh = ssh.into_options(client);
    let report = deploy::prune_images(client, &ssh, dry_run, Output(&printer(io, || ()))).await?;
    if json {
        io.json(&report)?;
    } else {
        io.answer(&render(&report.images, dry_run))?;
    }
    if report.failed_nodes.is_empty() {
        return Ok(0);
    }
    let mut failure = Failure::new(format!("cannot prune {}", list(report.failed_nodes.keys())));
    failure.causes.extend(report.failed_nodes.iter().map(|(node, why)| format!("{node}: {why}")));
    Err(failure.hint("run the command again later, or leave a host out with --skip-host").into())
}

fn render(images: &[PrunedImage], dry_run: bool) -> String {
    let mut table = Table::new(["NODE", "IMAGE", "SIZE", "TAGS"]);
    for PrunedImage { node, id, tags, size } in images {
        let id = short(id.trim_start_matches("sha256:"));
        table.row([node.clone(), id.to_owned(), size.clone(), list(tags)]);
    }
    let action = if dry_run { "Would remove" } else { "Removed" };
    match images.len() {
        0 => format!("{action} no image.\n"),
        1 => format!("{}{action} 1 image.\n", table.render()),
        count => format!("{}{action} {count} images.\n", table.render()),
    }
}
