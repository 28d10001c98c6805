//! Gives each container a unique and well-formed ID and name. Hosts choose both freely, and proxies
//! copy them into configuration files.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use gossip::{ClusterState, Hash, NodeId};
use keeper_types::discovery::SHORT_ID;

use super::entries::{Entry, is_like_id};

/// Replaces invalid and duplicate IDs and names. Of two claimants, the earlier entry wins.
pub(super) fn assign(entries: &mut [Entry<'_>], state: &ClusterState, local: NodeId) {
    // A proxy finds its own container by ID, so no worker may take the ID of a local container.
    let mut by_trust: Vec<_> = entries.iter_mut().collect();
    by_trust.sort_by_key(|entry| (!entry.is_trusted, entry.endpoint.node != local));
    let mut short_ids = BTreeSet::new();
    for entry in by_trust {
        let id = &mut entry.details.id;
        while !(id.len() == FULL_ID
            && is_like_id(id)
            && short_ids.insert(id[..SHORT_ID].to_owned()))
        {
            *id =
                derived_id(&[entry.endpoint.body.id.as_bytes().as_slice(), id.as_bytes()].concat());
        }
    }
    let mut names = BTreeSet::new();
    for Entry { endpoint, details, .. } in entries {
        let facts = state.nodes.get(&endpoint.node).and_then(|node| node.facts.as_ref());
        let with_node = facts.map(|facts| format!("{}.{}", details.name, facts.name));
        let mut candidates = [details.name.clone()].into_iter().chain(with_node);
        // In a look-up, a name takes precedence over the abbreviated ID of another container.
        let name = candidates
            .find(|name| is_name(name) && !is_like_id(name) && names.insert(name.clone()));
        details.name = name.unwrap_or_else(|| details.id[..SHORT_ID].to_owned());
    }
}

/// An ID in Docker's format that depends only on `seed`.
pub(super) fn derived_id(seed: &[u8]) -> String {
    HEXLOWER.encode(Hash::of(&[seed]).as_bytes())
}

/// Whether Docker would accept `text` as a container's name.
pub(super) fn is_name(text: &str) -> bool {
    is_word(text, "_.-")
}

/// Whether `text` has only the characters of an image reference.
pub(super) fn is_image(text: &str) -> bool {
    is_word(text, "_.-/:@")
}

fn is_word(text: &str, punctuation: &str) -> bool {
    text.len() <= MAX_WORD
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

const FULL_ID: usize = 64;
const MAX_WORD: usize = 255;
