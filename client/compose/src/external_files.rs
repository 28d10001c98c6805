//! Finds the content of external secrets and configs, each of which is the file of its name in the
//! secrets directory, or else comes from the cluster's store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};

use super::containers::Startup;
use super::diagnostic::{Diagnostic, Findings};
use super::document::FROM_SECRETS_DIR;
use super::fields;
use super::files::Files;
use super::merge::child;
use super::node::{Entry, Node};
use super::profiles::is_active;

const HINT: &str = "save each as DIR/NAME and pass --secrets-dir DIR; or, except for `rollout`, store it \
    with `overlayd secret create` or `overlayd config create`; or replace `external` with `file:`";

/// An external secret or config that has no file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingExternal {
    /// `secret` or `config`.
    kind: &'static str,
    key: String,
    name: String,
    /// The message of its error.
    message: String,
}

impl Startup {
    /// Withdraws the error of each missing external for whose kind and name `find` returns a file.
    pub fn supply_externals(&mut self, mut find: impl FnMut(&str, &str) -> Option<PathBuf>) {
        self.missing_externals.retain(|MissingExternal { kind, key, name, message }| {
            let Some(file) = find(kind, name) else { return true };
            self.document.set_file(&format!("{kind}s"), key, file.display().to_string());
            self.deploy_errors.retain(|error| error.message != *message);
            false
        });
        // Their errors are the last ones.
        if let Some(last) =
            self.deploy_errors.last_mut().filter(|_| !self.missing_externals.is_empty())
        {
            last.hint(HINT);
        }
    }
}

/// Gives the external definitions that containers use a `file` in `directory`. Returns an error for
/// each that has none. Only a deployment needs the files, so these errors leave the stack valid.
pub(super) fn resolve(
    root: &mut Node,
    profiles: &[String],
    directory: Option<&Path>,
    files: &Files<'_>,
) -> (Vec<Diagnostic>, Vec<MissingExternal>) {
    let mut missing = Vec::new();
    let mut findings = Findings::default();
    let mut kinds = BTreeMap::new();
    for (section, what) in [("secrets", "secret"), ("configs", "config")] {
        let used = used_keys(root, section, profiles);
        let definitions = child(root, section).into_iter().flat_map(Node::entries_mut);
        for entry in definitions.filter(|entry| used.contains(&entry.key)) {
            let Some(name) = external_name(entry) else { continue };
            // Swarm keeps the two apart. Here, the config's containers would get the secret.
            let is_first = *kinds.entry(name.to_owned()).or_insert(what) == what;
            let found = find(name, directory, files).and_then(|path| {
                if is_first {
                    Ok(path)
                } else {
                    Err(Error::new(
                        ErrorKind::NotFound,
                        "has the name of a secret: give it another `name`",
                    ))
                }
            });
            match found {
                Ok(path) => {
                    entry.node = Node::mapping(entry.place.clone());
                    entry.node.set_text("file", path.display());
                    entry.node.set_plain(FROM_SECRETS_DIR, true);
                }
                Err(reason) => {
                    let message = format!("external {what} `{name}` {reason}");
                    findings.error(&entry.place, message.clone());
                    // The store must not stand in for a file that exists and cannot be read.
                    if reason.kind() == ErrorKind::NotFound {
                        missing.push(MissingExternal {
                            kind: what,
                            key: entry.key.clone(),
                            name: name.to_owned(),
                            message,
                        });
                    }
                }
            }
        }
    }
    let mut errors = findings.into_sorted(&[]);
    if let Some(last) = errors.last_mut() {
        last.hint(HINT);
    }
    (errors, missing)
}

fn used_keys(root: &Node, section: &str, profiles: &[String]) -> BTreeSet<String> {
    let services = root.get("services").into_iter().flat_map(Node::entries);
    let deployed = services.filter_map(|entry| entry.node.map()).filter(|service| {
        is_active(service, profiles) && service.get("image").or(service.get("build")).is_some()
    });
    let grants = deployed.filter_map(|service| service.get(section)).flat_map(Node::items);
    grants.filter_map(|grant| grant.scalar().or(grant.word("source"))).map(str::to_owned).collect()
}

fn external_name(definition: &Entry) -> Option<&str> {
    let external = fields::given(definition.node.map()?, "external")?;
    let is_external = fields::boolean("", external, &mut Findings::default()) != Some(false);
    let name = definition.node.word("name").or(external.word("name"));
    is_external.then_some(name.unwrap_or(&definition.key))
}

/// The file of a name. The error completes a sentence about that name.
fn find(name: &str, directory: Option<&Path>, files: &Files<'_>) -> Result<PathBuf, Error> {
    // Swarm allows no other names, and none of these leaves the directory.
    let is_valid = !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if !is_valid {
        return Err(Error::other(
            "has an invalid name: use letters, digits, `-`, `_` and `.`, but no leading `.`",
        ));
    }
    let path = directory.ok_or_else(|| Error::new(ErrorKind::NotFound, "is missing"))?.join(name);
    match files.probe(&path) {
        Ok(()) => Ok(path),
        Err(error) => Err(Error::new(
            error.kind(),
            format!("is missing: cannot read {}: {error}", path.display()),
        )),
    }
}
