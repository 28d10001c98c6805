//! The names and labels by which a policy can select a project's containers.

use std::collections::BTreeMap;

use api::compose::{PROJECT, SERVICE};
use api::types::Endpoint;
use types::spec::Party;

use crate::model::{Container, Plan, Project, World};

pub(super) type Labels = BTreeMap<String, String>;

/// The containers before and after a command.
pub(in crate::run) struct Targets {
    /// The labels of the new containers, by the key of each service that the command applies.
    pub(super) planned: BTreeMap<String, Labels>,
    pub(super) present: Vec<Identity>,
}

/// What selects one existing container.
pub(super) struct Identity {
    pub(super) service: String,
    names: Vec<String>,
    labels: Labels,
}

impl Targets {
    /// The targets of a deployment, which has inspected the containers.
    pub(in crate::run) fn for_plan(project: &Project, world: &World, plan: &Plan) -> Self {
        let mut planned = BTreeMap::new();
        for service in plan.waves.iter().flatten() {
            let settings = project.services[&service.key].settings();
            let labels = settings.labels.iter();
            let labels =
                labels.filter_map(|(&key, &value)| Some((key.to_owned(), value?.to_owned())));
            planned.insert(service.key.clone(), Labels::from_iter(labels));
        }
        Self { planned, present: world.all_containers().map(Identity::for_container).collect() }
    }

    /// The targets of `apply`, which knows the containers only by their endpoints.
    pub(super) fn for_stack(stack: &compose::Stack, endpoints: Vec<Endpoint>) -> Self {
        let services = stack.services.iter();
        let planned = services.map(|(key, service)| (key.clone(), service.labels.clone()));
        let own = endpoints
            .into_iter()
            .filter(|endpoint| endpoint.labels.get(PROJECT) == Some(&stack.project));
        Self {
            planned: planned.collect(),
            present: own.filter_map(Identity::for_endpoint).collect(),
        }
    }
}

impl Identity {
    fn for_container(container: &Container) -> Self {
        let config = &container.snapshot.config;
        let mut names = vec![container.name.clone(), config.hostname.clone(), container.replica()];
        for endpoint in container.snapshot.network_settings.networks.values().flatten() {
            names.extend(endpoint.aliases.iter().cloned());
        }
        Self { service: container.service.clone(), names, labels: config.labels.clone() }
    }

    fn for_endpoint(endpoint: Endpoint) -> Option<Self> {
        let service = endpoint.labels.get(SERVICE)?.clone();
        let mut names = endpoint.aliases;
        names.push(endpoint.name);
        Some(Self { service, names, labels: endpoint.labels })
    }

    pub(super) fn matches(&self, party: &Party) -> bool {
        match party {
            Party::Everyone => true,
            Party::Labelled(key, value) => self.labels.get(key) == Some(value),
            Party::Named(name) => self.names.iter().any(|own| own.eq_ignore_ascii_case(name)),
        }
    }
}
