//! Gives all replicas of a service one version of their proxy labels, because Traefik drops a
//! router that two containers define differently.
//!
//! A service that has labels for a program, such as `traefik.*`, defines all of that program's
//! labels. A mix of two versions could be invalid, as after the renaming of a router. The labels of
//! other programs come from the newest running replica on a trusted host.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use api::compose::{PROJECT, SERVICE};
use gossip::NetworkSettings;
use gossip::service::Service;

use super::Finding;
use super::entries::{Entry, NO_PROJECT, has_known_labels};
use super::entries::{applied_labels, applied_unix_ms, compose_name};
use super::groups::{Group, Groups, Key};
use super::traefik::{self, Labels};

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
    groups: &'a Groups<'a>,
    by_group: BTreeMap<Group<'a>, Version>,
}

impl<'a> Versions<'a> {
    /// Chooses the versions for the containers of a network.
    pub(super) fn choose(
        entries: &[Entry<'_>],
        groups: &'a Groups<'a>,
        settings: &NetworkSettings,
    ) -> Self {
        let mut ranked: Vec<_> = entries.iter().collect();
        ranked.sort_by_key(|entry| {
            (
                is_source(entry),
                has_known_labels(entry),
                entry.is_running,
                entry.details.created_unix_ms,
            )
        });
        let mut by_group = BTreeMap::new();
        for entry in ranked.into_iter().rev() {
            let group = groups.get(entry);
            by_group.entry(group).or_insert_with(|| Version::for_group(group, entry, settings));
        }
        Self { groups, by_group }
    }

    /// Replaces the labels of one of those containers, and reports the ignored ones.
    pub(super) fn apply(&self, entry: &mut Entry<'_>) -> Option<Finding> {
        let version = &self.by_group[&self.groups.get(entry)];
        let details = &mut entry.details;
        // An old value is normal during an update, whereas a missing label may leave a site open.
        let is_newer = details.created_unix_ms > version.since_unix_ms;
        let replace = |own: &mut Labels, shown: &Labels| {
            let mut own = mem::replace(own, shown.clone());
            own.retain(|key, value| {
                shown.get(key).is_none_or(|current| is_newer && *current != *value)
            });
            own.into_keys()
        };
        let mut ignored: Vec<_> = replace(&mut details.labels, &version.labels).collect();
        if !entry.is_trusted {
            ignored.extend(replace(&mut details.env, &version.env));
            // Traefik would serve it under the default rule, without the ignored restrictions.
            let is_traefik = |key: &String| program(key) == "traefik";
            if ignored.iter().any(is_traefik) && !details.labels.keys().any(is_traefik) {
                traefik::disable(&mut details.labels);
            }
        }
        if ignored.is_empty() || entry.endpoint.body.is_one_off() {
            None
        } else if entry.is_trusted {
            Some(Finding::Overridden(ignored))
        } else {
            Some(Finding::Untrusted(ignored))
        }
    }
}

impl Version {
    /// The version of `group`, whose preferred container is `best`.
    fn for_group(group: Group<'_>, best: &Entry<'_>, settings: &NetworkSettings) -> Self {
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
        let compose = match (group.key, best.service) {
            (Key::Applied(_), Some(service)) => {
                version.prefer(service, settings);
                Some(compose_name(service))
            }
            (Key::Named(name), _) => compose.or(Some((NO_PROJECT, name))),
            _ if best.is_trusted => compose,
            _ => {
                traefik::disable(&mut version.labels);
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
        let mut applied = applied_labels(service, settings);
        if applied.is_empty() {
            return;
        }
        let programs: BTreeSet<_> = applied.keys().map(|key| program(key)).collect();
        self.labels.retain(|key, _| !programs.contains(&program(key)));
        self.labels.append(&mut applied);
        self.since_unix_ms = applied_unix_ms(service);
    }
}

/// Whether a container's own labels may be shown.
fn is_source(entry: &Entry<'_>) -> bool {
    entry.is_trusted && entry.details.exceeded.is_none()
}

/// The start of a label that names its program, such as `traefik`, `caddy` or `com.github`.
fn program(key: &str) -> String {
    let end = key.match_indices(['.', '_']).map(|(at, _)| at).find(|at| *at > "com".len());
    key[..end.unwrap_or(key.len())].to_ascii_lowercase()
}
