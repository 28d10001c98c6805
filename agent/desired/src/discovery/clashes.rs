//! Keeps unrelated applications apart in Traefik, which merges services that have one name and
//! drops routers that do.
//!
//! The later application's definitions are renamed. Its Compose labels stay, because constraints
//! and default rules read them.

use std::collections::{BTreeMap, BTreeSet};

use gossip::{ContainerDetails, EndpointId};

use super::entries::Entry;
use super::groups::{Group, Groups, Key};
use super::identity::derived_id;
use super::sites::Profile;
use super::traefik::{self, Definition, Definitions, Name, PORT, ROUTERS, SERVICES};

/// What two unrelated applications have in common, and what discovery does about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Clash {
    /// The other container's application uses the same names, so these definitions are renamed.
    Renamed(EndpointId, Vec<String>),
    /// The other container's application has the same default rule, so Traefik ignores this one.
    Disabled(EndpointId),
    /// An applied service with this full name selects the container, which keeps its own labels.
    Selected(String),
}

/// A group as Traefik sees it.
struct Application<'a> {
    group: Group<'a>,
    /// The positions of its entries.
    members: Vec<usize>,
    profile: Profile,
    default_name: String,
    definitions: Definitions,
}

/// Changes the labels of the groups that clash with an earlier one. Returns each clash under the
/// first container of the changed group.
pub(super) fn resolve(
    entries: &mut [Entry<'_>],
    groups: &Groups<'_>,
) -> BTreeMap<EndpointId, Clash> {
    let mut clashes = BTreeMap::new();
    let mut applications = Vec::new();
    for (group, members) in groups.members(entries) {
        let first = &entries[members[0]];
        if let Some(service) = first.service.filter(|_| group.split_on.is_some()) {
            clashes.insert(first.endpoint.body.id, Clash::Selected(service.name()));
        }
        let details = &first.details;
        if !traefik::is_disabled(&details.labels) {
            let default_name = traefik::default_name(&details.labels, &details.name);
            let definitions = traefik::with_defaults(&details.labels, &default_name);
            let profile = Profile::for_container(details);
            applications.push(Application { group, members, profile, default_name, definitions });
        }
    }
    applications.sort_by_key(|application| {
        (
            application.profile.in_traefik.is_none(),
            !matches!(application.group.key, Key::Applied(_)),
            application.members[0],
        )
    });

    let mut owners = BTreeMap::<&Name, &Application<'_>>::new();
    let mut default_rules = BTreeMap::new();
    for application in &applications {
        let id_of =
            |application: &Application<'_>| entries[application.members[0]].endpoint.body.id;
        let id = id_of(application);
        let same_rule = application
            .has_default_rule()
            .then(|| *default_rules.entry(&application.default_name).or_insert(application))
            .filter(|owner| application.is_unrelated_to(owner));
        let taken: BTreeMap<_, _> =
            application.definitions.keys().filter_map(|name| owners.get_key_value(name)).collect();
        let rival = taken.iter().find(|(name, owner)| application.clashes_with(owner, name));
        let rival = rival.map(|(_, owner)| id_of(owner));
        let taken: BTreeSet<&Name> = taken.into_keys().copied().collect();
        let is_default_router = |name: &&Name| {
            name.kind == ROUTERS && application.definitions[*name].options.is_empty()
        };
        // A default router has no label that could rename it.
        let blocker =
            same_rule.map(id_of).or(rival.filter(|_| taken.iter().any(is_default_router)));
        if let Some(other) = blocker {
            for index in &application.members {
                traefik::disable(&mut entries[*index].details.labels);
            }
            clashes.insert(id, Clash::Disabled(other));
            continue;
        }
        if let Some(other) = rival {
            clashes.insert(id, Clash::Renamed(other, application.rename(entries, &taken)));
        }
        for name in application.definitions.keys() {
            owners.entry(name).or_insert(application);
        }
    }
    clashes
}

impl Application<'_> {
    fn has_default_rule(&self) -> bool {
        self.definitions.iter().any(|(name, router)| {
            name.protocol == "http" && name.kind == ROUTERS && router.option("rule").is_none()
        })
    }

    /// Projects with different names may share a service on purpose, as in a blue-green deployment.
    /// They then serve the same sites, or only one has routers.
    fn is_unrelated_to(&self, other: &Self) -> bool {
        let ours = &self.profile;
        let theirs = &other.profile;
        if self.default_name == other.default_name {
            self.group.split_on != other.group.split_on || !ours.is_same_application(theirs)
        } else {
            !ours.sites.is_empty() && !theirs.sites.is_empty() && !ours.shares_sites(theirs)
        }
    }

    /// Whether Traefik would merge or drop the definition `name`, which both have.
    fn clashes_with(&self, other: &Self, name: &Name) -> bool {
        let ours = &self.definitions[name];
        let theirs = &other.definitions[name];
        let is_harmless = match name.kind.as_str() {
            SERVICES => false,
            ROUTERS => ours.options == theirs.options && ours.option("service").is_some(),
            _ => ours.options == theirs.options || self.default_name != other.default_name,
        };
        !is_harmless && self.is_unrelated_to(other)
    }

    /// Renames the `taken` definitions on all members, and returns their new prefixes.
    fn rename(&self, entries: &mut [Entry<'_>], taken: &BTreeSet<&Name>) -> Vec<String> {
        let node = entries[self.members[0]].endpoint.node;
        let seed = [self.default_name.as_bytes(), node.as_bytes().as_slice()].concat();
        let suffix = format!("-{:.8}", derived_id(&seed));
        // Traefik has only one TLS store, whose name is fixed.
        let renamed: BTreeMap<_, _> = (taken.iter().filter(|name| name.protocol != "tls"))
            .map(|name| (*name, &self.definitions[*name]))
            .collect();
        for index in &self.members {
            rename(&mut entries[*index].details, &renamed, &suffix);
        }
        renamed.values().map(|definition| format!("{}{suffix}", definition.prefix)).collect()
    }
}

/// Appends `suffix` to the `renamed` definitions of a container, and to its references to them.
fn rename(details: &mut ContainerDetails, renamed: &BTreeMap<&Name, &Definition>, suffix: &str) {
    let label = |(key, value): (String, String)| {
        let Some((name, prefix, option)) = traefik::parse(&key) else { return (key, value) };
        let value = match traefik::referenced_kind(option) {
            Some(kind) => {
                let follow = |item: &str| match name.resolve(kind, item) {
                    Some(target) if renamed.contains_key(&target) => {
                        item.split('@').next().unwrap_or(item).trim().to_owned() + suffix
                    }
                    _ => item.to_owned(),
                };
                value.split(',').map(follow).collect::<Vec<_>>().join(",")
            }
            None => value,
        };
        let suffix = if renamed.contains_key(&name) { suffix } else { "" };
        (format!("{prefix}{suffix}.{option}"), value)
    };
    details.labels = std::mem::take(&mut details.labels).into_iter().map(label).collect();
    // A stated service replaces the default one, which would use the lowest port.
    let port = details.ports.first().map(|(port, _)| port.to_string()).unwrap_or_default();
    for default in renamed.values().filter(|definition| definition.options.is_empty()) {
        details.labels.insert(format!("{}{suffix}.{PORT}", default.prefix), port.clone());
    }
}
