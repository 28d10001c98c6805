//! The order of the anonymous volumes that wait for a service's next replicas.

use api::types::{DataMoves, UnclaimedVolume};

/// Adds volumes that were in use until now, so that they are claimed in this order. They precede
/// those that wait at the same place already, which were surplus and have older data.
pub(crate) fn add_unclaimed(moves: &mut DataMoves, added: &[UnclaimedVolume]) {
    for volume in added {
        if moves.unclaimed.contains(volume) {
            continue;
        }
        let surplus = moves.unclaimed.iter().position(|other| {
            (&other.node, &other.service, &other.target)
                == (&volume.node, &volume.service, &volume.target)
                && !added.contains(other)
                && !moves.is_stale(&other.node, &other.name)
        });
        moves.unclaimed.insert(surplus.unwrap_or(moves.unclaimed.len()), volume.clone());
    }
}
