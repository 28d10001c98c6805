//! Reads files as `docker stack deploy` does, and rewrites them into plain Compose that gives the
//! same containers.
//!
//! The stages follow docker/cli. Each file is interpolated, checked and expanded to the long syntax
//! on its own. The files are then merged, which gives the output of `stack config`, and converted.

mod caddy;
mod convert;
mod environment;
mod merge;
mod networks;
mod schema;
mod storage;
mod syntax;
#[cfg(test)]
mod tests;

use super::diagnostic::Findings;
use super::files::{self, Files};
use super::interpolate::Interpolation;
use super::merge::settle;
use super::node::{Mark, Node, Value};
use super::{Request, Source, interpolate};
use syntax::Expander;

/// Returns the project's name and its merged Swarm file.
pub(super) fn load(request: &Request, files: &mut Files<'_>) -> Option<(String, Node)> {
    let stack = request.project.as_deref().unwrap_or_default();
    let project = project_name(stack, files.findings);
    Some((project, merged(request, Interpolation::Apply, files)?))
}

/// Rewrites the merged Swarm file into a Compose document.
pub(super) fn convert(root: &mut Node, request: &Request, findings: &mut Findings) {
    caddy::check(root, findings);
    convert::document(root, request.project.as_deref().unwrap_or_default(), findings);
}

/// Returns the merged Swarm file, unless there are errors.
pub(super) fn merged(
    request: &Request,
    interpolation: Interpolation,
    files: &mut Files<'_>,
) -> Option<Node> {
    let directory = &request.base;
    let variables = &request.environment;
    let mut layers = Vec::new();
    for source in &request.files {
        let Some(mut document) = first_document(source, files.findings) else { continue };
        refuse_tags(&document, files.findings);
        if interpolation == Interpolation::Apply {
            interpolate::swarm_document(&mut document, variables, files.findings);
        }
        // This removes the values whose errors have been reported.
        settle(&mut document);
        schema::check(&mut document, interpolation, files.findings);
        Expander { directory, variables, interpolation, files }.document(&mut document);
        layers.push(document);
    }
    if request.files.is_empty() {
        files.findings.error_anywhere("no stack file was given").hint("name one with -c");
    }
    let root = layers.into_iter().reduce(|base, over| merge::files(base, over, files.findings));
    root.filter(|_| !files.findings.has_errors())
}

fn first_document(source: &Source, findings: &mut Findings) -> Option<Node> {
    let mut documents = files::documents(source, findings).into_iter();
    let first = documents.next();
    if first.is_none() && !findings.has_errors() {
        findings.error_anywhere(format!("the stack file `{}` is empty", source.name));
    }
    // Swarm would skip it, with any restriction that it states.
    if let Some(later) = documents.find(|document| !document.entries().is_empty()) {
        findings
            .strict_error(&later.place, "Swarm reads only the first YAML document of a file")
            .hint("save this one in a file of its own, and add it with -c");
    }
    first
}

fn refuse_tags(node: &Node, findings: &mut Findings) {
    if node.mark != Mark::None {
        findings
            .error(&node.place, "Swarm files have no `!reset` and no `!override`")
            .hint("remove the tag, and move the earlier value into a file of its own");
    }
    match &node.value {
        Value::List(items) => items.iter().for_each(|item| refuse_tags(item, findings)),
        Value::Map(map) => map.entries.iter().for_each(|entry| refuse_tags(&entry.node, findings)),
        Value::Scalar(_) => {}
    }
}

/// Swarm allows upper case in a stack's name, but Compose does not.
fn project_name(stack: &str, findings: &mut Findings) -> String {
    let project = stack.to_ascii_lowercase();
    let is_valid = stack.starts_with(|first: char| first.is_ascii_alphanumeric())
        && stack.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if !is_valid {
        findings
            .error_anywhere(format!("`{stack}` is not a valid stack name"))
            .hint("use letters, digits, `-` and `_`, starting with a letter or digit");
    } else if project != stack {
        findings
            .notice_anywhere(format!("the stack and its services are named `{project}`, in lower case"))
            .hint(format!("its volumes and networks keep the prefix `{stack}_`, so always deploy it as `{stack}`"));
    }
    project
}
