//! The names and labels by which a policy can select a project's containers.

use std::collections::BTreeMap;

use api::compose::{PROJECT, SERVICE, endpoint_labels};
use api::types::Endpoint;
use types::spec::Party;

use crate::model::{Container, Plan, Project, World};

pub(super) type Labels = BTreeMap<String, String>;

/// The containers before and after a command.
pub(in crate::run) struct Targets {
    /// The labels that policies see on the new containers, by the key of each applied service.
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
            let labels = labels.filter_map(|(&key, &value)| Some((key, value?)));
            planned
                .insert(service.key.clone(), visible_labels(&project.name, &service.key, labels));
        }
        Self { planned, present: world.all_containers().map(Identity::for_container).collect() }
    }

    /// The targets of `apply`, which knows the containers only by their endpoints.
    pub(super) fn for_stack(stack: &compose::Stack, endpoints: Vec<Endpoint>) -> Self {
        let planned = stack.services.keys().map(|key| {
            let labels = stack.startup.document.container_labels(key);
            (key.clone(), visible_labels(&stack.project, key, labels))
        });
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
        Self { service: container.service.clone(), names, labels: endpoint_labels(&config.labels) }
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

/// The labels that policies see on the containers of a service whose files have the `stated` ones.
fn visible_labels<'a>(
    project: &'a str,
    service: &'a str,
    stated: impl Iterator<Item = (&'a str, &'a str)>,
) -> Labels {
    let all = stated.chain([(PROJECT, project), (SERVICE, service)]);
    endpoint_labels(&all.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
}
