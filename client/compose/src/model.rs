//! The validated model of a stack, with all defaults applied.

use std::collections::{BTreeMap, BTreeSet};

use api::types::{ApplyRequest, NetworkRequest, ServiceRequest};
use serde::Serialize;

/// Networks and services under one project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Stack {
    /// The project name, which prefixes the names of networks and services.
    pub project: String,
    /// The networks, by Compose key.
    pub networks: BTreeMap<String, Network>,
    /// The services, by Compose key. They refer to networks by cluster-wide name.
    pub services: BTreeMap<String, ServiceRequest>,
    /// The keys of the services that Compose can start, because they have `image` or `build`.
    pub containers: BTreeSet<String>,
    /// What else Compose must start.
    #[serde(skip)]
    pub startup: crate::Startup,
}

impl Stack {
    /// The request that applies the stack.
    pub fn to_request(&self) -> ApplyRequest {
        let ours = self.networks.values().filter(|network| !network.external);
        ApplyRequest {
            project: self.project.clone(),
            networks: ours.map(|network| network.request.clone()).collect(),
            services: self.services.values().cloned().collect(),
            ..ApplyRequest::default()
        }
    }
}

/// A network that the stack creates or, if external, expects to exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Network {
    /// Whether it is external: it must exist already, and is not removed with the stack.
    pub external: bool,
    /// The network's settings. Its name is `PROJECT_KEY`, unless the file sets `name`.
    #[serde(flatten)]
    pub request: NetworkRequest,
}
