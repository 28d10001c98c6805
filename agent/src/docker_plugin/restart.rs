//! Starts containers that Docker failed to restart because the agent was down.
//!
//! Docker tries once at its own start and once after a container exits. If the network is unavailable then, the container stays
//! stopped regardless of its restart policy.

use std::collections::{BTreeMap, HashMap};

use api::error::Chain;
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerInspectResponse, RestartPolicyNameEnum};
use bollard::query_parameters::{
    InspectContainerOptions, ListContainersOptions, StartContainerOptions,
};
use gossip::NetworkId;
use tracing::{info, warn};

use keeper::docker::DRIVER;

/// Starts the containers on overlayd networks that have a restart policy and whose last start failed in the overlayd driver.
pub(super) async fn revive(
    docker: &Docker,
    networks: &BTreeMap<String, NetworkId>,
) -> Result<(), Error> {
    let filters = HashMap::from([("status".to_owned(), vec!["exited".to_owned()])]);
    let options = ListContainersOptions { all: true, filters: Some(filters), ..Default::default() };
    for summary in docker.list_containers(Some(options)).await? {
        let attached = summary.network_settings.and_then(|settings| settings.networks);
        let mut attached = attached.into_iter().flatten().filter_map(|(_, n)| n.network_id);
        let Some(id) = summary.id else { continue };
        if !attached.any(|network| networks.contains_key(&network)) {
            continue;
        }
        // it may be gone by now
        let Ok(details) = docker.inspect_container(&id, None::<InspectContainerOptions>).await
        else {
            continue;
        };
        if !is_due(&details) {
            continue;
        }
        match docker.start_container(&id, None::<StartContainerOptions>).await {
            Ok(()) => info!(
                container = id,
                "started a container that Docker could not start while the agent was down"
            ),
            Err(error) => {
                warn!(container = id, error = %Chain(&error), "cannot start the container")
            }
        }
    }
    Ok(())
}

fn is_due(container: &ContainerInspectResponse) -> bool {
    let policy = container.host_config.as_ref().and_then(|host| host.restart_policy.as_ref());
    let restarts = matches!(
        policy.and_then(|policy| policy.name),
        Some(RestartPolicyNameEnum::ALWAYS | RestartPolicyNameEnum::UNLESS_STOPPED)
    );
    // Docker forgets the error of a start when the next one succeeds.
    let error = container.state.as_ref().and_then(|state| state.error.as_deref());
    restarts && error.is_some_and(|error| error.contains(DRIVER))
}

#[cfg(test)]
mod tests {
    use bollard::models::{ContainerState, HostConfig, RestartPolicy};

    use super::*;

    #[test]
    fn only_what_failed_because_of_us_and_is_to_restart_is_started() {
        let container = |policy, error: &str| ContainerInspectResponse {
            host_config: Some(HostConfig {
                restart_policy: Some(RestartPolicy { name: Some(policy), ..Default::default() }),
                ..Default::default()
            }),
            state: Some(ContainerState { error: Some(error.into()), ..Default::default() }),
            ..Default::default()
        };
        let ours =
            "failed to create endpoint web on network app: remote: overlayd's agent does not run";
        assert!(is_due(&container(RestartPolicyNameEnum::ALWAYS, ours)));
        assert!(is_due(&container(RestartPolicyNameEnum::UNLESS_STOPPED, ours)));
        assert!(!is_due(&container(RestartPolicyNameEnum::NO, ours)));
        assert!(!is_due(&container(RestartPolicyNameEnum::ALWAYS, "")));
        assert!(!is_due(&container(RestartPolicyNameEnum::ALWAYS, "port is already allocated")));
    }
}
