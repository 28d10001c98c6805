//! Finds the providers in Traefik's static configuration.

use std::collections::BTreeMap;

use serde_json::Value;

use super::command_line::flags;
use super::usage::Usage;
use crate::model::Service;

/// Values by their keys in the form of flags, such as `providers.swarm.endpoint`.
#[derive(Default)]
struct Options(BTreeMap<String, String>);

/// Traefik reads only one source: a file, or else its flags, or else its variables.
pub(super) fn usage(service: &Service, file: Option<&str>) -> Usage {
    if let Some(text) = file {
        return Options::from_file(text).map_or(Usage::Unknown, |options| options.usage());
    }
    let sources = [Options(flags(service).into_iter().collect()), Options::from_variables(service)];
    let found = sources.iter().find(|options| SOCKET_USERS.iter().any(|key| options.is_on(key)));
    found.map_or(Usage::Unknown, Options::usage)
}

const V1_SWARM: &str = "docker.swarmmode";
/// Without one of these, a mounted socket suggests a file that could not be read.
const SOCKET_USERS: [&str; 3] = ["providers.swarm", "providers.docker", V1_SWARM];

impl Options {
    fn from_file(text: &str) -> Option<Self> {
        let parsed = toml::from_str(text).ok().or_else(|| serde_saphyr::from_str(text).ok());
        let mut options = Self::default();
        options.add_members("", &parsed.filter(Value::is_object)?);
        Some(options)
    }

    fn add_members(&mut self, prefix: &str, table: &Value) {
        for (key, value) in table.as_object().into_iter().flatten() {
            let key = format!("{prefix}{}", key.to_ascii_lowercase());
            self.add_members(&format!("{key}."), value);
            let text = match value {
                Value::String(text) => text.clone(),
                Value::Bool(is_on) => is_on.to_string(),
                _ => String::new(),
            };
            self.0.insert(key, text);
        }
    }

    fn from_variables(service: &Service) -> Self {
        let variables = service.settings().environment.into_iter().filter_map(|(name, value)| {
            let key = name.to_ascii_lowercase().strip_prefix("traefik_")?.replace('_', ".");
            Some((key, value?.0))
        });
        Self(variables.collect())
    }

    /// Whether a switch or a section is on. Any option in a section turns it on.
    fn is_on(&self, key: &str) -> bool {
        match self.0.get(key) {
            Some(value) => !["false", "f", "0"].iter().any(|no| value.eq_ignore_ascii_case(no)),
            None => self.0.keys().any(|other| other.starts_with(&format!("{key}."))),
        }
    }

    fn usage(&self) -> Usage {
        // The switch and the section of the provider in Traefik 3, 2 and 1.
        let versions = [
            ("providers.swarm", "providers.swarm"),
            ("providers.docker.swarmmode", "providers.docker"),
            (V1_SWARM, "docker"),
        ];
        let Some((_, section)) = versions.into_iter().find(|(switch, _)| self.is_on(switch)) else {
            return Usage::Containers;
        };
        let endpoint = self.0.get(&format!("{section}.endpoint"));
        if endpoint.is_some_and(|url| url.contains("://") && !url.starts_with("unix://")) {
            Usage::SwarmOverTcp
        } else if section == "providers.swarm" && self.is_on("providers.docker") {
            Usage::SwarmAndContainers
        } else {
            Usage::Swarm
        }
    }
}
