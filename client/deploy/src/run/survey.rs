//! Says what runs where after a failed run.

use super::context::Run;
use crate::concurrent::join_all;
use crate::model::{Condition, Container, State};

/// Reads the hosts again, and prints the running containers of each service that the run was to change.
pub(super) async fn report_containers(run: &Run<'_>) {
    let prepared = run.prepared;
    let output = run.output;
    let hosts = &prepared.fleet.hosts;
    let listed = join_all(hosts.iter().map(|host| host.all_containers())).await;
    let is_any_known = listed.iter().any(Result::is_ok);
    let mut running = Vec::new();
    for (host, containers) in hosts.iter().zip(listed) {
        match containers {
            Ok(containers) => running.extend(containers),
            Err(_) => output.explain(&format!("What runs on {} is unknown.", host.name)),
        }
    }
    running.retain(|container| matches!(container.state, State::Running | State::Restarting));
    let changed = prepared.plan.waves.iter().flatten().filter(|plan| !plan.steps.is_empty());
    let orphans = prepared.plan.orphans.iter().map(|orphan| &orphan.key);
    for key in changed.map(|plan| &plan.key).chain(orphans) {
        let wanted = prepared.project.services.get(key).map(|service| &service.version);
        let own: Vec<_> = running.iter().filter(|container| container.service == *key).collect();
        if own.is_empty() && is_any_known {
            output.explain(&format!("{key}: no container runs"));
        }
        for container in own {
            let Container { node, version, .. } = container;
            let name = container.replica();
            let age = if wanted.is_some() && version.as_ref() == wanted { "new" } else { "old" };
            let problem = match container.condition() {
                Condition::Working => "",
                Condition::Starting => ", and is not healthy yet",
                _ => ", and is failing",
            };
            let role = if container.is_standby() { " as a standby" } else { "" };
            output
                .explain(&format!("{key} on {node}: {name} runs the {age} version{role}{problem}"));
        }
    }
}
