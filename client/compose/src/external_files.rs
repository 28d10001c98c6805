//! Finds the content of external secrets and configs, which Swarm keeps in its own store. Here,
//! each is the file of its name in the secrets directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::diagnostic::{Diagnostic, Findings};
use super::fields;
use super::files::Files;
use super::merge::child;
use super::node::{Entry, Node};
use super::profiles::is_active;

/// Gives the external definitions that containers use a `file` in `directory`. Returns an error for
/// each that has none. Only a deployment needs the files, so these errors leave the stack valid.
pub(super) fn resolve(
    root: &mut Node,
    profiles: &[String],
    directory: Option<&Path>,
    files: &Files<'_>,
) -> Vec<Diagnostic> {
    let mut findings = Findings::default();
    let mut kinds = BTreeMap::new();
    for (section, what) in [("secrets", "secret"), ("configs", "config")] {
        let used = used_keys(root, section, profiles);
        let definitions = child(root, section).into_iter().flat_map(Node::entries_mut);
        for entry in definitions.filter(|entry| used.contains(&entry.key)) {
            let Some(name) = external_name(entry) else { continue };
            // Swarm keeps the two apart. Here, the config's containers would get the secret.
            let found = match *kinds.entry(name.to_owned()).or_insert(what) == what {
                true => find(name, directory, files),
                false => Err("has the name of a secret: give it another `name`".into()),
            };
            match found {
                Ok(path) => {
                    entry.node = Node::mapping(entry.place.clone());
                    entry.node.set_text("file", path.display());
                }
                Err(reason) => {
                    _ = findings.error(&entry.place, format!("external {what} `{name}` {reason}"))
                }
            }
        }
    }
    let mut errors = findings.into_sorted(&[]);
    if let Some(last) = errors.last_mut() {
        last.hint("save each as the file DIR/NAME, and pass --secrets-dir DIR or set OVERLAYD_SECRETS_DIR; or replace `external` with `file:`");
    }
    errors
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
fn find(name: &str, directory: Option<&Path>, files: &Files<'_>) -> Result<PathBuf, String> {
    // Swarm allows no other names, and none of these leaves the directory.
    let is_valid = !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if !is_valid {
        return Err(
            "has an invalid name: use letters, digits, `-`, `_` and `.`, but no leading `.`".into(),
        );
    }
    let path = directory.ok_or("is missing: there is no secrets directory")?.join(name);
    match files.probe(&path) {
        Ok(()) => Ok(path),
        Err(error) => Err(format!("is missing: cannot read {}: {error}", path.display())),
    }
}
