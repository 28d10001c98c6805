//! Chooses the releases that a project keeps when it gets a new one.

use api::types::{Project, ReleaseId};

use super::format::Manifest;

/// The `known` releases that stay beside `new`, oldest first. A manifest is `None` if it cannot be
/// read. `finished` stays, because a rollback needs it if the run fails.
pub(crate) fn retained_with(
    new: &Manifest,
    mut known: Vec<(&ReleaseId, Option<Manifest>)>,
    finished: Option<&ReleaseId>,
) -> Vec<ReleaseId> {
    // A rollback would otherwise fill the history with copies.
    known.retain(|(_, saved)| !saved.as_ref().is_some_and(|saved| saved.deploys_same_as(new)));
    while known.len() >= Project::MAX_RELEASES {
        let was_only_scaled = |index: &usize| {
            let Some(saved) = &known[*index].1 else { return false };
            let later = known[index + 1..].iter().flat_map(|(_, later)| later);
            later.chain([new]).any(|later| differ_only_in_counts(saved, later))
        };
        let mut candidates = (0..known.len()).filter(|index| Some(known[*index].0) != finished);
        let evicted = candidates.clone().find(was_only_scaled).or(candidates.next());
        known.remove(evicted.unwrap_or_default());
    }
    known.into_iter().map(|(id, _)| id.clone()).collect()
}

fn differ_only_in_counts(older: &Manifest, newer: &Manifest) -> bool {
    without_counts(older).deploys_same_as(&without_counts(newer))
}

fn without_counts(manifest: &Manifest) -> Manifest {
    let mut copy = manifest.clone();
    for key in manifest.services.keys() {
        copy.document.remove_replicas(key);
    }
    copy
}
