//! The live definitions beside those of the files, for the decisions that precede a run.

use std::collections::BTreeSet;

use api::error::Failure;
use api::types::{ApplyRequest, ServiceRequest};

use super::moves::InterruptedMoves;
use super::networks::NetworkChanges;
use super::{ByName, by_name, without_leftovers};
use crate::model::{ServiceName, network_names};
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
    pub(in crate::run) async fn read(
        cluster: &Cluster<'_>,
        live: &[ServiceRequest],
        request: &ApplyRequest,
        defined: &BTreeSet<String>,
    ) -> Result<Self, Failure> {
        let saved = without_leftovers(live);
        let wanted = by_name(&request.services);
        let interrupted = InterruptedMoves::new(&by_name(live));
        let moves = find_moves(&saved, &wanted, defined);
        let networks = if moves.is_empty() {
            NetworkChanges::default()
        } else {
            NetworkChanges::read(cluster, request).await?
        };
        Ok(Self { saved, wanted, interrupted, moves, networks })
    }
}

/// Pairs the definitions whose networks differ. The files do not show a rename, so each added
/// service is paired with each dropped one, unless both have a counterpart on the same networks.
fn find_moves(
    saved: &ByName,
    wanted: &ByName,
    defined: &BTreeSet<String>,
) -> Vec<(ServiceName, ServiceName)> {
    let is_defined = |name: &str| {
        wanted.contains_key(name) || defined.iter().any(|key| key.eq_ignore_ascii_case(name))
    };
    let dropped = Vec::from_iter(saved.values().filter(|old| !is_defined(&old.name)));
    let added = Vec::from_iter(wanted.values().filter(|new| !saved.contains_key(&new.name)));
    let mut pairs =
        Vec::from_iter(wanted.values().filter_map(|new| Some((saved.get(&new.name)?, new))));
    for &new in &added {
        for &old in &dropped {
            let has_successor = added.iter().any(|other| has_same_networks(old, other));
            let has_predecessor = dropped.iter().any(|other| has_same_networks(other, new));
            if !has_successor || !has_predecessor {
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

fn has_same_networks(old: &ServiceRequest, new: &ServiceRequest) -> bool {
    network_names(old) == network_names(new)
}
