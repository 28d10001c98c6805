//! Builds one tree from a project's documents and the projects that they include.
//!
//! The order is Compose's. Each document is interpolated, merged over its includes, and has its
//! `extends` resolved. Only then are the documents merged with each other.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use super::extends::{Extender, Unknown};
use super::files::{self, FileKind, Files, Reference};
use super::interpolate::{self, Variables};
use super::node::{Entry, Map, Mark, Node, Value};
use super::{fields, keys, label_file, merge};

/// The deepest nesting of `include`. It also bounds the recursion.
const MAX_DEPTH: usize = 64;

/// The top-level keys that overlayd takes from an included project.
const SECTIONS: [&str; 5] = ["configs", "networks", "secrets", "services", "volumes"];

/// The context of a project's documents.
pub(super) struct Project<'a> {
    /// The base of relative paths, itself relative to the root project's directory.
    pub(super) directory: &'a Path,
    pub(super) variables: &'a Variables,
    /// The names of the files that include this project, outermost first.
    pub(super) parents: &'a [&'a str],
}

/// One entry of `include`.
struct Include {
    files: Vec<Reference>,
    directory: PathBuf,
    env_files: Vec<Reference>,
}

impl Project<'_> {
    /// Merges `documents`. Returns `None` if there are none.
    pub(super) fn load(&self, documents: Vec<Node>, files: &mut Files<'_>) -> Option<Node> {
        let mut extender = Extender::new(self.directory, self.variables);
        let mut layers = Vec::new();
        for mut document in documents {
            if files.is_stopped() {
                return None;
            }
            interpolate::document(&mut document, self.variables, files.findings);
            merge::normalise(&mut document, files.findings);
            files.set_directory(&document, self.directory);
            label_file::resolve_paths(&mut document, self.directory, files);
            if let Some(include) = merge::take(&mut document, "include") {
                let projects = self.included(include, files);
                import(&mut document, projects);
            }
            extender.resolve(&mut document, Unknown::Keep, files);
            layers.push(document);
        }
        let mut root = merge::merge(layers, &[])?;
        merge::settle(&mut root);
        // Unlike Compose, overlayd also finds a base service in the project's other documents.
        extender.resolve(&mut root, Unknown::Report, files);
        keys::FILE.check("the Compose file", &root, files.findings);
        Some(root)
    }

    /// Loads the projects that an `include` list names.
    fn included(&self, mut list: Node, files: &mut Files<'_>) -> Vec<Node> {
        merge::settle(&mut list);
        let parents = [self.parents, &[&*list.place.file]].concat();
        let mut projects = Vec::new();
        for item in fields::list("`include`", &list, files.findings) {
            if parents.len() > MAX_DEPTH {
                let message = format!("`include` is nested deeper than the limit of {MAX_DEPTH}");
                files.exhaust(&item.place, message);
            }
            let Some(include) = self.entry(item, files) else { continue };
            let documents = read_documents(&include, &parents, files);
            let variables = self.variables_of(&include, files);
            let project =
                Project { directory: &include.directory, variables: &variables, parents: &parents };
            projects.extend(project.load(documents, files));
        }
        projects
    }

    /// Parses an entry of `include`: a path, or a mapping.
    fn entry(&self, item: &Node, files: &mut Files<'_>) -> Option<Include> {
        let get = |key: &str| item.map()?.get(key).filter(|node| !node.is_null());
        let path = if item.map().is_some() { get("path") } else { Some(item) };
        let Some(path) = path else {
            files.findings.error(&item.place, "an entry of `include` requires `path`");
            return None;
        };
        if item.map().is_some() {
            keys::INCLUDE.check("an entry of `include`", item, files.findings);
        }
        let mut references = |what: &str, node: Option<&Node>| -> Vec<Reference> {
            let items = node.map(|node| fields::one_or_list(what, node, files.findings));
            let items = items.unwrap_or_default().iter();
            items.filter_map(|item| files.reference(what, item, self.directory)).collect()
        };
        let paths = references("the included file", Some(path));
        let env_files = references("`env_file`", get("env_file"));
        let given = get("project_directory").filter(|node| node.scalar() != Some(""));
        let directory = match given {
            Some(node) => files.reference("`project_directory`", node, self.directory)?.path,
            None => paths.first()?.path.parent().map(Path::to_path_buf).unwrap_or_default(),
        };
        Some(Include { files: paths, directory, env_files })
    }

    /// The variables of an included project. The including project's variables override the
    /// included project's env files.
    fn variables_of(&self, include: &Include, files: &mut Files<'_>) -> Cow<'_, Variables> {
        let Some(Reference { place, .. }) = include.files.first() else {
            return Cow::Borrowed(self.variables);
        };
        let sources: Vec<_> = if include.env_files.is_empty() {
            let default = Reference { path: include.directory.join(".env"), place: place.clone() };
            files.load_optional(&default).into_iter().collect()
        } else {
            include.env_files.iter().filter_map(|file| files.load(file, FileKind::Env)).collect()
        };
        if sources.is_empty() {
            return Cow::Borrowed(self.variables);
        }
        let variables = files::variables(&sources, self.variables, files.findings);
        files.reserve_variables(&variables, place);
        Cow::Owned(variables)
    }
}

fn read_documents(include: &Include, parents: &[&str], files: &mut Files<'_>) -> Vec<Node> {
    let mut documents = Vec::new();
    for file in &include.files {
        let Some(source) = files.load(file, FileKind::Compose) else { continue };
        if let Some(at) = parents.iter().position(|name| *name == source.name) {
            let cycle = format!("{} -> {}", parents[at..].join(" -> "), source.name);
            let message = format!("`include` forms a cycle: {cycle}");
            files.stop(&file.place, message, "remove one of these entries");
            continue;
        }
        documents.extend(files::documents(&source, files.findings));
    }
    documents
}

/// Adds the resources of `projects` to `document`. The document wins over all of them, and earlier
/// ones over later ones.
fn import(document: &mut Node, mut projects: Vec<Node>) {
    let Some(root) = document.map_mut() else { return };
    for section in SECTIONS {
        let mut imported: Vec<Node> =
            projects.iter_mut().rev().filter_map(|project| merge::take(project, section)).collect();
        // Sort values of the wrong type last, so that they survive the merge and are reported
        // later.
        imported.sort_by_key(|node| node.map().is_none());
        let Some(imported) = merge::merge(imported, &[section]) else { continue };
        match root.get_mut(section) {
            Some(own) => add_resources(own, imported, section),
            None => {
                let place = imported.place.clone();
                root.entries.push(Entry { key: section.into(), place, node: imported });
            }
        }
    }
}

fn add_resources(own: &mut Node, imported: Node, section: &str) {
    if own.mark == Mark::Reset {
        *own = Node { mark: Mark::Override, ..imported };
        return;
    }
    match (&mut own.value, imported) {
        (Value::Map(own), Node { value: Value::Map(imported), .. }) => {
            let groups = merge::group(vec![std::mem::take(own), imported]);
            let entries = groups.into_iter().filter_map(|group| {
                group.into_iter().reduce(|own, imported| {
                    let node = merge::inherit(imported.node, own.node, &[section, &own.key]);
                    Entry { node, ..own }
                })
            });
            *own = Map { entries: entries.collect() };
        }
        (_, imported) => {
            if own.is_null() || own.map().is_some() && !imported.is_null() {
                *own = Node { mark: own.mark, ..imported };
            }
        }
    }
}
