//! The Compose files of the simulation. JSON is YAML, so the real parser reads them.

use std::collections::BTreeMap;
use std::rc::Rc;

use api::types::ApplyRequest;
use serde_json::{Value, json};

use super::state::restrictions;
use crate::{Input, Sources, use_engine_checks};

/// A Compose file in the long syntax.
pub(super) struct File {
    pub(super) input: Input,
    /// The file as `docker compose config` prints it.
    pub(super) config: Value,
}

impl File {
    pub(super) fn new(mut config: Value) -> Rc<Self> {
        let (name, text) = ("compose.yaml".into(), format!("{config:#}"));
        let (files, project) = (vec![compose::Source { name, text }], Some("shop".into()));
        let read = compose::read(&compose::Request { files, project, ..Default::default() });
        let stack = read.unwrap_or_else(|problems| panic!("{problems}")).stack;
        let mut request = ApplyRequest {
            project: stack.project.clone(),
            networks: stack.networks.values().map(|network| network.request.clone()).collect(),
            services: stack.services.values().cloned().collect(),
            prune: true,
            ..ApplyRequest::default()
        };
        use_engine_checks(&mut request);

        for (key, volume) in config["volumes"].as_object_mut().into_iter().flatten() {
            volume["name"] = json!(format!("shop_{key}"));
        }
        for (key, service) in config["services"].as_object_mut().expect("services") {
            if service["networks"].is_null() && service["network_mode"].is_null() {
                service["networks"] = json!({"default": null});
            }
            // The variables tell the invariants what each container's own version asks for.
            if let Some(definition) = stack.services.get(key) {
                let keys = Vec::from_iter(restrictions(definition));
                service["environment"]["RESTRICTIONS"] = json!(keys.join(" "));
                let port = definition.ports.first().map(|port| port.target.to_string());
                service["environment"]["PORT"] = json!(port.unwrap_or_else(|| "80".into()));
            }
        }
        let sources = Sources {
            directory: "/nonexistent/shop".into(),
            compose_flags: Vec::new(),
            stdin: None,
            variables: BTreeMap::new(),
        };
        Rc::new(Self { input: Input { stack, request, sources }, config })
    }

    /// The services with their settings.
    pub(super) fn services(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.config["services"].as_object().into_iter().flatten()
    }

    /// The version of a service, or "" if the file lacks the service.
    pub(super) fn page(&self, key: &str) -> &str {
        self.config["services"][key]["environment"]["PAGE"].as_str().unwrap_or_default()
    }
}
