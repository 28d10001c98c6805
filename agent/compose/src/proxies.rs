//! Finds the services that discover containers through a socket, and the services that they route
//! to.

use std::collections::{BTreeMap, BTreeSet};

use types::proxy_labels;

use super::diagnostic::Place;
use super::model::Stack;
use super::mounts::{self, items, word};
use super::node::{Map, Node};

/// How a stack's proxies find their backends. Services are given by Compose key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proxies {
    /// The services that mount Docker's socket.
    pub docker_sockets: BTreeMap<String, SocketMount>,
    /// The mounted host paths below a directory named `discovery`.
    pub discovery_mounts: BTreeSet<String>,
    /// The services that have proxy labels or nginx-proxy's `VIRTUAL_HOST`.
    pub backends: BTreeSet<String>,
}

/// A mount of Docker's socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketMount {
    /// The entry of `volumes`.
    pub place: Place,
    /// The service's program, if it is known to only read containers.
    pub program: Option<Program>,
}

/// A program that discovers containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// Traefik.
    Traefik {
        /// Where its providers are configured.
        config: TraefikConfig,
        /// Whether its flags or variables select Swarm.
        uses_swarm: bool,
    },
    /// caddy-docker-proxy.
    Caddy,
    /// nginx-proxy or docker-gen.
    NginxProxy,
    /// Prometheus.
    Prometheus,
}

/// The source of Traefik's static configuration. Traefik reads only one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraefikConfig {
    /// Flags in `command`.
    Flags,
    /// Variables in `environment`.
    Environment,
    /// A file.
    File,
}

/// Reads the `active` services, including those that are left to the container engine.
pub(super) fn read(active: &BTreeMap<&str, &Map>, stack: &Stack) -> Proxies {
    let mut proxies = Proxies::default();
    for (&key, &service) in active {
        for mount in items(service, "volumes") {
            let Some(source) = mounts::source(mount) else { continue };
            if source.contains("/discovery/") {
                proxies.discovery_mounts.insert(source.to_owned());
            } else if source.ends_with("/docker.sock") {
                let found =
                    || SocketMount { place: mount.place.clone(), program: program(key, service) };
                proxies.docker_sockets.entry(key.to_owned()).or_insert_with(found);
            }
        }
        let Some(request) = stack.services.get(key) else { continue };
        let is_route = |(key, value): (&String, &String)| {
            proxy_labels::matches(key, &BTreeSet::new()) && value != "false"
        };
        if request.labels.iter().any(is_route)
            || text(service, "environment").contains("virtual_host")
        {
            proxies.backends.insert(key.to_owned());
        }
    }
    proxies
}

/// Guesses a service's program from its settings, its image's name or its key.
fn program(key: &str, service: &Map) -> Option<Program> {
    for (config, text, prefix) in [
        (TraefikConfig::Flags, text(service, "command"), "--providers."),
        (TraefikConfig::Environment, text(service, "environment"), "traefik_providers_"),
    ] {
        if text.contains(prefix) {
            let uses_swarm = text.contains(&format!("{prefix}swarm")) || text.contains("swarmmode");
            return Some(Program::Traefik { config, uses_swarm });
        }
    }
    let image =
        word(service, "image").and_then(|it| it.rsplit('/').next()?.split([':', '@']).next());
    image.into_iter().chain([key]).find_map(|name| match name {
        "traefik" => Some(Program::Traefik { config: TraefikConfig::File, uses_swarm: false }),
        "caddy" | "caddy-docker-proxy" => Some(Program::Caddy),
        "nginx-proxy" | "docker-gen" => Some(Program::NginxProxy),
        "prometheus" => Some(Program::Prometheus),
        _ => None,
    })
}

/// The string, the list items or the mapping keys under `key`, joined and in lower case.
fn text(service: &Map, key: &str) -> String {
    let entries = service.get(key).and_then(Node::map).into_iter().flat_map(|map| &map.entries);
    let listed = items(service, key).iter().filter_map(Node::scalar);
    let parts = entries.map(|entry| entry.key.as_str()).chain(listed).chain(word(service, key));
    parts.collect::<Vec<_>>().join(" ").to_lowercase()
}
