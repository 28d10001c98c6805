//! Finds the port entries that an edit deletes together with their source lists.
//!
//! A container may still publish such a port itself, so its list is retained. Only an entry that
//! stays can lift or change its list.

use gossip::service::{PublishedPort, ServiceSpec, SourceList, SpecError};

/// The entries of `old` whose lists have no place in `next`.
pub(super) fn find<'a>(old: &'a ServiceSpec, next: &ServiceSpec) -> Vec<&'a PublishedPort> {
    let deleted = old.ports.iter().enumerate().filter(|(index, port)| {
        old.sources_of(*index).is_some()
            && successor(port, old, next).is_none()
            && (old.own_sources_of(*index).is_some() || !falls_back_to_service(port, next))
    });
    deleted.map(|(_, port)| port).collect()
}

/// Gives `retained` the entries of `old`. Each has its list in `next`, unless it was deleted.
pub(super) fn keep(retained: &mut ServiceSpec, old: &ServiceSpec, next: &ServiceSpec) {
    retained.ports.clone_from(&old.ports);
    retained.port_sources.clear();
    for index in 0..old.ports.len() {
        if let Some(list) = own_list(index, old, next) {
            retained.port_sources.entry(list.clone()).or_default().insert(index);
        }
    }
    if retained.check().is_err_and(|errors| errors.contains(&SpecError::TooManySources)) {
        retained.sources.clone_from(&old.sources);
        retained.port_sources.clone_from(&old.port_sources);
    }
}

/// The list that an entry of `old` needs beside the service-wide list of `next`.
fn own_list<'a>(
    index: usize,
    old: &'a ServiceSpec,
    next: &'a ServiceSpec,
) -> Option<&'a SourceList> {
    match successor(&old.ports[index], old, next) {
        Some(successor) => next.own_sources_of(successor),
        None if next.sources.is_some() => old.own_sources_of(index),
        None => old.sources_of(index),
    }
}

/// The index of the entry in `next` that is `port`, or an edit of it.
fn successor(port: &PublishedPort, old: &ServiceSpec, next: &ServiceSpec) -> Option<usize> {
    let is_same = |entry: &PublishedPort| has_numbers(entry, port) && entry.host_ip == port.host_ip;
    let is_edit = |(index, entry): (usize, &PublishedPort)| {
        let has_list = has_targets(entry, port) && next.sources_of(index).is_some();
        (has_numbers(entry, port) || has_list) && !old.ports.contains(entry)
    };
    next.ports.iter().position(is_same).or_else(|| next.ports.iter().enumerate().position(is_edit))
}

/// Whether a container's `port` gets the service-wide list of `next`.
fn falls_back_to_service(port: &PublishedPort, next: &ServiceSpec) -> bool {
    let mut overriding = next.port_sources.values().flatten().filter_map(|at| next.ports.get(*at));
    next.sources.is_some() && !overriding.any(|entry| shares_a_target(entry, port))
}

/// Whether two entries forward to a common port of the container.
pub(super) fn shares_a_target(first: &PublishedPort, second: &PublishedPort) -> bool {
    first.protocol == second.protocol
        && u32::from(first.target) < target_end(second)
        && u32::from(second.target) < target_end(first)
}

fn has_targets(entry: &PublishedPort, port: &PublishedPort) -> bool {
    entry.protocol == port.protocol
        && entry.target <= port.target
        && target_end(port) <= target_end(entry)
}

/// Whether `entry` publishes all targets of `port` under the same numbers.
fn has_numbers(entry: &PublishedPort, port: &PublishedPort) -> bool {
    has_targets(entry, port)
        && entry.published.checked_add(port.target - entry.target) == Some(port.published)
}

fn target_end(port: &PublishedPort) -> u32 {
    u32::from(port.target) + u32::from(port.count)
}
