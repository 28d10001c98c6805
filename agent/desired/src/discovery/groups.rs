//! Decides which containers are replicas of each other.
//!
//! Compose names a project after its directory, so unrelated projects on different hosts often have
//! one name. The containers of one host are always one project, and so are those that `up` started.
//! Across hosts, the name must be confirmed by the containers' [`Profile`]s.

use std::collections::BTreeMap;

use api::compose::{PROJECT, STARTED_BY_UP};
use gossip::service::Service;
use gossip::{EndpointId, NetworkSettings, NodeId, ServiceId};

use super::entries::{Entry, applied_labels, applied_unix_ms, has_known_labels, is_own};
use super::sites::Profile;

/// The containers that share one version of their labels.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Group<'a> {
    pub(super) key: Key<'a>,
    /// The host of its oldest container, if an unrelated group has the same name.
    pub(super) split_on: Option<NodeId>,
}

/// What the containers of a group have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key<'a> {
    /// They are backends of an applied service.
    Applied(ServiceId),
    /// They are on trusted hosts and name the same service, as those of plain Compose do.
    Named(&'a str),
    /// It is one container.
    Single(EndpointId),
}

/// The group of each container on a network.
pub(super) struct Groups<'a>(BTreeMap<EndpointId, Group<'a>>);

impl<'a> Groups<'a> {
    pub(super) fn assign(entries: &[Entry<'a>], settings: &NetworkSettings) -> Self {
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        for entry in entries {
            by_key.entry(Key::for_entry(entry, settings)).or_default().push(entry);
        }
        let mut groups = BTreeMap::new();
        for (key, members) in by_key {
            let main = Group { key, split_on: None };
            let moved = split(main, &members, settings);
            for entry in members {
                let id = entry.endpoint.body.id;
                let group = match moved.get(&origin(entry)).copied().unwrap_or(main) {
                    group if group == main || entry.is_trusted => group,
                    _ => Group { key: Key::Single(id), split_on: None },
                };
                groups.insert(id, group);
            }
        }
        Self(groups)
    }

    pub(super) fn get(&self, entry: &Entry<'_>) -> Group<'a> {
        self.0[&entry.endpoint.body.id]
    }

    /// The positions of each group's containers in `entries`, without one-off containers.
    pub(super) fn members(&self, entries: &[Entry<'_>]) -> BTreeMap<Group<'a>, Vec<usize>> {
        let mut members = BTreeMap::<_, Vec<_>>::new();
        for (index, entry) in entries.iter().enumerate() {
            if !entry.endpoint.body.is_one_off() {
                members.entry(self.get(entry)).or_default().push(index);
            }
        }
        members
    }
}

impl<'a> Key<'a> {
    fn for_entry(entry: &Entry<'a>, settings: &NetworkSettings) -> Self {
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

/// The host on which a container's project was started, or `None` if `up` started it.
type Origin = Option<NodeId>;

fn origin(entry: &Entry<'_>) -> Origin {
    (!entry.endpoint.body.labels.contains_key(STARTED_BY_UP)).then_some(entry.endpoint.node)
}

/// The newest container of an origin.
struct Sample<'e, 'a> {
    entry: &'e Entry<'a>,
    profile: Profile,
}

/// The origins whose containers are not replicas of `main`, with their own groups.
fn split<'a>(
    main: Group<'a>,
    members: &[&Entry<'a>],
    settings: &NetworkSettings,
) -> BTreeMap<Origin, Group<'a>> {
    let samples = samples(members);
    let Some(first) = samples.first() else { return BTreeMap::new() };
    let service = first.entry.service.filter(|_| matches!(main.key, Key::Applied(_)));
    let applied =
        service.map(|service| (service, Profile::for_labels(&applied_labels(service, settings))));
    match applied {
        Some((service, routes)) if routes.in_traefik.is_some() || !routes.sites.is_empty() => {
            let foreign =
                samples.iter().filter(|sample| is_foreign(sample, &samples, service, &routes));
            cluster(foreign, Profile::is_same_application, |founder| {
                let name = founder.endpoint.body.service.as_deref().unwrap_or_default();
                Group { key: Key::Named(name), split_on: Some(founder.endpoint.node) }
            })
        }
        _ => {
            let is_same = |a: &Profile, b: &Profile| match (a.sites.is_empty(), b.sites.is_empty())
            {
                _ if service.is_none() => a.is_same_application(b),
                (true, true) => true,
                (false, false) => a.shares_sites(b),
                _ => !a.has_other_image(b),
            };
            // A worker's container that asks for no site of its own stays with its service.
            let asking = samples
                .iter()
                .filter(|sample| sample.entry.is_trusted || !sample.profile.sites.is_empty());
            cluster(asking, is_same, |founder| {
                if origin(founder) == origin(first.entry) {
                    main
                } else {
                    Group { split_on: Some(founder.endpoint.node), ..main }
                }
            })
        }
    }
}

/// One sample of each origin, in the order of `members`, or none if there is only one origin.
fn samples<'e, 'a>(members: &[&'e Entry<'a>]) -> Vec<Sample<'e, 'a>> {
    let mut newest = BTreeMap::new();
    for (index, &entry) in members.iter().enumerate() {
        let is_known = has_known_labels(entry) && entry.details.exceeded.is_none();
        if is_known && !entry.endpoint.body.is_one_off() {
            let (_, best) = newest.entry(origin(entry)).or_insert((index, entry));
            if entry.is_trusted || !best.is_trusted {
                *best = entry;
            }
        }
    }
    if newest.len() < 2 {
        return Vec::new();
    }
    let mut newest: Vec<_> = newest.into_values().collect();
    newest.sort_by_key(|(index, entry)| (!entry.is_trusted, origin(entry).is_some(), *index));
    let sample =
        |entry: &'e Entry<'a>| Sample { entry, profile: Profile::for_container(&entry.details) };
    newest.into_iter().map(|(_, entry)| sample(entry)).collect()
}

/// Puts each sample into the first group whose founder it resembles, or else into a new one.
fn cluster<'s, 'e: 's, 'a: 'e>(
    samples: impl Iterator<Item = &'s Sample<'e, 'a>>,
    is_same: impl Fn(&Profile, &Profile) -> bool,
    found: impl Fn(&Entry<'a>) -> Group<'a>,
) -> BTreeMap<Origin, Group<'a>> {
    let mut founders = Vec::<&Sample<'_, '_>>::new();
    let mut groups = BTreeMap::new();
    for sample in samples {
        let founder =
            founders.iter().copied().find(|founder| is_same(&founder.profile, &sample.profile));
        groups.insert(origin(sample.entry), found(founder.unwrap_or(sample).entry));
        if founder.is_none() {
            founders.push(sample);
        }
    }
    groups
}

/// Whether an applied service with `routes` selects a container only by the accident of its name.
///
/// Other labels are not enough, because every replica has them until an update reaches it. The
/// container must also be newer than the service's labels, or run another image than a replica.
fn is_foreign(
    sample: &Sample<'_, '_>,
    all: &[Sample<'_, '_>],
    service: &Service,
    routes: &Profile,
) -> bool {
    let Sample { entry, profile } = sample;
    let labels = &entry.endpoint.body.labels;
    let is_selected_by_name = is_own(service, entry.endpoint)
        && labels.contains_key(PROJECT)
        && !labels.contains_key("overlayd.service");
    if origin(entry).is_none() || !is_selected_by_name || profile.shares_sites(routes) {
        return false;
    }
    let has_sites = !profile.sites.is_empty();
    let is_newer = has_sites && entry.details.created_unix_ms > applied_unix_ms(service);
    // With `deploy.labels`, the real replicas have no sites of their own.
    let mut replicas = all.iter().filter(|other| {
        (other.entry.is_trusted || !entry.is_trusted)
            && (other.profile.shares_sites(routes) || has_sites && other.profile.sites.is_empty())
    });
    replicas.any(|replica| is_newer || replica.profile.has_other_image(profile))
}
