//! Formats a plan for the terminal.

use api::error::harmless;

use crate::model::{Container, Health, New, Plan, ServicePlan, State, Step};

/// One line for each change and each unchanged service. The notices and `blocked` are left out.
pub(crate) fn text(plan: &Plan) -> String {
    let mut text = String::new();
    let mut add = |key: &str, line: &str| {
        text.push_str(&harmless(&format!("{key}: {line}"), &[]));
        text.push('\n');
    };
    for service in plan.waves.iter().flatten() {
        let mounts = plan.mount_changes.get(&service.key).into_iter().flatten();
        lines(service).iter().chain(mounts).for_each(|line| add(&service.key, line));
    }
    for orphan in &plan.orphans {
        orphan.containers.iter().for_each(|it| add(&orphan.key, &format!("remove {}", named(it))));
        add(&orphan.key, "remove the service, which is no longer in the Compose files");
    }
    text
}

fn lines(plan: &ServicePlan) -> Vec<String> {
    let mut lines = Vec::new();
    for container in &plan.fenced {
        lines.push(format!("remove {}, replaced while its node was down", named(container)));
    }
    if let Some(reason) = &plan.stop_first
        && plan.steps.iter().any(|step| step.new.is_some() && step.old.is_some())
    {
        lines.push(format!("stops first, because {reason}"));
    }
    lines.extend(plan.steps.iter().filter_map(step));
    for node in plan.after.replaced.difference(&plan.during.replaced) {
        lines.push(format!("give up the containers on {node}, which is down"));
    }
    lines.extend(plan.pin.iter().map(|node| format!("move the pin to {node}")));
    lines.extend(plan.garbage.iter().map(|it| format!("remove stopped {}", named(it))));
    if lines.is_empty() {
        lines
            .push(if plan.steps.is_empty() { "unchanged" } else { "wait for it to finish" }.into());
    }
    lines
}

fn step(step: &Step) -> Option<String> {
    Some(match (&step.new, &step.old) {
        (Some(New::Create { node, .. }), None) => format!("add a container on {node}"),
        (Some(New::Create { node, .. }), Some(old)) if *node != old.node => {
            format!("replace {} with a container on {node}", named(old))
        }
        (Some(New::Create { .. }), Some(old)) => format!("replace {}", named(old)),
        (Some(New::Existing(_)), Some(old)) => format!("finish replacing {}", named(old)),
        (Some(New::Existing(it)), None) => match (it.state, it.health) {
            (State::Restarting, _) | (State::Running, Some(Health::Starting)) => {
                format!("wait for {}", named(it))
            }
            (State::Running, _) => return None,
            (State::Created | State::Exited(_), _) => format!("start {}", named(it)),
        },
        (None, old) => format!("remove {}", named(old.as_ref()?)),
    })
}

fn named(container: &Container) -> String {
    format!("{} on {}", container.name, container.node)
}
