//! Endpoints in order of their networks: those of one are found without a look at all others, of which a cluster may have many thousands.

use std::collections::BTreeMap;
use std::ops::Index;

use words::{EndpointId, NetworkId};

use super::Endpoint;

/// Endpoints by id. One never changes its network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    by_network: BTreeMap<(NetworkId, EndpointId), Endpoint>,
    networks: BTreeMap<EndpointId, NetworkId>,
}

impl Endpoints {
    /// How many there are.
    pub fn len(&self) -> usize {
        self.networks.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.networks.is_empty()
    }

    /// One of them.
    pub fn get(&self, id: &EndpointId) -> Option<&Endpoint> {
        self.by_network.get(&(*self.networks.get(id)?, *id))
    }

    /// One of them, to be changed.
    pub fn get_mut(&mut self, id: &EndpointId) -> Option<&mut Endpoint> {
        self.by_network.get_mut(&(*self.networks.get(id)?, *id))
    }

    /// Whether it is there.
    pub fn contains_key(&self, id: &EndpointId) -> bool {
        self.networks.contains_key(id)
    }

    /// Those on one network, in order of id.
    pub fn on(&self, network: NetworkId) -> impl Iterator<Item = &Endpoint> {
        let [first, last] = [0, u8::MAX].map(|byte| (network, EndpointId::from_bytes([byte; 16])));
        self.by_network.range(first..=last).map(|(_, endpoint)| endpoint)
    }

    /// All ids, in order.
    pub fn keys(&self) -> impl Iterator<Item = &EndpointId> {
        self.networks.keys()
    }

    /// All, in order of network and id.
    pub fn values(&self) -> impl Iterator<Item = &Endpoint> {
        self.by_network.values()
    }

    /// All, to be changed.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Endpoint> {
        self.by_network.values_mut()
    }

    /// Adds one, in place of any with its id.
    pub fn insert(&mut self, endpoint: Endpoint) {
        let (id, network) = (endpoint.body.id, endpoint.body.network);
        if let Some(before) = self.networks.insert(id, network) {
            self.by_network.remove(&(before, id));
        }
        self.by_network.insert((network, id), endpoint);
    }

    /// Takes one out.
    pub fn remove(&mut self, id: &EndpointId) -> Option<Endpoint> {
        let network = self.networks.remove(id)?;
        self.by_network.remove(&(network, *id))
    }
}

impl FromIterator<Endpoint> for Endpoints {
    /// Of endpoints with different ids.
    fn from_iter<I: IntoIterator<Item = Endpoint>>(endpoints: I) -> Self {
        let mut all: Vec<_> = endpoints.into_iter().collect();
        let key = |endpoint: &Endpoint| (endpoint.body.network, endpoint.body.id);
        all.sort_by_cached_key(key);
        let networks = all.iter().map(key).map(|(network, id)| (id, network)).collect();
        Self { by_network: all.into_iter().map(|one| (key(&one), one)).collect(), networks }
    }
}

impl Index<&EndpointId> for Endpoints {
    type Output = Endpoint;

    /// Panics if it is not there, as maps do.
    fn index(&self, id: &EndpointId) -> &Endpoint {
        self.get(id).expect("no such endpoint")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::body::EndpointBody;
    use crate::hlc::Hlc;
    use words::{MacAddr, NodeId};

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

    #[test]
    fn those_of_a_network_are_found_also_after_one_came_anew_elsewhere() {
        let mut all = Endpoints::default();
        for (id, network) in [(0, 1), (255, 1), (3, 0), (4, 2), (5, 255)] {
            all.insert(endpoint(id, network));
        }
        let on = |all: &Endpoints, network| {
            let found = all.on(NetworkId::from_bytes([network; 16]));
            found.map(|endpoint| endpoint.body.id.as_bytes()[0]).collect::<Vec<_>>()
        };
        assert_eq!([on(&all, 1), on(&all, 2), on(&all, 255)], [vec![0, 255], vec![4], vec![5]]);
        all.insert(endpoint(0, 2));
        assert_eq!([on(&all, 1), on(&all, 2)], [vec![255], vec![0, 4]]);
        assert_eq!(all.remove(&EndpointId::from_bytes([255; 16])), Some(endpoint(255, 1)));
        assert_eq!((on(&all, 1), all.len()), (vec![], 4));
    }
}
