//! The Compose files of the simulation. JSON is YAML, so the real parser reads them.

use std::path::Path;
use std::rc::Rc;

use api::types::Dialect;
use serde_json::{Value, json};

use super::docker::SHOP;
use super::state::stored;
use crate::{Input, Sources};

/// A Compose file in the long syntax. One with a `version` is a Swarm file.
pub(super) struct File {
    pub(super) input: Input,
    /// The file as `docker compose config` prints it.
    pub(super) config: Value,
}

impl File {
    pub(super) fn new(config: Value) -> Rc<Self> {
        Self::for_project(SHOP, config)
    }

    pub(super) fn for_project(project: &str, config: Value) -> Rc<Self> {
        Self::load(project, format!("/nonexistent/{project}").as_ref(), config)
    }

    pub(super) fn in_directory(directory: &Path, config: Value) -> Rc<Self> {
        Self::load(SHOP, directory, config)
    }

    fn load(project: &str, directory: &Path, mut config: Value) -> Rc<Self> {
        let stack =
            read(project, directory, &config).unwrap_or_else(|problems| panic!("{problems}"));
        for (key, volume) in config["volumes"].as_object_mut().into_iter().flatten() {
            if volume["name"].is_null() {
                volume["name"] = json!(format!("{project}_{key}"));
            }
        }
        for (key, service) in config["services"].as_object_mut().expect("services") {
            if stack.startup.dialect == Dialect::Swarm {
                service.as_object_mut().expect("a service").remove("depends_on");
            }
            resolve_bind_sources(service, directory);
            if service["networks"].is_null() && service["network_mode"].is_null() {
                service["networks"] = json!({"default": null});
            }
            // The variable tells the invariants on which port a container listens.
            if let Some(definition) = stack.services.get(key) {
                let port = definition.ports.first().map(|port| port.target.to_string());
                service["environment"]["PORT"] = json!(port.unwrap_or_else(|| "80".into()));
            }
        }
        let sources = Sources { directory: directory.into(), ..Sources::default() };
        let mut input = Input::new(stack, sources);
        input.request.prune = true;
        input.request.services = stored(&input.request.services);
        Rc::new(Self { input, config })
    }

    /// A copy of the input, which can take values from the store.
    pub(super) fn new_input(&self) -> Input {
        let Input { stack, request, sources, .. } = &self.input;
        let sources = Sources { directory: sources.directory.clone(), ..Sources::default() };
        Input { stack: stack.clone(), request: request.clone(), sources, replay: None }
    }

    /// The services with their settings.
    pub(super) fn services(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.config["services"].as_object().into_iter().flatten()
    }

    pub(super) fn is_swarm(&self) -> bool {
        self.input.stack.startup.dialect == Dialect::Swarm
    }

    pub(super) fn replicas(&self, key: &str) -> u32 {
        self.input.stack.startup.deploy[key].replicas
    }

    pub(super) fn image(&self, key: &str) -> &str {
        self.config["services"][key]["image"].as_str().unwrap_or_default()
    }

    /// Whether a service asks for standbys, or gets them by default.
    pub(super) fn fails_over(&self, key: &str) -> bool {
        let service = &self.config["services"][key];
        let by_default = self.is_swarm() && service.is_object() && service["volumes"].is_null();
        service["x-overlayd"]["failover"].as_bool().unwrap_or(by_default)
    }

    /// The version of a service, or "" if the file lacks the service.
    pub(super) fn page(&self, key: &str) -> &str {
        self.config["services"][key]["environment"]["PAGE"].as_str().unwrap_or_default()
    }
}

/// Parses a file as the CLI does, or returns its problems.
pub(super) fn read(
    project: &str,
    directory: &Path,
    config: &Value,
) -> Result<compose::Stack, String> {
    let source = compose::Source { name: "compose.yaml".into(), text: format!("{config:#}") };
    let dialect = if config["version"].is_null() { Dialect::Compose } else { Dialect::Swarm };
    let request = compose::Request {
        files: vec![source],
        project: Some(project.into()),
        dialect,
        base: directory.into(),
        ..Default::default()
    };
    compose::read(&request).map(|read| read.stack).map_err(|problems| problems.to_string())
}

/// Makes the sources that start with `./` absolute, as Compose does.
fn resolve_bind_sources(service: &mut Value, directory: &Path) {
    let mounts = service.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten();
    for source in mounts.filter_map(|mount| mount.get_mut("source")) {
        if let Some(relative) = source.as_str().and_then(|path| path.strip_prefix("./")) {
            *source = json!(directory.join(relative));
        }
    }
}
