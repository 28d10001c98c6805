//! The names that identify one container: its task's name and its short ID. Both are aliases in its
//! endpoints' records. A container's name does not, because Compose repeats it on each host.
//!
//! A task's name is `STACK_SERVICE.SLOT.ID`, where `SLOT` is the node's ID if the task has no slot.
//! Workers may not choose names with a dot, so a worker gets such a name only for a task that a
//! manager has placed on it.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use api::compose;
use dns::is_task_id;
use gossip::{ClusterState, Deployment, Endpoint, EndpointBody, NetworkId, Tag};
use keeper_types::discovery::SHORT_ID;

/// Decides which names other hosts accept for the endpoints of one network.
pub(crate) struct NameFilter<'a> {
    state: &'a ClusterState,
    network: NetworkId,
    /// The deployment keys of the network's services. Only a worker's task needs them.
    services: OnceCell<BTreeSet<Vec<u8>>>,
}

impl<'a> NameFilter<'a> {
    pub(crate) fn new(state: &'a ClusterState, network: NetworkId) -> Self {
        Self { state, network, services: OnceCell::new() }
    }

    /// Whether `endpoint` may have `name` as its name or alias.
    pub(crate) fn accepts(&self, endpoint: &Endpoint, name: &str) -> bool {
        may_claim_if(self.state, endpoint, name, || self.has_service_of(endpoint, name))
    }

    fn has_service_of(&self, endpoint: &Endpoint, name: &str) -> bool {
        let services = self.services.get_or_init(|| {
            let attached = self.state.services_on(self.network);
            let valid = attached.filter(|service| service.conflict.is_none());
            let keys = valid.filter_map(|service| {
                let spec = &service.body.spec;
                Some(Deployment::key_of(spec.project.as_ref()?, &spec.name))
            });
            keys.collect()
        });
        TaskName::parse(&endpoint.body, name)
            .is_some_and(|task| services.contains(&Deployment::key_of(task.project, task.service)))
    }
}

/// Whether the endpoint's container may be known by `name`, on whichever network. DNS and policies
/// check the network too.
pub fn may_claim(state: &ClusterState, endpoint: &Endpoint, name: &str) -> bool {
    may_claim_if(state, endpoint, name, || true)
}

/// As [`may_claim`], with a further condition for a name that is allowed only as a task's.
fn may_claim_if(
    state: &ClusterState,
    endpoint: &Endpoint,
    name: &str,
    accepts_task: impl FnOnce() -> bool,
) -> bool {
    state.may_name(endpoint.node, name) || is_placed_task(state, endpoint, name) && accepts_task()
}

/// Whether `name` has the form of a task's name in the endpoint's own service.
pub fn is_task_name(body: &EndpointBody, name: &str) -> bool {
    TaskName::parse(body, name).is_some()
}

/// The name of the endpoint's task, if a Swarm file defines its service.
pub(crate) fn task_name(body: &EndpointBody) -> Option<&String> {
    body.aliases.iter().find(|alias| is_task_name(body, alias))
}

/// The ID and the slot in the name of the endpoint's task, if other hosts accept that name.
pub(crate) fn task_id_and_slot<'a>(
    state: &ClusterState,
    endpoint: &'a Endpoint,
) -> Option<(&'a str, Option<u32>)> {
    let name = task_name(&endpoint.body).filter(|name| may_claim(state, endpoint, name))?;
    let task = TaskName::parse(&endpoint.body, name)?;
    Some((task.id, task.slot.parse().ok()))
}

/// The aliases that have the form of a short container ID. A host name can have that form too.
pub(crate) fn short_ids(body: &EndpointBody) -> impl Iterator<Item = &String> {
    body.aliases.iter().filter(|alias| {
        alias.len() == SHORT_ID && alias.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// The parts of a task's name.
struct TaskName<'a> {
    project: &'a str,
    service: &'a str,
    slot: &'a str,
    id: &'a str,
}

impl<'a> TaskName<'a> {
    fn parse(body: &'a EndpointBody, name: &'a str) -> Option<Self> {
        let (rest, id) = name.rsplit_once('.').filter(|(_, id)| is_task_id(id.as_bytes()))?;
        let (full_service, slot) = rest.rsplit_once('.')?;
        let project = body.labels.get(compose::PROJECT)?;
        let service = body.labels.get(compose::SERVICE)?;
        let is_own = full_service.eq_ignore_ascii_case(&format!("{project}_{service}"));
        is_own.then_some(Self { project, service, slot, id })
    }
}

/// Whether `name` is that of a task which the service's deployment has on the endpoint's node.
fn is_placed_task(state: &ClusterState, endpoint: &Endpoint, name: &str) -> bool {
    let Some(task) = TaskName::parse(&endpoint.body, name) else { return false };
    let Some(deployment) = state.deployment(task.project, task.service) else { return false };
    let has_replica = deployment.nodes.contains_key(&endpoint.node);
    let Ok(slot) = task.slot.parse::<u32>() else {
        let has_standby = deployment.standbys().iter().any(|standby| standby.node == endpoint.node);
        return (has_replica || has_standby) && task.slot == endpoint.node.to_string();
    };
    if deployment.slots.get(&slot) == Some(&endpoint.node) {
        return true;
    }
    // A run records the nodes of new replicas before they start, but some slots only at its end.
    let mut claimants = state.endpoints.with(Tag::Name(endpoint.body.network, name));
    deployment.is_unfinished
        && has_replica
        && claimants.all(|claimant| claimant.node == endpoint.node)
}
