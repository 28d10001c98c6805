//! `overlayd status`: this node's view of the cluster.

use std::cmp::Reverse;

use api::client::Client;
use api::types::{
    Convergence, DataPlane, Encryption, FastPathStatus, HostNames, PathStatus, PeerQuality, Status,
};

use super::problems::{self, Threshold};
use crate::remote::name_host;
use crate::terminal::output::{Fields, Io, ShowFormat, count, list, optional, short, span};

/// Arguments of `overlayd status`.
#[derive(Debug, clap::Args)]
pub struct StatusArgs {
    #[command(flatten)]
    format: ShowFormat,
    /// Do not ask the other hosts for their problems
    #[arg(long)]
    local: bool,
    /// Exit with 1 if a problem is at least this severe [default: warning], or if this host is not
    /// in a cluster
    #[arg(long, value_name = "SEVERITY", num_args = 0..=1, default_missing_value = "warning")]
    check: Option<Threshold>,
}

pub(crate) async fn status(
    client: &Client,
    args: StatusArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let status =
        if args.local { client.status().await? } else { cluster_status(client, io).await? };
    let printed = args.format.print(&status, |status| name_host(client, &render(status)), io);
    // Evaluate the check before returning a print error. A closed pipe counts as success, and must
    // not hide a failed check.
    if let Some(reason) =
        args.check.and_then(|threshold| problems::failed_check(&status, threshold))
    {
        anyhow::bail!("check failed: {}", name_host(client, &reason));
    }
    printed
}

/// The status with the problems of all hosts, as far as the agent provides them.
async fn cluster_status(client: &Client, io: &mut Io<'_>) -> anyhow::Result<Status> {
    let status = client.cluster_status().await?;
    let members = &status.members;
    if status.cluster_problems.is_none() && members.alive + members.suspect + members.down > 1 {
        let note =
            "Only the problems that this host sees are shown; run this on a manager to see all.\n";
        io.explain(&name_host(client, note))?;
    }
    Ok(status)
}

/// One line for each kind of path, and one for the trusted ranges.
fn paths(status: &PathStatus) -> Vec<String> {
    let kinds = [
        ("cleartext", &status.cleartext),
        ("encrypted", &status.encrypted),
        ("plain", &status.plain),
    ];
    let used = kinds.into_iter().filter(|(_, nodes)| !nodes.is_empty());
    let lines = used.map(|(kind, nodes)| format!("{kind}: {}", api::text::some_of(nodes)));
    lines.chain(status.trusted.iter().map(|ranges| format!("trusted ranges: {ranges}"))).collect()
}

fn fast_path(state: &FastPathStatus) -> String {
    let local = state.local_endpoints;
    let remote = state.remote_endpoints;
    let active = format!("active for {local} local and {remote} remote endpoints");
    match (state.active, &state.reason) {
        (true, None) => active,
        (true, Some(reason)) => format!("{active}; {reason}"),
        (false, reason) => format!("not active: {}", optional(reason.as_ref())),
    }
}

/// Formats the node, the members, the data plane state and the problems.
fn render(status: &Status) -> String {
    let mut fields = Fields::default();
    match &status.node {
        Some(node) => fields.field(
            "node",
            format!(
                "{} ({}), {}, {}",
                node.name,
                short(&node.id),
                node.role,
                optional(node.address.as_ref())
            ),
        ),
        None => fields.field("node", "not in a cluster"),
    };
    if status.phase != "joined" {
        fields.field("phase", &status.phase);
    }
    if let Some(cluster) = &status.cluster {
        let members = &status.members;
        fields
            .field("cluster", format!("{} ({})", cluster.name, short(&cluster.id)))
            .field("level", optional(cluster.level))
            .field(
                "members",
                format!(
                    "{} alive, {} suspect, {} down",
                    members.alive, members.suspect, members.down
                ),
            )
            .field(
                "workers may",
                format!(
                    "attach, publish on their own host; {}",
                    optional(status.workers_may.as_ref())
                ),
            )
            .field("records", records(&status.converged))
            .field("data plane", data_plane(&status.data_plane));
        if let Some(names) = &status.names {
            fields.field("host DNS", host_names(names));
        }
        if let Some(mtu) = &status.mtu {
            fields.field("mtu", super::mtu::summary(mtu));
        }
        if let Some(state) = status.fast_path.as_ref().filter(|state| state.mode != "off") {
            fields.field("fast path", fast_path(state));
            for limit in &state.limits {
                fields.field("", limit);
            }
        }
        for (at, line) in status.paths.iter().flat_map(paths).enumerate() {
            fields.field(if at == 0 { "paths" } else { "" }, line);
        }
        if let Some(encryption) = &status.encryption {
            fields.field("encryption", tunnels(encryption));
        }
        if let Some(hub) = &status.hub {
            fields.field("hub", format!("{}, UDP port {}", hub.node, hub.port));
            if hub.nodes.len() > 1 {
                fields.field("", format!("in order of preference: {}", hub.nodes.join(", ")));
            }
            if !hub.relayed.is_empty() {
                fields.field("", format!("via {}: {}", hub.node, api::text::some_of(&hub.relayed)));
            }
        }
        for (at, line) in peers(&status.peers).iter().enumerate() {
            fields.field(if at == 0 { "peers" } else { "" }, line);
        }
        for (reason, frames) in status.data_plane.dropped.iter().filter(|(_, n)| **n > 0) {
            fields.field("dropped", super::drops::describe(reason, *frames));
        }
    }
    fields.field("version", &status.version);
    let mut text = fields.render();
    if status.phase == "unjoined" && status.problems.is_empty() {
        text.push_str(
            "\nRun `overlayd init` to create a cluster, or `overlayd join PEER` to join one.\n",
        );
    }
    if !status.data_plane.failed.is_empty() {
        text.push_str("\nfailed steps:\n");
        text.extend(status.data_plane.failed.iter().map(|step| format!("  {step}\n")));
    }
    if !status.notices.is_empty() {
        text.push_str("\nnotices:\n");
        text.extend(status.notices.iter().map(|notice| format!("  {notice}\n")));
    }
    text + &problems::render(status)
}

/// One line for each of the tunnels with the highest loss and latency.
fn peers(peers: &[PeerQuality]) -> Vec<String> {
    const SHOWN: usize = 5;
    let mut peers = Vec::from_iter(peers);
    peers.sort_by_key(|peer| Reverse((peer.quality.loss_percent(), peer.quality.rtt_us)));
    let line =
        |peer: &&PeerQuality| format!("{} over {}: {}", peer.node, peer.transport, peer.quality);
    let mut lines: Vec<_> = peers.iter().take(SHOWN).map(line).collect();
    if peers.len() > SHOWN {
        lines.push(format!("and {} more in --json", peers.len() - SHOWN));
    }
    lines
}

fn records(convergence: &Convergence) -> String {
    let Convergence { equal, differing, unreachable } = convergence;
    let others = equal + differing.len() + unreachable.len();
    if others == 0 {
        return "no other members".to_owned();
    }
    let mut text = format!("in sync with {equal} of {}", count(others, "other member"));
    if !differing.is_empty() {
        text.push_str(&format!("; out of sync with {}", list(differing)));
    }
    if !unreachable.is_empty() {
        text.push_str(&format!("; not compared with {}", list(unreachable)));
    }
    text
}

/// Describes the host's DNS server. The port is shown only if it is not 53.
fn host_names(names: &HostNames) -> String {
    let HostNames { domain, listen, error } = names;
    let at = if listen.port() == 53 { listen.ip().to_string() } else { listen.to_string() };
    match error {
        None => format!("NAME.NETWORK.{domain}, at {at}"),
        Some(error) => format!("not served at {at}: {error}"),
    }
}

fn data_plane(plane: &DataPlane) -> String {
    format!(
        "{} for {}; {}, {}",
        if plane.in_sync { "in sync" } else { "out of sync" },
        span(plane.since_seconds),
        count(plane.networks, "network"),
        count(plane.endpoints, "endpoint")
    )
}

/// A tunnel is up while its session keys are valid: for three minutes after a handshake
/// (WireGuard's REJECT_AFTER_TIME).
pub fn tunnels(encryption: &Encryption) -> String {
    let Encryption { backend, tunnels, .. } = encryption;
    let (up, down): (Vec<_>, Vec<_>) =
        tunnels.iter().partition(|tunnel| tunnel.handshake_seconds.is_some());
    let mut text =
        format!("WireGuard in {backend}, {} of {} up", up.len(), count(tunnels.len(), "tunnel"));
    if !down.is_empty() {
        text.push_str(&format!("; down: {}", list(down.iter().map(|tunnel| &tunnel.node))));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn a_healthy_node_says_so() {
        insta::assert_snapshot!("status_healthy", render(&fixtures::status()));
    }

    #[test]
    fn an_unjoined_node_says_what_to_do() {
        insta::assert_snapshot!("status_unjoined", render(&fixtures::unjoined()));
    }

    #[test]
    fn problems_are_listed_with_hints() {
        insta::assert_snapshot!("status_problems", render(&fixtures::with_problems()));
    }
}
