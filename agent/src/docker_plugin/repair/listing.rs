//! Makes Docker list a container's current state.
//!
//! Docker lists a start or an exit only after it has saved the container, while an inspection is
//! always current. An update that changes no setting makes it save the container again.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Context as _, ensure};
use bollard::models::{
    ContainerInspectResponse, ContainerStateStatusEnum as Status, ContainerSummary,
    ContainerUpdateBody, EndpointSettings,
};
use bollard::query_parameters::ListContainersOptions;
use tracing::info;

use super::{Repairs, is_deployed, is_running};
use crate::docker_engine::summary;

impl Repairs {
    /// Acts on deployed containers and on those with an overlayd network.
    pub(super) async fn refresh_listing(
        &self,
        container: &ContainerInspectResponse,
    ) -> anyhow::Result<()> {
        if !is_deployed(container) && !self.is_on_overlayd(container) {
            return Ok(());
        }
        let id = container.id.as_deref().unwrap_or_default();
        let listed = self.listing_of(id).await?;
        let Some(listed) = listed.filter(|listed| is_stale(listed, container)) else {
            return Ok(());
        };
        // A healthy container may have changed between the two requests.
        let Some(current) = self.look_up(id).await? else { return Ok(()) };
        let relisted = self.listing_of(id).await?;
        if !is_stale(&listed, &current) || relisted.is_none_or(|again| !is_stale(&again, &current))
        {
            return Ok(());
        }
        let name = summary::name(&listed);
        ensure!(
            !is_running(&current) || !may_use_gpu(&current),
            "Docker lists an old state of {name}, and an update could detach its GPU; restart it"
        );
        let saved = self.docker.update_container(id, ContainerUpdateBody::default()).await;
        saved.with_context(|| format!("Docker lists an old state of {name}"))?;
        info!(container = name, "refreshed Docker's listing of a container");
        Ok(())
    }

    async fn listing_of(&self, id: &str) -> anyhow::Result<Option<ContainerSummary>> {
        let filters = Some([("id".to_owned(), vec![id.to_owned()])].into());
        let options = ListContainersOptions { all: true, filters, ..Default::default() };
        Ok(self.docker.list_containers(Some(options)).await?.pop())
    }

    fn is_on_overlayd(&self, container: &ContainerInspectResponse) -> bool {
        let known = &self.agent.local.state().docker_networks;
        let attached = inspected_networks(container).into_iter().flat_map(HashMap::values);
        attached.filter_map(|network| network.network_id.as_ref()).any(|id| known.contains_key(id))
    }
}

/// A container that has restarted has the same status, but new endpoints.
fn is_stale(listed: &ContainerSummary, current: &ContainerInspectResponse) -> bool {
    let status = current.state.as_ref().and_then(|state| state.status);
    if matches!(status, Some(Status::REMOVING | Status::DEAD)) {
        return false;
    }
    let status = status.map(|status| status.to_string());
    let listed_status = listed.state.map(|status| status.to_string());
    let listed_networks =
        listed.network_settings.as_ref().and_then(|settings| settings.networks.as_ref());
    let has_same_endpoints =
        endpoint_ids(listed_networks) == endpoint_ids(inspected_networks(current));
    listed_status != status || is_running(current) && !has_same_endpoints
}

/// An update resets the device rules that NVIDIA's hook has added outside the runtime.
fn may_use_gpu(container: &ContainerInspectResponse) -> bool {
    container.host_config.as_ref().is_some_and(|host| {
        let requests_devices =
            host.device_requests.as_ref().is_some_and(|requests| !requests.is_empty());
        requests_devices || host.runtime.as_ref().is_some_and(|runtime| runtime.contains("nvidia"))
    })
}

type Networks = HashMap<String, EndpointSettings>;

fn inspected_networks(container: &ContainerInspectResponse) -> Option<&Networks> {
    container.network_settings.as_ref()?.networks.as_ref()
}

fn endpoint_ids(networks: Option<&Networks>) -> BTreeSet<&str> {
    let networks = networks.into_iter().flat_map(HashMap::values);
    networks.filter_map(|network| network.endpoint_id.as_deref()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_listing_is_stale_with_another_status_or_the_endpoint_of_an_earlier_run() {
        let networks = |endpoint: &str| json!({"Networks": {"app": {"EndpointID": endpoint}}});
        for (listed, current, expected) in [
            (("running", "a"), ("running", "a"), false),
            (("running", "a"), ("running", "b"), true),
            (("running", "a"), ("exited", ""), true),
            (("exited", ""), ("running", "a"), true),
            (("exited", ""), ("removing", ""), false),
            // After a failed start, Docker saves the container before it deletes the endpoints.
            (("exited", "a"), ("exited", ""), false),
        ] {
            let summary = json!({"State": listed.0, "NetworkSettings": networks(listed.1)});
            let state = json!({"Status": current.0, "Running": current.0 == "running"});
            let details = json!({"State": state, "NetworkSettings": networks(current.1)});
            let summary = from_value(summary).expect("as Docker sends it");
            let details = from_value(details).expect("as Docker sends it");
            assert_eq!(is_stale(&summary, &details), expected, "{listed:?} {current:?}");
        }
    }

    #[test]
    fn a_gpu_comes_from_a_device_request_or_from_the_runtime() {
        for (host, expected) in [
            (json!({"Runtime": "runc", "DeviceRequests": []}), false),
            (json!({"Runtime": "runc", "DeviceRequests": [{"Count": -1}]}), true),
            (json!({"Runtime": "nvidia"}), true),
        ] {
            let details = from_value(json!({"HostConfig": host})).expect("as Docker sends it");
            assert_eq!(may_use_gpu(&details), expected, "{host}");
        }
    }
}
