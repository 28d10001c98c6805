//! Keeps the Traefik definitions that other sites may use, while no container that has them runs.
//!
//! Traefik reads only running containers, and disables every router whose middleware is missing. A
//! stand-in is a made-up container that only Traefik sees. Its services refuse all connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use api::compose::{PROJECT, SERVICE};
use gossip::{ClusterState, ContainerDetails, Network};
use keeper_types::discovery::{Container, swarm};

use super::entries::{Entry, applied_labels, compose_name, is_trusted_service};
use super::groups::{Group, Groups, Key};
use super::identity::derived_id;
use super::sites;
use super::traefik::{self, Definition, Definitions, Labels, Name};
use super::traefik::{MIDDLEWARES, PORT, ROUTERS, SERVICES};

/// The labels of a group, or of an applied service without containers.
struct Source {
    labels: Labels,
    default_name: String,
    definitions: Definitions,
}

/// The stand-ins of a network, with their IDs.
pub(super) fn of_network(
    state: &ClusterState,
    network: &Network,
    entries: &[Entry<'_>],
    groups: &Groups<'_>,
) -> Vec<(String, Container)> {
    let members = groups.members(entries);
    let (running, stopped): (Vec<_>, Vec<_>) =
        members.values().partition(|all| all.iter().any(|index| entries[*index].is_running));
    let read = |members: &Vec<usize>| {
        let details = &entries[members[0]].details;
        Source::new(details.labels.clone(), &details.name)
    };
    let mut idle: Vec<_> = stopped.into_iter().filter_map(read).collect();
    // An update that stops a container first leaves a moment without any.
    for service in
        state.services_on(network.id).filter(|service| is_trusted_service(state, service))
    {
        if !members.contains_key(&Group { key: Key::Applied(service.id), split_on: None }) {
            let labels = applied_labels(service, &network.settings);
            let mut details = ContainerDetails { labels, ..ContainerDetails::default() };
            let (project, key) = compose_name(service);
            details.labels.extend([(PROJECT.into(), project.into()), (SERVICE.into(), key.into())]);
            idle.extend(details.size().ok().and_then(|_| Source::new(details.labels, "")));
        }
    }
    if idle.is_empty() {
        return Vec::new();
    }

    let running: Vec<_> = running.into_iter().filter_map(read).collect();
    let kept = shared_definitions(&running, &idle);
    let needed = idle.iter().zip(&kept).filter(|(_, kept)| !kept.is_empty());
    needed.map(|(group, kept)| group.stand_in(kept)).collect()
}

/// Sets the stand-ins for Traefik's Swarm provider. As in Swarm, a service defines nothing if it has
/// no port, or is scaled to 0.
pub(super) fn add_to_services(services: &mut BTreeMap<String, swarm::Service>) {
    let read = |service: &swarm::Service| {
        let source = Source::new(service.labels.clone(), &service.name)?;
        let mut own = source.definitions.iter().filter(|(name, _)| name.kind == SERVICES);
        own.all(|(_, service)| service.option(PORT).is_some() || has_url(service)).then_some(source)
    };
    let (running, stopped): (Vec<_>, Vec<_>) =
        services.values_mut().partition(|service| service.has_servers());
    let expected = stopped.into_iter().filter(|service| service.replicas > 0);
    let (idle, owners): (Vec<_>, Vec<_>) =
        expected.filter_map(|service| Some((read(service)?, service))).unzip();
    if idle.is_empty() {
        return;
    }
    let running: Vec<_> = running.into_iter().filter_map(|service| read(service)).collect();
    let kept = shared_definitions(&running, &idle);
    for ((owner, source), kept) in owners.into_iter().zip(&idle).zip(&kept) {
        owner.stand_in = (!kept.is_empty()).then(|| source.labels_for(kept));
    }
}

/// The definitions to keep of each of the `idle` groups.
fn shared_definitions(running: &[Source], idle: &[Source]) -> Vec<Definitions> {
    let live = || running.iter().flat_map(|group| &group.definitions);
    let all = || live().chain(idle.iter().flat_map(|group| &group.definitions));
    let redirects = all()
        .filter(|(_, middleware)| middleware.options.keys().any(|key| key.starts_with("redirect")));
    let redirects: BTreeSet<_> = redirects.map(|(name, _)| name).collect();
    let served: BTreeSet<_> =
        live().flat_map(|(name, router)| sites::of_router(name, router)).collect();
    let mut used: BTreeSet<_> =
        live().flat_map(|(name, definition)| definition.references(name)).collect();
    let mut defined: BTreeMap<_, _> = live().collect();
    let mut kept = vec![Definitions::new(); idle.len()];

    for (group, kept) in idle.iter().zip(&mut kept) {
        for (name, definition) in &group.definitions {
            let other = defined.get(name);
            let shown = match name.kind.as_str() {
                SERVICES => None,
                ROUTERS => {
                    let sites = sites::of_router(name, definition);
                    let is_free =
                        other.is_none() && !sites.iter().any(|site| served.contains(site));
                    group.shared_router(name, &redirects).filter(|_| is_free)
                }
                // An equal copy is kept, because a constraint may hide the other from this proxy.
                _ if other.is_some_and(|other| other.options != definition.options) => None,
                _ => Some(definition.clone()),
            };
            if let Some(shown) = shown {
                used.extend(shown.references(name));
                defined.insert(name, definition);
                kept.insert(name.clone(), shown);
            }
        }
    }
    for (group, kept) in idle.iter().zip(&mut kept) {
        for (name, service) in group.definitions.iter().filter(|(name, _)| name.kind == SERVICES) {
            if used.contains(name) && defined.insert(name, service).is_none() {
                kept.insert(name.clone(), without_container(service));
            }
        }
    }
    kept
}

impl Source {
    /// `None` if Traefik would ignore the labels.
    fn new(labels: Labels, container: &str) -> Option<Self> {
        let default_name = traefik::default_name(&labels, container);
        let definitions = traefik::with_defaults(&labels, &default_name);
        (!traefik::is_disabled(&labels)).then_some(Self { labels, default_name, definitions })
    }

    /// A router that works without the group's containers: one for another service, a redirect, or
    /// a catch-all with middlewares. The others go, so that a fallback router gets their requests.
    fn shared_router(&self, name: &Name, redirects: &BTreeSet<&Name>) -> Option<Definition> {
        let mut router = self.definitions[name].clone();
        let is_other = |service: &str| {
            let own = name
                .resolve(SERVICES, service)
                .and_then(|resolved| self.definitions.get(&resolved));
            own.is_none_or(has_url)
        };
        let mut own_services = self
            .definitions
            .iter()
            .filter(|(name, _)| name.kind == SERVICES && name.protocol == "http");
        if router.option("service").is_some_and(is_other) {
            return Some(router);
        }
        if name.protocol != "http" {
            return None;
        }
        if let (None, Some((_, only)), None) =
            (router.option("service"), own_services.next(), own_services.next())
            && has_url(only)
        {
            router.options.insert("service".into(), only.prefix.rsplit('.').next()?.into());
            return Some(router);
        }
        let is_catch_all = sites::of_router(name, &router)
            .iter()
            .any(|site| site.contains(" hostregexp(") || site.ends_with(" pathprefix(/)"));
        let is_shared = is_catch_all && router.option(MIDDLEWARES).is_some()
            || router.references(name).any(|middleware| redirects.contains(&middleware));
        router.options.insert("service".into(), PLACEHOLDERS[0].into());
        is_shared.then_some(router)
    }

    fn labels_for(&self, kept: &Definitions) -> Labels {
        // The other labels stay for the proxy's constraints.
        let mut labels = self.labels.clone();
        labels.retain(|key, _| match traefik::parse(key) {
            Some((name, _, option)) => kept.get(&name).is_some_and(|definition| {
                let option = option.to_ascii_lowercase();
                option != "service" && definition.options.get(&option) == self.labels.get(key)
            }),
            None => true,
        });
        for (name, definition) in kept {
            for option in ["service", PORT] {
                let key = format!("{}.{option}", definition.prefix);
                labels.extend(definition.option(option).map(|value| (key, value.to_owned())));
            }
            // Without a service, Traefik would add a default one.
            if name.kind == ROUTERS {
                labels.insert(placeholder(&name.protocol, PLACEHOLDERS[0]), NO_PORT.into());
            }
        }
        // With fewer than two services, Traefik would add a default router.
        labels.extend(PLACEHOLDERS.map(|name| (placeholder("http", name), NO_PORT.into())));
        labels
    }

    fn stand_in(&self, kept: &Definitions) -> (String, Container) {
        let prefixes: String = kept.values().map(|definition| definition.prefix.as_str()).collect();
        let id = derived_id(format!("stand-in {} {prefixes}", self.default_name).as_bytes());
        let container = Container {
            name: format!("stand-in-{id:.12}"),
            labels: self.labels_for(kept),
            addresses: vec![Ipv4Addr::LOCALHOST.into()],
            is_stand_in: true,
            ..Container::default()
        };
        (id, container)
    }
}

/// Whether a service sends its requests to a stated URL, and not to its container.
fn has_url(service: &Definition) -> bool {
    service.option("loadbalancer.server.url").is_some()
}

fn without_container(service: &Definition) -> Definition {
    if has_url(service) {
        service.clone()
    } else {
        Definition { options: [(PORT.into(), NO_PORT.into())].into(), ..service.clone() }
    }
}

fn placeholder(protocol: &str, name: &str) -> String {
    format!("traefik.{protocol}.{SERVICES}.{name}.{PORT}")
}

/// The services that all stand-ins share.
const PLACEHOLDERS: [&str; 2] = ["overlayd-stand-in", "overlayd-stand-in-2"];
/// Nothing can listen on this port.
const NO_PORT: &str = "0";
