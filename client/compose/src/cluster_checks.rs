//! Compares a stack with the cluster's networks, whose settings decide whether some of its
//! restrictions apply.

use api::types::{Dialect, Network, NetworkState};
use types::proxy_labels;

use super::credentials;
use super::diagnostic::{Diagnostic, Findings};
use super::external_networks::Requirement;
use super::model::Stack;

impl Stack {
    /// Whether [`Self::check_against`] can find anything.
    pub fn depends_on_cluster(&self) -> bool {
        let mut services = self.services.values();
        let has_checks =
            services.any(|service| service.allow_from.is_some() || !service.ports.is_empty());
        !self.startup.requirements.is_empty()
            || !self.startup.credential_labels.is_empty()
            || has_checks && self.networks.values().any(|network| network.external)
    }

    /// The errors for the restrictions that would not apply with the cluster's `networks`. A
    /// missing network is left to the agent's planner.
    pub fn check_against(&self, networks: &[Network]) -> Vec<Diagnostic> {
        let mut findings = Findings::default();
        for requirement in &self.startup.requirements {
            self.check_requirement(requirement, networks, &mut findings);
        }
        for key in self.services.keys() {
            self.check_service(key, networks, &mut findings);
        }
        findings.into_sorted(&[])
    }

    fn check_requirement(
        &self,
        Requirement { network: key, restriction, place }: &Requirement,
        networks: &[Network],
        findings: &mut Findings,
    ) {
        if self.startup.unused_networks.contains(key) {
            return;
        }
        let Some(name) = self.networks.get(key).map(|network| &network.request.name) else {
            return;
        };
        let mut own = self.networks.values().filter(|network| !network.external);
        if own.any(|network| network.request.name.eq_ignore_ascii_case(name)) {
            findings
                .error(place, format!("{restriction} has no effect under external network `{key}`"))
                .hint("move it to the key that creates this network");
        } else if find(networks, name).is_some_and(|network| !restriction.holds_for(network)) {
            findings.error(place, format!("external network `{key}` lacks {restriction}")).hint(
                "a stack cannot change an external network; set it where the network is created, or remove it here",
            );
        }
    }

    fn check_service(&self, key: &str, networks: &[Network], findings: &mut Findings) {
        let service = &self.services[key];
        let attached =
            Vec::from_iter(service.networks.keys().filter_map(|name| find(networks, name)));
        if service.allow_from.is_some()
            && let Some(physical) = attached.iter().find(|network| network.driver != "overlay")
        {
            let name = &physical.name;
            findings
                .error_anywhere(format!(
                    "`allow_from` cannot restrict service `{key}`, which is on physical network `{name}`"
                ))
                .hint("put the service only on overlay networks");
        }
        if self.startup.dialect == Dialect::Compose
            && self.containers.contains(key)
            && !service.ports.is_empty()
            && service.networks.keys().all(|name| self.is_internal(name, networks))
        {
            findings
                .error_anywhere(format!(
                    "service `{key}` has `ports`, but its networks are internal in the cluster"
                ))
                .hint("add a network that is not internal, or skip the ports by setting `internal: true` on the external ones");
        }
        // Agents record the labels that a network's discovery shows from the containers themselves.
        for label in self.startup.credential_labels.get(key).into_iter().flatten() {
            let shows =
                |network: &&Network| proxy_labels::matches(label, &network.discovery_labels);
            if attached.iter().any(shows) {
                findings.error_anywhere(credentials::message(label)).hint(credentials::HINT);
            }
        }
    }

    fn is_internal(&self, name: &str, networks: &[Network]) -> bool {
        let mut own = self.networks.values().filter(|network| !network.external);
        match own.find(|network| network.request.name == name) {
            Some(network) => network.request.internal,
            None => find(networks, name).is_some_and(|network| network.internal),
        }
    }
}

fn find<'a>(networks: &'a [Network], name: &str) -> Option<&'a Network> {
    let mut usable = networks.iter().filter(|network| network.state() != NetworkState::Conflicted);
    usable.find(|network| network.name.eq_ignore_ascii_case(name) || network.id == name)
}
