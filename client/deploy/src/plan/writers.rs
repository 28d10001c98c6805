//! Refuses a container that would write beside one that the run cannot stop first.

use api::error::Failure;

use super::data;
use super::observed::Observed;
use super::replica_slots::runs;
use crate::model::{Project, START_FIRST_HINT};

/// Checks a selected service.
pub(super) fn check(project: &Project, observed: &Observed<'_>) -> Result<(), Failure> {
    if observed.replicas() == 0 {
        return Ok(());
    }
    check_predecessors(project, observed).and_then(|()| check_standbys(observed))
}

/// A new writer to a shared mount may have run on a node that is down, before `overlayd down` or
/// under another name.
fn check_predecessors(project: &Project, observed: &Observed<'_>) -> Result<(), Failure> {
    let Observed { key, service, world, .. } = observed;
    let is_new = !observed.is_deployed() && !service.deploy.global;
    let Some(mount) = service.single_writer_mount().filter(|_| is_new) else { return Ok(()) };
    for (name, record) in &world.deployments {
        let is_named = |other: &str| other.eq_ignore_ascii_case(name);
        let may_be_same = is_named(key) || !project.defined.iter().any(|other| is_named(other));
        let mut hosts = record.nodes.keys().chain(&record.replaced);
        if may_be_same && let Some(node) = hosts.find(|node| world.is_down(node)) {
            return Err(Failure::new(format!("{key} could be a second writer to {mount}"))
                .because_of(format!("the mount is `shared`, and {name} may still run on {node}, which is {}", world.absence(node)))
                .hint(format!("bring {node} back, or power it off and run `overlayd node rm {node}`, or {START_FIRST_HINT}")));
        }
    }
    Ok(())
}

/// A running standby stops only after the new replicas are ready.
fn check_standbys(observed: &Observed<'_>) -> Result<(), Failure> {
    let Observed { key, service, standbys, .. } = observed;
    if service.deploy.failover.is_some() || service.deploy.update.start_first == Some(true) {
        return Ok(());
    }
    for mount in service.data_mounts().chain(service.shared_mounts()).filter(|own| own.writable) {
        if let Some(standby) =
            standbys.iter().find(|standby| runs(standby) && data::uses(standby, mount))
        {
            let name = standby.replica();
            let node = &standby.node;
            let command = service.command();
            return Err(Failure::new(format!("{key} would be a second writer to {mount}"))
                .because_of(format!("its standby {name} runs on {node}"))
                .hint(format!(
                    "run `{command}` with `failover` first, so that a replica replaces it"
                )));
        }
    }
    Ok(())
}
