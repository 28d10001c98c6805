//! Compares the contracts of the live definitions with those of the files, before the plan is made.

use std::collections::BTreeSet;

use api::types::ServiceRequest;

use super::{ByName, Comparison};
use crate::model::{ContractChange, Project, network_names};
use crate::project::contract;

impl Comparison {
    /// Sets the [`ContractChange`] of each service.
    pub(in crate::run) fn classify_contracts(&self, project: &mut Project) {
        let Self { saved, wanted, interrupted, networks, .. } = self;
        let physical = networks.after.iter().filter(|(_, network)| network.is_physical());
        let physical = BTreeSet::from_iter(physical.map(|(name, _)| name.clone()));
        for (key, service) in &mut project.services {
            let is_resumed =
                interrupted.was_rolling(key, saved) && !interrupted.serves_on_standby(key, saved);
            service.contract_change = match compare(key, saved, wanted, &physical) {
                ContractChange::None if is_resumed => ContractChange::Resumed,
                change => change,
            };
        }
    }
}

fn compare(
    key: &str,
    saved: &ByName,
    wanted: &ByName,
    physical: &BTreeSet<String>,
) -> ContractChange {
    let Some((old, new)) = saved.get(key).zip(wanted.get(key)) else {
        return ContractChange::None;
    };
    if contract(old) == contract(new) {
        return ContractChange::None;
    }
    if !differs_only_in_networks(old, new) {
        return ContractChange::Ports;
    }
    let shared = &network_names(old) & &network_names(new);
    let left = &network_names(old) - &shared;
    if shared.is_empty() {
        return ContractChange::DisjointNetworks;
    }
    let publishes = |version: &ServiceRequest| {
        !version.ports.is_empty() && !network_names(version).is_subset(physical)
    };
    if shared.is_subset(physical) && publishes(old) && publishes(new) {
        return ContractChange::DisjointOverlays;
    }
    // The old labels apply until the last replica is replaced.
    let mut proxied = old.labels.iter().filter(|(label, _)| label.ends_with(".network"));
    if let Some((_, network)) = proxied.find(|(_, name)| left.contains(&name.to_lowercase())) {
        return ContractChange::ProxyNetwork(network.clone());
    }
    let moves_apart = saved.iter().any(|(name, other_old)| {
        let Some(other_new) = wanted.get(name) else { return false };
        let [before, after] = [other_old, other_new].map(network_names);
        let leaves_too = !(&before - &after).is_disjoint(&left);
        leaves_too && (before.is_disjoint(&shared) || after.is_disjoint(&shared))
    });
    if moves_apart { ContractChange::JointMove } else { ContractChange::SharedNetworks }
}

/// Whether the contracts would be equal on the same networks.
pub(super) fn differs_only_in_networks(old: &ServiceRequest, new: &ServiceRequest) -> bool {
    contract(&ServiceRequest { networks: new.networks.clone(), ..old.clone() }) == contract(new)
}

#[cfg(test)]
mod tests {
    use api::types::PortRequest;

    use super::*;
    use crate::run::definitions::by_name;

    fn service(name: &str, networks: &str) -> ServiceRequest {
        let networks = networks.split(' ').map(|name| (name.to_owned(), Default::default()));
        ServiceRequest { name: name.into(), networks: networks.collect(), ..Default::default() }
    }

    fn change(saved: &[ServiceRequest], wanted: &[ServiceRequest]) -> ContractChange {
        compare("web", &by_name(saved), &by_name(wanted), &["lan".to_owned()].into())
    }

    #[test]
    fn published_ports_need_a_shared_overlay_network() {
        let published = |networks| ServiceRequest {
            ports: vec![PortRequest::to(80)],
            ..service("web", networks)
        };
        let moved = change(&[published("a lan")], &[published("b lan")]);
        assert_eq!(moved, ContractChange::DisjointOverlays);
        let added = change(&[published("lan")], &[published("b lan")]);
        assert_eq!(added, ContractChange::SharedNetworks);
        let unpublished = change(&[service("web", "a lan")], &[service("web", "b lan")]);
        assert_eq!(unpublished, ContractChange::SharedNetworks);
    }

    #[test]
    fn a_service_does_not_roll_off_the_network_of_its_proxy_label() {
        let labelled = |networks, name: &str| ServiceRequest {
            labels: [("traefik.swarm.network".to_owned(), name.to_owned())].into(),
            ..service("web", networks)
        };
        let early = change(&[labelled("a b", "a")], &[labelled("b", "b")]);
        assert_eq!(early, ContractChange::ProxyNetwork("a".into()));
        let late = change(&[labelled("a b", "b")], &[labelled("b", "b")]);
        assert_eq!(late, ContractChange::SharedNetworks);
    }

    #[test]
    fn a_move_is_joint_only_with_a_service_that_lacks_the_shared_networks() {
        for (client, expected) in
            [("a", ContractChange::JointMove), ("a b", ContractChange::SharedNetworks)]
        {
            let saved = [service("web", "a b"), service("client", client)];
            assert_eq!(change(&saved, &[service("web", "b"), service("client", "b")]), expected);
        }
    }
}
