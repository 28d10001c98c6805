//! Diffs Docker's networks against the cluster's. Cluster networks are mirrored into Docker, and
//! networks created in Docker are adopted.
//!
//! Docker allows two networks with one name. A mirrored network is therefore identified by its
//! label, and an adopted one by its Docker id, which is the cluster network's nonce.

use std::collections::{BTreeMap, BTreeSet};

use api::compose;
use api::types::NetworkRequest;
use api::types::Problem;
use bollard::models;
use codes::ProblemCode;
use desired::addresses::families;
use desired::test_networks::is_test_network;
use gossip::{ClusterState, Network, NetworkId};
use ipnet::IpNet;
use keeper::docker::{CREATED_IN_LABEL, DRIVER, ENCRYPTED, MTU, NETWORK, half};
use requests::networks::check::is_reserved;

use super::create::encrypted;

/// The actions that bring Docker and the cluster into agreement.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Changes {
    /// The cluster network behind each Docker network, by Docker id, even if one of the two is
    /// gone.
    pub(super) known: BTreeMap<String, NetworkId>,
    /// Docker networks to remove, with the reason.
    pub(super) remove: Vec<(String, &'static str)>,
    /// Cluster networks to create in Docker.
    pub(super) make: Vec<NetworkId>,
    /// Docker networks to create in the cluster, by Docker id.
    pub(super) adopt: Vec<(String, NetworkRequest)>,
    /// Conflicts that need an operator.
    pub(super) problems: Vec<Problem>,
}

/// Compares Docker's networks with the cluster's. `known` is the previous mapping, and `quiet` says
/// that Docker has no operation in progress.
pub(super) fn changes(
    state: &ClusterState,
    known: &BTreeMap<String, NetworkId>,
    listed: &[models::Network],
    quiet: bool,
) -> Changes {
    let is_listed = |id: &String| listed.iter().any(|network| network.id.as_ref() == Some(id));
    let is_there = |id: &NetworkId| state.networks.get(id).is_some_and(|network| !network.removing);
    // Docker stops listing a network before it calls `DeleteNetwork`. Keep the mapping until then.
    let leaving = known.iter().filter(|(docker_id, id)| !is_listed(docker_id) && is_there(id));
    let leaving = leaving.filter(|_| !quiet).map(|(docker_id, id)| (docker_id.clone(), *id));
    let leaving: BTreeMap<_, _> = leaving.collect();
    let mut changes = Changes { known: leaving.clone(), ..Changes::default() };
    let mut there = BTreeSet::new();
    let (ours, others): (Vec<_>, Vec<_>) =
        listed.iter().partition(|network| network.driver.as_deref() == Some(DRIVER));
    let label = |network: &models::Network| {
        network.labels.as_ref()?.get(NETWORK)?.parse::<NetworkId>().ok()
    };
    // User-created networks come first, so that the mirror is removed if both exist.
    let (made_here, users): (Vec<_>, Vec<_>) = ours.into_iter().partition(|n| label(n).is_some());
    for network in users.into_iter().chain(made_here) {
        let Some(docker_id) = &network.id else { continue };
        let represented = label(network)
            .or_else(|| of_user(state, docker_id).map(|network| network.id))
            .or_else(|| known.get(docker_id).copied());
        match represented {
            Some(id) if !is_there(&id) => {
                changes.known.insert(docker_id.clone(), id);
                changes.remove.push((docker_id.clone(), "removed from the cluster"));
            }
            Some(id) if there.insert(id) => _ = changes.known.insert(docker_id.clone(), id),
            Some(_) => changes.remove.push((docker_id.clone(), "duplicate")),
            None => changes.adopt.push((docker_id.clone(), request(network))),
        }
    }
    there.extend(leaving.into_values());
    let missing = state
        .networks
        .values()
        .filter(|n| !n.removing && !there.contains(&n.id) && !is_test_network(n));
    for network in missing.filter(|n| n.conflict.is_none() && n.vni_conflict.is_none()) {
        let name = &network.settings.name;
        if changes.adopt.iter().any(|(_, request)| request.name == *name) {
            // A Docker network with this name is about to be adopted, and that step reports the
            // name conflict.
            continue;
        }
        if is_left_to_swarm(state, network, &others) {
            continue;
        }
        match find_conflict(network, &others) {
            Some(problem) => changes.problems.push(problem),
            None => changes.make.push(network.id),
        }
    }
    changes
}

/// The cluster network that was adopted from a Docker network.
pub(super) fn of_user<'a>(state: &'a ClusterState, docker_id: &str) -> Option<&'a Network> {
    let nonce = half(docker_id)?;
    state.networks.values().find(|network| network.body.nonce == nonce)
}

/// Whether Swarm may still need the name of an imported network. A worker has Swarm's network only
/// while a task uses it, so a mirror would take the name from the next task.
fn is_left_to_swarm(state: &ClusterState, network: &Network, others: &[&models::Network]) -> bool {
    network.settings.labels.contains_key(compose::IMPORTED)
        && state.services_on(network.id).next().is_none()
        && others.iter().any(|other| other.driver.as_deref() == Some("overlay"))
}

/// The conflict that prevents creating a network in Docker, if there is one.
fn find_conflict(network: &Network, others: &[&models::Network]) -> Option<Problem> {
    let name = &network.settings.name;
    let title = |other: &models::Network| other.name.clone().unwrap_or_default();
    if let Some(other) = others.iter().find(|other| other.name.as_ref() == Some(name)) {
        let driver = other.driver.as_deref().unwrap_or("unknown");
        let project = other.labels.as_ref().and_then(|labels| labels.get(compose::PROJECT));
        let replace = |command| format!("{command}; the cluster's network then replaces it");
        let hint = match project {
            _ if is_reserved(name) => format!(
                "Docker reserves this name; attach containers by id: overlayd attach --network {} --container NAME",
                network.id
            ),
            Some(project) => {
                replace(format!("docker compose -p {project} down, wait a moment, then up"))
            }
            None => replace(format!("docker network rm {name}")),
        };
        return Some(Problem::new(ProblemCode::DockerNameTaken, format!(
                "network {name} is missing from this host's Docker, which already has a network of that name with driver {driver}"
            )).hint(hint).subject(format!("network/{name}")));
    }
    let bridges = others.iter().filter(|other| other.driver.as_deref() == Some("bridge"));
    let overlapping = |other: &&&models::Network| {
        let subnets = subnets(other);
        families(network).any(|(_, own)| {
            subnets.iter().any(|subnet| subnet.contains(&own) || own.contains(subnet))
        })
    };
    let other = title(bridges.clone().find(overlapping)?);
    Some(Problem::new(ProblemCode::DockerSubnetTaken, format!(
            "network {name} is missing from this host's Docker: its subnet overlaps Docker network {other}"
        )).hint(format!("docker network rm {other}, then recreate it with another --subnet")).subject(format!("network/{name}")))
}

/// The request that creates a user's Docker network in the cluster.
fn request(network: &models::Network) -> NetworkRequest {
    let subnets = subnets(network);
    let pools = || network.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten());
    let has = |is_v6: bool| subnets.iter().any(|subnet| subnet.addr().is_ipv6() == is_v6);
    let option = |name: &str| network.options.as_ref()?.get(name);
    let aux = pools().filter_map(|pool| pool.auxiliary_addresses.as_ref()).flatten();
    let aux = aux.filter_map(|(name, address)| Some((name.clone(), address.parse().ok()?)));
    let labels = network.labels.iter().flatten().map(|(name, value)| (name.clone(), value.clone()));
    NetworkRequest {
        name: network.name.clone().unwrap_or_default(),
        ipv4: Some(has(false)),
        ipv6: Some(has(true)),
        encrypted: option(ENCRYPTED).and_then(|value| encrypted(value)),
        internal: network.internal.unwrap_or_default(),
        isolated: false,
        multicast: false,
        hosts: false,
        labels: labels.chain([(CREATED_IN_LABEL.to_owned(), "docker".to_owned())]).collect(),
        mtu: option(MTU).and_then(|value| value.parse().ok()),
        aux_addresses: aux.collect(),
        gateways: pools().filter_map(|pool| pool.gateway.as_ref()?.parse().ok()).collect(),
        ip_ranges: pools().filter_map(|pool| pool.ip_range.as_ref()?.parse().ok()).collect(),
        subnets,
        ..NetworkRequest::default()
    }
}

fn subnets(network: &models::Network) -> Vec<IpNet> {
    let pools = network.ipam.iter().flat_map(|ipam| ipam.config.iter().flatten());
    pools.filter_map(|pool| pool.subnet.as_ref()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use desired::testing::Cluster;

    fn listed(id: &str, name: &str, driver: &str, subnet: &str) -> models::Network {
        let pool =
            models::IpamConfig { subnet: Some(subnet.into()), ..models::IpamConfig::default() };
        models::Network {
            id: Some(id.into()),
            name: Some(name.into()),
            driver: Some(driver.into()),
            ipam: Some(models::Ipam { config: Some(vec![pool]), ..models::Ipam::default() }),
            ..models::Network::default()
        }
    }

    fn marked(id: &str, network: NetworkId) -> models::Network {
        let labels = HashMap::from([(NETWORK.to_owned(), network.to_string())]);
        models::Network { labels: Some(labels), ..listed(id, "app", DRIVER, "10.0.0.0/24") }
    }

    #[test]
    fn each_network_of_the_cluster_is_in_docker_once() {
        let mut cluster = Cluster::new(1);
        let (app, gone) =
            (cluster.network(0, "app", "10.0.0.0/24"), NetworkId::from_bytes([9; 16]));
        let none = BTreeMap::new();
        assert_eq!(changes(&cluster.state, &none, &[], false).make, [app]);

        let all = [marked("1", app), marked("2", app), marked("3", gone)];
        let found = changes(&cluster.state, &none, &all, false);
        assert_eq!(found.known, BTreeMap::from([("1".into(), app), ("3".into(), gone)]));
        let removed: Vec<_> = found.remove.iter().map(|(id, _)| id.as_str()).collect();
        assert_eq!((removed, found.make), (vec!["2", "3"], vec![]));
    }

    #[test]
    fn a_docker_network_is_adopted_once_and_not_after_its_removal() {
        let mut cluster = Cluster::new(1);
        let id = "0123456789abcdef".repeat(4);
        let all = [listed(&id, "app", DRIVER, "10.0.0.0/24")];
        let none = BTreeMap::new();
        let found = changes(&cluster.state, &none, &all, false);
        let [(docker_id, request)] = &found.adopt[..] else { panic!("{found:?}") };
        assert_eq!(
            (request.name.as_str(), request.ipv4, request.ipv6),
            ("app", Some(true), Some(false))
        );
        assert_eq!(request.labels[CREATED_IN_LABEL], "docker");

        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.state.networks.get_mut(&app).expect("made before").body.nonce =
            half(docker_id).expect("long enough");
        let found = changes(&cluster.state, &none, &all, false);
        assert!(found.adopt.is_empty() && found.make.is_empty(), "{found:?}");

        cluster.state.networks.clear();
        let gone = changes(&cluster.state, &found.known, &all, false);
        assert_eq!((gone.adopt.len(), gone.remove.len()), (0, 1));
        assert_eq!(
            changes(&cluster.state, &gone.known, &all, false),
            gone,
            "until Docker has it no more"
        );
    }

    #[test]
    fn what_docker_is_about_to_delete_is_still_known() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let known = BTreeMap::from([("1".to_owned(), app)]);
        let found = changes(&cluster.state, &known, &[], false);
        assert_eq!((&found.known, found.make), (&known, vec![]), "or it would come back");
        let found = changes(&cluster.state, &known, &[], true);
        assert_eq!((found.known.len(), found.make), (0, vec![app]), "it was deleted unseen");

        let second = changes(&cluster.state, &known, &[marked("2", app), marked("1", app)], false);
        assert!(!second.known.contains_key("1"), "its end is not that of the cluster's network");

        cluster.state.networks.clear();
        assert!(changes(&cluster.state, &known, &[], false).known.is_empty());
    }

    #[test]
    fn removing_a_built_in_network_is_never_suggested() {
        let mut cluster = Cluster::new(1);
        let id = cluster.network(0, "host", "10.0.0.0/24");
        let built_in = [listed("1", "host", "host", "172.17.0.0/16")];
        let found = changes(&cluster.state, &BTreeMap::new(), &built_in, false);
        assert!(
            found.problems[0]
                .hint
                .as_ref()
                .is_some_and(|hint| hint.contains(&format!("overlayd attach --network {id}")))
        );
    }

    #[test]
    fn conflicting_docker_networks_are_reported_and_not_removed() {
        let mut cluster = Cluster::new(1);
        cluster.network(0, "app", "10.0.0.0/24");
        for (other, code) in [
            (listed("1", "app", "bridge", "172.17.0.0/16"), "docker_name_taken"),
            (listed("1", "shop_default", "bridge", "10.0.0.0/16"), "docker_subnet_taken"),
        ] {
            let found = changes(&cluster.state, &BTreeMap::new(), &[other], false);
            assert_eq!(
                (found.problems[0].code.as_str(), found.make.len(), found.remove.len()),
                (code, 0, 0)
            );
        }
    }

    #[test]
    fn a_host_in_a_swarm_gets_an_imported_network_with_its_first_service() {
        let mut cluster = Cluster::new(1);
        let id = cluster.network(0, "proxy", "10.0.1.0/24");
        let settings = &mut cluster.state.networks.get_mut(&id).expect("made before").settings;
        settings.labels.insert(compose::IMPORTED.into(), "true".into());
        let in_swarm = [listed("1", "ingress", "overlay", "10.0.0.0/24")];
        let none = BTreeMap::new();
        assert_eq!(changes(&cluster.state, &none, &in_swarm, false), Changes::default());
        assert_eq!(changes(&cluster.state, &none, &[], false).make, [id]);
        cluster.service(0, id, "web", "10.0.1.200");
        assert_eq!(changes(&cluster.state, &none, &in_swarm, false).make, [id]);
    }
}
