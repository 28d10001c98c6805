//! Sums the service traffic counters of all members, by service and backend.
//!
//! A connection is counted once, where its DNAT happens: in the client's sandbox, or on the ingress
//! node.

mod counts;

use std::collections::BTreeMap;

use api::error::Failure;
use api::types::{Traffic, TrafficOfBackend};
use gossip::{ClusterState, EndpointId, ServiceId};
use requests::names;

use crate::cluster::counters::ClusterRows;
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::dataplane::state::DataPlaneState;
use gossip::net::unix_ms;

pub(crate) use counts::{Counts, Row, local_counters};

/// Reads another node's counters.
pub(crate) const COUNTED: Call<(), Vec<Row>> = Call::new("counted");

/// The traffic of all services, as all members have counted it.
///
/// # Errors
/// This node's own namespaces cannot be read.
pub(crate) async fn cluster_traffic(
    dataplane: &DataPlaneState,
    joined: &Joined,
) -> Result<Traffic, Failure> {
    let own = local_counters(dataplane, &joined.state()).await?;
    let (mut responses, missing) = COUNTED.ask_members(joined, &[], &()).await;
    responses.push((joined.id, own));
    Ok(shown(&joined.state(), ClusterRows::merge(responses, missing)))
}

/// Sums the rows by service and backend. Backends without traffic are included.
fn shown(state: &ClusterState, all: ClusterRows<Row>) -> Traffic {
    let mut sums: BTreeMap<(ServiceId, BackendKey), Counts> = BTreeMap::new();
    let mut places: BTreeMap<(ServiceId, std::net::IpAddr), EndpointId> = BTreeMap::new();
    for service in state.services.values() {
        for backend in state.backends_of(service) {
            let id = backend.endpoint.body.id;
            let addresses = backend.endpoint.body.addresses();
            places.extend(addresses.map(|address| ((service.id, address), id)));
            sums.entry((service.id, BackendKey::Endpoint(id))).or_default();
        }
    }
    for row in all.rows {
        let Ok(service) = row.service.parse() else { continue };
        let place = places.get(&(service, row.backend)).copied();
        let place = place.map_or(BackendKey::Gone(row.backend), BackendKey::Endpoint);
        sums.entry((service, place)).or_default().add(row.counts);
    }
    let known = sums.into_iter().filter_map(|((service, place), counts)| {
        let name = state.services.get(&service)?.name();
        let id = service.to_string();
        let endpoint = match place {
            BackendKey::Endpoint(endpoint) => state.endpoints.get(&endpoint),
            BackendKey::Gone(_) => None,
        };
        let network = endpoint.and_then(|e| state.networks.get(&e.body.network));
        Some(TrafficOfBackend {
            service: name,
            service_id: id,
            backend: match place {
                BackendKey::Gone(address) => address.to_string(),
                BackendKey::Endpoint(id) => endpoint.map_or_else(|| id.short(), names::own_name),
            },
            backend_id: endpoint.map(|endpoint| endpoint.body.id.to_string()),
            network: network.map(|network| network.settings.name.clone()),
            node: endpoint.map(|endpoint| state.node_name(endpoint.node)),
            connections: counts.connections,
            sent_bytes: counts.sent_bytes,
            received_bytes: counts.received_bytes,
        })
    });
    let mut backends: Vec<_> = known.collect();
    backends.sort_by(|a, b| {
        let key = |row: &TrafficOfBackend| {
            (row.service.clone(), row.service_id.clone(), row.network.clone(), row.backend.clone())
        };
        key(a).cmp(&key(b))
    });
    Traffic {
        at_unix_ms: unix_ms(),
        backends,
        silent: state.node_names(all.missing.unreachable),
        not_asked: state.node_names(all.missing.not_asked),
        truncated: state.node_names(all.truncated),
    }
}

/// A backend: a live endpoint, or the address of one that is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BackendKey {
    Endpoint(EndpointId),
    Gone(std::net::IpAddr),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::counters::MAX_ROWS;
    use crate::cluster::rpc::Missing;
    use desired::testing::Cluster;

    #[test]
    fn counts_of_all_nodes_are_summed_by_backend_and_those_without_are_shown() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24,fd00::/64");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        for (node, addresses) in [(0, "10.0.0.2,fd00::2"), (1, "10.0.0.3")] {
            let id = cluster.endpoint(node, app, &format!("w{node}"), addresses);
            cluster.body(id).service = Some("web".into());
        }
        let row = |service: ServiceId, backend: &str, n: u64| Row {
            service: service.to_string(),
            backend: backend.parse().expect("an address"),
            counts: Counts { connections: n, sent_bytes: 10 * n, received_bytes: 100 * n },
        };
        let other = ServiceId::from_bytes([0xee; 16]);
        // Counts from other nodes are untrusted, and must not overflow.
        let most = Counts { connections: u64::MAX, sent_bytes: u64::MAX, received_bytes: 1 };
        let absurd = Row { counts: most, ..row(web, "10.0.0.3", 0) };
        let sum = |rows| {
            let responses = vec![(cluster.node(1), rows)];
            let missing = Missing { unreachable: [cluster.node(2)].into(), ..Missing::default() };
            shown(&cluster.state, ClusterRows::merge(responses, missing))
        };
        let absurd = sum(vec![absurd; MAX_ROWS]);
        assert_eq!(absurd.truncated, ["host1"]);
        let most = absurd.backends.iter().map(|b| b.connections).max();
        assert_eq!(most, Some(u64::MAX));
        let rows = [
            row(web, "10.0.0.2", 1),
            row(web, "fd00::2", 2),
            row(web, "10.0.0.2", 4),
            row(web, "10.0.0.9", 8),
            row(other, "10.0.0.2", 16),
        ];
        let traffic = sum(rows.to_vec());
        assert!(traffic.truncated.is_empty());
        let said: Vec<_> = traffic
            .backends
            .iter()
            .map(|b| (b.backend.as_str(), b.node.as_deref(), b.connections, b.received_bytes))
            .collect();
        assert_eq!(
            said,
            [
                ("10.0.0.9", None, 8, 800),
                ("w0", Some("host0"), 7, 700),
                ("w1", Some("host1"), 0, 0)
            ]
        );
        assert_eq!(traffic.silent, ["host2"]);
    }
}
