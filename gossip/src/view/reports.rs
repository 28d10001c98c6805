//! Adds each node's reports to the view.

use std::collections::BTreeMap;
use std::sync::Arc;

use words::NodeId;

use super::View;
use crate::body::{Body, Reports};
use crate::level::Level;
use crate::state::Node;

/// Sets the reports of `nodes`, which must already have their facts.
pub(super) fn derive(view: &mut View<'_>, nodes: &mut BTreeMap<NodeId, Node>) {
    add(view, nodes, |reports| &mut reports.lost_uplinks);
    add(view, nodes, |reports| &mut reports.failed_probes);
    add(view, nodes, |reports| &mut reports.floating);
}

fn add<B: Body>(
    view: &mut View<'_>,
    nodes: &mut BTreeMap<NodeId, Node>,
    field: fn(&mut Reports) -> &mut Arc<B>,
) {
    for (record, report) in view.own::<B>() {
        // A node that was rolled back to an older release can no longer update its reports.
        if let Some(node) = nodes.get_mut(&record.origin)
            && node.level() >= Some(Level::EXTENSIONS)
        {
            *field(&mut node.reports) = report.clone();
        }
    }
}
