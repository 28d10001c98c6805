//! Carries out the controller's actions through Docker.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use api::compose::PROJECT;
use bollard::Docker;
use bollard::models::{
    ContainerUpdateBody, EndpointSettings, NetworkConnectRequest, RestartPolicy,
    RestartPolicyNameEnum,
};
use failover::{Action, Container, Inventory, Status};
use gossip::EndpointId;
use humantime::parse_rfc3339;
use inspection::{Snapshot, mac_address_label};
use tokio::time::sleep;
use tracing::{info, warn};

use super::{listing, recreation};
use crate::cluster::joined::Joined;
use crate::diagnostics::status::settle;
use crate::docker_engine::summary::{awaits_start, is_down_since_shutdown};
use crate::docker_engine::{Suspect, raw};
use crate::services::drain_container_for;
use crate::state::Agent;
use crate::storage::pending_changes::Change;

/// What one action needs.
pub(super) struct Executor {
    pub(super) agent: Arc<Agent>,
    pub(super) joined: Arc<Joined>,
    pub(super) docker: Docker,
    pub(super) container: Container,
}

impl Executor {
    /// Returns the container's ID and the result. The controller repeats a failed action if it is
    /// still needed.
    pub(super) async fn perform(self, action: Action) -> (String, anyhow::Result<()>) {
        let (what, result) = match action {
            Action::Start => ("start a standby", self.start().await),
            Action::Drain => ("drain a standby", self.drain().await),
            Action::Undrain => ("undrain a container", self.undrain().await),
            Action::Stop => ("stop a standby", self.stop().await),
            Action::StopReplaced => ("stop a replaced container", self.stop_replaced().await),
            Action::Restart if self.joined.host.pending.has_sidecar_restart(&self.container.id) => {
                ("restart a sidecar", self.restart("its owner has restarted").await)
            }
            Action::Restart => ("restart an unhealthy container", self.restart("unhealthy").await),
            Action::RetryStart => ("start a replica", self.retry_start().await),
            Action::RestartSidecars => ("check for sidecars", self.restart_sidecars().await),
        };
        let container = &self.container.name;
        match &result {
            Ok(()) => info!(container, action = what, "changed a container"),
            Err(error) => {
                warn!(container, error = format!("{error:#}"), "cannot {what}");
                sleep(AFTER_FAILURE).await;
            }
        }
        (self.container.id, result)
    }

    async fn start(&self) -> anyhow::Result<()> {
        recreation::restore_networks(&self.agent, &self.docker, &self.container.id).await?;
        self.reconnect().await?;
        if let Err(error) = self.docker.start_container(&self.container.id, None).await {
            // Docker may have failed to delete the new endpoints too, and emits no event for that.
            for network in &self.container.networks {
                self.agent.docker.queue_check(Suspect::Network(network.clone()));
            }
            return Err(error.into());
        }
        self.forget(Change::Restart);
        Ok(())
    }

    /// Connects the container again to the networks that were pruned and recreated. Docker knows
    /// the networks of a container that has run before by their IDs.
    async fn reconnect(&self) -> anyhow::Result<()> {
        let Self { docker, container, .. } = self;
        let details = docker.inspect_container(&container.id, None).await?;
        let networks = details.network_settings.and_then(|settings| settings.networks);
        for (name, old) in networks.into_iter().flatten() {
            let Some(old_id) = old.network_id.filter(|id| !id.is_empty()) else { continue };
            if docker.inspect_network(&name, None).await?.id == Some(old_id) {
                continue;
            }
            let settings = EndpointSettings {
                ipam_config: old.ipam_config,
                mac_address: container.labels.get(&mac_address_label(&name)).cloned(),
                aliases: old.aliases,
                links: old.links,
                driver_opts: old.driver_opts,
                gw_priority: old.gw_priority,
                ..Default::default()
            };
            let request = NetworkConnectRequest {
                container: container.id.clone(),
                endpoint_config: Some(settings),
            };
            let connected = docker.connect_network(&name, request).await;
            connected.with_context(|| format!("cannot reconnect it to network {name}"))?;
        }
        Ok(())
    }

    async fn drain(&self) -> anyhow::Result<()> {
        self.remember(Change::Drain).context("cannot write to the run directory")?;
        // The controller would otherwise stop a standby that still gets traffic.
        self.set_draining(true).await.inspect_err(|_| self.forget(Change::Drain))?;
        settle::await_proxies(&self.agent, settle::Occasion::Drain).await?;
        Ok(())
    }

    async fn undrain(&self) -> anyhow::Result<()> {
        self.set_draining(false).await?;
        self.forget(Change::Drain);
        Ok(())
    }

    async fn set_draining(&self, draining: bool) -> anyhow::Result<()> {
        for endpoint in self.endpoints().await? {
            drain_container_for(&self.joined, endpoint, draining, self.joined.id).await?;
        }
        Ok(())
    }

    async fn stop(&self) -> anyhow::Result<()> {
        let docker = self.docker.clone().with_timeout(STOP_TIMEOUT);
        docker.stop_container(&self.container.id, None).await?;
        Ok(())
    }

    /// The update follows the stop, because it fails while a container crashes in a loop.
    async fn stop_replaced(&self) -> anyhow::Result<()> {
        if self.container.runs() {
            self.stop().await?;
            self.announce("stopped", "replaced by overlayd up");
        }
        let policy = RestartPolicy { name: Some(RestartPolicyNameEnum::NO), ..Default::default() };
        let update = ContainerUpdateBody { restart_policy: Some(policy), ..Default::default() };
        Ok(self.docker.update_container(&self.container.id, update).await?)
    }

    /// Docker's own restart would also start a container that was stopped on purpose meanwhile.
    async fn restart(&self, reason: &str) -> anyhow::Result<()> {
        if !self.container.is_restart_pending || self.is_sidecar_with_endpoints().await? {
            self.drain().await?;
            sleep(self.container.drain_time()).await;
            // An earlier agent may have begun the stop, which is then no reason to give up.
            let is_resumed = self.container.is_restart_pending && self.container.is_drained;
            if !is_resumed && self.status_unless_replaced().await? != Some(Status::Running) {
                self.forget(Change::Restart);
                return self.undrain().await;
            }
        }
        if !self.container.is_restart_pending {
            // On a full disk, the container could be stopped but not attached again.
            self.remember(Change::Restart).context("cannot write to the data directory")?;
        }
        if self.container.runs() {
            self.stop().await?;
            self.forget(Change::Drain);
            sleep(PARKING_TIME).await;
        }
        self.start_unless_replaced(reason).await
    }

    /// A sidecar in its owner's network namespace has no endpoints.
    async fn is_sidecar_with_endpoints(&self) -> anyhow::Result<bool> {
        let is_sidecar = self.joined.host.pending.has_sidecar_restart(&self.container.id);
        Ok(is_sidecar && self.container.runs() && !self.endpoints().await?.is_empty())
    }

    /// Waits until the agent has listed Docker's containers.
    async fn endpoints(&self) -> anyhow::Result<Vec<EndpointId>> {
        self.agent.docker.containers.subscribe().wait_for(Option::is_some).await?;
        Ok(self.agent.docker.endpoints_of(&self.container.id))
    }

    async fn retry_start(&self) -> anyhow::Result<()> {
        // A user may have turned the restart policy off since the listing.
        let details = self.docker.inspect_container(&self.container.id, None).await?;
        let startup = *self.agent.docker.startup.lock();
        if awaits_start(&details) {
            self.start_unless_replaced("its last start had failed").await
        } else if is_down_since_shutdown(&details, startup) {
            self.start_unless_replaced("it had not run since a shutdown").await
        } else {
            Ok(())
        }
    }

    async fn start_unless_replaced(&self, reason: &str) -> anyhow::Result<()> {
        if self.status_unless_replaced().await?.is_none() {
            return Ok(());
        }
        // The agent may be killed during the start. A full disk must not prevent the attempt.
        let marked = self.remember(Change::Sidecars);
        self.start().await?;
        self.announce("restarted", reason);
        // `overlayd up` stops a container again after renaming it, so one of the two sees the other.
        let all = listing::list(&self.docker).await?;
        if all.iter().any(|listed| listed.id == self.container.id && listed.is_parked()) {
            return self.stop().await;
        }
        let marked = marked.or_else(|_| self.remember(Change::Sidecars));
        marked.context("cannot write to the data directory")
    }

    async fn restart_sidecars(&self) -> anyhow::Result<()> {
        for id in self.stale_sidecars().await? {
            let scheduled = self.joined.host.pending.add_sidecar_restart(&id);
            scheduled.context("cannot write to the data directory")?;
        }
        self.forget(Change::Sidecars);
        Ok(())
    }

    /// The IDs of the replicas with a restart policy that run in the container's old namespaces.
    async fn stale_sidecars(&self) -> anyhow::Result<Vec<String>> {
        let details = self.docker.inspect_container(&self.container.id, None).await?;
        let owner_start = details.state.and_then(|state| state.started_at).unwrap_or_default();
        let owner_start = parse_rfc3339(&owner_start).ok();
        let mut candidates = listing::list(&self.docker).await?;
        let state = self.joined.state();
        let records = Inventory { state: &state, node: self.joined.id, containers: None };
        let project = self.container.labels.get(PROJECT);
        candidates.retain(|other| {
            other.labels.get(PROJECT) == project && records.may_follow_owner(other)
        });
        let mut sidecars = Vec::new();
        for Container { id, .. } in candidates {
            let path = format!("/containers/{id}/json");
            // After a failure, the owner is still marked, so the next attempt lists them again.
            let details = raw::get(&self.agent.config.docker.socket, &path).await?;
            let snapshot = Snapshot::new(details);
            let settings = &snapshot.host_config;
            let has_policy = !matches!(settings.restart_policy.name.as_str(), "" | "no");
            let start = parse_rfc3339(&snapshot.state.started_at).ok();
            if has_policy
                && started_before(start, owner_start, SystemTime::now())
                && settings.namespace_owners().any(|owner| self.container.is_known_as(owner))
            {
                sidecars.push(id);
            }
        }
        Ok(sidecars)
    }

    fn remember(&self, change: Change) -> std::io::Result<()> {
        self.joined.host.pending.add(change, &self.container.id)
    }

    fn forget(&self, change: Change) {
        self.joined.host.pending.remove(change, &self.container.id);
    }

    /// The container's status, unless it is gone or `overlayd up` is replacing it.
    async fn status_unless_replaced(&self) -> anyhow::Result<Option<Status>> {
        let all = listing::list(&self.docker).await?;
        let own = all.iter().find(|listed| listed.id == self.container.id);
        Ok(own.filter(|own| !own.is_being_replaced(&all)).map(|own| own.status))
    }

    fn announce(&self, action: &'static str, reason: &str) {
        let detail = format!("{reason}, service {}", self.container.service_name());
        let label = |key: &str| self.container.labels.get(key);
        super::events::announce(&self.joined, &self.container.name, label, action, detail);
    }
}

/// Docker reports the cause only as text. A stale endpoint results from a full disk too.
pub(super) fn is_due_to_full_disk(error: &anyhow::Error) -> bool {
    let text = format!("{error:#}").to_lowercase();
    text.contains("no space left on device") || text.contains("already exists in network")
}

/// Whether a sidecar started before its owner, which has just started. A start in the future was
/// recorded before the clock stepped back.
fn started_before(sidecar: Option<SystemTime>, owner: Option<SystemTime>, now: SystemTime) -> bool {
    sidecar < owner || sidecar > Some(now)
}

/// How long `overlayd up` may take to rename a container that it has stopped.
const PARKING_TIME: Duration = Duration::from_secs(2);
/// Docker responds only after the container's `stop_grace_period`.
const STOP_TIMEOUT: Duration = Duration::from_secs(3600);
/// Limits the rate of an action that keeps failing.
const AFTER_FAILURE: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sidecar_from_before_a_backward_clock_step_is_older_than_its_owner() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let is_older = |start| started_before(Some(at(start)), Some(at(100)), at(102));
        assert!(is_older(99));
        assert!(!is_older(101));
        assert!(is_older(3700));
    }
}
