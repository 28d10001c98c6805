//! Compares a stack with the cluster's networks, whose settings decide whether some of its
//! restrictions apply.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::compose::{gateway_order, host_binding};
use api::types::{ApplyRequest, Dialect, Network, NetworkState, ServiceRequest};
use types::proxy_labels;

use super::credentials;
use super::diagnostic::{Diagnostic, Findings};
use super::external_networks::{Requirement, Restriction};
use super::model::Stack;

impl Stack {
    /// Whether [`Self::check_against`] can find anything.
    pub fn depends_on_cluster(&self) -> bool {
        let mut services = self.services.values();
        let has_checks = services.any(|service| {
            service.allow_from.is_some() || service.allow_to.is_some() || !service.ports.is_empty()
        }) || self
            .networks
            .values()
            .any(|network| network.request.allow_to.is_some());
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

    /// Whether [`Self::withhold_user_lists`] can find anything.
    pub fn records_user_lists(&self) -> bool {
        let mut labels = self.services.values().flat_map(|service| service.labels.keys());
        // A service that reads a discovery socket turns discovery on.
        let has_reader = self.startup.deploy.values().any(|deploy| deploy.docker_socket.is_some());
        self.startup.dialect == Dialect::Compose
            && !has_reader
            && labels.any(|label| credentials::is_user_list(label))
    }

    /// Removes Traefik's lists of users from the `request` of a release that does not mark them,
    /// unless a proxy may read them through discovery. Unlike files, such a release was never
    /// checked for that.
    pub fn withhold_user_lists(&mut self, request: &mut ApplyRequest, networks: &[Network]) {
        let ApplyRequest { networks: stated, services, .. } = request;
        let has_discovery = |name: &String| {
            find(networks, name).is_some_and(|live| live.discovery)
                || stated.iter().any(|own| own.name == *name && own.discovery == Some(true))
        };
        for (key, own) in &self.services {
            let Some(service) = services.iter_mut().find(|service| service.name == own.name) else {
                continue;
            };
            if service.networks.keys().any(has_discovery) {
                continue;
            }
            let lists = service.labels.extract_if(.., |label, value| {
                credentials::is_user_list(label) && credentials::is_credential(label, value)
            });
            for (label, _) in lists {
                let withheld = self.startup.credential_labels.entry(key.clone());
                withheld.or_default().insert(label);
            }
        }
    }

    /// Whether a record of the stack omits a label with this key, because it holds a credential.
    pub fn withholds_label(&self, key: &str) -> bool {
        self.startup.network_credential_labels.contains(key)
            || self.startup.credential_labels.values().any(|labels| labels.contains(key))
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
        let names = service.networks.keys();
        let attached = Vec::from_iter(names.filter_map(|name| self.attachment(name, networks)));
        check_lists(key, service, &attached, findings);
        self.check_ports(key, &attached, findings);
        // Agents record the labels that a network's discovery shows from the containers themselves.
        for label in self.startup.credential_labels.get(key).into_iter().flatten() {
            let shows = |network: &Attachment<'_>| {
                proxy_labels::matches(label, &network.discovery_labels)
                    && (network.discovery || !credentials::is_user_list(label))
            };
            if attached.iter().any(shows) {
                findings.error_anywhere(credentials::message(label)).hint(credentials::HINT);
            }
        }
    }

    fn check_ports(&self, key: &str, attached: &[Attachment<'_>], findings: &mut Findings) {
        let service = &self.services[key];
        if service.ports.is_empty() || attached.len() < service.networks.len() {
            return;
        }
        let overlays = || attached.iter().filter(|network| !network.is_physical);
        let gateway =
            overlays().min_by_key(|network| gateway_order(network.internal, network.name));
        let Some(gateway) = gateway else { return };
        if gateway.internal
            && self.startup.dialect == Dialect::Compose
            && self.containers.contains(key)
            && !self.startup.engine_published.contains(key)
        {
            findings
                .error_anywhere(format!(
                    "service `{key}` has `ports`, but its overlay networks are internal in the cluster"
                ))
                .hint("add an overlay network that is not internal, or remove the ports");
        }
        if gateway.host_binding.is_none()
            && service.ports.iter().any(|port| port.host_ip.is_none())
            && let Some(bound) = overlays().find(|network| self.requires_binding(network.key))
        {
            findings
                .error_anywhere(format!(
                    "`host_binding_ipv4` of network `{}` cannot restrict service `{key}`, whose ports would be published on all addresses through network `{}`",
                    bound.key, gateway.key
                ))
                .hint("give each port a host address");
        }
    }

    fn requires_binding(&self, network: &str) -> bool {
        self.startup.requirements.iter().any(|requirement| {
            requirement.network == network
                && matches!(requirement.restriction, Restriction::HostBinding(_))
        })
    }

    /// `None` for an external network that the cluster lacks.
    fn attachment<'a>(&'a self, name: &str, networks: &'a [Network]) -> Option<Attachment<'a>> {
        let live = find(networks, name);
        let declared = self.networks.iter().filter(|(_, network)| network.request.name == name);
        let (key, declared) = declared.min_by_key(|(_, network)| network.external)?;
        if declared.external {
            return live.map(|live| Attachment {
                key,
                name: &live.name,
                is_physical: live.driver != "overlay",
                internal: live.internal,
                states_allow_to: false,
                host_binding: host_binding(&live.labels),
                discovery: live.discovery,
                discovery_labels: live.discovery_labels.clone(),
            });
        }
        // A network keeps the discovery settings that the files omit.
        let stated = &declared.request;
        let kept_labels = || live.map(|live| live.discovery_labels.clone());
        Some(Attachment {
            key,
            name: &stated.name,
            is_physical: stated.driver.is_some(),
            internal: stated.internal,
            states_allow_to: stated.allow_to.is_some(),
            host_binding: host_binding(&stated.labels),
            discovery: stated.discovery.unwrap_or(live.is_some_and(|live| live.discovery)),
            discovery_labels: stated
                .discovery_labels
                .clone()
                .or_else(kept_labels)
                .unwrap_or_default(),
        })
    }
}

/// A network of a service, with the settings that it has once the stack is applied.
struct Attachment<'a> {
    /// Its Compose key.
    key: &'a str,
    name: &'a str,
    is_physical: bool,
    internal: bool,
    states_allow_to: bool,
    host_binding: Option<IpAddr>,
    discovery: bool,
    discovery_labels: BTreeSet<String>,
}

/// Refuses the lists that a service's traffic would bypass on a physical network.
fn check_lists(
    key: &str,
    service: &ServiceRequest,
    attached: &[Attachment<'_>],
    findings: &mut Findings,
) {
    let Some(physical) = attached.iter().find(|network| network.is_physical) else { return };
    let has_allow_to =
        service.allow_to.is_some() || attached.iter().any(|network| network.states_allow_to);
    for (list, is_stated) in
        [("allow_from", service.allow_from.is_some()), ("allow_to", has_allow_to)]
    {
        if is_stated {
            let name = physical.name;
            findings
                .error_anywhere(format!(
                    "`{list}` cannot restrict service `{key}`, which is on physical network `{name}`"
                ))
                .hint("put the service only on overlay networks");
        }
    }
}

fn find<'a>(networks: &'a [Network], name: &str) -> Option<&'a Network> {
    let mut usable = networks.iter().filter(|network| network.state() != NetworkState::Conflicted);
    usable.find(|network| network.name.eq_ignore_ascii_case(name) || network.id == name)
}
