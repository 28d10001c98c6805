//! Decides whether a service's containers may exit, and which restart policy they get.

use api::types::HealthGate;
use compose::Stack;

use crate::model::{Kind, Service};
use crate::view::Settings;

/// Classifies the service `key`, whose settings in Compose's output are `stated`.
pub(super) fn kind(stack: &Stack, key: &str, stated: &Settings<'_>) -> Kind {
    let lifecycle = &stack.startup.lifecycle;
    let mut conditions = lifecycle.depends_on.values().filter_map(|others| others.get(key));
    let is_awaited = conditions.any(|condition| *condition == "service_completed_successfully");
    if is_awaited || stated.deploy.mode.ends_with("-job") {
        Kind::Job
    } else if stack.startup.deploy[key].failover.is_some() {
        Kind::Server
    } else if lifecycle.jobs.contains(key) || resembles_job(stack, key, stated) {
        Kind::MayExit
    } else {
        Kind::Server
    }
}

/// Whether the service is one container that is not restarted after a success and shows no sign of
/// serving. Swarm files, which have no `depends_on` conditions, write a migration this way.
fn resembles_job(stack: &Stack, key: &str, stated: &Settings<'_>) -> bool {
    let deploy = &stack.startup.deploy[key];
    let serves = stack.services.get(key).is_none_or(|request| {
        matches!(request.health, HealthGate::Check(_))
            || stack.startup.withheld_checks.contains(key)
            || !request.ports.is_empty()
            || !request.expose.is_empty()
            || request.labels.keys().any(|key| key != api::compose::HOSTNAME)
            || stack.startup.closed_ports.contains_key(key)
            || stack.startup.credential_labels.contains_key(key)
    });
    let writes = stated.volumes.iter().any(|volume| !volume.read_only);
    let may_finish = of_compose(stated).is_some_and(|policy| !is_permanent(&policy));
    may_finish && !serves && !writes && !deploy.global && deploy.replicas == 1
}

/// The value of `restart` for the service's containers. Swarm's default is to restart always.
pub(super) fn policy(service: &Service, stated: &Settings<'_>) -> Option<String> {
    match (service.kind, of_compose(stated)) {
        (Kind::Job, Some(policy)) if is_permanent(&policy) => Some("on-failure".into()),
        (Kind::Job, None) if service.is_swarm() => Some("on-failure".into()),
        (_, None) if service.is_swarm() => Some("always".into()),
        (Kind::Server, None) if service.deploy.has_section => Some("always".into()),
        (_, policy) => policy,
    }
}

/// The policy that Compose would set. `restart_policy` replaces `restart`, even without a
/// condition.
pub(super) fn of_compose(stated: &Settings<'_>) -> Option<String> {
    let Some(policy) = &stated.deploy.restart_policy else {
        return stated.restart.map(str::to_owned);
    };
    Some(match (policy.condition?, policy.max_attempts) {
        ("any", _) => "always".into(),
        ("none", _) => "no".into(),
        ("on-failure", attempts @ 1..) => format!("on-failure:{attempts}"),
        (other, _) => other.into(),
    })
}

pub(super) fn has_window(stated: &Settings<'_>) -> bool {
    let window = stated.deploy.restart_policy.as_ref().and_then(|policy| policy.window);
    window.is_some_and(|time| time != "0s")
}

fn is_permanent(policy: &str) -> bool {
    matches!(policy, "always" | "unless-stopped")
}
