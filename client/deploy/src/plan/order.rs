//! Decides whether an old container stops before its replacement starts, and how many may stop.

use super::observed::Observed;
use super::replica_slots::runs;
use crate::model::{
    CONTRACT_LABEL, Container, ContractChange, FIXED_ADDRESS, Kind, New, Project, Quorum, Service,
    Source, Step,
};

/// Why the old containers of these steps must stop first.
pub(super) fn stop_first(project: &Project, of: &Observed<'_>, steps: &[Step]) -> Option<String> {
    let service = of.service;
    let sidecar = project.services.values().find(|other| other.shares.contains(&service.key));
    let companion = service.shares.first().or(sidecar.map(|sidecar| &sidecar.key));
    if of.spreads() && companion.is_none() && may_overlap(of) && only_moves(of, steps) {
        return None;
    }
    if let Some(what) = service.exclusive {
        return Some(format!("it has {what}"));
    }
    if let Some(other) = companion {
        return Some(format!("it shares a namespace or volumes with {other}"));
    }
    if let Some(target) = steps.iter().find_map(|step| handed_over(service, step))
        && service.deploy.update.start_first == Some(true)
    {
        return Some(format!("its replacement takes over the volume at {target}"));
    }
    let written = service.mounts.iter().find(|mount| mount.writable).map(|mount| &mount.source);
    let reason = match (service.deploy.update.start_first, written) {
        _ if service.kind == Kind::Job => "it is a job",
        (Some(true), _) => return None,
        (_, Some(Source::Anonymous | Source::Volume(_))) => "it writes to a volume",
        (_, Some(_)) => "it has a writable bind mount",
        (Some(false), None) => "it states `order: stop-first`",
        (None, None) if !service.is_swarm() => return None,
        (None, None) if service.uses_slot => "a replica is identified by its slot",
        (None, None) if switches_several(of) => return None,
        (None, None) => "that is Swarm's default `order`",
    };
    Some(reason.to_owned())
}

/// The limit of a replicated service with data, which has `reachable` and `completed` replicas.
pub(super) fn quorum(of: &Observed<'_>, reachable: usize, completed: usize) -> Option<Quorum> {
    let Observed { service, world, scope, .. } = of;
    let is_replicated = !service.deploy.global && !service.must_complete() && of.replicas() > 1;
    if !is_replicated || service.data_mounts().next().is_none() {
        return None;
    }
    let replicas = if scope.local_only {
        let mut placement = world.placement(of.key);
        placement.insert(&world.local, reachable);
        placement.values().sum()
    } else {
        of.replicas().saturating_sub(completed)
    };
    Quorum::new(replicas, service.deploy.update.parallelism, scope.ignores_quorum)
}

/// The target of a writable anonymous volume that both containers of a step have.
fn handed_over<'a>(service: &'a Service, step: &Step) -> Option<&'a String> {
    let old = step.old.as_ref()?;
    let volumes = match step.new.as_ref()? {
        New::Create { inherit, .. } => inherit,
        New::Existing(new) => &new.volumes,
    };
    let is_common = |target: &&String| {
        volumes.get(*target).is_some_and(|volume| {
            old.volumes.get(*target) == Some(volume) && service.takes_over(target, volume)
        })
    };
    let written = service.mounts.iter().filter(|mount| mount.writable);
    let anonymous = written.filter(|mount| mount.source == Source::Anonymous);
    anonymous.map(|mount| &mount.target).find(is_common)
}

/// Whether a replica and its replacement may run at the same time on different hosts.
fn may_overlap(of: &Observed<'_>) -> bool {
    let service = of.service;
    service.kind != Kind::Job
        && service.deploy.update.start_first.unwrap_or(!service.uses_slot)
        && service.exclusive != Some(FIXED_ADDRESS)
        && service.data_mounts().next().is_none()
        && service.single_writer_mount().is_none()
}

/// Whether the steps keep the version, and start containers only on nodes that none leaves.
fn only_moves(of: &Observed<'_>, steps: &[Step]) -> bool {
    let leaving = || steps.iter().filter_map(|step| step.old.as_ref());
    let mut targets = steps.iter().filter_map(|step| match step.new.as_ref()? {
        New::Create { node, .. } => Some(node),
        New::Existing(container) => (!runs(container)).then_some(&container.node),
    });
    let standbys = of.standbys.iter().copied().filter(|standby| runs(standby));
    leaving().chain(standbys).all(|old| old.version.as_ref() == Some(&of.service.version))
        && targets.all(|node| leaving().all(|old| old.node != *node))
}

/// Whether several replicas get a new contract at once, so that stopping first would leave none to
/// serve.
fn switches_several(of: &Observed<'_>) -> bool {
    let wanted = of.service.settings().label(CONTRACT_LABEL);
    let differs = |old: &&Container| runs(old) && old.label(CONTRACT_LABEL) != wanted;
    let rolls = matches!(
        of.service.contract_change,
        ContractChange::SharedNetworks | ContractChange::Resumed
    );
    (of.service.deploy.global || of.replicas() > 1)
        && !rolls
        && of.containers.iter().chain(&of.standbys).any(differs)
}

#[cfg(test)]
mod tests {
    use crate::model::Source;
    use crate::plan::simulation::stateful;
    use crate::plan::tests::deployed;

    #[test]
    fn start_first_gives_no_anonymous_volume_two_writers() {
        let mut cluster = deployed([stateful("web", 1, Source::Anonymous)]);
        cluster.service("web").version = "next".into();
        cluster.service("web").deploy.update.start_first = Some(true);
        let planned = cluster.plan().expect("a plan").waves.concat().remove(0);
        assert!(planned.stop_first.is_some_and(|reason| reason.contains("/data")));

        let old = planned.steps[0].old.as_ref().expect("a replacement");
        cluster.service("web").renewed_volumes.extend(old.volumes.values().cloned());
        let planned = cluster.plan().expect("a plan").waves.concat().remove(0);
        assert_eq!(planned.stop_first, None);
    }
}
