//! Computes the lists that a definition needs while its networks have another version's settings.
//!
//! A container is restricted by its service and by its networks. The networks change at one moment
//! and the containers one by one, so the service's lists make up the difference meanwhile.

use std::collections::BTreeSet;

use api::compose::{gateway_order, host_binding};
use api::types::{NetworkRequest, ServiceRequest};
use types::spec::{AllowList, ClientList};

use super::networks::Networks;

type List = Option<BTreeSet<String>>;

/// A definition together with the settings of the networks.
#[derive(Clone, Copy)]
pub(super) struct Access<'a> {
    pub(super) service: &'a ServiceRequest,
    pub(super) networks: &'a Networks,
}

impl<'a> Access<'a> {
    /// Gives `definition` the lists of this version in addition to its own, before the networks
    /// change from `current` to this version's.
    pub(super) fn prepare(self, definition: &mut ServiceRequest, current: &Networks) {
        let is_open = Access { service: definition, networks: current }.destinations().is_none();
        if is_open && self.service.allow_to.is_some() {
            // The service's list alone would deny what the networks' lists are about to allow.
            definition.allow_to = self.destinations();
        }
        add_lists(definition, self.service);
    }

    /// Adds to `definition` the restrictions of this version that `next` also has, and that this
    /// version's containers would otherwise lose under the networks of `next`.
    pub(super) fn keep_shared(self, definition: &mut ServiceRequest, next: Self) {
        let exposed = Self { networks: next.networks, ..self };
        let shared = Access { service: definition, networks: next.networks }.network_lists();
        let shared = join(&shared, &exposed.network_lists()).unwrap_or_default();
        let allowed = self.destinations().zip(next.destinations());
        if (is_empty(&self.service.allow_to) || is_empty(&next.service.allow_to))
            && allowed.is_some_and(|(old, new)| !shared.is_subset(&(&old | &new)))
        {
            // Any entry would bring in a network's list that neither version allows.
            definition.allow_to = Some(BTreeSet::new());
        }
        if definition.allow_to.is_none()
            && exposed.network_lists().is_none()
            && self.destinations().is_some()
            && next.destinations().is_some()
            && self.accepts_allow_to()
            && next.accepts_allow_to()
        {
            definition.allow_to = join_destinations(&self.destinations(), &next.destinations());
        }
        self.keep_destinations(definition, next);
        let is_opened = |network: &NetworkRequest| {
            !network.isolated
                && self.is_isolated_on(&network.name)
                && next.is_isolated_on(&network.name)
        };
        if definition.allow_from.is_none()
            && exposed.attached().any(is_opened)
            && exposed.accepts_allow_from()
        {
            let clients = join_clients(&self.service.allow_from, &next.service.allow_from);
            definition.allow_from = Some(clients.unwrap_or_default());
        }
    }

    /// Adds the destinations that both versions allow, and that this version's containers would
    /// otherwise lose.
    fn keep_destinations(self, definition: &mut ServiceRequest, next: Self) {
        let needed = match (self.destinations(), next.destinations()) {
            (Some(old), Some(new)) => &old & &new,
            (Some(only), None) | (None, Some(only)) if definition.allow_to.is_some() => only,
            _ => return,
        };
        let shared = Self { networks: next.networks, ..self }.network_lists().unwrap_or_default();
        let missing = &needed - &shared;
        let is_listed = definition.allow_to.as_ref().is_some_and(|own| missing.is_subset(own));
        if !missing.is_empty() && !is_listed && self.accepts_allow_to() && next.accepts_allow_to() {
            definition.allow_to = join_destinations(&Some(missing), &definition.allow_to);
        }
    }

    /// Adds to `definition` the restrictions that its networks have in this version, and lack in
    /// `next`. `allow_from` applies on all networks, so it replaces only an isolation of them all.
    pub(super) fn keep_all(self, definition: &mut ServiceRequest, next: &'a Networks) {
        let exposed = Self { networks: next, ..self };
        if exposed.destinations().is_none() && self.accepts_allow_to() {
            definition.allow_to = definition.allow_to.take().or(self.destinations());
        }
        if self.is_isolated() && !exposed.is_isolated() && exposed.accepts_allow_from() {
            definition.allow_from.get_or_insert_default();
        }
    }

    /// Writes the default host address of this version's networks into those ports of `definition`
    /// that only this version has.
    pub(super) fn keep_binding(self, definition: &mut ServiceRequest, other: &ServiceRequest) {
        let overlays = self.attached().filter(|network| !network.is_physical());
        let gateway = overlays.min_by_key(|network| gateway_order(network.internal, &network.name));
        let binding = gateway.and_then(|network| host_binding(&network.labels));
        for port in definition.ports.iter_mut().filter(|port| !other.ports.contains(port)) {
            port.host_ip = port.host_ip.or(binding);
        }
    }

    fn attached(self) -> impl Iterator<Item = &'a NetworkRequest> {
        self.service.networks.keys().filter_map(|name| self.networks.get(&name.to_lowercase()))
    }

    fn network_lists(self) -> List {
        self.attached().fold(None, |all, network| join_destinations(&all, &network.allow_to))
    }

    /// What the containers may connect to, or `None` if they are unrestricted.
    fn destinations(self) -> List {
        let own = &self.service.allow_to;
        if is_empty(own) { own.clone() } else { join_destinations(&self.network_lists(), own) }
    }

    /// Whether the containers are isolated on all their networks.
    fn is_isolated(self) -> bool {
        self.service.allow_from.is_some() || self.attached().all(|network| network.isolated)
    }

    /// Whether the containers are isolated on a network or, if they are not on it, on all others.
    fn is_isolated_on(self, name: &str) -> bool {
        let mut isolated = self.attached().filter(|network| network.isolated);
        self.is_isolated() || isolated.any(|network| network.name.eq_ignore_ascii_case(name))
    }

    fn accepts_allow_to(self) -> bool {
        !self.attached().any(NetworkRequest::is_physical)
    }

    fn accepts_allow_from(self) -> bool {
        self.service.external.is_empty() && self.attached().all(|network| network.routes.is_empty())
    }
}

/// Adds the lists of `other` to those of `definition`. An empty `allow_to` prevails, because only it
/// excludes the networks' lists.
pub(super) fn add_lists(definition: &mut ServiceRequest, other: &ServiceRequest) {
    definition.allow_from = join_clients(&definition.allow_from, &other.allow_from);
    definition.allow_to = if is_empty(&definition.allow_to) || is_empty(&other.allow_to) {
        Some(BTreeSet::new())
    } else {
        join_destinations(&definition.allow_to, &other.allow_to)
    };
}

/// The `allow_from` of `version`, whose clients also keep their ports of `other`. The containers of
/// the two versions may listen on different ports.
pub(in crate::run) fn clients_of(version: &ServiceRequest, other: &ServiceRequest) -> List {
    let parse = |service: &ServiceRequest| ClientList::parse(service.allow_from.as_ref()?).ok();
    match (parse(version), parse(other)) {
        (Some(own), Some(other)) => Some(own.with_ports_of(&other).texts()),
        _ => version.allow_from.clone(),
    }
}

fn is_empty(list: &List) -> bool {
    list.as_ref().is_some_and(BTreeSet::is_empty)
}

/// The entries of those lists that are set.
fn join(first: &List, second: &List) -> List {
    first.iter().chain(second).cloned().reduce(|first, second| &first | &second)
}

/// As [`join`], but if the result is invalid, as with too many ports, returns `second` or else
/// `first`.
fn join_clients(first: &List, second: &List) -> List {
    let joined = join(first, second).filter(|list| ClientList::parse(list).is_ok());
    joined.or_else(|| second.clone()).or_else(|| first.clone())
}

/// As [`join`], but returns `second` if the result would be too long.
fn join_destinations(first: &List, second: &List) -> List {
    let joined = join(first, second);
    let is_both = first.is_some() && second.is_some();
    joined.filter(|list| !is_both || AllowList::parse(list).is_ok()).or_else(|| second.clone())
}
