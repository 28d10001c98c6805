//! The rules of `apply` for discovery. Proxies trust the labels of a service that a manager owns,
//! so those labels must be complete and must come from a manager.

use std::collections::BTreeSet;

use api::error::Failure;
use api::types::NetworkRequest;
use codes::ErrorCode;
use gossip::service::{Service, ServiceSpec};
use gossip::{ClusterState, NetworkSettings, proxy_labels};

use super::{NetworkRef, Planner};

/// Returns a test for the labels that discovery could show on any existing or `requested` network.
/// It includes networks without discovery, because turning discovery on rewrites no service.
pub(super) fn label_filter(
    state: &ClusterState,
    requested: &[NetworkRequest],
) -> impl Fn(&str) -> bool + use<> {
    let existing = state.networks.values().flat_map(|network| &network.settings.discovery_labels);
    let requested = requested.iter().flat_map(|network| network.discovery_labels.iter().flatten());
    let prefixes: BTreeSet<_> = existing.chain(requested).cloned().collect();
    move |key| proxy_labels::matches(key, &prefixes)
}

impl Planner<'_> {
    /// Adds a notice if a network keeps a discovery setting that the file omits. Resetting the
    /// setting would remove the routes of every stack that shares the network.
    pub(super) fn notice_kept_discovery(
        &mut self,
        next: &NetworkSettings,
        wanted: &NetworkRequest,
    ) {
        let (key, off) = match (wanted.discovery, &wanted.discovery_labels) {
            (None, _) if next.discovery => ("discovery", "false"),
            (Some(true), None) if !next.discovery_labels.is_empty() => ("discovery_labels", "[]"),
            _ => return,
        };
        self.plan.notices.push(format!(
            "network {} keeps its setting `{key}`, which the file omits; to remove it, set `x-overlayd: {{{key}: {off}}}`",
            next.name
        ));
    }

    /// Whether a network has discovery once the plan is applied.
    pub(super) fn has_discovery(&self, network: &NetworkRef) -> bool {
        match network {
            NetworkRef::Known(id) => {
                let planned = self.plan.settings.iter().find(|settings| settings.network == *id);
                planned.unwrap_or(&self.state.networks[id].settings).discovery
            }
            NetworkRef::New(name) => {
                let mut created = self.plan.create_networks.iter();
                created.any(|network| network.name == *name && network.discovery == Some(true))
            }
        }
    }

    /// Whether a manager must take over a worker's service for the labels of `spec` to apply.
    pub(super) fn needs_manager_as_owner(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        requested: &[NetworkRequest],
    ) -> bool {
        !service.by_manager
            && !self.state.settings.workers_may.discovery
            && spec.labels.keys().map(String::as_str).any(label_filter(self.state, requested))
    }

    /// Refuses a demoted manager's change to its own service if proxy labels are involved. The
    /// service would still count as a manager's.
    pub(super) fn check_demoted_owner(&mut self, service: &Service, spec: &ServiceSpec) {
        let mut keys =
            service.body.spec.labels.keys().chain(spec.labels.keys()).map(String::as_str);
        if service.by_manager && !self.requester.may_all && keys.any(label_filter(self.state, &[]))
        {
            let message = format!(
                "service {} has proxy labels, and {} is no longer a manager",
                service.name(),
                self.state.node_name(self.requester.node)
            );
            self.problem(
                Failure::forbidden(ErrorCode::NotManager, message)
                    .hint("run overlayd apply on a manager"),
            );
        }
    }
}
