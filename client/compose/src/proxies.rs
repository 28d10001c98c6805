//! Finds the services that discover containers through a socket, and the services that they route
//! to.

mod constraints;

use std::collections::{BTreeMap, BTreeSet};

use types::proxy_labels;

pub use self::constraints::in_text as constraint_labels;
use super::diagnostic::Place;
use super::files::Files;
use super::interpolate::Variables;
use super::model::Stack;
use super::mounts::{self, items, word};
use super::node::{Map, Node};
use super::profiles::is_active;

/// How a stack's proxies find their backends. Services are given by Compose key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proxies {
    /// The services that mount Docker's socket.
    pub docker_sockets: BTreeMap<String, SocketMount>,
    /// The mounted host paths below a directory named `discovery`.
    pub discovery_mounts: BTreeSet<String>,
    /// The services that have proxy labels or nginx-proxy's `VIRTUAL_HOST`.
    pub backends: BTreeSet<String>,
    /// The services that ask a proxy for a route, including those that are left to the container
    /// engine. Each has its `network_mode`, if any.
    pub routed: BTreeMap<String, Option<String>>,
    /// The proxies whose constraints or default rules read labels.
    pub readers: BTreeMap<String, LabelReader>,
}

/// A proxy whose constraint or default rule reads labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelReader {
    /// Those labels.
    pub labels: BTreeSet<String>,
    /// The names of the networks whose discovery sockets it mounts.
    pub networks: BTreeSet<String>,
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
        if asks_for_route(service) {
            proxies.routed.insert(key.to_owned(), word(service, "network_mode").map(str::to_owned));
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

/// Finds the active services of the file `root` that read labels, also in their mounted files.
pub(super) fn readers(
    root: &Map,
    profiles: &[String],
    variables: &Variables,
    files: &mut Files<'_>,
) -> BTreeMap<String, LabelReader> {
    let mut readers = BTreeMap::new();
    for entry in root.get("services").and_then(Node::map).into_iter().flat_map(|map| &map.entries) {
        let Some(service) = entry.node.map().filter(|service| is_active(service, profiles)) else {
            continue;
        };
        let mut sources = items(service, "volumes").iter().filter_map(mounts::source);
        let sockets = sources.clone().filter_map(|path| path.rsplit_once("/discovery/"));
        let networks = sockets.filter_map(|(_, rest)| Some(rest.split('/').next()?.to_owned()));
        let networks = networks.collect();
        let is_client = sources
            .any(|path| path.contains("/discovery") || path.ends_with("/docker.sock"))
            || matches!(program(&entry.key, service), Some(Program::Traefik { .. }));
        let labels = is_client.then(|| constraints::labels(service, root, variables, files));
        if let Some(labels) = labels.filter(|labels| !labels.is_empty()) {
            readers.insert(entry.key.clone(), LabelReader { labels, networks });
        }
    }
    readers
}

/// Whether a service has `VIRTUAL_HOST`, or proxy labels that it does not disable.
fn asks_for_route(service: &Map) -> bool {
    let owners = [Some(service), service.get("deploy").and_then(Node::map)];
    let maps = owners.into_iter().filter_map(|owner| owner?.get("labels")?.map());
    let mut labels = maps.flat_map(|map| &map.entries);
    let is_false =
        |node: &Node| node.scalar().is_some_and(|text| text.eq_ignore_ascii_case("false"));
    let is_disabled = labels
        .clone()
        .any(|label| label.key.eq_ignore_ascii_case("traefik.enable") && is_false(&label.node));
    text(service, "environment").contains("virtual_host")
        || labels.any(|label| {
            proxy_labels::matches(&label.key, &BTreeSet::new())
                && !is_false(&label.node)
                && !(is_disabled && label.key.to_ascii_lowercase().starts_with("traefik."))
        })
}

/// Guesses a service's program from its settings, its image's name or its key.
fn program(key: &str, service: &Map) -> Option<Program> {
    for (config, text, prefix) in [
        (TraefikConfig::Flags, text(service, "command"), "--providers."),
        (TraefikConfig::Flags, text(service, "entrypoint"), "--providers."),
        (TraefikConfig::Environment, text(service, "environment"), "traefik_providers_"),
    ] {
        if text.contains(prefix) {
            let uses_swarm = text.contains(&format!("{prefix}swarm")) || text.contains("swarmmode");
            return Some(Program::Traefik { config, uses_swarm });
        }
    }
    let image =
        word(service, "image").and_then(|image| image.rsplit('/').next()?.split([':', '@']).next());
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
