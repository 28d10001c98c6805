//! `overlayd node`: lists members, approves joins, changes roles and labels, and removes nodes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use api::client::{Client, ClientError};
use api::error::Failure;
use api::types::{ApproveRequest, DrainRequest, Node, PendingJoin, PromoteRequest, RemovedNode};
use clap::{ArgGroup, Subcommand};

use super::node_data::NodeData;
use super::provision::{self, AddArgs, UpgradeArgs};
use super::{node_update, recovery};
use crate::node_lookup::{find, find_or_self};
use crate::services::hosts::{SshArgs, printer};
use crate::services::listings::{self, ListArgs};
use crate::services::stack::flags::RunArgs;
use crate::services::stack::{drain, retire};
use crate::terminal::output::{
    Fields, Io, ShowFormat, Table, bytes, count, id_cell, labels, list, optional, short, span,
};

/// The flags of `node drain` that need `--move`. A dry run must not drain the node.
const MOVE_FLAGS: [&str; 4] = ["force", "dry_run", "timeout", "skip_host"];

/// Commands on members.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes, as seen from this node
    ///
    /// The filters are `id`, `membership`, `name`, `node.label` and `role`.
    #[command(alias = "list")]
    Ls(ListArgs),
    /// Show the details of a node
    Inspect {
        /// Node name, ID prefix or `self`
        node: String,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Install overlayd on hosts over SSH, and add them to the cluster
    ///
    /// The hosts need systemd, Docker and Compose. All are checked before any is changed. After an
    /// interruption, run the same command again.
    Add(Box<AddArgs>),
    /// Upgrade overlayd on the nodes over SSH, one at a time
    ///
    /// Stops at the first node that does not stay healthy, and restores its previous version. It
    /// never raises the cluster's protocol level; see `overlayd cluster raise-level`.
    Upgrade(UpgradeArgs),
    /// Approve a pending join request
    Approve {
        /// The six-character code that `overlayd join` printed
        code: String,
        /// Role of the new node; a manager can also manage nodes and tokens
        #[arg(long, default_value = "worker", value_parser = ["manager", "worker"])]
        role: String,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Reject a pending join request
    Reject {
        /// The six-character code that `overlayd join` printed
        code: String,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Change the labels or the availability of a node
    ///
    /// Deployments match the labels with `node.labels` constraints. To change a node's role, use
    /// `overlayd node promote` or `overlayd node demote`.
    Update(node_update::UpdateArgs),
    /// Stop sending new service connections to a node's backends
    ///
    /// Open connections are closed after each service's grace period. Containers keep running. A
    /// service with `x-overlayd.failover` starts its standbys if it receives connections, and the
    /// next `overlayd up` moves its replicas.
    ///
    /// With --move, the stateless replicas of all stacks first move to other hosts. The command
    /// names the replicas that must stay, and then exits with 1. If a service would lose its last
    /// backend, it changes nothing, unless --force is given.
    #[command(group = ArgGroup::new("run").args(MOVE_FLAGS).multiple(true).requires("move_replicas"))]
    Drain {
        /// Node name or ID prefix
        node: String,
        /// Send new connections to the node again
        #[arg(long, conflicts_with_all = ["move_replicas", "run"])]
        undo: bool,
        /// Move the stateless replicas and the standbys off the node, from the saved releases
        #[arg(long = "move")]
        move_replicas: bool,
        /// Move and drain even if a service loses its last backend
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        run: RunArgs,
    },
    /// Move the replicas off a running node, and permanently remove it
    ///
    /// The node's global replicas are removed, and its volumes stay on its disk. If it has data, the
    /// command changes nothing, and prints the `overlayd volume move` commands to run first.
    Retire {
        /// Node name or ID prefix
        node: String,
        /// Leave behind the data of global services, and data that no replica uses
        #[arg(long)]
        abandon_data: bool,
        #[command(flatten)]
        run: RunArgs,
    },
    /// Drain this host's backends before it shuts down
    ///
    /// systemd runs this command at shutdown. It needs no manager, and skips the last backends of a
    /// service. A container stays drained until it restarts. With `health_listen`, the command
    /// first fails the health check and waits 15 s for load balancers.
    PreShutdown,
    /// Promote a worker to manager
    ///
    /// It gets the stored secrets and the saved releases over SSH. If that fails, the command warns.
    Promote {
        /// Node name or ID prefix [default: this node]
        node: Option<String>,
        /// Recovery key file from `overlayd init`, for when no manager is left
        #[arg(long, value_name = "FILE")]
        recovery_key: Option<PathBuf>,
        #[command(flatten)]
        ssh: SshArgs,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Permanently demote a manager to worker
    ///
    /// Its workloads keep running. Join tokens that it created become invalid. Its saved releases
    /// and secrets are deleted over SSH, once another manager has a verified copy.
    Demote {
        /// Node name or ID prefix
        node: String,
        #[command(flatten)]
        ssh: SshArgs,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Permanently remove this node from its cluster
    Leave(SshArgs),
    /// Allow cluster changes after a boot when no other member is reachable
    ///
    /// Use this only if the node's disk is not a backup, snapshot or copy.
    TrustDisk,
    /// Discard this machine's node identity, because another machine uses the same one
    NewIdentity,
    /// Permanently remove a node whose machine is off or wiped
    #[command(alias = "remove")]
    Rm {
        /// Node name or ID prefix
        node: String,
        /// Remove the node even if it was seen in the last minute
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        ssh: SshArgs,
        #[command(flatten)]
        format: ShowFormat,
    },
}

pub(crate) async fn run(
    client: &Client,
    command: NodeCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        NodeCommand::Ls(args) => listings::nodes::ls(client, args, table, io).await,
        NodeCommand::Inspect { node, format } => {
            let nodes = client.nodes().await?;
            // Under `-H`, "this node" would read as the user's machine.
            let is_local = deploy::Manager::for_client(client).is_none();
            let text = |node: &Node| details(&Node { this: node.this && is_local, ..node.clone() });
            format.print(find_or_self(&nodes, &node)?, text, io)
        }
        NodeCommand::Add(args) => provision::add(client, *args, io).await,
        NodeCommand::Upgrade(args) => provision::upgrade(client, args, io).await,
        NodeCommand::Approve { code, role, format } => {
            let request = ApproveRequest { role: Some(role.clone()) };
            let joiner = client.approve(&code, &request).await?;
            format.print(&joiner, |joiner| approved(joiner, &role), io)
        }
        NodeCommand::Reject { code, format } => {
            let joiner = client.reject(&code).await?;
            format.print(&joiner, rejected, io)
        }
        NodeCommand::Update(args) => node_update::run(client, args, io).await,
        NodeCommand::Drain { node, move_replicas: true, force, run, .. } => {
            let nodes = client.nodes().await?;
            let options = run.into_options(client, io)?;
            Box::pin(drain::vacate(client, find(&nodes, &node)?, force, &options, io)).await
        }
        NodeCommand::Retire { node, abandon_data, run } => {
            let nodes = client.nodes().await?;
            Box::pin(retire_node(client, find(&nodes, &node)?, abandon_data, run, io)).await
        }
        NodeCommand::Drain { node, undo, .. } => {
            client.drain_node(&node, &DrainRequest { undo }).await?;
            io.answer(&format!("{node}\n"))?;
            Ok(0)
        }
        NodeCommand::PreShutdown => super::shutdown::prepare(client, io).await,
        NodeCommand::Promote { node, recovery_key, ssh, format } => {
            let recovery_key = recovery_key.as_deref().map(read_key).transpose()?;
            let node = match node {
                Some(node) => node,
                None => {
                    let nodes = client.nodes().await?;
                    let this = nodes.into_iter().find(|node| node.this);
                    this.map(|node| node.id).unwrap_or_default()
                }
            };
            let request = PromoteRequest { recovery_key };
            let node = client.promote(&node, &request).await?;
            supply_managers(client, [node.id.clone()].into(), ssh.into_options(client), io).await;
            format.print(&node, role, io)
        }
        NodeCommand::Demote { node, ssh, format } => {
            // For a worker, this finishes an earlier demotion.
            let former = member(client, &node).await;
            let node = hand_over(
                client,
                former.as_ref(),
                ssh.into_options(client),
                client.demote(&node),
                io,
            )
            .await?;
            format.print(&node, role, io)
        }
        NodeCommand::Leave(ssh) => {
            // A node that was removed may be unable to list the members, and must still leave.
            let nodes = client.nodes().await.unwrap_or_default();
            let data = NodeData::read(client).await;
            let manager = nodes.iter().find(|node| node.this && node.is_manager());
            hand_over(client, manager, ssh.into_options(client), client.leave(), io).await?;
            if let Some(this) = nodes.iter().find(|node| node.this) {
                io.explain(&data.warnings(&this.name))?;
            }
            io.explain("This node has left its cluster.\n")?;
            Ok(0)
        }
        NodeCommand::TrustDisk => {
            client.trust_disk().await?;
            io.explain("This node resumes from the state on its disk. You have confirmed that the disk is not a backup, snapshot or copy.\n")?;
            Ok(0)
        }
        NodeCommand::NewIdentity => {
            client.new_identity().await?;
            io.explain("Discarded this machine's identity; the other machine keeps it. Restart overlayd there, then join this machine as a new node.\n")?;
            Ok(0)
        }
        NodeCommand::Rm { node, force, ssh, format } => {
            let data = NodeData::read(client).await;
            let manager = member(client, &node).await.filter(Node::is_manager);
            let removed = hand_over(
                client,
                manager.as_ref(),
                ssh.into_options(client),
                client.remove_node(&node, force),
                io,
            )
            .await?;
            io.explain(&data.warnings(&removed.node.name))?;
            format.print(&removed, removal, io)
        }
    }
}

async fn retire_node(
    client: &Client,
    node: &Node,
    abandons_data: bool,
    run: RunArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let options = run.into_options(client, io)?;
    retire::empty(client, node, abandons_data, &options, io).await?;
    if options.dry_run {
        io.answer(&format!("{}: remove the remaining containers, and the node\n", node.name))?;
        return Ok(0);
    }
    let data = NodeData::read(client).await;
    let manager = Some(node).filter(|node| node.is_manager());
    let removal = client.remove_node(&node.id, true);
    hand_over(client, manager, options.ssh.unwrap_or_default(), removal, io).await?;
    io.explain(&data.warnings(&node.name))?;
    io.answer(&format!("{} is retired. Its volumes remain on its disk.\n", node.name))?;
    Ok(0)
}

/// Deletes this manager's releases and secrets before a purge, if another one has a verified copy.
pub async fn hand_over_before_purge(client: &Client, io: &mut Io<'_>) {
    let nodes = client.nodes().await.unwrap_or_default();
    let manager = nodes.iter().find(|node| node.this && node.is_manager());
    // The purge itself refuses if something stays.
    let _ = hand_over(client, manager, deploy::SshOptions::default(), async { Ok(()) }, io).await;
}

/// The change that follows reports an unknown node or an unreachable agent itself.
async fn member(client: &Client, name: &str) -> Option<Node> {
    find(&client.nodes().await.ok()?, name).ok().cloned()
}

/// Runs the `change` after which `node` is no manager.
async fn hand_over<T>(
    client: &Client,
    node: Option<&Node>,
    ssh: deploy::SshOptions,
    change: impl Future<Output = Result<T, ClientError>>,
    io: &mut Io<'_>,
) -> Result<T, ClientError> {
    let print = printer(io, || ());
    Box::pin(deploy::hand_over(client, node, &ssh, deploy::Output(&print), change)).await
}

/// Gives the managers with the IDs `new` the stored secrets and the saved releases.
async fn supply_managers(
    client: &Client,
    new: BTreeSet<String>,
    ssh: deploy::SshOptions,
    io: &mut Io<'_>,
) {
    let print = printer(io, || ());
    Box::pin(deploy::supply_managers(client, &new, &ssh, deploy::Output(&print))).await;
}

/// Reads the recovery key from a file.
fn read_key(path: &Path) -> Result<String, Failure> {
    let is_key = |word: &str| recovery::decode_public(word).is_some();
    let name = path.display().to_string();
    let failure = || {
        if is_key(&name) {
            Failure::new("--recovery-key takes the name of the key's file, not the key")
        } else {
            Failure::new(format!("cannot read the recovery key in {name}"))
        }
    };
    let text = api::encoding::read(path).map_err(|error| failure().because_of(error))?;
    let key = api::secret::find(&text, is_key).map_err(|error| failure().because_of(error))?;
    Ok(key.to_owned())
}

pub(crate) fn table(nodes: &[Node], no_trunc: bool) -> String {
    let mut sorted: Vec<_> = nodes.iter().collect();
    sorted.sort_by_key(|node| (&node.name, &node.id));
    let mut table =
        Table::new(["name", "id", "role", "state", "last contact", "address", "version", "level"]);
    for node in sorted {
        table.row([
            if node.this { format!("{} *", node.name) } else { node.name.clone() },
            id_cell(&node.id, no_trunc),
            node.role.clone(),
            node.state.clone(),
            last_contact(node),
            optional(node.address.as_ref()),
            optional(node.version.as_ref()),
            optional(node.level),
        ]);
    }
    table.render()
}

fn details(node: &Node) -> String {
    let mut fields = Fields::default();
    fields
        .field(
            "name",
            if node.this { format!("{} (this node)", node.name) } else { node.name.clone() },
        )
        .field("id", &node.id)
        .field("role", &node.role)
        .field("state", &node.state)
        .field("last contact", last_contact(node))
        .field("address", optional(node.address.as_ref()))
        .field("version", optional(node.version.as_ref()))
        .field("level", optional(node.level))
        .field("admitted by", &node.admitted)
        .field("records", quota(node));
    if let Some(address) = &node.relay_address {
        let path = node.via.as_ref().map_or_else(String::new, |hub| format!(", in use via {hub}"));
        fields.field("relay address", format!("{address}{path}"));
    }
    if !node.labels.is_empty() {
        fields.field("labels", labels(&node.labels));
    }
    if let Some(seconds) = node.ephemeral_seconds {
        fields
            .field("ephemeral", format!("leaves after {} without a manager", span(seconds.into())));
    }
    fields.render()
}

/// How much of its record quota a node uses.
fn quota(node: &Node) -> String {
    let written = node.written;
    let may = node.may_write;
    format!(
        "{} of {}, {} of {}",
        written.records,
        may.records,
        bytes(written.bytes as u64),
        bytes(may.bytes as u64)
    )
}

fn approved(joiner: &PendingJoin, role: &str) -> String {
    format!(
        "Admitted {} ({}) at {} as a {role}.\n",
        joiner.name,
        short(&joiner.node),
        joiner.address
    )
}

fn rejected(joiner: &PendingJoin) -> String {
    format!("Rejected {} ({}) at {}.\n", joiner.name, short(&joiner.node), joiner.address)
}

fn role(node: &Node) -> String {
    format!("{} is a {} now.\n", node.name, node.role)
}

fn removal(removed: &RemovedNode) -> String {
    let node = &removed.node;
    let mut text = format!("Permanently removed {} ({}).\n", node.name, short(&node.id));
    text.push_str(&format!(
        "The cluster assumes that {} is off or wiped, as is any machine that only removed nodes knew about.\n",
        node.name
    ));
    let contact = match node.last_contact_seconds {
        Some(seconds) => format!("{} ago", span(seconds)),
        None => "never".to_owned(),
    };
    text.push_str(&format!("Last contact: {contact}.\n"));
    if !removed.endpoints.is_empty() {
        text.push_str(&format!(
            "Removed its {}: {}.\n",
            count(removed.endpoints.len(), "endpoint"),
            list(&removed.endpoints)
        ));
    }
    if !removed.admitted.is_empty() {
        text.push_str(&format!("Nodes that it admitted: {}.\n", list(&removed.admitted)));
    }
    text
}

fn last_contact(node: &Node) -> String {
    match node.last_contact_seconds {
        Some(seconds) => format!("{} ago", span(seconds)),
        None if node.this => String::new(),
        None => "never".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn a_node_is_found_by_name_or_by_the_start_of_its_id() {
        let nodes = fixtures::nodes();
        assert_eq!(find(&nodes, "h2").expect("by name").name, "h2");
        assert_eq!(find(&nodes, "ccc").expect("by id").name, "h3");
    }

    #[test]
    fn the_recovery_key_is_found_in_a_file_saved_on_windows() {
        let key = "a".repeat(52);
        let text = format!("\u{feff}# production\r\nKEY=\"{key}\"\r\n");
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(&file, bytes).expect("writable");
        assert_eq!(read_key(file.path()).expect("one key"), key);
        let error = read_key(key.as_ref()).expect_err("no such file");
        assert!(!error.message.contains(&key), "{}", error.message);
    }

    #[test]
    fn an_ambiguous_prefix_is_refused() {
        let mut nodes = fixtures::nodes();
        nodes[2].id = nodes[1].id.clone();
        let error = find(&nodes, "bbb").expect_err("two match");
        assert_eq!(error.message, "bbb is ambiguous: it matches 2 nodes");
        assert!(find(&nodes, "zzz").is_err());
        nodes[2].name = "h2~ccc".into();
        assert!(find(&nodes, "h2").is_err(), "two are called so");
        assert_eq!(find(&nodes, "H2~ccc").expect("that one").name, "h2~ccc");
    }

    #[test]
    fn removal_lists_endpoints_and_admitted_nodes() {
        let mut removed = fixtures::removed();
        insta::assert_snapshot!("node_rm", removal(&removed));
        removed.endpoints.clear();
        removed.admitted.clear();
        removed.node.last_contact_seconds = None;
        insta::assert_snapshot!("node_rm_of_an_idle_node", removal(&removed));
    }
}
