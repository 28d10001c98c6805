//! Checks the sizes of the records and requests that a run would write, before it changes anything.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::names::check_service_name;
use api::types::{ApplyRequest, Deployment, JobVersion, MAX_REQUEST_BYTES, ServiceRequest};
use gossip::{Body as _, NodeId, Record};

use crate::model::{Kind, Service, ServiceName, ServicePlan};

/// Room for a record's revision, counts and failover settings. The agent drops its optional lists
/// if they do not fit.
const SETTINGS_BYTES: usize = 96;
/// A node's ID and a short container ID.
const STANDBY_BYTES: usize = 29;

/// Refuses a service whose placement cannot be recorded.
pub(super) fn check_placement(plan: &ServicePlan) -> Result<(), Failure> {
    let key = &plan.key;
    check_service_name(&plan.after.service)?;
    let standbys = plan.standbys.kept.len() + plan.standbys.added.len();
    let reserved = SETTINGS_BYTES + standbys * STANDBY_BYTES;
    for deployment in [&plan.during, &plan.after] {
        let draft = sample(deployment).draft();
        if draft.key.len() > Record::MAX_KEY {
            return Err(Failure::new(format!("the name of service {key} is too long"))
                .hint(format!("keep PROJECT/SERVICE within {} bytes", Record::MAX_KEY)));
        }
        let bytes = draft.value.map_or(0, |value| value.len()) + reserved;
        if bytes > Record::MAX_VALUE {
            return Err(Failure::new(format!("the placement of {key} does not fit into a record"))
                .because_of(format!("it needs {bytes} bytes; the limit is {}", Record::MAX_VALUE))
                .hint("use fewer replicas, or divide them between several services"));
        }
    }
    Ok(())
}

/// Refuses to start a job whose completions cannot all be recorded, because some would run again.
pub(super) fn check_tasks(service: &Service, plan: &ServicePlan) -> Result<(), Failure> {
    let tasks: usize = plan.after.nodes.values().map(|count| *count as usize).sum();
    let most = JobVersion::MAX_TASKS;
    if service.kind != Kind::Job || tasks <= most || plan.creations().next().is_none() {
        return Ok(());
    }
    Err(Failure::new(format!("job {} has too many replicas, so nothing was changed", plan.key))
        .because_of(format!("only {most} completions are recorded, and the others could run again"))
        .hint(format!("split it into services of at most {most} replicas")))
}

/// Refuses a run whose requests would be too large. Each has all definitions of the project: the
/// `saved` or the new one of every service.
pub(super) fn check_requests(
    request: &ApplyRequest,
    saved: &[ServiceRequest],
) -> Result<(), Failure> {
    let mut largest = BTreeMap::new();
    for service in saved.iter().chain(&request.services) {
        let bytes = largest.entry(ServiceName::new(&service.name)).or_default();
        *bytes = json_bytes(service).max(*bytes);
    }
    if largest.values().sum::<usize>() + json_bytes(&request.networks) < MAX_REQUEST_BYTES {
        return Ok(());
    }
    let limit = MAX_REQUEST_BYTES >> 20;
    Err(Failure::new(format!("the old and the new services together exceed {limit} MiB"))
        .hint("remove the old services first, or divide the project"))
}

pub(super) fn json_bytes(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// The parts of a record that grow with the replicas and the hosts, with placeholders for node IDs.
fn sample(deployment: &Deployment) -> gossip::Deployment {
    let ids = || (0u128..).map(|index| NodeId::from_bytes(index.to_be_bytes()));
    gossip::Deployment {
        project: deployment.project.clone(),
        service: deployment.service.clone(),
        nodes: ids().zip(deployment.nodes.values().copied()).collect(),
        data: ids().zip(deployment.data.values().cloned()).collect(),
        replaced: BTreeSet::from_iter(ids().take(deployment.replaced.len())),
        outdated: BTreeSet::from_iter(ids().take(deployment.outdated.len())),
        slots: deployment.slots.keys().copied().zip(ids()).collect(),
        ..gossip::Deployment::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_that_the_files_no_longer_have_count_towards_the_request() {
        let half = |name: &str| {
            let labels = [("a".into(), "x".repeat(MAX_REQUEST_BYTES / 2))].into();
            vec![ServiceRequest { name: name.into(), labels, ..ServiceRequest::default() }]
        };
        let request = ApplyRequest { services: half("web"), ..ApplyRequest::default() };
        assert!(check_requests(&request, &half("web")).is_ok());
        assert!(check_requests(&request, &half("old")).is_err());
    }
}
