//! Builds a service's environment from its literal env files, `environment` and the caller's
//! variables. No diagnostic quotes an env file, because any part of it may be a secret.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use crate::diagnostic::Place;
use crate::files::{FileKind, Files, Reference, clean_path};
use crate::interpolate::{Interpolation, Variables};
use crate::merge::take;
use crate::node::{Entry, Map, Node, Value};
use crate::{Source, fields};

/// Moves the variables of `env_file` into `environment`. One that is empty or has no value takes
/// its value from `variables`.
pub(super) fn resolve(
    service: &mut Node,
    variables: &Variables,
    interpolation: Interpolation,
    files: &mut Files<'_>,
) {
    let mut environment = Environment { variables, interpolation, files, entries: BTreeMap::new() };
    if let Some(listed) = take(service, "env_file") {
        for item in fields::one_or_list("`env_file`", &listed, environment.files.findings) {
            let path = clean_path(Path::new(item.scalar().unwrap_or_default()));
            let file = Reference { path, place: item.place.clone() };
            if let Some(source) = environment.files.load(&file, FileKind::LiteralEnv) {
                environment.read(&source);
            }
        }
    }
    for entry in service.get("environment").into_iter().flat_map(Node::entries) {
        environment.insert(entry.clone());
    }
    if !environment.entries.is_empty() {
        let entries = environment.entries.into_values().collect();
        service.section("environment").value = Value::Map(Map { entries });
    }
}

struct Environment<'a, 'f> {
    variables: &'a Variables,
    interpolation: Interpolation,
    files: &'a mut Files<'f>,
    entries: BTreeMap<String, Entry>,
}

impl Environment<'_, '_> {
    /// Reads an env file. A value is all that follows the first `=`, with its quotes, `$`, `#` and
    /// trailing spaces.
    fn read(&mut self, source: &Source) {
        let file: Arc<str> = source.name.as_str().into();
        for (text, line) in source.text.split('\n').zip(1..) {
            let place = Place { file: file.clone(), line, column: 1 };
            let text = text.strip_suffix('\r').unwrap_or(text).trim_start();
            if text.contains('\r') {
                self.files
                    .findings
                    .notice(&place, "a carriage return alone does not end a line, as in Swarm")
                    .hint("save the file with LF or CRLF line endings");
            }
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            let (name, value) = text.split_once('=').unwrap_or((text, ""));
            if name.contains([' ', '\t']) {
                self.files
                    .findings
                    .error(&place, "the variable's name contains white space")
                    .hint("write `NAME=value` on one line, without `export` or a space before `=`");
            } else if text.contains('=') || self.variables.contains_key(name) {
                let node = self.literal(value, &place);
                self.insert(Entry { key: name.to_owned(), place, node });
            }
        }
    }

    fn insert(&mut self, mut entry: Entry) {
        if entry.key.is_empty() {
            self.files
                .findings
                .error(&entry.place, "the variable has no name")
                .hint("write `NAME=value`");
        }
        if (entry.node.is_null() || entry.node.scalar() == Some(""))
            && let Some(value) = self.variables.get(&entry.key)
        {
            entry.node = self.literal(value, &entry.place);
        }
        if self.files.reserve(&entry.node, &entry.place) {
            self.entries.insert(entry.key.clone(), entry);
        }
    }

    /// A value that a later interpolation leaves as it is.
    fn literal(&self, value: &str, place: &Place) -> Node {
        let text = match self.interpolation {
            Interpolation::Apply => value.to_owned(),
            Interpolation::Skip => value.replace('$', "$$"),
        };
        Node::text(place.clone(), text)
    }
}
