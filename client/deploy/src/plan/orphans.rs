//! Finds the services of the project that the Compose files no longer define, and keeps a renamed
//! service from running twice on its data.

use std::collections::BTreeMap;

use api::error::{Failure, escape_untrusted};
use api::text::some_of;

use super::data;
use super::observed::Observed;
use super::replaced::is_stranded;
use super::replica_slots::{is_spare, runs};
use crate::advice::Advice;
use crate::model::{
    Container, Kind, Orphan, Plan, Project, Scope, Service, ServiceName, Source, World,
};

/// Adds the orphans to the plan if it prunes, and otherwise a notice.
pub(super) fn plan(
    project: &Project,
    world: &World,
    scope: &Scope,
    services: &[&Observed<'_>],
    plan: &mut Plan,
) -> Result<(), Failure> {
    project.defined.iter().try_for_each(|key| check_disabled(project, world, key, services))?;
    let is_whole = scope.services.is_empty() && !scope.local_only;
    let command = Advice::for_dialect(project.dialect).deploy;
    let mut kept = Vec::new();
    for (name, containers) in find(project, world) {
        let key = containers.first().map_or(&*name, |container| &container.service).to_owned();
        check_data_is_reachable(world, &name, services)?;
        let successor = services.iter().find(|of| takes_over(of, &containers));
        if is_whole && scope.prune {
            let early = successor.is_some() || world.publishing.contains(&name);
            report_unreachable(world, &name, plan);
            plan.orphans.push(Orphan { key, containers, early });
        } else if let Some(successor) = successor {
            let old = escape_untrusted(&key);
            let new = successor.key;
            return Err(Failure::new(format!("{new} would write to data that {old} is using"))
                .because_of(format!("the Compose files no longer define {old}, but it runs or restarts with Docker"))
                .hint(format!("remove the containers of {old}, or run `{command} --prune` for the whole project")));
        } else {
            let mut running = containers.iter().filter(|container| runs(container));
            if let Some(left) =
                running.find(|container| scope.vacate.as_ref() == Some(&container.node))
            {
                let key = escape_untrusted(&key);
                let node = &left.node;
                plan.blocked.push(format!(
                    "{key}: stays on {node}; the files no longer define it, so remove it with `{command} --prune`"
                ));
            }
            kept.push(escape_untrusted(&key));
        }
    }
    if is_whole && !kept.is_empty() {
        let kept = some_of(&kept);
        plan.notices.push(format!("{kept}: no longer in the Compose files; remove with --prune"));
    }
    Ok(())
}

/// The containers of each orphan.
fn find(project: &Project, world: &World) -> BTreeMap<ServiceName, Vec<Container>> {
    // A service without replicas still keeps its stored secrets from being removed, and may have
    // left containers with data on a host that was down.
    let deployed = world.deployments.iter().filter(|(_, deployment)| {
        !deployment.nodes.is_empty()
            || deployment.unfinished
            || !deployment.stored_values.is_empty()
            || deployment.containers.keys().any(|node| deployment.data.contains_key(node))
    });
    let recorded = deployed.map(|(name, _)| name).chain(world.backends.keys());
    let mut found: BTreeMap<_, _> = recorded.map(|name| (name.clone(), Vec::new())).collect();
    for container in world.all_containers() {
        found.entry(ServiceName::new(&container.service)).or_default().push(container.clone());
    }
    for key in &project.defined {
        found.remove(&ServiceName::new(key));
    }
    found
}

/// Refuses to take over the data of `old` while it is inactive or scaled to 0, but still runs.
fn check_disabled(
    project: &Project,
    world: &World,
    old: &str,
    services: &[&Observed<'_>],
) -> Result<(), Failure> {
    let is_wanted = |service: &Service| service.deploy.global || service.deploy.replicas > 0;
    let active = project.services.get(old);
    if active.is_some_and(is_wanted) {
        return Ok(());
    }
    let containers =
        world.all_containers().filter(|container| container.service.eq_ignore_ascii_case(old));
    let containers: Vec<_> = containers.cloned().collect();
    // A service that already shared the data may have been stopped by an interrupted update. With
    // profiles, a container that is merely stopped may instead be left from an earlier switch.
    let has_shared = |of: &Observed<'_>| {
        let mut own =
            of.containers.iter().filter(|container| active.is_some() || is_spare(container));
        own.any(|container| of.service.mounts.iter().any(|mount| data::uses(container, mount)))
    };
    let new = services
        .iter()
        .find(|of| is_wanted(of.service) && takes_over(of, &containers) && !has_shared(of));
    let Some(new) = new.map(|of| of.key) else { return Ok(()) };
    let (state, hint) = match active {
        Some(service) if service.is_swarm() => {
            let name = &project.name;
            let hint = format!(
                "run `overlayd service scale {name}_{old}=0` first; or, if the last deployment did \
                 not finish, deploy once with 0 replicas of {new} too"
            );
            ("has 0 replicas", hint)
        }
        Some(_) => {
            ("has 0 replicas", format!("run `overlayd up {old}` first, to remove its containers"))
        }
        None => (
            "is inactive",
            format!(
                "remove the containers of {old}; or, if both should run, {}",
                Advice::for_dialect(project.dialect).activate
            ),
        ),
    };
    Err(Failure::new(format!("{new} would write to data that {old} is using"))
        .because_of(format!("{old} {state}, but it runs or restarts with Docker"))
        .hint(hint))
}

/// Whether a service is about to write to the data of running containers, as after a renaming.
fn takes_over(of: &Observed<'_>, containers: &[Container]) -> bool {
    let mut written = of.service.mounts.iter().filter(|mount| mount.writable);
    // After a reboot, Docker also starts a stopped container that has the policy `always`.
    let may_run = |container: &Container| {
        runs(container) || container.restart_policy == "always" && !is_spare(container)
    };
    let coexists = |container: &Container| runs(container) || of.service.kind != Kind::Server;
    of.is_selected
        && written.any(|mount| {
            containers.iter().any(|container| may_run(container) && data::uses(container, mount))
                && !of
                    .containers
                    .iter()
                    .any(|container| coexists(container) && data::uses(container, mount))
        })
}

/// Refuses to start a service with empty data while the orphan `name` has data on a node that is
/// down. The service may be that orphan under a new name.
fn check_data_is_reachable<'a>(
    world: &World,
    name: &str,
    services: &[&Observed<'a>],
) -> Result<(), Failure> {
    let Some(deployment) = world.deployments.get(name) else { return Ok(()) };
    let mut holders = deployment.data.keys().filter(|node| {
        deployment.nodes.contains_key(*node) || is_stranded(deployment, world, node)
    });
    let down =
        holders.find(|node| world.nodes.get(*node).is_some_and(|node| node.inventory.is_none()));
    let starts_empty = |of: &Observed<'a>| {
        let mut sharing =
            services.iter().filter(|other| of.service.common_mount(other.service).is_some());
        of.service.data_mounts().any(|mount| mount.writable && mount.source != Source::Anonymous)
            && sharing.all(|observed| data::nodes(observed, services).is_empty())
    };
    let new = services.iter().find(|of| of.is_selected && of.replicas() > 0 && starts_empty(of));
    let (Some(node), Some(new)) = (down, new.map(|of| of.key)) else { return Ok(()) };
    Err(Failure::new(format!(
        "{new} may need the data of {name} on {node}, which is {}",
        world.absence(node)
    ))
    .because_of(format!("the Compose files no longer define {name}, and {new} has no data yet"))
    .hint(format!("bring {node} back; or, if they are unrelated, define {name} again for now")))
}

/// Reports the orphan's containers on nodes that are down. An agent stops only those that are
/// recorded and have no data, so any other one leaves the removal unfinished.
fn report_unreachable(world: &World, name: &str, plan: &mut Plan) {
    let record = world.deployments.get(name);
    let has_containers = |node: &String| match record {
        Some(record) => {
            record.nodes.contains_key(node)
                || is_stranded(record, world, node)
                || world.listed_standbys(name).iter().any(|standby| standby.node == *node)
        }
        None => world.backends.get(name).is_some_and(|nodes| nodes.contains_key(node)),
    };
    for node in world.nodes.keys().filter(|node| world.is_down(node) && has_containers(node)) {
        let absence = world.absence(node);
        let text = format!("{name}: {node} is {absence}; run this command again when it is back");
        if record.is_none_or(|record| record.data.contains_key(node)) {
            plan.blocked.push(text);
        } else {
            plan.notices.push(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::model::Source;
    use crate::plan::simulation::{Cluster, stateful, stateless};
    use crate::plan::tests::{database, deployed};

    #[test]
    fn prune_is_incomplete_while_a_down_node_keeps_a_service_with_data() {
        let mut cluster = deployed([database("db"), stateless("web", 1)]);
        cluster.define([stateless("api", 1)]);
        cluster.down = vec!["h1"];
        cluster.world.local = "h2".into();
        cluster.scope.prune = true;
        let plan = cluster.plan().expect("a plan");
        assert_eq!(plan.blocked, ["db: h1 is down; run this command again when it is back"]);
        assert!(plan.notices.concat().contains("web: h1 is down"));
    }

    #[test]
    fn a_renamed_database_waits_until_its_disabled_old_name_is_removed() {
        let database = |key: &str, replicas| stateful(key, replicas, Source::Volume("v".into()));
        let up = |cluster: &mut Cluster| {
            let plan = cluster.plan().expect("a plan");
            cluster.execute(&plan, usize::MAX).expect("a whole run");
        };
        let mut cluster = Cluster::new([database("db", 1)]);
        up(&mut cluster);
        for old in [None, Some(database("db", 0))] {
            cluster.define(old.into_iter().chain([database("postgres", 1)]));
            cluster.project.defined.insert("db".into());
            let refusal = cluster.plan().expect_err("a refusal");
            assert_eq!(refusal.message, "postgres would write to data that db is using");
        }
        cluster.scope.services.insert("db".into());
        up(&mut cluster);
        cluster.scope.services.clear();
        up(&mut cluster);
        assert_eq!(["db", "postgres"].map(|key| cluster.running(key).len()), [0, 1]);
    }
}
