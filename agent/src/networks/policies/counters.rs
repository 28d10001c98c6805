//! Collects the policy flow counters of all members: refused connections, and connections seen on
//! watched networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::compose;
use api::error::Failure;
use api::types::{Flow, Flows};
use desired::names_of;
use gossip::{ClusterState, Endpoint, EndpointId, NetworkId, NodeId, Tag};
use overlay::policies::{REFUSED, SEEN};
use overlay::{Element, Family, NetnsKey, Value};
use requests::names::own_name;
use serde::{Deserialize, Serialize};

use crate::cluster::counters::{ClusterRows, MAX_ROWS, namespaces, read_set};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;

/// Asks a node for the flows that it has counted.
pub(crate) const POLICY_COUNTERS: Call<FlowKind, Vec<Row>> = Call::new("flows");

/// Which flow counters to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FlowKind {
    /// Connections that policies refused.
    Refused,
    /// Connections that were seen on watched networks.
    Seen,
}

/// Packets of one endpoint to a port of another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Row {
    /// The network's VNI.
    vni: u32,
    from: IpAddr,
    to: IpAddr,
    protocol: String,
    port: u16,
    packets: u64,
}

/// The flows that all members have counted.
///
/// # Errors
/// This node's own namespaces cannot be read.
pub(crate) async fn cluster_counters(joined: &Joined, which: FlowKind) -> Result<Flows, Failure> {
    let own = local_counters(joined, joined.id, which).await?;
    let (mut responses, missing) = POLICY_COUNTERS.ask_members(joined, &[], &which).await;
    responses.push((joined.id, Some(own)));
    let (state, all) = (joined.state(), ClusterRows::merge(responses, missing));
    Ok(Flows {
        flows: shown(&state, all.rows.into_iter()),
        silent: state.node_names(all.missing.unreachable),
        not_asked: state.node_names(all.missing.not_asked),
        cut: !all.truncated.is_empty(),
    })
}

/// The flows that this node has counted and `caller` may see. If they exceed the response limit,
/// the smallest are dropped.
///
/// # Errors
/// Its namespaces cannot be listed.
pub(crate) async fn local_counters(
    joined: &Joined,
    caller: NodeId,
    which: FlowKind,
) -> Result<Vec<Row>, Failure> {
    let kernel = &joined.host.kernel;
    let listed = namespaces(kernel)?;
    let (family, sets) = match which {
        FlowKind::Refused => (Family::Inet, REFUSED),
        FlowKind::Seen => (Family::Bridge, SEEN),
    };
    let mut rows = Vec::new();
    for ns in listed {
        let NetnsKey::Network(vni) = ns else { continue };
        for set in sets {
            let counted = read_set(kernel, &ns, family, set).await;
            let row = |(flow, count): (Element, _)| read(vni, flow.key(), count);
            rows.extend(counted.into_iter().filter_map(row));
        }
    }
    let state = joined.state();
    if caller != joined.id && !state.is_manager(caller) {
        keep_involving(&mut rows, &state, caller);
    }
    rows.sort_by_key(|row| std::cmp::Reverse(row.packets));
    rows.truncate(MAX_ROWS);
    Ok(rows)
}

/// Keeps the rows whose client or server is an endpoint of `worker`.
fn keep_involving(rows: &mut Vec<Row>, state: &ClusterState, worker: NodeId) {
    let mut own = BTreeSet::new();
    for endpoint in state.endpoints.values().filter(|endpoint| endpoint.node == worker) {
        let Some(network) = state.networks.get(&endpoint.body.network) else { continue };
        // If several endpoints claim an address, the first claim wins.
        let is_owner = |at: &IpAddr| {
            let claims = state.endpoints.with(Tag::Address(network.id, *at));
            claims.min_by_key(|it| it.claimed).is_some_and(|it| it.node == worker)
        };
        own.extend(endpoint.body.addresses().filter(is_owner).map(|at| (network.body.vni, at)));
    }
    rows.retain(|row| [row.from, row.to].iter().any(|at| own.contains(&(row.vni, *at))));
}

/// Parses a counter with the key `CLIENT . SERVER . PROTOCOL . PORT`.
fn read(vni: u32, flow: &[Value], count: overlay::kernel::Count) -> Option<Row> {
    let [Value::Address(from), Value::Address(to), ref protocol, Value::Port(port)] = *flow else {
        return None;
    };
    Some(Row { vni, from, to, protocol: protocol.to_string(), port, packets: count.packets })
}

/// Sums the rows by endpoint name. All backends of a service count under the service's name.
fn shown(state: &ClusterState, rows: impl Iterator<Item = Row>) -> Vec<Flow> {
    let networks: BTreeMap<_, _> =
        state.vni_holders().map(|network| (network.body.vni, network)).collect();
    let names = Names::new(state);
    let mut sums: BTreeMap<(String, String, String, String, Option<u16>), u64> = BTreeMap::new();
    for row in rows {
        let Some(network) = networks.get(&row.vni) else { continue };
        let has_ports = ["tcp", "udp", "sctp", "dccp", "udplite"].contains(&row.protocol.as_str());
        let port = has_ports.then_some(row.port);
        let [from, to] = [row.from, row.to].map(|address| names.name_at(network.id, address));
        let sum = sums.entry((network.settings.name.clone(), from, to, row.protocol, port));
        let sum = sum.or_default();
        *sum = sum.saturating_add(row.packets);
    }
    let flow = |((network, from, to, protocol, port), packets)| Flow {
        network,
        from,
        to,
        protocol,
        port,
        packets,
    };
    sums.into_iter().map(flow).collect()
}

/// The name that a policy would use for each address.
struct Names(BTreeMap<(NetworkId, IpAddr), String>);

impl Names {
    fn new(state: &ClusterState) -> Self {
        let mut serve: BTreeMap<EndpointId, String> = BTreeMap::new();
        for service in state.services.values() {
            for backend in state.backends_of(service) {
                let network = backend.endpoint.body.network;
                let name = names_of(service, network).into_iter().next();
                serve.extend(name.map(|name| (backend.endpoint.body.id, name)));
            }
        }
        let called = |endpoint: &Endpoint| {
            let body = &endpoint.body;
            // Compose gives each container its service's name as an alias.
            let compose = body.label(compose::SERVICE).map(|name| name.to_lowercase());
            let compose = compose.filter(|name| body.aliases.contains(name));
            let served = serve.get(&body.id).cloned();
            served.or(compose).unwrap_or_else(|| own_name(endpoint))
        };
        let mut names = BTreeMap::new();
        for endpoint in state.endpoints.values() {
            let network = endpoint.body.network;
            let name = called(endpoint);
            names.extend(endpoint.body.addresses().map(|at| ((network, at), name.clone())));
        }
        Self(names)
    }

    fn name_at(&self, network: NetworkId, address: IpAddr) -> String {
        self.0.get(&(network, address)).cloned().unwrap_or_else(|| address.to_string())
    }
}
