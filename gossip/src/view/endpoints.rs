//! Endpoints of members, on the networks there are, and whose names hold.
//!
//! Workers write endpoints themselves, with whatever date they like, so a date alone takes nothing from anybody:
//! - An id is [bound](EndpointId::of) to its node, and a record of another node with that id does not count. An id from
//!   before that was so is the first claim's, in the order below, until its endpoint ends.
//! - A record that is dated before the admission of its node is known to lie, and gives way to all others.
//! - A manager that sees a name change hands although its holder still claims it says who was first ([`NameHolders`]), and
//!   that one has it back. So a false date takes a name for as long as two records travel. The latest such word decides: who was
//!   first once, and let go of the name, is not first for ever.
//! - A host that is dead lets go of nothing. Who claims a name of its endpoints then has it, also once the host is back, by a manager's word
//!   in the same record.
//!
//! What remains: with no manager running, a member can take a name by a date between its own admission and the holder's
//! claim, until one runs that had seen the holder. A member can wait for a name, and has it when the holder ends. And
//! aliases are shared: any member of the network can add itself to one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use words::{Hash, NetworkId, NodeId};

use crate::body::{Claim, EndpointBody, NameHolders};
use crate::hlc::Hlc;
use crate::record::Record;
use crate::state::{Endpoint, Endpoints, Network};

use super::View;

/// Endpoints of members on known networks, removed ones included. One on a network not known (yet) is left out.
pub(super) fn derive(view: &mut View<'_>, networks: &BTreeMap<NetworkId, Network>) -> Endpoints {
    let mut first: BTreeMap<Hash, (Option<Hlc>, BTreeSet<NodeId>)> = BTreeMap::new();
    let mut replaced: BTreeMap<Hash, BTreeSet<NodeId>> = BTreeMap::new();
    for (record, holders) in view.cluster_scope::<NameHolders>() {
        for claim in &holders.replaced {
            replaced.entry(*claim).or_default().insert(record.origin);
        }
        for claim in &holders.claims {
            let (said, by) = first.entry(*claim).or_default();
            *said = (*said).max(Some(record.hlc));
            by.insert(record.origin);
        }
    }
    let mut stated = view.own::<EndpointBody>();
    stated.sort_by_cached_key(|(record, body)| {
        (!body.id.is_of(record.origin), is_false(view, record), view.claim(record), record.version)
    });
    let (mut endpoints, mut ids) = (Vec::with_capacity(stated.len()), BTreeSet::new());
    let mut named = Vec::with_capacity(stated.len());
    for (record, body) in stated {
        if !networks.contains_key(&body.network) {
            continue;
        }
        if !ids.insert(body.id) {
            view.refuse(record, "its id is another node's endpoint");
            continue;
        }
        let is_said = !first.is_empty() || !replaced.is_empty();
        let claim = is_said.then(|| body.name_claim()).flatten();
        let (said, first_for) = claim.and_then(|claim| first.remove(&claim)).unwrap_or_default();
        let replaced_for = claim.and_then(|claim| replaced.remove(&claim)).unwrap_or_default();
        let claimed = view.claim(record);
        if let Some(name) = &body.name {
            let name = (body.network, name.to_lowercase());
            let weight: (bool, Reverse<Option<Hlc>>, bool, Claim) =
                (!replaced_for.is_empty(), Reverse(said), is_false(view, record), claimed);
            named.push((name, weight, body.id, endpoints.len()));
        }
        let (node, body, conflict) = (record.origin, body.clone(), None);
        let endpoint = Endpoint { node, body, claimed, first_for, replaced_for, conflict };
        endpoints.push(endpoint);
    }
    // the lowest claim holds
    named.sort_unstable();
    for rivals in named.chunk_by(|a, b| a.0 == b.0) {
        for (.., at) in &rivals[1..] {
            endpoints[*at].conflict = Some(rivals[0].2);
        }
    }
    endpoints.into_iter().collect()
}

/// Whether the date of a record is known to be false.
fn is_false(view: &View<'_>, record: &Record) -> bool {
    record.hlc < view.authority.admitted(record.origin)
}
