//! The definitions of a service whose networks change in a rolling update.
//!
//! The service is on the networks of both versions, as in a [move](super::moves). While replicas
//! are replaced, only the shared networks are active, because every replica is on those. An
//! interrupted run thus leaves a saved definition that suits all containers.
//!
//! | Stage | Active | Standby |
//! |---|---|---|
//! | Before the first step | Old | Shared |
//! | During the steps | Shared | Old |
//! | After the last step | Shared | New |
//! | Before the final definition | New | Shared |
//!
//! A rollback takes the stages in reverse. A stage that changes no active network is skipped.

use std::collections::BTreeSet;
use std::time::Duration;

use api::error::Failure;
use api::types::ServiceRequest;

use super::moves::{DNS_TTL, add_networks, remove_standby, set_sides};
use super::{Definitions, Transition};
use crate::model::{Container, network_names};

impl Transition<'_> {
    /// Extends a definition to the networks of both versions, of which the shared ones are active.
    /// It changes nothing unless the update [rolls across networks](Self::rolls_across_networks).
    pub(in crate::run) fn on_shared_networks(
        self,
        mut definition: ServiceRequest,
    ) -> ServiceRequest {
        if self.rolls_across_networks {
            add_networks(&mut definition, self.old);
            set_sides(&mut definition, &self.shared_networks(), &network_names(self.old));
        }
        definition
    }

    fn shared_networks(self) -> BTreeSet<String> {
        &network_names(self.old) & &network_names(self.new)
    }
}

impl Definitions<'_> {
    /// Whether an interrupted rolling update has left a definition under which `container` can
    /// serve, because it has all active networks.
    pub(in crate::run) fn still_serves(&self, container: &Container) -> bool {
        let key = &container.service;
        self.moves.was_rolling(key, &self.saved)
            && self
                .switchover
                .resolved_networks(&self.saved[key])
                .is_subset(&container.network_names())
    }

    /// Whether the live definition no longer suits the old containers: it lacks one of their
    /// networks, or has an active one that they lack.
    pub(in crate::run) async fn has_left_old_networks(&self, transition: Transition<'_>) -> bool {
        let key = &transition.new.name;
        let Some(mut live) = self.live(key).await else { return false };
        let interrupted =
            self.moves.standby_side(key).filter(|_| self.moves.was_rolling(key, &self.saved));
        let mut old_sides = interrupted.into_iter().chain([transition.old]);
        let lacks_network =
            old_sides.any(|old| !network_names(old).is_subset(&network_names(&live)));
        remove_standby(&mut live);
        lacks_network || !network_names(&live).is_subset(&network_names(transition.old))
    }

    /// Moves the ports and the DNS records to the shared networks, before any container changes.
    pub(in crate::run) async fn activate_shared(
        &self,
        transition: Transition<'_>,
    ) -> Result<(), Failure> {
        self.activate(transition, &transition.shared_networks()).await
    }

    /// Moves the ports to the networks of the only `version` that is left.
    pub(in crate::run) async fn activate_version(
        &self,
        transition: Transition<'_>,
        version: &ServiceRequest,
    ) -> Result<(), Failure> {
        if version.ports.is_empty() {
            return Ok(());
        }
        self.activate(transition, &network_names(version)).await
    }

    /// Lets all hosts program the `target` networks, makes them active, and waits for the clients.
    async fn activate(
        &self,
        transition: Transition<'_>,
        target: &BTreeSet<String>,
    ) -> Result<(), Failure> {
        let key = &transition.new.name;
        let Some(mut live) = self.live(key).await else { return Ok(()) };
        let has_old = network_names(transition.old).is_subset(&network_names(&live));
        remove_standby(&mut live);
        let current = &network_names(&live);
        // A rollback needs the old networks again before it lists the old standbys.
        let is_complete = current == target && (has_old || !self.is_rolling_back.get());
        if !transition.rolls_across_networks || is_complete {
            return Ok(());
        }
        self.edit(key, |definition| {
            add_networks(definition, transition.new);
            add_networks(definition, transition.old);
            set_sides(definition, current, target);
        })
        .await?;
        self.cluster.settle().await?;
        self.edit(key, |definition| set_sides(definition, target, current)).await?;
        let dns_delay = if current.is_subset(target) { Duration::ZERO } else { DNS_TTL };
        self.cluster.await_proxies(dns_delay).await
    }
}
