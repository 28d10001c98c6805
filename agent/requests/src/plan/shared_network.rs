//! Lets a project use a network that another project created, as Compose does. The network stays
//! the other project's.

use api::compose::host_binding;
use api::error::Failure;
use api::types::NetworkRequest;
use codes::ErrorCode;
use gossip::Network;

use super::Planner;
use super::network::{immutable_differences, project_of};
use crate::networks::parents;
use crate::{allowed, dns_family, lists};

impl Planner<'_> {
    /// Plans to use `network` unchanged, or reports the settings that contradict `wanted`.
    ///
    /// Returns false if the network belongs to no project or to another worker. A worker could
    /// otherwise capture another node's stack by creating the stack's network first.
    pub(super) fn use_other_projects_network(
        &mut self,
        network: &Network,
        wanted: &NetworkRequest,
    ) -> bool {
        let name = &network.settings.name;
        let by = network.settings.requested_by;
        let is_trusted = by == self.requester.node || self.state.is_manager(by);
        let Some(owner) = project_of(network).filter(|_| is_trusted) else { return false };
        let differences = self.contradictions(network, wanted);
        if differences.is_empty() {
            self.plan.notices.push(format!(
                "network {name} belongs to project {owner}, and is used unchanged; set `external: true` to confirm that"
            ));
            if network.settings.ipv4_only_dns && !dns_family::is_ipv4_only(wanted, Some(network)) {
                self.plan.notices.push(format!(
                    "names on network {name} resolve to IPv4 only, although the file asks for IPv6; to change that for all projects, run `overlayd network update {name} --ipv4-only-dns=false`"
                ));
            }
            // An MTU restricts no access, and the same option gives different ones in Compose and
            // Swarm files.
            if let Some(mtu) = wanted.mtu.filter(|mtu| Some(*mtu) != network.settings.mtu) {
                self.plan.notices.push(format!(
                    "network {name} keeps its MTU, although the file asks for {mtu}; only project {owner} can change it"
                ));
            }
            return true;
        }
        let message = format!("network {name} belongs to project {owner}, and has other settings");
        let refusal = Failure::conflict(ErrorCode::NotOfProject, message).hint(
            "set `external: true` to use it as it is, or `name:` to create a separate network",
        );
        self.problem(differences.into_iter().fold(refusal, |r, cause| r.because_of(cause)));
        true
    }

    fn contradictions(&self, network: &Network, wanted: &NetworkRequest) -> Vec<String> {
        let body = &network.body;
        let has = &network.settings;
        // A family that the file does not mention may be absent.
        let ipv4 = wanted.ipv4.or(Some(body.subnet4.is_some()));
        let mut differences =
            immutable_differences(network, &NetworkRequest { ipv4, ..wanted.clone() });
        if wanted.encrypted == Some(true) && !network.is_encrypted() {
            differences.push("it is not encrypted".into());
        }
        let egress = || allowed::egress(self.state, self.requester.node, &wanted.egress).ok();
        let parents = parents::requested(wanted, &has.parents, self.state);
        let settings = [
            ("host_binding_ipv4", host_binding(&wanted.labels) != host_binding(&has.labels)),
            ("isolated", wanted.isolated && !has.isolated),
            (
                "allow_to",
                wanted.allow_to.iter().any(|entries| lists::allow_to(entries).ok() != has.allow_to),
            ),
            ("multicast", wanted.multicast && !has.multicast),
            ("hosts", wanted.hosts && !has.hosts),
            (
                "ipv4_only_dns",
                wanted.ipv4_only_dns.is_some_and(|enabled| enabled != has.ipv4_only_dns),
            ),
            ("discovery", wanted.discovery.is_some_and(|enabled| enabled != has.discovery)),
            (
                "discovery_labels",
                wanted
                    .discovery_labels
                    .iter()
                    .flatten()
                    .any(|prefix| !has.is_discovery_label(prefix)),
            ),
            ("routes", !wanted.routes.is_empty() && wanted.routes != has.routes),
            ("egress", !wanted.egress.is_empty() && egress().as_ref() != Some(&has.egress)),
            ("parent", parents != has.parents),
        ];
        let differing = settings.into_iter().filter(|(_, differs)| *differs);
        differences.extend(differing.map(|(key, _)| format!("its setting `{key}` differs")));
        differences
    }
}
