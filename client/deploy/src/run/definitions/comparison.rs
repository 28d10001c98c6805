//! The live definitions beside those of the files, for the decisions that precede a run.

use std::collections::BTreeSet;

use api::error::Failure;
use api::types::{ApplyRequest, ServiceRequest};

use super::moves::InterruptedMoves;
use super::networks::NetworkChanges;
use super::{ByName, by_name, without_leftovers};
use crate::images::repository;
use crate::model::{Container, IMAGE_LABEL, Project, Scope, ServiceName, World, network_names};
use crate::run::cluster::Cluster;

/// Both versions of a project. [`contracts`](super::contracts) classifies their differences, and
/// [`openings`](super::openings) refuses those that lift a restriction.
pub(in crate::run) struct Comparison {
    pub(super) saved: ByName,
    pub(super) wanted: ByName,
    pub(super) interrupted: InterruptedMoves,
    /// The names of the saved and the wanted definition of each service whose networks change.
    pub(super) moves: Vec<(ServiceName, ServiceName)>,
    /// Empty unless there are moves.
    pub(super) networks: NetworkChanges,
}

impl Comparison {
    /// `defined` has the keys of all services of the files, including those of inactive profiles.
    /// `may_rename` tells whether the second service, which the files add, can replace the first.
    pub(in crate::run) async fn read(
        cluster: &Cluster<'_>,
        live: &[ServiceRequest],
        request: &ApplyRequest,
        defined: &BTreeSet<String>,
        may_rename: impl Fn(&str, &str) -> bool,
    ) -> Result<Self, Failure> {
        let saved = without_leftovers(live);
        let wanted = by_name(&request.services);
        let interrupted = InterruptedMoves::new(&by_name(live));
        let moves = find_moves(&saved, &wanted, defined, may_rename);
        let mut networks = NetworkChanges::default();
        if !moves.is_empty() {
            networks = NetworkChanges::read(cluster, request).await?;
            networks.assume_unknown_are_open(&wanted);
        }
        Ok(Self { saved, wanted, interrupted, moves, networks })
    }

    /// Whether a deployment may be renaming `old` to `new`. Without a prune, it is no rename if `old`
    /// has containers, and all use another image. Two images with the default names of built ones
    /// count as the same. The plan refuses a takeover of its data separately.
    pub(in crate::run) fn may_rename(
        project: &Project,
        world: &World,
        scope: &Scope,
        old: &str,
        new: &str,
    ) -> bool {
        if scope.prune && scope.services.is_empty() {
            return true;
        }
        let added = project.services.values().find(|service| service.key.eq_ignore_ascii_case(new));
        let Some(added) = added else { return false };
        let has_default_name = |image: &str, key: &str| {
            repository(image).eq_ignore_ascii_case(&format!("{}-{key}", project.name))
        };
        let is_old = |container: &&Container| container.service.eq_ignore_ascii_case(old);
        let mut containers = world.all_containers().filter(is_old).peekable();
        containers.peek().is_none()
            || containers.any(|container| {
                let image =
                    container.label(IMAGE_LABEL).unwrap_or(&container.snapshot.config.image);
                let is_same_image = repository(image) == repository(&added.image);
                let are_both_built =
                    has_default_name(image, old) && has_default_name(&added.image, new);
                is_same_image || are_both_built
            })
    }
}

/// Pairs the definitions whose networks differ. The files do not show a rename, so each added
/// service is paired with each dropped one that it may replace, unless both have a counterpart on
/// the same networks.
fn find_moves(
    saved: &ByName,
    wanted: &ByName,
    defined: &BTreeSet<String>,
    may_rename: impl Fn(&str, &str) -> bool,
) -> Vec<(ServiceName, ServiceName)> {
    let is_defined = |name: &str| {
        wanted.contains_key(name) || defined.iter().any(|key| key.eq_ignore_ascii_case(name))
    };
    let dropped = Vec::from_iter(saved.values().filter(|old| !is_defined(&old.name)));
    let added = Vec::from_iter(wanted.values().filter(|new| !saved.contains_key(&new.name)));
    let mut pairs =
        Vec::from_iter(wanted.values().filter_map(|new| Some((saved.get(&new.name)?, new))));
    let is_counterpart = |old: &ServiceRequest, new: &ServiceRequest| {
        has_same_networks(old, new) && may_rename(&old.name, &new.name)
    };
    for &new in &added {
        for &old in &dropped {
            let has_successor = added.iter().any(|other| is_counterpart(old, other));
            let has_predecessor = dropped.iter().any(|other| is_counterpart(other, new));
            if (!has_successor || !has_predecessor) && may_rename(&old.name, &new.name) {
                pairs.push((old, new));
            }
        }
    }
    pairs.retain(|(old, new)| !has_same_networks(old, new));
    pairs
        .iter()
        .map(|(old, new)| (ServiceName::new(&old.name), ServiceName::new(&new.name)))
        .collect()
}

pub(super) fn has_same_networks(old: &ServiceRequest, new: &ServiceRequest) -> bool {
    network_names(old) == network_names(new)
}
