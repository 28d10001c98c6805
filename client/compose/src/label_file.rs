//! Adds the labels of `label_file` to services. The files have the syntax of `.env` files.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::files::{self, FileKind, Files, Reference};
use super::interpolate::Variables;
use super::node::{Entry, Map, Mark, Node, Value};
use super::{fields, merge};

/// Rewrites each `label_file` as a list of paths that are relative to the root project's directory.
/// Such paths stay valid after the documents are merged.
pub(super) fn resolve_paths(document: &mut Node, directory: &Path, files: &mut Files<'_>) {
    for service in merge::values(merge::child(document, "services")) {
        let Some(node) = merge::child(service, "label_file") else { continue };
        let items = fields::one_or_list("`label_file`", node, files.findings).iter();
        let paths = items.filter(|item| item.mark != Mark::Reset).filter_map(|item| {
            let file = files.reference("`label_file`", item, directory)?;
            Some(Node::text(file.place, file.path.to_string_lossy().into_owned()))
        });
        node.value = Value::List(paths.collect());
    }
}

/// Reads the label files of the services that `profiles` enable. Later files win, and `labels` wins
/// over all.
pub(super) fn read(root: &mut Node, profiles: &[String], files: &mut Files<'_>) {
    let mut cache: HashMap<Vec<PathBuf>, Option<Node>> = HashMap::new();
    for service in merge::values(merge::child(root, "services")) {
        let Some(Node { value: Value::List(paths), place, .. }) =
            merge::take(service, "label_file")
        else {
            continue;
        };
        // Compose does not require the label files of a disabled service.
        if !service.map().is_some_and(|map| super::profiles::is_active(map, profiles)) {
            continue;
        }
        let reference = |item: Node| Reference {
            path: item.scalar().unwrap_or_default().into(),
            place: item.place,
        };
        let references: Vec<_> = paths.into_iter().map(reference).collect();
        let key = references.iter().map(|file| file.path.clone()).collect();
        let labels = cache.entry(key).or_insert_with(|| labels(&references, files)).as_ref();
        let mut layers: Vec<_> =
            labels.filter(|labels| files.reserve(labels, &place)).cloned().into_iter().collect();
        layers.extend(merge::take(service, "labels"));
        let node = merge::merge(layers, &["services", "", "labels"]);
        if let (Some(node), Some(service)) = (node, service.map_mut()) {
            service.entries.push(Entry { key: "labels".into(), place, node });
        }
    }
}

/// The files are read together, because a later one may use the values of an earlier one.
fn labels(references: &[Reference], files: &mut Files<'_>) -> Option<Node> {
    let first = references.first()?;
    let sources: Vec<_> =
        references.iter().filter_map(|file| files.load(file, FileKind::Env)).collect();
    let labels = files::variables(&sources, &Variables::new(), files.findings);
    let place = || first.place.clone();
    let entry = |(key, value)| Entry { key, place: place(), node: Node::text(place(), value) };
    Some(Node::new(place(), Value::Map(Map { entries: labels.into_iter().map(entry).collect() })))
}
