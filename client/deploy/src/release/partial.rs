//! Completes the release of a run that deploys only a part of a project, so that it describes what
//! runs. A later `service scale` would otherwise deploy changes that the user has left out.

use std::collections::BTreeSet;
use std::path::Path;

use compose::{Deploy, Document};
use serde_json::{Value, json};

use super::format::Manifest;
use crate::files;
use crate::model::ServiceName;
use crate::project::values::members;
use crate::project::{clean, relative};
use crate::view::{self, Config, Mount, Settings};

/// Gives the `untouched` services of `new` the form that they have in `previous`. Those that it
/// lacks are disabled, so that no command creates or prunes their containers.
pub(crate) fn complete(
    new: &mut Manifest,
    previous: Option<&Manifest>,
    untouched: &BTreeSet<String>,
    project: &str,
) {
    untouched.iter().for_each(|key| new.document.disable(key));
    let Some(old) = previous.filter(|old| old.dialect == new.dialect) else { return };
    let Ok(stack) = old.stack(project) else { return };
    let mut merged = new.clone();
    for key in untouched {
        merged.document.copy_entry(&old.document, "services", key);
        if let (Some(service), Some(deploy)) =
            (old.services.get(key), stack.startup.deploy.get(key))
        {
            let mut settings = old.config["services"][key].clone();
            rebase(&mut settings, deploy, &old.directory, &merged.directory);
            merged.config["services"][key] = settings;
            merged.services.insert(key.clone(), service.clone());
        }
    }
    add_resources(&mut merged, old, untouched);
    // An old service can conflict with a new one, for example over a port that has moved.
    if merged.stack(project).is_ok() {
        *new = merged;
    }
}

/// The release without the services `names`.
pub(crate) fn without_services(
    old: &Manifest,
    names: &BTreeSet<ServiceName>,
    project: &str,
) -> Manifest {
    let mut new = old.clone();
    let mut disabled = old.document.clone();
    for key in old.document.keys("services").filter(|key| names.contains(&ServiceName::new(key))) {
        disabled.disable(key);
        new.document.remove_service(key);
        new.services.remove(key);
        if let Some(services) = new.config["services"].as_object_mut() {
            services.remove(key);
        }
    }
    new.seeds.clear();
    new.inherit_seeds(old);
    // A document is invalid if it is empty, or refers to a service that it lacks.
    if new.stack(project).is_err() {
        new.document = disabled;
    }
    new
}

/// Adds the networks, volumes, secrets and configs that the `kept` services use and `new` lacks.
fn add_resources(new: &mut Manifest, old: &Manifest, kept: &BTreeSet<String>) {
    let config: Config<'_> = view::read(&old.config);
    let users = Vec::from_iter(kept.iter().filter_map(|key| config.services.get(key.as_str())));
    for section in Document::RESOURCES {
        for (name, definition) in members(&old.config[section]) {
            if !users.iter().any(|service| uses(service, section, name)) {
                continue;
            }
            if new.config[section].get(name).is_none() {
                new.config[section][name] = definition.clone();
            }
            if new.document.keys(section).all(|key| key != name) {
                new.document.copy_entry(&old.document, section, name);
            }
        }
    }
}

/// Whether a service refers to the entry `name` of one of [`Document::RESOURCES`].
fn uses(service: &Settings<'_>, section: &str, name: &str) -> bool {
    match section {
        "networks" => service.networks.contains_key(name),
        "volumes" => service.volumes.iter().any(|mount| mount.source == name),
        "secrets" => service.secrets.iter().any(|secret| secret.source == name),
        "configs" => service.configs.iter().any(|config| config.source == name),
        _ => false,
    }
}

/// Moves the sources of a service's relative mounts to another checkout of the project.
fn rebase(settings: &mut Value, deploy: &Deploy, from: &Path, to: &Path) {
    for entry in settings.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
        let mount: Mount<'_> = view::read(entry);
        let target = clean(mount.target);
        if deploy.relative_targets.iter().any(|stated| clean(stated) == target) {
            let path = relative(Path::new(mount.source), from);
            entry["source"] = json!(files::join(&to.to_string_lossy(), &path));
        }
    }
}
