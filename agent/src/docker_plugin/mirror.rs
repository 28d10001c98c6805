//! Creates the Docker network that mirrors a cluster network.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use api::compose;
use api::types::Problem;
use bollard::ClientVersion;
use bollard::models::{Ipam, IpamConfig, NetworkCreateRequest};
use codes::ProblemCode;
use desired::addresses::{families, gateway};
use gossip::Network;
use keeper::docker::{CREATED_IN_LABEL, DRIVER, ENCRYPTED, MTU, NETWORK};
use requests::isolation::ISOLATED_BY;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::docker_engine::connect;

/// Recreates a cluster network that a user is removing from Docker. Otherwise Compose would create
/// its own network instead. Before version 25, Docker briefly has two networks of that name. From
/// version 25 on, the creation succeeds only once the old network is gone.
pub(super) async fn give_back(socket: &Path, network: &Network) {
    let socket = socket.to_owned();
    let wanted = create_request(network);
    let (first, tried) = oneshot::channel();
    tokio::spawn(async move {
        let Ok(docker) = connect(&socket).await else { return };
        let mut first = Some(first);
        for _ in 0..GIVING_BACK {
            let made = docker.create_network(wanted.clone()).await;
            if let Some(first) = first.take() {
                let _ = first.send(());
            }
            if made.is_ok() {
                return;
            }
            sleep(Duration::from_millis(10)).await;
        }
    });
    let _ = timeout(FIRST, tried).await;
}

/// The reason why a Docker with this API version cannot have a network, if there is one.
pub(super) fn unsupported(network: &Network, api: ClientVersion) -> Option<Problem> {
    let name = &network.settings.name;
    (network.body.subnet4.is_none() && api < IPV6_ONLY_API).then(|| {
        let message = format!(
            "network {name} is missing from this host's Docker: IPv6-only networks need Docker 28 or later"
        );
        let hint = format!(
            "upgrade Docker, or attach containers with: overlayd attach --network {name} --container NAME"
        );
        Problem::new(ProblemCode::DockerRefuses, message).hint(hint).subject(format!("network/{name}"))
    })
}

/// The request that creates a cluster network in Docker.
pub(super) fn create_request(network: &Network) -> NetworkCreateRequest {
    // Copy the network's labels and options, because Compose looks for those that it has set.
    let mut labels: HashMap<_, _> = network.settings.labels.clone().into_iter().collect();
    labels.remove(CREATED_IN_LABEL);
    labels.remove(compose::CONFIG_HASH);
    // Omit this label: Docker cannot change labels, so it would remain after
    // `policy isolate --undo`.
    labels.remove(ISOLATED_BY);
    labels.insert(NETWORK.to_owned(), network.id.to_string());
    let mtu = network.settings.mtu.map(|mtu| (MTU.to_owned(), mtu.to_string()));
    let encrypted = network.body.encrypted.then(|| (ENCRYPTED.to_owned(), "true".to_owned()));
    let options: HashMap<_, _> = mtu.into_iter().chain(encrypted).collect();
    let pool = |(_, net): (_, ipnet::IpNet)| IpamConfig {
        subnet: Some(net.to_string()),
        gateway: Some(gateway(&network.body, net).to_string()),
        ..IpamConfig::default()
    };
    NetworkCreateRequest {
        name: network.settings.name.clone(),
        driver: Some(DRIVER.to_owned()),
        internal: Some(network.body.internal),
        // When a host leaves a swarm, Docker disconnects all containers from attachable networks,
        // whatever their driver.
        attachable: Some(false),
        enable_ipv4: Some(network.body.subnet4.is_some()),
        enable_ipv6: Some(network.body.subnet6.is_some()),
        ipam: Some(Ipam {
            driver: Some(DRIVER.to_owned()),
            config: Some(families(network).map(pool).collect()),
            options: None,
        }),
        options: Some(options),
        labels: Some(labels),
        ..NetworkCreateRequest::default()
    }
}

/// The number of attempts, 10 ms apart. After that, the next sync recreates the network.
const GIVING_BACK: usize = 20;
/// How long `give_back` waits for its first attempt to recreate the network.
const FIRST: Duration = Duration::from_millis(500);
/// The API of Docker 28. Earlier versions ignore `EnableIPv4`, and add an IPv4 subnet.
const IPV6_ONLY_API: ClientVersion = ClientVersion { major_version: 1, minor_version: 48 };

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn ipv6_only_networks_need_docker_28() {
        let mut cluster = Cluster::new(1);
        let (four, six) =
            (cluster.network(0, "four", "10.0.0.0/24"), cluster.network(0, "six", "fd00::/64"));
        let is_supported = |id, minor_version| {
            let api = ClientVersion { major_version: 1, minor_version };
            unsupported(&cluster.state.networks[&id], api).is_none()
        };
        assert!(is_supported(four, 41) && is_supported(six, 48) && !is_supported(six, 47));
    }

    #[test]
    fn an_operators_isolation_does_not_change_the_docker_network() {
        let mut cluster = Cluster::new(1);
        let (app, manager) = (cluster.network(0, "app", "10.0.0.0/24"), cluster.node(0));
        let network = cluster.state.networks.get_mut(&app).expect("created");
        network.settings.labels.insert(compose::PROJECT.into(), "shop".into());
        let before = create_request(network);
        requests::isolation::isolate(&mut network.settings, manager);
        assert_eq!(create_request(network), before);
    }
}
