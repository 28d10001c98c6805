//! Reads Docker's descriptions of containers.

use api::compose::RECREATED_FROM;
use bollard::models::{
    ContainerInspectResponse, ContainerStateStatusEnum, ContainerSummary, RestartPolicyNameEnum,
};
use gossip::service::Health;

/// A container's own name. Its other names are legacy links, such as `/web/db`.
pub(crate) fn name(container: &ContainerSummary) -> &str {
    let mut names = container.names.iter().flatten().map(|name| name.trim_start_matches('/'));
    names.find(|name| !name.contains('/')).unwrap_or_default()
}

/// Parses a `docker ps` status such as `Up 2 minutes (unhealthy)`. A paused container is unhealthy.
pub(crate) fn health(status: &str) -> Option<Health> {
    let (_, last) = status.rsplit_once('(')?;
    match last {
        "healthy)" => Some(Health::Healthy),
        "unhealthy)" | "Paused)" => Some(Health::Unhealthy),
        "health: starting)" => Some(Health::Starting),
        _ => None,
    }
}

/// The error of a container's last start, if it has a restart policy. Docker clears the error when a
/// start succeeds, so a container that a user has stopped has none.
pub(crate) fn restart_error(details: &ContainerInspectResponse) -> Option<&str> {
    let error = details.state.as_ref()?.error.as_deref()?;
    (!error.is_empty() && has_restart_policy(details)).then_some(error)
}

/// Whether Docker has failed to restart a container, or the one that it was recreated for.
pub(crate) fn awaits_start(details: &ContainerInspectResponse) -> bool {
    let status = details.state.as_ref().and_then(|state| state.status);
    if status != Some(ContainerStateStatusEnum::CREATED) {
        return restart_error(details).is_some();
    }
    let labels = details.config.as_ref().and_then(|config| config.labels.as_ref());
    labels.is_some_and(|labels| labels.contains_key(RECREATED_FROM)) && has_restart_policy(details)
}

fn has_restart_policy(details: &ContainerInspectResponse) -> bool {
    use RestartPolicyNameEnum::{ALWAYS, ON_FAILURE, UNLESS_STOPPED};
    let policy = details.host_config.as_ref().and_then(|host| host.restart_policy.as_ref()?.name);
    matches!(policy, Some(ALWAYS | UNLESS_STOPPED | ON_FAILURE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_docker_ps_shows_is_read() {
        use Health::{Healthy, Starting, Unhealthy};
        for (status, expected) in [
            ("Up 2 minutes (healthy)", Some(Healthy)),
            ("Up Less than a second (health: starting)", Some(Starting)),
            ("Up 3 weeks (unhealthy)", Some(Unhealthy)),
            ("Up 5 seconds (Paused)", Some(Unhealthy)),
            ("Up 5 seconds", None),
            ("Exited (0) 3 seconds ago", None),
            ("", None),
        ] {
            assert_eq!(health(status), expected, "{status}");
        }
    }
}
