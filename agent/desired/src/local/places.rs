//! The sandbox and interface of each local endpoint, indexed by endpoint and by sandbox.

use std::ops::Deref;

use gossip::EndpointId;
use imbl::{OrdMap, OrdSet};
use keeper_types::Process;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::as_map;

/// The sandbox and interface of a local endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalEndpoint {
    /// The sandbox: its namespace is mounted at `<run-dir>/netns/sb-<sandbox>`.
    pub sandbox: String,
    /// The interface name in the sandbox.
    pub ifname: String,
    /// Whether the sandbox's default routes use this endpoint.
    pub default_route: bool,
    /// The process whose exit deletes the endpoint, if any.
    pub process: Option<Process>,
}

/// Local endpoints by id, with an index by sandbox. Only the map is serialized.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Places {
    by_id: ById,
    by_sandbox: OrdSet<(String, EndpointId)>,
}

type ById = OrdMap<EndpointId, LocalEndpoint>;

impl Places {
    /// The endpoints in one sandbox, sorted by id.
    pub fn inside<'a>(
        &'a self,
        sandbox: &str,
    ) -> impl Iterator<Item = (&'a EndpointId, &'a LocalEndpoint)> + use<'a> {
        let there = EndpointId::all_with(sandbox.to_owned());
        self.by_sandbox.range(there).map(|(_, id)| (id, &self.by_id[id]))
    }

    /// Adds an endpoint, replacing any with the same id.
    pub fn insert(&mut self, id: EndpointId, place: LocalEndpoint) {
        self.remove(&id);
        self.by_sandbox.insert((place.sandbox.clone(), id));
        self.by_id.insert(id, place);
    }

    /// Removes an endpoint.
    pub fn remove(&mut self, id: &EndpointId) -> Option<LocalEndpoint> {
        let place = self.by_id.remove(id)?;
        self.by_sandbox.remove(&(place.sandbox.clone(), *id));
        Some(place)
    }

    /// Modifies an endpoint, if it exists.
    pub fn change(&mut self, id: EndpointId, change: impl FnOnce(&mut LocalEndpoint)) {
        if let Some(mut place) = self.remove(&id) {
            change(&mut place);
            self.insert(id, place);
        }
    }
}

impl Deref for Places {
    type Target = ById;

    fn deref(&self) -> &ById {
        &self.by_id
    }
}

impl From<ById> for Places {
    fn from(by_id: ById) -> Self {
        let by_sandbox = by_id.iter().map(|(id, place)| (place.sandbox.clone(), *id)).collect();
        Self { by_id, by_sandbox }
    }
}

impl Serialize for Places {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        as_map::serialize(&self.by_id, to)
    }
}

impl<'de> Deserialize<'de> for Places {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        as_map::deserialize(from).map(Self::from)
    }
}
