//! Starts containers that Docker failed to restart because the agent was down or had no peer.
//!
//! Docker tries once at its own start and once after a container exits. If the network is
//! unavailable then, the container stays stopped regardless of its restart policy. So does a
//! sidecar that shares one of its namespaces (`--network container:`, `--pid` or `--ipc`).

use std::collections::BTreeMap;

use api::error::Chain;
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerInspectResponse, ContainerSummary, ContainerSummaryStateEnum};
use bollard::query_parameters::{
    InspectContainerOptions, ListContainersOptions, StartContainerOptions,
};
use gossip::NetworkId;
use tracing::{info, warn};

use keeper::docker::DRIVER;

use crate::docker_engine::summary::restart_error;

/// What decides whether and when a container is started.
#[derive(Debug, Default)]
struct Container {
    id: String,
    /// The container's names, without the leading slash.
    names: Vec<String>,
    is_running: bool,
    is_on_overlayd: bool,
    /// The error of its last start, if it has a restart policy.
    error: String,
    /// The names or ID prefixes of the containers whose namespaces it joins.
    owners: Vec<String>,
}

/// Starts the containers that have a restart policy and whose last start failed in the overlayd
/// driver, and their sidecars.
pub(super) async fn revive(
    docker: &Docker,
    networks: &BTreeMap<String, NetworkId>,
) -> Result<(), Error> {
    let all = ListContainersOptions { all: true, ..ListContainersOptions::default() };
    let mut containers = Vec::new();
    for summary in docker.list_containers(Some(all)).await? {
        let has_exited = summary.state == Some(ContainerSummaryStateEnum::EXITED);
        let mut container = Container::listed(summary, networks);
        let options = None::<InspectContainerOptions>;
        // Ignore a failed inspection, because the container may have been removed since the
        // listing.
        if has_exited && let Ok(details) = docker.inspect_container(&container.id, options).await {
            container.add_details(details);
        }
        containers.push(container);
    }
    for id in start_order(&containers) {
        match docker.start_container(id, None::<StartContainerOptions>).await {
            Ok(_) => info!(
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

/// The IDs of the containers to start, each after the containers whose namespaces it joins.
fn start_order(containers: &[Container]) -> Vec<&str> {
    let mut order: Vec<&str> = Vec::new();
    loop {
        let is_started = |container: &Container| order.contains(&container.id.as_str());
        let is_due = |container: &&Container| {
            let owners = container.owners.iter().map(|owner| find(containers, owner));
            let Some(owners) = owners.collect::<Option<Vec<_>>>() else { return false };
            let failed_in_driver = container.is_on_overlayd && container.error.contains(DRIVER);
            let failed_with_owner = OWNER_IS_DOWN.iter().any(|text| container.error.contains(text))
                && owners.iter().any(|owner| owner.is_on_overlayd || is_started(owner));
            (failed_in_driver || failed_with_owner)
                && !is_started(container)
                && owners.iter().all(|owner| owner.is_running || is_started(owner))
        };
        let due: Vec<_> = containers.iter().filter(is_due).map(|due| due.id.as_str()).collect();
        if due.is_empty() {
            return order;
        }
        order.extend(due);
    }
}

/// Resolves a name or an ID prefix. A name wins, as in Docker.
fn find<'a>(containers: &'a [Container], given: &str) -> Option<&'a Container> {
    let given = given.trim_start_matches('/');
    let by_name = containers.iter().find(|one| one.names.iter().any(|name| name == given));
    by_name.or_else(|| containers.iter().find(|one| one.id.starts_with(given)))
}

impl Container {
    fn listed(summary: ContainerSummary, networks: &BTreeMap<String, NetworkId>) -> Self {
        let attached = summary.network_settings.and_then(|settings| settings.networks);
        let mut attached = attached.into_iter().flatten().filter_map(|(_, n)| n.network_id);
        let names = summary.names.iter().flatten();
        Self {
            id: summary.id.unwrap_or_default(),
            names: names.map(|name| name.trim_start_matches('/').to_owned()).collect(),
            is_running: summary.state == Some(ContainerSummaryStateEnum::RUNNING),
            is_on_overlayd: attached.any(|network| networks.contains_key(&network)),
            ..Self::default()
        }
    }

    fn add_details(&mut self, details: ContainerInspectResponse) {
        self.error = restart_error(&details).unwrap_or_default().to_owned();
        let host = details.host_config.unwrap_or_default();
        let modes = [host.network_mode, host.pid_mode, host.ipc_mode].into_iter().flatten();
        self.owners =
            modes.filter_map(|mode| mode.strip_prefix("container:").map(str::to_owned)).collect();
    }
}

/// Parts of Docker's errors for joining a namespace of a container that does not run, in versions
/// 20.10 to 29.
const OWNER_IS_DOWN: [&str; 3] = ["non running container", "is not running", "is restarting"];

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const DRIVER_FAILED: &str = "remote: the overlayd agent is not running on this host";
    const OWNER_FAILED: &str = "cannot join network of a non running container: 0123";

    /// A stopped container with the policy `always`, unless `host` has another. Its ID is its name
    /// with the prefix `id-`.
    fn stopped(name: &str, error: &str, mut host: Value) -> Container {
        let is_on_overlayd = host["NetworkMode"].is_null();
        if host["RestartPolicy"].is_null() {
            host["RestartPolicy"] = json!({"Name": "always"});
        }
        let (id, names) = (format!("id-{name}"), vec![name.to_owned()]);
        let mut container = Container { id, names, is_on_overlayd, ..Container::default() };
        let details = json!({"HostConfig": host, "State": {"Error": error}});
        container.add_details(serde_json::from_value(details).expect("as Docker sends it"));
        container
    }

    fn sidecar(name: &str, error: &str, owner: &str) -> Container {
        stopped(name, error, json!({"NetworkMode": format!("container:{owner}")}))
    }

    #[test]
    fn container_needs_a_restart_policy_and_a_failure_in_the_driver() {
        let is_started = |policy: &str, error: &str| {
            let web = stopped("web", error, json!({"RestartPolicy": {"Name": policy}}));
            !start_order(&[web]).is_empty()
        };
        for policy in ["always", "unless-stopped", "on-failure"] {
            assert!(is_started(policy, DRIVER_FAILED), "{policy}");
        }
        assert!(!is_started("no", DRIVER_FAILED));
        assert!(!is_started("always", ""));
        assert!(!is_started("always", "port is already allocated"));
    }

    #[test]
    fn sidecars_start_after_their_owners() {
        let containers = [
            sidecar("nested", OWNER_FAILED, "id-sid"),
            sidecar("side", OWNER_FAILED, "main"),
            stopped("debugger", DRIVER_FAILED, json!({"PidMode": "container:main"})),
            stopped("main", DRIVER_FAILED, json!({})),
        ];
        assert_eq!(start_order(&containers), ["id-main", "id-side", "id-debugger", "id-nested"]);
    }

    #[test]
    fn sidecar_starts_only_if_it_failed_with_an_owner_that_runs_on_overlayd() {
        let running = |name, host| Container { is_running: true, ..stopped(name, "", host) };
        let containers = [
            running("main", json!({})),
            running("bridged", json!({"NetworkMode": "bridge"})),
            stopped("off", "", json!({})),
            sidecar("due", OWNER_FAILED, "main"),
            sidecar("stopped-by-user", "", "main"),
            sidecar("broken", "no such file or directory", "main"),
            sidecar("of-bridged", OWNER_FAILED, "bridged"),
            sidecar("of-off", OWNER_FAILED, "off"),
            sidecar("of-removed", OWNER_FAILED, "removed"),
            sidecar("of-itself", OWNER_FAILED, "of-itself"),
        ];
        assert_eq!(start_order(&containers), ["id-due"]);
    }
}
