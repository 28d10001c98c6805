//! The checks by which a deployment is refused before it is planned.

use std::collections::BTreeSet;

use api::error::Failure;
use api::types::{
    ApplyRequest, Network, Project as ProjectRecord, ProjectState, Protocol, ServiceRequest,
};
use types::spec::ClientList;

use super::input::{Input, UpOptions};
use crate::advice::Advice;
use crate::model::{SWARM_DRIVER, Service, World};
use crate::output::combine;
use crate::project;

/// Returns the project's record, if it allows the run.
pub(super) fn checked_record(
    state: &ProjectState,
    input: &Input,
    options: &UpOptions,
) -> Result<ProjectRecord, Failure> {
    let name = input.stack.project.clone();
    let dialect = state.dialect;
    if let Some(replay) = &input.replay {
        if replay.based_on.releases != state.releases || replay.based_on.services != state.services
        {
            return Err(Failure::new(format!("another command has just changed {name}"))
                .hint(format!("check `overlayd stack history {name}`, and run this one again")));
        }
    } else if input.switches_dialect(state) && !options.switch_dialect {
        let command = Advice::for_dialect(dialect).deploy;
        return Err(Failure::new(format!("{name} was deployed with `{command}`"))
            .because_of(
                "this command reads files by other rules, so passwords and mounts may change",
            )
            .hint(format!("use `{command}`; or add --switch-dialect, first with --dry-run")));
    }
    Ok(ProjectRecord { name, dialect, releases: state.releases.clone() })
}

/// Refuses the rollout of a service that has or should have standbys.
pub(super) fn check_no_failover(services: &[&Service], world: &World) -> Result<(), Failure> {
    for service @ Service { key, deploy, .. } in services {
        let record = world.deployments.get(key);
        if deploy.failover.is_some() || record.is_some_and(|record| record.failover.is_some()) {
            let command = service.command();
            return Err(Failure::new(format!("cannot roll out {key}, which has `failover`"))
                .because_of("its standbys on other hosts would keep the old version")
                .hint(format!("run `{command}` on a manager, or name only other services")));
        }
    }
    Ok(())
}

/// Refuses a host-local network that has the name of one of the cluster's. The deployment of a
/// Swarm file waits for Swarm's networks instead.
pub(super) fn check_networks(
    services: &[&Service],
    world: &World,
    project: &str,
) -> Result<(), Failure> {
    let mut failures = Vec::new();
    for (node, observed) in &world.nodes {
        for (name, driver) in observed.inventory.iter().flat_map(|inventory| &inventory.networks) {
            let is_blocked = |service: &&Service| {
                let is_awaited = service.is_swarm() && driver == SWARM_DRIVER;
                service.overlay_networks.contains(name) && !is_awaited
            };
            if driver != "overlayd" && services.iter().any(is_blocked) {
                let message = format!("{node} has a network {name} with the driver {driver}");
                failures.push(Failure::new(message).because_of("the cluster's network needs that name").hint(format!(
                    "on {node}, run `docker compose -p {project} down` or `docker stack rm {project}`, and then `docker network rm {name}` if it remains; new containers keep named volumes, but not anonymous ones"
                )));
            }
        }
    }
    combine(failures)
}

/// Refuses a rollout whose containers would not work under the live definitions.
pub(super) fn check_applied(
    services: &[&Service],
    input: &Input,
    live: &[ServiceRequest],
) -> Result<(), Failure> {
    for wanted in services.iter().filter_map(|service| input.stack.services.get(&service.key)) {
        let problem =
            match live.iter().find(|service| service.name.eq_ignore_ascii_case(&wanted.name)) {
                Some(live) if !have_same_lists(live, wanted) => {
                    "was applied with other `allow_from`, `allow_to` or `sources`"
                }
                Some(live) if project::contract(live) == project::contract(wanted) => continue,
                Some(_) => "was applied with other ports, networks or probes",
                None => "has not been applied",
            };
        return Err(Failure::new(format!("service {} {problem}", wanted.name)).hint(APPLY_FIRST));
    }
    Ok(())
}

/// Compares the lists of two definitions, whatever the order and numbers of their host ports.
fn have_same_lists(a: &ServiceRequest, b: &ServiceRequest) -> bool {
    let [a, b] = [a, b].map(|service| {
        // The agent drops SCTP ports.
        let own = service
            .ports
            .iter()
            .filter(|port| port.sources.is_some() && port.protocol != Protocol::Sctp);
        let own: BTreeSet<_> =
            own.map(|port| (port.target, port.protocol, &port.sources)).collect();
        let clients = service.allow_from.as_ref().map(ClientList::parse);
        (clients, &service.allow_to, &service.sources, own)
    });
    a == b
}

/// Refuses a rollout whose containers would not get the restrictions of the files' networks.
pub(super) fn check_network_lists(request: &ApplyRequest, live: &[Network]) -> Result<(), Failure> {
    for wanted in &request.networks {
        let live = live.iter().find(|network| network.name.eq_ignore_ascii_case(&wanted.name));
        let list = live.and_then(|network| network.allow_to.clone()).map(BTreeSet::from_iter);
        let key = if wanted.allow_to.is_some() && list != wanted.allow_to {
            "allow_to"
        } else if wanted.isolated && !live.is_some_and(|network| network.isolated) {
            "isolated"
        } else {
            continue;
        };
        let message = format!("the `{key}` of network {} has not been applied", wanted.name);
        return Err(Failure::new(message).hint(APPLY_FIRST));
    }
    Ok(())
}

const APPLY_FIRST: &str =
    "run `overlayd apply` with these files first, or deploy them on a manager";

#[cfg(test)]
mod tests {
    use api::types::{NetworkRequest, PortRequest, Published};

    use super::*;

    #[test]
    fn a_rollout_refuses_failover_in_the_file_or_in_the_record() {
        let (mut web, mut world) =
            (Service { key: "Web".into(), ..Service::default() }, World::default());
        assert!(check_no_failover(&[&web], &world).is_ok());
        world.deployments.entry("web").or_default().failover = Some(Default::default());
        assert!(check_no_failover(&[&web], &world).is_err());
        web.deploy.failover = Some(Default::default());
        assert!(check_no_failover(&[&web], &World::default()).is_err());
    }

    #[test]
    fn a_rollout_detects_lists_that_were_not_applied() {
        let web = |published, sources| ServiceRequest {
            ports: vec![PortRequest { published, sources, ..PortRequest::to(80) }],
            ..ServiceRequest::default()
        };
        let wanted = web(Published::Dynamic, Some([].into()));
        assert!(have_same_lists(&wanted, &web(Published::Fixed(30_000), Some([].into()))));
        assert!(!have_same_lists(&wanted, &web(Published::Dynamic, None)));
        let mut request =
            ApplyRequest { networks: vec![NetworkRequest::default()], ..ApplyRequest::default() };
        assert!(check_network_lists(&request, &[]).is_ok());
        request.networks[0].allow_to = Some([].into());
        assert!(check_network_lists(&request, &[]).is_err());
    }
}
