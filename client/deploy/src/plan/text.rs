//! Formats a plan for the terminal.

use api::error::harmless;
use api::text::{count, millis};
use api::types::Standby;

use super::replica_slots::runs;
use crate::model::{
    Container, ContractChange, Health, New, Plan, ServicePlan, StandbyPlan, State, Step,
};

/// One line for each change and each unchanged service. The notices and `blocked` are left out.
pub(crate) fn text(plan: &Plan) -> String {
    let mut text = String::new();
    let mut add = |key: &str, line: &str| {
        text.push_str(&harmless(&format!("{key}: {line}"), &[]));
        text.push('\n');
    };
    for service in plan.waves.iter().flatten() {
        let mounts = plan.mount_changes.get(&service.key).into_iter().flatten();
        let drained = plan.drained.get(&service.key).map_or(&[][..], Vec::as_slice);
        let details = mounts.chain(plan.ties.get(&service.key));
        let files = plan.file_changes.get(&service.key).into_iter().flatten();
        lines(service, drained, files.cloned().collect())
            .iter()
            .chain(details)
            .for_each(|line| add(&service.key, line));
    }
    for orphan in &plan.orphans {
        orphan
            .containers
            .iter()
            .for_each(|container| add(&orphan.key, &format!("remove {}", named(container))));
        for line in plan.mount_changes.get(&orphan.key).into_iter().flatten() {
            add(&orphan.key, line);
        }
        add(&orphan.key, "remove the service, which is no longer in the Compose files");
    }
    text
}

fn lines(plan: &ServicePlan, drained: &[String], file_changes: Vec<String>) -> Vec<String> {
    let mut lines = file_changes;
    for container in &plan.fenced {
        lines.push(format!("remove {}, replaced while its node was down", named(container)));
    }
    if let Some(reason) = &plan.stop_first
        && plan.steps.iter().any(|step| step.new.is_some() && step.old.is_some())
    {
        lines.push(format!("stops first, because {reason}"));
    }
    lines.extend(switch(plan));
    lines.extend(plan.steps.iter().filter_map(step));
    for node in plan.after.replaced.difference(&plan.during.replaced) {
        lines.push(format!("give up the containers on {node}, which is left out"));
    }
    lines.extend(plan.pin.iter().map(|node| format!("move the pin to {node}")));
    lines.extend(
        plan.garbage.iter().map(|container| format!("remove stopped {}", named(container))),
    );
    lines.extend(drained.iter().map(|node| format!("stays on {node}, which is drained")));
    lines.extend(failover_changes(plan));
    if lines.is_empty() {
        lines
            .push(if plan.steps.is_empty() { "unchanged" } else { "wait for it to finish" }.into());
    }
    if plan.completed > 0 {
        lines.push(format!("skip {}", count(plan.completed, "completed replica")));
    }
    lines.extend(plan.standbys.kept.iter().map(|standby| match standby.state {
        State::Running => {
            format!("keep standby {}, which runs in place of a replica", named(standby))
        }
        _ => format!("keep standby {}", named(standby)),
    }));
    lines
}

/// Says why several replicas are replaced together, and how to avoid an outage.
fn switch(plan: &ServicePlan) -> Vec<String> {
    const TWO_STEPS: &str = "first deploy it on both the old and the new networks, and then \
                             remove the old ones";
    let stopping = plan.steps.iter().flat_map(|step| &step.old).filter(|old| runs(old));
    let starts_any = plan.steps.iter().any(|step| step.new.is_some());
    if stopping.count() < 2 || !starts_any || plan.rolls_across_networks() {
        return Vec::new();
    }
    let (reason, remedy) = match &plan.contract_change {
        ContractChange::None | ContractChange::Resumed | ContractChange::SharedNetworks => {
            return Vec::new();
        }
        ContractChange::JointMove => {
            ("it leaves a network together with other services".into(), None)
        }
        ContractChange::DisjointNetworks => {
            ("the old and the new ones share no network".into(), Some(TWO_STEPS))
        }
        ContractChange::DisjointOverlays => {
            ("the old and the new ones share no overlay network".into(), Some(TWO_STEPS))
        }
        ContractChange::ProxyNetwork(name) => (
            format!("a proxy label names {name}, which it leaves"),
            Some(
                "first change the label while it is on both networks, and then remove the old one",
            ),
        ),
        ContractChange::Ports => {
            ("a target port, the probe or a proxy's upstream changes".into(), None)
        }
    };
    if plan.stop_first.is_none() {
        return vec![format!("all new replicas start together, because {reason}")];
    }
    let mut lines = vec![format!("all replicas stop together, because {reason}")];
    lines.extend(remedy.map(|remedy| format!("for a rolling update, {remedy}")));
    lines
}

fn failover_changes(plan: &ServicePlan) -> Vec<String> {
    let StandbyPlan { added, removed, lost, .. } = &plan.standbys;
    let mut lines = Vec::from_iter(added.iter().map(|node| format!("add a standby on {node}")));
    for (standby, reason) in removed {
        let state = if standby.state == State::Running { "running " } else { "" };
        lines.push(format!("remove {state}standby {}, which {reason}", named(standby)));
    }
    for Standby { node, container } in lost {
        lines.push(format!("give up standby {container} on {node}, which is gone or unreachable"));
    }
    match (&plan.during.failover, &plan.after.failover) {
        (Some(_), None) => lines.push("turn failover off".into()),
        (old, Some(new)) if old.as_ref().is_none_or(|old| old.delay_ms != new.delay_ms) => {
            lines.push(format!("fail over after {}", millis(new.delay_ms)));
        }
        _ => {}
    }
    lines
}

fn step(step: &Step) -> Option<String> {
    Some(match (&step.new, &step.old) {
        (Some(New::Create { node, .. }), None) => format!("add a container on {node}"),
        (Some(New::Create { node, .. }), Some(old)) if *node != old.node => {
            format!("replace {} with a container on {node}", named(old))
        }
        (Some(New::Create { .. }), Some(old)) if old.lacks_files => {
            format!("replace {}, which lacks its copied files", named(old))
        }
        (Some(New::Create { .. }), Some(old)) if old.has_outdated_file => {
            format!("replace {}, because a file that it mounts has changed", named(old))
        }
        (Some(New::Create { .. }), Some(old)) => format!("replace {}", named(old)),
        (Some(New::Existing(_)), Some(old)) => format!("finish replacing {}", named(old)),
        (Some(New::Existing(container)), None) => match (container.state, container.health) {
            (State::Restarting, _) | (State::Running, Some(Health::Starting)) => {
                format!("wait for {}", named(container))
            }
            (State::Running, _) if container.draining => format!("undrain {}", named(container)),
            (State::Running, _) => return None,
            (State::Created | State::Exited(_), _) => format!("start {}", named(container)),
        },
        (None, old) => format!("remove {}", named(old.as_ref()?)),
    })
}

fn named(container: &Container) -> String {
    format!("{} on {}", container.replica(), container.node)
}
