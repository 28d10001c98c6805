//! `overlayd node ls`, with Docker's filters and fields.

use api::client::Client;
use api::types::Node;

use super::ListArgs;
use super::cells::natural_order;
use super::filter::Filters;
use crate::terminal::output::Io;
use crate::terminal::template::Field;

const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];

const COLUMNS: &[&str] =
    &["ID", "Hostname", "Status", "Availability", "ManagerStatus", "EngineVersion"];

const FIELDS: &[Field<Row>] = &[
    ("ID", |row| row.node.id.clone()),
    ("Self", |row| row.node.this.to_string()),
    ("Hostname", |row| row.node.name.clone()),
    ("Status", |row| if deploy::is_down(&row.node) { "Down" } else { "Ready" }.into()),
    ("Availability", |row| if row.node.drained { "Drain" } else { "Active" }.into()),
    ("ManagerStatus", |row| row.manager_status().into()),
    ("EngineVersion", |_| String::new()),
    ("TLSStatus", |_| "Ready".into()),
];

struct Row {
    node: Node,
    is_leader: bool,
}

impl Row {
    fn manager_status(&self) -> &'static str {
        match &self.node {
            node if !node.is_manager() => "",
            node if deploy::is_down(node) => "Unreachable",
            _ if self.is_leader => "Leader",
            _ => "Reachable",
        }
    }
}

/// `table` renders overlayd's own columns, and is told whether to keep IDs whole.
pub(crate) async fn ls(
    client: &Client,
    args: ListArgs,
    table: fn(&[Node], bool) -> String,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let ListArgs { filter, no_trunc, output } = args;
    let filters = Filters::new(filter, FILTERS)?;
    filters.check("role", &["manager", "worker"])?;
    filters.check("membership", &["accepted", "pending"])?;
    if filters.values("label").next().is_some() {
        io.explain("notice: nodes have no engine labels here; use --filter node.label=KEY\n")?;
    }
    let mut nodes = client.nodes().await?;
    // Managers are equal, but scripts choose one by looking for the leader.
    let managers = nodes.iter().filter(|node| node.is_manager() && !deploy::is_down(node));
    let leader = managers.map(|node| node.id.clone()).min();
    nodes.retain(|node| matches(node, &filters));
    if let Some(format) = output.own_format() {
        return format.print(&nodes, |node| &node.id, |nodes| table(nodes, no_trunc), io);
    }
    nodes.sort_by_cached_key(|node| natural_order(&node.name));
    let row = |node: Node| Row { is_leader: leader.as_ref() == Some(&node.id), node };
    output.print_text(FIELDS, COLUMNS, &Vec::from_iter(nodes.into_iter().map(row)), io)
}

fn matches(node: &Node, filters: &Filters) -> bool {
    filters.allows("id", |id| node.id.starts_with(id))
        && filters.allows("name", |name| node.name.to_lowercase().starts_with(&name.to_lowercase()))
        && filters.allows("role", |role| node.role.eq_ignore_ascii_case(role))
        && filters.allows("membership", |state| state.eq_ignore_ascii_case("accepted"))
        && filters.allows_labels("node.label", |key| node.labels.get(key).map(String::as_str))
        && filters.allows_labels("label", |_| None)
}
