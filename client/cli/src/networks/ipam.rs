//! `overlayd ipam`: shows which node owns which address ranges.

use std::collections::BTreeSet;

use api::client::Client;
use api::types::RingStatus;
use clap::Subcommand;

use crate::terminal::output::{Io, ShowFormat, Table, list};

/// Commands on address space.
#[derive(Debug, Subcommand)]
pub enum IpamCommand {
    /// Show the ranges of addresses, subnets and VNIs that each node owns
    Status(ShowFormat),
}

pub(crate) async fn run(
    client: &Client,
    command: IpamCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let IpamCommand::Status(format) = command;
    let rings = client.ipam().await?;
    format.print(&rings, |rings| table(rings) + &notes(rings), io)
}

/// Explains why removed nodes still own ranges.
fn notes(rings: &[RingStatus]) -> String {
    let shares = rings.iter().flat_map(|ring| &ring.shares);
    let notes = shares.filter_map(|share| {
        let removed = share.removed.as_ref()?;
        Some(format!("{} was removed from the cluster: {removed}\n", share.node))
    });
    notes.collect::<BTreeSet<_>>().into_iter().collect()
}

fn table(rings: &[RingStatus]) -> String {
    let mut table = Table::new(["ring", "node", "owned", "used", "ranges"]);
    for ring in rings {
        for share in &ring.shares {
            table.row([
                ring.ring.clone(),
                share.node.clone(),
                share.owned.clone(),
                share.used.to_string(),
                list(&share.ranges),
            ]);
        }
    }
    table.render()
}
