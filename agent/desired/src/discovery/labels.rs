//! Gives all replicas of a service one version of their proxy labels, because Traefik drops a
//! router that two containers define differently.
//!
//! A service that has labels for a program, such as `traefik.*`, defines all of that program's
//! labels. A mix of two versions could be invalid, as after the renaming of a router. The labels of
//! other programs come from the newest running replica on a trusted host.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use api::compose::{PROJECT, SERVICE};
use gossip::service::Service;
use gossip::{EndpointId, NetworkSettings, ServiceId};

use super::Finding;
use super::entries::{Entry, is_own};

type Labels = BTreeMap<String, String>;

/// The containers that share one version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group<'a> {
    /// The backends of an applied service.
    Applied(ServiceId),
    /// The containers on trusted hosts that name the same service, as those of plain Compose do.
    Named(&'a str),
    /// One container.
    Single(EndpointId),
}

/// What the containers of a group show.
#[derive(Default)]
struct Version {
    labels: Labels,
    /// The variables for the containers on untrusted hosts. The others keep their own.
    env: Labels,
    /// When the version was applied or its container was created, in Unix milliseconds.
    since_unix_ms: u64,
}

/// The version of each group on a network.
pub(super) struct Versions<'a> {
    settings: &'a NetworkSettings,
    by_group: BTreeMap<Group<'a>, Version>,
}

impl<'a> Versions<'a> {
    /// Chooses the versions for the containers of a network.
    pub(super) fn choose(entries: &[Entry<'a>], settings: &'a NetworkSettings) -> Self {
        let mut ranked: Vec<_> = entries.iter().collect();
        ranked.sort_by_key(|it| {
            (is_source(it), has_known_labels(it), it.is_running, it.details.created_unix_ms)
        });
        let mut by_group = BTreeMap::new();
        for entry in ranked.into_iter().rev() {
            let group = Group::of(entry, settings);
            by_group.entry(group).or_insert_with(|| Version::of(group, entry, settings));
        }
        Self { settings, by_group }
    }

    /// Replaces the labels of one of those containers, and reports the ignored ones.
    pub(super) fn apply(&self, entry: &mut Entry<'a>) -> Option<Finding> {
        let version = &self.by_group[&Group::of(entry, self.settings)];
        let details = &mut entry.details;
        // An old value is normal during an update, whereas a missing label may leave a site open.
        let is_newer = details.created_unix_ms > version.since_unix_ms;
        let replace = |own: &mut Labels, shown: &Labels| {
            let mut own = mem::replace(own, shown.clone());
            own.retain(|key, value| shown.get(key).is_none_or(|it| is_newer && *it != *value));
            own.into_keys()
        };
        let mut ignored: Vec<_> = replace(&mut details.labels, &version.labels).collect();
        if !entry.is_trusted {
            ignored.extend(replace(&mut details.env, &version.env));
            // Traefik would serve it under the default rule, without the ignored restrictions.
            let is_traefik = |key: &String| program(key) == "traefik";
            if ignored.iter().any(is_traefik) && !details.labels.keys().any(is_traefik) {
                hide_from_traefik(&mut details.labels);
            }
        }
        match entry.is_trusted {
            _ if ignored.is_empty() || entry.endpoint.body.is_one_off() => None,
            true => Some(Finding::Overridden(ignored)),
            false => Some(Finding::Untrusted(ignored)),
        }
    }
}

impl<'a> Group<'a> {
    fn of(entry: &Entry<'a>, settings: &NetworkSettings) -> Self {
        let endpoint = entry.endpoint;
        let named = endpoint.body.service.as_deref().filter(|_| entry.is_trusted);
        // A service without proxy labels may select the containers of different applications.
        let applied = entry.service.filter(|service| {
            named.is_none()
                || is_own(service, endpoint)
                || service.body.spec.labels.keys().any(|key| settings.is_discovery_label(key))
        });
        match (applied, named) {
            (Some(service), _) => Self::Applied(service.id),
            (None, Some(name)) => Self::Named(name),
            (None, None) => Self::Single(endpoint.body.id),
        }
    }
}

impl Version {
    /// The version of `group`, whose preferred container is `best`.
    fn of(group: Group<'_>, best: &Entry<'_>, settings: &NetworkSettings) -> Self {
        let mut version = Self::default();
        if is_source(best) {
            let own = &best.details;
            let since_unix_ms = own.created_unix_ms;
            version = Self { labels: own.labels.clone(), env: own.env.clone(), since_unix_ms };
        }
        let body = &best.endpoint.body;
        let compose = body.label(PROJECT).zip(body.label(SERVICE));
        let compose = compose.map(|(project, service)| (project.as_str(), service.as_str()));
        // Traefik names a container's default service and rule after its Compose labels, or else
        // after the container. Replicas must agree on that name, and a worker must not choose it.
        let compose = match (group, best.service) {
            (Group::Applied(_), Some(service)) => {
                version.prefer(service, settings);
                Some(compose_name(service))
            }
            (Group::Named(name), _) => compose.or(Some((NO_PROJECT, name))),
            _ if best.is_trusted => compose,
            _ => {
                hide_from_traefik(&mut version.labels);
                None
            }
        };
        if let Some((project, service)) = compose {
            version.labels.insert(PROJECT.into(), project.into());
            version.labels.insert(SERVICE.into(), service.into());
        }
        version
    }

    /// Replaces the labels of each program for which `service` has any.
    fn prefer(&mut self, service: &Service, settings: &NetworkSettings) {
        let mut applied = service.body.spec.labels.clone();
        applied.retain(|key, _| settings.is_discovery_label(key));
        if applied.is_empty() {
            return;
        }
        let programs: BTreeSet<_> = applied.keys().map(|key| program(key)).collect();
        self.labels.retain(|key, _| !programs.contains(&program(key)));
        self.labels.append(&mut applied);
        self.since_unix_ms = service.records.iter().max().map_or(0, |(at, _)| at.unix_ms());
    }
}

fn hide_from_traefik(labels: &mut Labels) {
    labels.insert("traefik.enable".into(), "false".into());
}

/// Whether a container's labels are known. Podman passes none to overlayd.
fn has_known_labels(entry: &Entry<'_>) -> bool {
    entry.endpoint.body.container.is_some() || !entry.details.labels.is_empty()
}

/// Whether a container's own labels may be shown.
fn is_source(entry: &Entry<'_>) -> bool {
    entry.is_trusted && entry.details.exceeded.is_none()
}

/// The project and the key of a service in its Compose file.
fn compose_name(service: &Service) -> (&str, &str) {
    let spec = &service.body.spec;
    let project = spec.project.as_deref().unwrap_or(NO_PROJECT);
    let mut keys = spec.select.iter().filter_map(|selector| selector.labels.get(SERVICE));
    (project, keys.find(|key| key.eq_ignore_ascii_case(&spec.name)).unwrap_or(&spec.name))
}

/// The start of a label that names its program, such as `traefik`, `caddy` or `com.github`.
fn program(key: &str) -> String {
    let end = key.match_indices(['.', '_']).map(|(at, _)| at).find(|at| *at > "com".len());
    key[..end.unwrap_or(key.len())].to_ascii_lowercase()
}

/// The Compose project that is shown for a service without one.
const NO_PROJECT: &str = "overlayd";
