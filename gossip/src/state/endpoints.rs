//! The indexed collection of a cluster's endpoints. Lookups by network or [`Tag`], and diffs, do
//! not scan all endpoints.

use std::cmp::Ordering;
use std::ops::Index;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use types::{Diff, EndpointId, NetworkId, NodeId};

use super::Endpoint;
use super::tags::{Digest, Tag};
use crate::body::Body;

/// Endpoints by id. Cloning is cheap: clones share the unchanged entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    by_id: OrdMap<EndpointId, Arc<Endpoint>>,
    by_network: OrdMap<(NetworkId, EndpointId), Arc<Endpoint>>,
    by_tag: OrdSet<TagEntry>,
    parts: OrdMap<NodeId, usize>,
    counts: OrdMap<NetworkId, usize>,
}

/// An index entry for one tag of an endpoint, ordered by digest and endpoint id. It holds a pointer
/// to the endpoint, which is half the size of an id. An entry without an endpoint is the lower
/// bound of a lookup.
#[derive(Clone, Debug)]
struct TagEntry(Digest, Option<Arc<Endpoint>>);

impl Ord for TagEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        let id = |entry: &Self| entry.1.as_ref().map(|endpoint| endpoint.body.id);
        self.0.cmp(&other.0).then_with(|| id(self).cmp(&id(other)))
    }
}

impl PartialOrd for TagEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for TagEntry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for TagEntry {}

impl Endpoints {
    /// The number of endpoints.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Whether there are no endpoints.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// The endpoint with this id.
    pub fn get(&self, id: &EndpointId) -> Option<&Endpoint> {
        self.by_id.get(id).map(Arc::as_ref)
    }

    /// Whether an endpoint has this id.
    pub fn contains_key(&self, id: &EndpointId) -> bool {
        self.by_id.contains_key(id)
    }

    /// The endpoints on one network, in order of id.
    pub fn on(&self, network: NetworkId) -> impl Iterator<Item = &Endpoint> {
        self.by_network.range(EndpointId::all_with(network)).map(|(_, endpoint)| &**endpoint)
    }

    /// The number of endpoints on one network.
    pub fn count_on(&self, network: NetworkId) -> usize {
        self.counts.get(&network).copied().unwrap_or(0)
    }

    /// The endpoints with this tag, in order of id.
    pub fn with<'a>(&'a self, tag: Tag<'_>) -> impl Iterator<Item = &'a Endpoint> + use<'a> {
        let digest = tag.digest();
        let entries = self.by_tag.range(TagEntry(digest, None)..);
        entries.take_while(move |entry| entry.0 == digest).filter_map(|entry| entry.1.as_deref())
    }

    /// All ids, in order.
    pub fn keys(&self) -> impl Iterator<Item = &EndpointId> {
        self.by_id.keys()
    }

    /// All endpoints, in order of network and id.
    pub fn values(&self) -> impl Iterator<Item = &Endpoint> {
        self.by_network.values().map(Arc::as_ref)
    }

    /// The [parts](Body::parts) of all endpoints of a node.
    pub fn parts_of(&self, node: NodeId) -> usize {
        self.parts.get(&node).copied().unwrap_or(0)
    }

    /// The old and new versions of each endpoint that differs in `current`. An added or removed
    /// endpoint has only one.
    pub fn changed<'a>(&'a self, current: &'a Self) -> impl Iterator<Item = &'a Endpoint> {
        self.by_id.changed(&current.by_id).flat_map(|(_, both)| both).flatten().map(Arc::as_ref)
    }

    /// Inserts an endpoint, replacing any with the same id.
    pub fn insert(&mut self, endpoint: Endpoint) {
        let id = endpoint.body.id;
        if self.get(&id) == Some(&endpoint) {
            return;
        }
        self.remove(&id);
        let endpoint = Arc::new(endpoint);
        self.by_tag.extend(tag_entries(&endpoint));
        *self.parts.entry(endpoint.node).or_default() += endpoint.body.parts();
        *self.counts.entry(endpoint.body.network).or_default() += 1;
        self.by_network.insert((endpoint.body.network, id), endpoint.clone());
        self.by_id.insert(id, endpoint);
    }

    /// Removes and returns an endpoint.
    pub fn remove(&mut self, id: &EndpointId) -> Option<Endpoint> {
        let endpoint = self.by_id.remove(id)?;
        self.by_network.remove(&(endpoint.body.network, *id));
        for entry in tag_entries(&endpoint) {
            self.by_tag.remove(&entry);
        }
        match self.parts_of(endpoint.node) - endpoint.body.parts() {
            0 => self.parts.remove(&endpoint.node),
            left => self.parts.insert(endpoint.node, left),
        };
        match self.count_on(endpoint.body.network) - 1 {
            0 => self.counts.remove(&endpoint.body.network),
            left => self.counts.insert(endpoint.body.network, left),
        };
        Some(Arc::unwrap_or_clone(endpoint))
    }
}

fn tag_entries(endpoint: &Arc<Endpoint>) -> impl Iterator<Item = TagEntry> {
    Tag::all(endpoint).map(|tag| TagEntry(tag.digest(), Some(endpoint.clone())))
}

impl Index<&EndpointId> for Endpoints {
    type Output = Endpoint;

    /// Panics if no endpoint has this id.
    fn index(&self, id: &EndpointId) -> &Endpoint {
        self.get(id).expect("the endpoint id is in the map")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::body::EndpointBody;
    use crate::hlc::Hlc;
    use types::MacAddr;

    fn endpoint(id: u8, network: u8) -> Endpoint {
        let node = NodeId::from_bytes([1; 16]);
        let body = EndpointBody {
            id: EndpointId::from_bytes([id; 16]),
            network: NetworkId::from_bytes([network; 16]),
            name: None,
            aliases: Vec::new(),
            mac: MacAddr([2; 6]),
            ipv4: None,
            ipv6: None,
            labels: BTreeMap::new(),
            service: None,
            ports: Vec::new(),
            container: None,
        };
        Endpoint {
            node,
            body: body.into(),
            claimed: (Hlc::default(), node),
            first_for: BTreeSet::new(),
            replaced_for: BTreeSet::new(),
            conflict: None,
        }
    }

    /// Uses enough endpoints for the index to have inner nodes, which hold copies of entries.
    #[test]
    fn the_tag_index_returns_the_current_endpoints_in_order_of_id() {
        let mut all = Endpoints::default();
        (0..=255).rev().for_each(|id| all.insert(endpoint(id, id % 2)));
        let conflict = Some(EndpointId::from_bytes([1; 16]));
        (0..=255).for_each(|id| all.insert(Endpoint { conflict, ..endpoint(id, id % 2) }));
        (0..=255).step_by(3).for_each(|id| _ = all.remove(&EndpointId::from_bytes([id; 16])));
        let network = NetworkId::from_bytes([1; 16]);
        let tagged = all.with(Tag::Node(network, NodeId::from_bytes([1; 16])));
        assert_eq!(tagged.collect::<Vec<_>>(), all.on(network).collect::<Vec<_>>());
        assert_eq!(all.with(Tag::Disputed).count(), 170);
    }

    #[test]
    fn the_network_index_follows_an_endpoint_recreated_on_another_network() {
        let mut all = Endpoints::default();
        for (id, network) in [(0, 1), (255, 1), (3, 0), (4, 2), (5, 255)] {
            all.insert(endpoint(id, network));
        }
        let on = |all: &Endpoints, network| {
            let network = NetworkId::from_bytes([network; 16]);
            assert_eq!(all.count_on(network), all.on(network).count());
            let found = all.on(network);
            found.map(|endpoint| endpoint.body.id.as_bytes()[0]).collect::<Vec<_>>()
        };
        assert_eq!([on(&all, 1), on(&all, 2), on(&all, 255)], [vec![0, 255], vec![4], vec![5]]);
        all.insert(endpoint(0, 2));
        assert_eq!([on(&all, 1), on(&all, 2)], [vec![255], vec![0, 4]]);
        assert_eq!(all.remove(&EndpointId::from_bytes([255; 16])), Some(endpoint(255, 1)));
        assert_eq!((on(&all, 1), all.len()), (vec![], 4));
    }
}
