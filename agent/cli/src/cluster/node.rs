//! `overlayd node …`

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use api::client::Client;
use api::error::Failure;
use api::types::{ApproveRequest, DrainRequest, Node, PendingJoin, PromoteRequest, RemovedNode};
use clap::Subcommand;

use crate::terminal::output::{
    Fields, Io, ListFormat, ShowFormat, Table, bytes, count, list, optional, short, span,
};

/// Commands on members.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the members as this node sees them
    Ls(ListFormat),
    /// Show a member
    Inspect {
        /// Its name, or the start of its id
        node: String,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Let in the node that shows this code
    Approve {
        /// The six characters on the joining host's screen
        code: String,
        /// What it may do: `manager` may change nodes and tokens too
        #[arg(long, default_value = "worker", value_parser = ["manager", "worker"])]
        role: String,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Turn away the node that shows this code
    Reject {
        /// The six characters on the joining host's screen
        code: String,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Let no new flows go to a node's endpoints; connections that they have live on for their services' grace
    Drain {
        /// Its name, or the start of its id
        node: String,
        /// Let new flows go to them again
        #[arg(long)]
        undo: bool,
    },
    /// Make a worker a manager
    Promote {
        /// Its name, or the start of its id [default: this node]
        node: Option<String>,
        /// File of the cluster's recovery key, as `overlayd init` wrote it: for when no manager is left
        #[arg(long, value_name = "FILE")]
        recovery_key: Option<PathBuf>,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Make a manager a worker, for good. What it runs goes on; join tokens made on it end
    Demote {
        /// Its name, or the start of its id
        node: String,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Take this node out of its cluster for good
    Leave,
    /// Have this node give out addresses again after a boot though no other member answers, because its disk is no old copy
    TrustDisk,
    /// Make this machine a new node, because another one runs with its identity
    NewIdentity,
    /// Remove a node for good, once its machine is off or wiped
    Rm {
        /// Its name, or the start of its id
        node: String,
        /// Also if it was heard of within the last minute
        #[arg(short, long)]
        force: bool,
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
        NodeCommand::Ls(format) => {
            let nodes = client.nodes().await?;
            format.print(&nodes, |node| &node.id, table, io)
        }
        NodeCommand::Inspect { node, format } => {
            let nodes = client.nodes().await?;
            format.print(find(&nodes, &node)?, details, io)
        }
        NodeCommand::Approve { code, role, format } => {
            let request = ApproveRequest { role: Some(role.clone()) };
            let joiner = client.approve(&code, &request).await?;
            format.print(&joiner, |joiner| approved(joiner, &role), io)
        }
        NodeCommand::Reject { code, format } => {
            let joiner = client.reject(&code).await?;
            format.print(&joiner, rejected, io)
        }
        NodeCommand::Drain { node, undo } => {
            client.drain_node(&node, &DrainRequest { undo }).await?;
            io.answer(&format!("{node}\n"))?;
            Ok(0)
        }
        NodeCommand::Promote { node, recovery_key, format } => {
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
            format.print(&node, role, io)
        }
        NodeCommand::Demote { node, format } => {
            let node = client.demote(&node).await?;
            format.print(&node, role, io)
        }
        NodeCommand::Leave => {
            client.leave().await?;
            io.explain("This node has left its cluster.\n")?;
            Ok(0)
        }
        NodeCommand::TrustDisk => {
            client.trust_disk().await?;
            io.explain("This node goes on from what its disk holds. You have asserted that this is no backup, snapshot or copy.\n")?;
            Ok(0)
        }
        NodeCommand::NewIdentity => {
            client.new_identity().await?;
            io.explain("This machine has given up its identity; the other one keeps it. Now restart overlayd there, and join here as a new node.\n")?;
            Ok(0)
        }
        NodeCommand::Rm { node, force, format } => {
            let removed = client.remove_node(&node, force).await?;
            format.print(&removed, removal, io)
        }
    }
}

/// The text in the file of a recovery key, which is short.
fn read_key(path: &Path) -> Result<String, Failure> {
    let read = || {
        let mut text = String::new();
        File::open(path)?.take(KEY_FILE).read_to_string(&mut text).map(|_| text)
    };
    read().map_err(|error| {
        Failure::new(format!("cannot read the recovery key in {}", path.display()))
            .because_of(error)
    })
}

/// The member with this name, this id, or the only one whose id starts so.
fn find<'a>(nodes: &'a [Node], wanted: &str) -> Result<&'a Node, Failure> {
    let wanted = wanted.to_ascii_lowercase();
    // `h2~3fa` is one of several that are called h2
    let is_named = |node: &&Node| {
        let name = node.name.to_ascii_lowercase();
        name == wanted || name.split_once('~').is_some_and(|(name, _)| name == wanted)
    };
    let mut matching: Vec<_> = nodes.iter().filter(is_named).collect();
    if matching.is_empty() {
        matching = nodes.iter().filter(|node| node.id.starts_with(&wanted)).collect();
    }
    match matching[..] {
        [node] => Ok(node),
        [] => Err(Failure::new(format!("there is no node {wanted}"))
            .hint("`overlayd node ls` lists the members")),
        _ => {
            let which = list(matching.iter().map(|node| format!("{} ({})", node.name, node.id)));
            Err(Failure::new(format!("{wanted} may be any of {} members", matching.len()))
                .because_of(which)
                .hint("write more of the id"))
        }
    }
}

pub(crate) fn table(nodes: &[Node]) -> String {
    let mut sorted: Vec<_> = nodes.iter().collect();
    sorted.sort_by_key(|node| (&node.name, &node.id));
    let mut table =
        Table::new(["name", "id", "role", "state", "last contact", "address", "version", "level"]);
    for node in sorted {
        table.row([
            if node.this { format!("{} *", node.name) } else { node.name.clone() },
            short(&node.id).to_owned(),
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
        .field("let in by", &node.admitted)
        .field("records", share(node));
    if let Some(seconds) = node.ephemeral_seconds {
        fields.field("leaves", format!("after {} without a manager", span(seconds.into())));
    }
    fields.render()
}

/// How much of its share a node has written.
fn share(node: &Node) -> String {
    let (written, may) = (node.written, node.may_write);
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
        "{} ({}) at {} is let in as a {role}.\n",
        joiner.name,
        short(&joiner.node),
        joiner.address
    )
}

fn rejected(joiner: &PendingJoin) -> String {
    format!("{} ({}) at {} is turned away.\n", joiner.name, short(&joiner.node), joiner.address)
}

fn role(node: &Node) -> String {
    format!("{} is a {} now.\n", node.name, node.role)
}

fn removal(removed: &RemovedNode) -> String {
    let node = &removed.node;
    let mut text = format!("{} ({}) is removed for good.\n", node.name, short(&node.id));
    text.push_str(
        "You have asserted that this machine is off or wiped, and so is any machine that only removed nodes had heard of.\n",
    );
    let contact = match node.last_contact_seconds {
        Some(seconds) => format!("{} ago", span(seconds)),
        None => "never".to_owned(),
    };
    text.push_str(&format!("Last contact: {contact}.\n"));
    if !removed.endpoints.is_empty() {
        text.push_str(&format!(
            "With it went {}: {}.\n",
            count(removed.endpoints.len(), "endpoint"),
            list(&removed.endpoints)
        ));
    }
    if !removed.admitted.is_empty() {
        text.push_str(&format!("It had let in: {}.\n", list(&removed.admitted)));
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

/// More bytes than the file of a key has.
const KEY_FILE: u64 = 1024;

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
    fn a_start_that_fits_two_ids_is_refused() {
        let mut nodes = fixtures::nodes();
        nodes[2].id = nodes[1].id.clone();
        let error = find(&nodes, "bbb").expect_err("two match");
        assert_eq!(error.message, "bbb may be any of 2 members");
        assert!(find(&nodes, "zzz").is_err());
        nodes[2].name = "h2~ccc".into();
        assert!(find(&nodes, "h2").is_err(), "two are called so");
        assert_eq!(find(&nodes, "H2~ccc").expect("that one").name, "h2~ccc");
    }

    #[test]
    fn a_removal_says_what_was_asserted_and_what_went() {
        let mut removed = fixtures::removed();
        insta::assert_snapshot!("node_rm", removal(&removed));
        removed.endpoints.clear();
        removed.admitted.clear();
        removed.node.last_contact_seconds = None;
        insta::assert_snapshot!("node_rm_of_an_idle_node", removal(&removed));
    }
}
