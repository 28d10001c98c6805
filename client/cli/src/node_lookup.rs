//! Resolves the node that a user names.

use api::error::Failure;
use api::types::Node;

use crate::terminal::output::list;

/// Finds a member by name or unique id prefix.
pub(crate) fn find<'a>(nodes: &'a [Node], wanted: &str) -> Result<&'a Node, Failure> {
    let wanted = wanted.to_ascii_lowercase();
    // `h2~3fa` is one of several nodes named h2.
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
            Err(Failure::new(format!("{wanted} is ambiguous: it matches {} nodes", matching.len()))
                .because_of(which)
                .hint("use a longer ID prefix"))
        }
    }
}

/// As [`find`], and with Docker's `self` for this node.
pub(crate) fn find_or_self<'a>(nodes: &'a [Node], wanted: &str) -> Result<&'a Node, Failure> {
    let this = nodes.iter().find(|node| node.this && wanted == "self");
    find(nodes, wanted).or_else(|failure| this.ok_or(failure))
}
