//! Reads Docker's descriptions of containers.

use std::net::IpAddr;

use api::compose::RECREATED_FROM;
use bollard::models::{
    ContainerInspectResponse, ContainerStateStatusEnum, ContainerSummary, RestartPolicyNameEnum,
};
use gossip::service::Health;
use humantime::parse_rfc3339;

use super::Startup;

/// A container's own name. Its other names are legacy links, such as `/web/db`.
pub(crate) fn name(container: &ContainerSummary) -> &str {
    let mut names = container.names.iter().flatten().map(|name| name.trim_start_matches('/'));
    names.find(|name| !name.contains('/')).unwrap_or_default()
}

/// The addresses that a container requests on its networks.
pub(crate) fn static_addresses(container: &ContainerSummary) -> impl Iterator<Item = IpAddr> {
    let networks = container.network_settings.iter().flat_map(|settings| &settings.networks);
    let configs = networks.flatten().flat_map(|(_, endpoint)| &endpoint.ipam_config);
    let stated = configs.flat_map(|config| [&config.ipv4_address, &config.ipv6_address]);
    stated.filter_map(|text| text.as_ref()?.parse().ok())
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

/// Whether an `on-failure` container has not run since a shutdown. Docker leaves one stopped that
/// has shut down with 0, or has used up its attempts.
pub(crate) fn is_down_since_shutdown(
    details: &ContainerInspectResponse,
    startup: Option<Startup>,
) -> bool {
    let Some((state, startup)) = details.state.as_ref().zip(startup) else { return false };
    let started = state.started_at.as_deref().and_then(|time| parse_rfc3339(time).ok());
    let finished = state.finished_at.as_deref().and_then(|time| parse_rfc3339(time).ok());
    let Some((started, finished)) = started.zip(finished) else { return false };
    state.status == Some(ContainerStateStatusEnum::EXITED)
        && restart_policy(details) == Some(RestartPolicyNameEnum::ON_FAILURE)
        && startup.follows_run(started, finished)
}

/// Whether a container is stopped, and its last run has ended with 0.
pub(crate) fn has_exited_cleanly(details: &ContainerInspectResponse) -> bool {
    details.state.as_ref().is_some_and(|state| {
        state.status == Some(ContainerStateStatusEnum::EXITED) && state.exit_code == Some(0)
    })
}

fn has_restart_policy(details: &ContainerInspectResponse) -> bool {
    use RestartPolicyNameEnum::{ALWAYS, ON_FAILURE, UNLESS_STOPPED};
    matches!(restart_policy(details), Some(ALWAYS | UNLESS_STOPPED | ON_FAILURE))
}

fn restart_policy(details: &ContainerInspectResponse) -> Option<RestartPolicyNameEnum> {
    details.host_config.as_ref()?.restart_policy.as_ref()?.name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_on_failure_container_from_before_dockers_start_is_down_since_the_shutdown() {
        let noon = parse_rfc3339("2027-01-01T12:00:00Z").expect("a time");
        let startup = Some(Startup { up_since: noon, daemon_start: noon, daemon: None });
        for (policy, status, time, expected) in [
            ("on-failure", "exited", "2027-01-01T11:00:00.123456789Z", true),
            ("on-failure", "exited", "2027-01-01T12:00:01Z", false),
            ("on-failure", "running", "2027-01-01T11:00:00Z", false),
            ("on-failure", "created", "0001-01-01T00:00:00Z", false),
            ("unless-stopped", "exited", "2027-01-01T11:00:00Z", false),
            ("no", "exited", "2027-01-01T11:00:00Z", false),
        ] {
            let json = serde_json::json!({
                "HostConfig": {"RestartPolicy": {"Name": policy}},
                "State": {"Status": status, "StartedAt": time, "FinishedAt": time},
            });
            let details = serde_json::from_value(json.clone()).expect("as Docker sends it");
            assert_eq!(is_down_since_shutdown(&details, startup), expected, "{json}");
        }
    }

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
