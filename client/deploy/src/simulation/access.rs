//! The model of the lists that a host enforces for a container. `None` means unrestricted.

use std::collections::BTreeSet;

use api::types::ServiceRequest;

use super::docker::Container;
use super::state::{Records, State, allows, restrictions, selects};

pub(super) type List = Option<BTreeSet<String>>;

/// The destinations outside its networks that a container on `node` may connect to.
pub(super) fn allowed_destinations(state: &State, node: &str, container: &Container) -> List {
    let records = state.records_on(node);
    let own = sum(definitions(records, node, container).into_iter().map(|own| &own.allow_to));
    let networks = container.spec.networks.iter().filter_map(|name| records.networks.get(name));
    with_network_lists(own, sum(networks.map(|network| &network.allow_to)))
}

/// The clients that may connect to a container on one of its networks.
pub(super) fn allowed_clients(
    state: &State,
    node: &str,
    container: &Container,
    network: &str,
) -> List {
    let records = state.records_on(node);
    let mut applying = definitions(records, node, container);
    applying.retain(|definition| definition.networks.contains_key(network));
    let is_isolated = records.networks.get(network).is_some_and(|network| network.isolated);
    sum(applying.into_iter().map(|own| &own.allow_from)).or(is_isolated.then(BTreeSet::new))
}

/// The networks' lists add nothing to an empty list of the service.
pub(super) fn with_network_lists(own: List, shared: List) -> List {
    if own.as_ref().is_some_and(BTreeSet::is_empty) { own } else { sum([&own, &shared]) }
}

/// The entries of those lists that are set.
pub(super) fn sum<'a>(lists: impl IntoIterator<Item = &'a List>) -> List {
    lists.into_iter().flatten().cloned().reduce(|all, list| &all | &list)
}

/// The definition of a container, and the retained ones from which it has not taken over.
fn definitions<'a>(
    records: &'a Records,
    node: &str,
    container: &Container,
) -> Vec<&'a ServiceRequest> {
    let live = records.services.get(container.service()).map(|definition| &**definition);
    let live = live.filter(|live| selects(live, container) && allows(live, node));
    let retained = records.retained.iter().filter(|retained| retained.selects(container));
    let retained = retained.map(|retained| &retained.definition).filter(|retained| {
        !live.is_some_and(|live| restrictions(retained).is_subset(&restrictions(live)))
    });
    live.into_iter().chain(retained).collect()
}
