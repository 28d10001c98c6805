//! Validates the endpoints of members on known networks, and resolves conflicts between their names.
//!
//! Workers write their own endpoint records and can choose any timestamp, so a timestamp alone must not take an id or a name:
//! - An id is [bound](EndpointId::of) to its node, and another node's record with that id is rejected. An id created before
//!   ids were bound belongs to the first claim, in the order below, until its endpoint is deleted.
//! - A record dated before its node's admission is known to be false, and loses to all others.
//! - A manager that sees a name move while its holder still claims it records which claim came first ([`NameHolders`]), and
//!   that claim gets the name back. So a backdated claim holds a name only while two records propagate. The latest ruling
//!   wins, so a holder that released a name keeps no priority.
//! - A dead host releases nothing. A manager's ruling in the same record gives its endpoints' names to new claimants, which
//!   keep them when the host returns.
//!
//! Three limits remain. While no manager runs, a member can take a name with a timestamp between its own admission and the
//! holder's claim, until a manager that had seen the holder runs. A member can queue for a name, and gets it when the holder
//! is deleted. Aliases are shared, so any member of the network can add itself to one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use words::{EndpointId, Hash, NetworkId, NodeId};

use crate::body::{Body, Claim, EndpointBody, Kind, MAX_PARTS, NameHolders};
use crate::hlc::Hlc;
use crate::log::Log;
use crate::record::Record;
use crate::state::{Endpoint, Endpoints, Network, Tag};

use super::View;

/// The result of the last endpoint validation. The next one revalidates only changed endpoints and those with the same names.
#[derive(Clone, Debug, Default)]
pub(super) struct EndpointCache {
    endpoints: Endpoints,
    /// `None` if any record did not count: it might once others change, so all are judged again.
    grounds: Option<EndpointContext>,
    logs: BTreeMap<NodeId, Log>,
}

/// The inputs of endpoint validation other than the endpoint records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct EndpointContext {
    /// The nodes whose endpoints count, and when each was admitted.
    members: BTreeMap<NodeId, Hlc>,
    networks: BTreeSet<NetworkId>,
    /// Claims of which managers say that they came first: when one said so last, and who does.
    first: BTreeMap<Hash, (Option<Hlc>, BTreeSet<NodeId>)>,
    /// Claims of which managers say that they gave way.
    replaced: BTreeMap<Hash, BTreeSet<NodeId>>,
}

type EndpointRecord<'a> = (&'a Record, &'a Arc<EndpointBody>);

impl EndpointCache {
    /// Endpoints of members on known networks, removed ones included. One on a network not known (yet) is left out.
    pub(super) fn derive(
        &mut self,
        view: &mut View<'_>,
        networks: &BTreeMap<NetworkId, Network>,
    ) -> Endpoints {
        let grounds = EndpointContext::of(view, networks);
        if self.grounds.as_ref() != Some(&grounds) || self.follow(view, &grounds).is_none() {
            let stated = view.own();
            let judged = grounds.judge(view, stated);
            self.replace(self.endpoints.keys().copied().collect(), judged);
            let records = view.store.logs().flat_map(|(_, log)| log.of_kind(Kind::Endpoint));
            self.grounds = (records.count() == self.endpoints.len()).then_some(grounds);
        }
        self.logs = view.store.logs().map(|(node, log)| (node, log.clone())).collect();
        self.endpoints.clone()
    }

    /// Judges what has changed. `None` if any of it does not count; nothing is refused here.
    fn follow(&mut self, view: &mut View<'_>, grounds: &EndpointContext) -> Option<()> {
        let (store, none) = (view.store, Log::default());
        // each with the node whose record it is
        let mut ids = BTreeMap::new();
        for (node, log) in store.logs() {
            let changed = self.logs.get(&node).unwrap_or(&none).changed(log);
            let changed = changed.filter_map(|[old, new]| old.or(new));
            for record in changed.filter(|record| record.kind == Kind::Endpoint as u16) {
                let id = EndpointId::from_bytes(record.key().try_into().ok()?);
                let is_anothers = ids.insert(id, node).is_some()
                    || self.endpoints.get(&id).is_some_and(|known| known.node != node);
                if is_anothers || !grounds.members.contains_key(&node) {
                    return None;
                }
            }
        }
        let stated = |ids: &BTreeMap<EndpointId, NodeId>| -> Option<Vec<EndpointRecord<'_>>> {
            let record = |(id, node): (&EndpointId, &NodeId)| {
                store.log(*node)?.get(&(Kind::Endpoint as u16, id.as_bytes().to_vec()))
            };
            let read = |record| {
                let body = EndpointBody::read(record)?;
                let counts = body.key() == record.key() && grounds.networks.contains(&body.network);
                counts.then_some((record, body))
            };
            ids.iter().filter_map(record).filter(|record| record.is_lasting()).map(read).collect()
        };
        let before = ids.keys().filter_map(|id| Some(&self.endpoints.get(id)?.body));
        let bodies = stated(&ids)?.into_iter().map(|(_, body)| body).chain(before);
        for name in bodies.filter_map(|body| body.name_key()).collect::<BTreeSet<_>>() {
            let known_as = self.endpoints.with(Tag::Name(name.0, &name.1));
            let namesakes = known_as.filter(|other| other.body.name_key().as_ref() == Some(&name));
            ids.extend(namesakes.map(|other| (other.body.id, other.node)));
        }
        let stated = stated(&ids)?;
        let mut parts = BTreeMap::new();
        for (record, body) in &stated {
            let node = record.origin;
            *parts.entry(node).or_insert(self.endpoints.parts_of(node)) += body.parts();
        }
        // some are counted twice: near the limit all are judged
        if parts.values().any(|parts| *parts > MAX_PARTS) {
            return None;
        }
        self.replace(ids.into_keys().collect(), grounds.judge(view, stated));
        Some(())
    }

    /// Puts some in the place of others; those that are the same stay as they are.
    fn replace(&mut self, mut old: BTreeSet<EndpointId>, new: Vec<Endpoint>) {
        for endpoint in new {
            old.remove(&endpoint.body.id);
            self.endpoints.insert(endpoint);
        }
        for id in &old {
            self.endpoints.remove(id);
        }
    }
}

impl EndpointContext {
    fn of(view: &mut View<'_>, networks: &BTreeMap<NetworkId, Network>) -> Self {
        let counts = |node: &NodeId| {
            view.authority.members.contains_key(node) && !view.store.is_overfull(*node)
        };
        let members = view.store.logs().map(|(node, _)| node).filter(counts);
        let mut grounds = Self {
            members: members.map(|node| (node, view.authority.admitted(node))).collect(),
            networks: networks.keys().copied().collect(),
            ..Self::default()
        };
        for (record, holders) in view.cluster_scope::<NameHolders>() {
            for claim in &holders.replaced {
                grounds.replaced.entry(*claim).or_default().insert(record.origin);
            }
            for claim in &holders.claims {
                let (said, by) = grounds.first.entry(*claim).or_default();
                *said = (*said).max(Some(record.hlc));
                by.insert(record.origin);
            }
        }
        grounds
    }

    /// Judges records, among which are all others that have the id or the name of one.
    fn judge(&self, view: &mut View<'_>, mut stated: Vec<EndpointRecord<'_>>) -> Vec<Endpoint> {
        stated.sort_by_cached_key(|(record, body)| {
            (
                !body.id.is_of(record.origin),
                is_false(view, record),
                view.claim(record),
                record.version,
            )
        });
        let (mut endpoints, mut ids) = (Vec::with_capacity(stated.len()), BTreeSet::new());
        let mut named = Vec::with_capacity(stated.len());
        for (record, body) in stated {
            if !self.networks.contains(&body.network) {
                continue;
            }
            if !ids.insert(body.id) {
                view.refuse(record, "its id belongs to an endpoint of another node");
                continue;
            }
            let is_said = !self.first.is_empty() || !self.replaced.is_empty();
            let claim = is_said.then(|| body.name_claim()).flatten();
            let (said, first_for) =
                claim.and_then(|claim| self.first.get(&claim)).cloned().unwrap_or_default();
            let replaced_for =
                claim.and_then(|claim| self.replaced.get(&claim)).cloned().unwrap_or_default();
            let claimed = view.claim(record);
            if let Some(name) = body.name_key() {
                let weight: (bool, Reverse<Option<Hlc>>, bool, Claim) =
                    (!replaced_for.is_empty(), Reverse(said), is_false(view, record), claimed);
                named.push((name, weight, body.id, endpoints.len()));
            }
            let (node, body, conflict) = (record.origin, body.clone(), None);
            endpoints.push(Endpoint { node, body, claimed, first_for, replaced_for, conflict });
        }
        // the lowest claim holds
        named.sort_unstable();
        for rivals in named.chunk_by(|a, b| a.0 == b.0) {
            for (.., at) in &rivals[1..] {
                endpoints[*at].conflict = Some(rivals[0].2);
            }
        }
        endpoints
    }
}

/// Whether the date of a record is known to be false.
fn is_false(view: &View<'_>, record: &Record) -> bool {
    record.hlc < view.authority.admitted(record.origin)
}
