//! Resolves `extends`, within a document and across files.
//!
//! Each service is resolved once, and chains are followed in a loop, so their length costs no
//! stack.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::diagnostic::{Place, suggest};
use super::files::{self, FileKind, Files, Reference};
use super::interpolate::{self, Variables};
use super::node::{Entry, Kind, Mark, Node};
use super::{fields, keys, label_file, merge};

/// How many errors get a spelling suggestion. The number is limited, because each suggestion
/// compares a name with the names of the other services.
const MAX_SUGGESTIONS: usize = 20;

/// What to do if `extends` names a service that its own document lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unknown {
    /// Keep the `extends` key, for a later pass.
    Keep,
    Report,
}

/// Resolves the documents of one project. It reads each file that they extend once.
pub(super) struct Extender<'a> {
    variables: &'a Variables,
    /// The current document, then the extended files.
    catalogues: Vec<Catalogue>,
    /// The catalogue of each extended file; `None` if the file is unreadable.
    by_path: HashMap<PathBuf, Option<usize>>,
    suggestions: usize,
}

/// The services of one document or file.
struct Catalogue {
    /// The base of its relative paths.
    directory: PathBuf,
    services: Vec<Entry>,
    states: Vec<State>,
    by_name: HashMap<String, usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unresolved,
    /// The service is on the `extends` chain that is being followed.
    Resolving,
    Resolved,
}

#[derive(Clone, Copy)]
struct ServiceId {
    catalogue: usize,
    index: usize,
}

/// The index of the current document in `catalogues`.
const DOCUMENT: usize = 0;

impl Catalogue {
    fn new(directory: PathBuf, services: Vec<Entry>) -> Self {
        let defined = services.iter().enumerate().filter(|(_, e)| e.node.mark != Mark::Reset);
        let by_name = defined.map(|(index, entry)| (entry.key.clone(), index)).collect();
        Self { directory, states: vec![State::Unresolved; services.len()], services, by_name }
    }
}

impl<'a> Extender<'a> {
    pub(super) fn new(directory: &Path, variables: &'a Variables) -> Self {
        let catalogues = vec![Catalogue::new(directory.to_owned(), Vec::new())];
        Self { variables, catalogues, by_path: HashMap::new(), suggestions: 0 }
    }

    /// Replaces each `extends` of `document` with the settings that it inherits.
    pub(super) fn resolve(&mut self, document: &mut Node, unknown: Unknown, files: &mut Files<'_>) {
        let Some(services) = merge::child(document, "services").and_then(Node::map_mut) else {
            return;
        };
        let count = services.entries.len();
        let directory = self.catalogues[DOCUMENT].directory.clone();
        self.catalogues[DOCUMENT] =
            Catalogue::new(directory, std::mem::take(&mut services.entries));
        for index in 0..count {
            self.resolve_chain(ServiceId { catalogue: DOCUMENT, index }, unknown, files);
        }
        services.entries = std::mem::take(&mut self.catalogues[DOCUMENT].services);
    }

    fn resolve_chain(&mut self, start: ServiceId, unknown: Unknown, files: &mut Files<'_>) {
        let mut links = Vec::new();
        let mut current = start;
        while *self.state(current) == State::Unresolved {
            *self.state(current) = State::Resolving;
            match self.base_of(current, unknown, files) {
                Some((base, place)) => {
                    links.push((current, base, place));
                    current = base;
                }
                None => *self.state(current) = State::Resolved,
            }
        }
        for (service, base, place) in links.into_iter().rev() {
            *self.state(service) = State::Resolved;
            if !files.reserve(self.node(base), &place) {
                continue;
            }
            let mut inherited = self.node(base).clone();
            merge::settle(&mut inherited);
            let own = std::mem::replace(self.node(service), Node::null(place));
            *self.node(service) = merge::inherit(inherited, own, &["services", ""]);
        }
    }

    /// Removes a service's `extends`, and returns the base service and the location of the
    /// reference.
    fn base_of(
        &mut self,
        service: ServiceId,
        unknown: Unknown,
        files: &mut Files<'_>,
    ) -> Option<(ServiceId, Place)> {
        if self.node(service).mark == Mark::Reset {
            return None;
        }
        let mut extends = merge::take(self.node(service), "extends")?;
        merge::settle(&mut extends);
        let place = extends.place.clone();
        let (name, file) = parse(&extends, files)?;
        let catalogue = match file {
            None => service.catalogue,
            Some(file) => {
                let directory = &self.catalogues[service.catalogue].directory;
                let file = files.reference("the extended file", file, directory)?;
                self.open(&file, files)?
            }
        };
        let Some(&index) = self.catalogues[catalogue].by_name.get(&name) else {
            if catalogue == DOCUMENT && unknown == Unknown::Keep {
                let entry = Entry { key: "extends".into(), place, node: extends };
                self.node(service).map_mut()?.entries.push(entry);
            } else if !files.is_incomplete() {
                self.report_unknown(&name, catalogue, &extends, files);
            }
            return None;
        };
        let base = ServiceId { catalogue, index };
        if *self.state(base) == State::Resolving {
            let message = format!("`extends` forms a cycle through service `{name}`");
            files.findings.error(&place, message);
            return None;
        }
        let node = self.node(base);
        if !matches!(node.kind(), Kind::Map | Kind::Null) {
            let message = format!("service `{name}` must be a mapping, not {}", node.kind().name());
            files.findings.error(&node.place, message);
            return None;
        }
        Some((base, place))
    }

    fn report_unknown(
        &mut self,
        name: &str,
        catalogue: usize,
        extends: &Node,
        files: &mut Files<'_>,
    ) {
        let file = extends.map().and_then(|map| map.get("file")).filter(|file| !file.is_null());
        let within = file.and_then(Node::scalar).map(|file| format!(" in `{file}`"));
        let message =
            format!("`extends` refers to unknown service `{name}`{}", within.unwrap_or_default());
        let error = files.findings.error(&extends.place, message);
        self.suggestions += 1;
        if self.suggestions <= MAX_SUGGESTIONS {
            let known = self.catalogues[catalogue].by_name.keys();
            error.maybe_hint(suggest(name, known.map(String::as_str)));
        }
    }

    /// The catalogue of an extended file. As in Compose, only its `services` are read.
    fn open(&mut self, file: &Reference, files: &mut Files<'_>) -> Option<usize> {
        if let Some(known) = self.by_path.get(&file.path) {
            return *known;
        }
        let opened = files.load(file, FileKind::Compose).map(|source| {
            let directory = file.path.parent().map(Path::to_path_buf).unwrap_or_default();
            let mut layers = Vec::new();
            for mut document in files::documents(&source, files.findings) {
                interpolate::document(&mut document, self.variables, files.findings);
                merge::normalise(&mut document, files.findings);
                files.set_directory(&document, &directory);
                label_file::resolve_paths(&mut document, &directory, files);
                layers.extend(merge::take(&mut document, "services"));
            }
            let mut services = merge::merge(layers, &["services"]);
            let services = services.as_mut().and_then(Node::map_mut).map(std::mem::take);
            self.catalogues.push(Catalogue::new(directory, services.unwrap_or_default().entries));
            self.catalogues.len() - 1
        });
        self.by_path.insert(file.path.clone(), opened);
        opened
    }

    fn state(&mut self, id: ServiceId) -> &mut State {
        &mut self.catalogues[id.catalogue].states[id.index]
    }

    fn node(&mut self, id: ServiceId) -> &mut Node {
        &mut self.catalogues[id.catalogue].services[id.index].node
    }
}

/// The service and the file that `extends` names.
fn parse<'a>(extends: &'a Node, files: &mut Files<'_>) -> Option<(String, Option<&'a Node>)> {
    if extends.kind() == Kind::Text {
        return Some((fields::word("`extends`", extends, files.findings)?, None));
    }
    let map = keys::EXTENDS.check("`extends`", extends, files.findings)?;
    let Some(service) = map.get("service") else {
        files.findings.error(&extends.place, "`extends` requires `service`");
        return None;
    };
    let name = fields::word("`service`", service, files.findings)?;
    Some((name, map.get("file").filter(|file| !file.is_null())))
}
