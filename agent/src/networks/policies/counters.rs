//! Collects the policy flow counters of all members: refused connections, and connections seen on
//! watched networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use api::compose;
use api::error::{Failure, harmless};
use api::types::{Flow, Flows};
use desired::addresses::families;
use desired::local::Places;
use desired::names_of;
use desired::ports::Publisher;
use gossip::service::Protocol;
use gossip::{ClusterState, Endpoint, EndpointId, Network, NetworkId, NodeId, Tag};
use overlay::flow_counters::FlowSets;
use overlay::policies::{REFUSED, SEEN};
use overlay::{Element, Family, NetnsKey, Value};
use requests::names::own_name;
use requests::policies::border::{self, Border};
use serde::{Deserialize, Serialize};

use crate::cluster::counters::{ClusterRows, MAX_ROWS, namespaces, read_set};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::flow_history::resolved_names;

/// The VNI of a row that a source list denied on the host.
const HOST_VNI: u32 = 0;
/// The protocol of a row of denied queries.
const DNS: &str = "dns";
/// How long a keeper that hangs may delay a response. The caller's RPC times out after 2 s.
const KEEPER_WAIT: Duration = Duration::from_secs(1);
/// The room that [`MAX_ROWS`] rows leave for names in a response.
const NAME_BUDGET_BYTES: usize = 128 << 10;
const MAX_NAME_BYTES: usize = 253;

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

/// Packets of a client to a port of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Row {
    /// The network's VNI, or [`HOST_VNI`].
    vni: u32,
    from: IpAddr,
    to: IpAddr,
    protocol: String,
    port: u16,
    packets: u64,
    /// The name that the client resolved to an external server, or that it was denied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    name: Option<String>,
}

/// The flows that all members have counted.
///
/// # Errors
/// This node's own namespaces cannot be read.
pub(crate) async fn cluster_counters(
    joined: &Joined,
    run_dir: &Path,
    which: FlowKind,
) -> Result<Flows, Failure> {
    let own = local_counters(joined, run_dir, joined.id, which).await?;
    let (mut responses, missing) = POLICY_COUNTERS.ask_members(joined, &[], &which).await;
    responses.push((joined.id, own));
    if which == FlowKind::Seen {
        // `policy learn` prints these flows as commands, so a node must not choose their text.
        for (_, rows) in &mut responses {
            rows.retain(|row| row.name.is_none() && row.vni != HOST_VNI);
        }
    }
    let with_node = |(node, rows): (NodeId, Vec<Row>)| {
        (node, rows.into_iter().map(|row| (node, row)).collect())
    };
    let responses = responses.into_iter().map(with_node).collect();
    let state = joined.state();
    let all = ClusterRows::merge(responses, missing);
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
    run_dir: &Path,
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
    for ns in BTreeSet::from_iter(listed.into_iter().chain([NetnsKey::Host])) {
        let (vni, sets) = match (&ns, which) {
            (NetnsKey::Network(vni), _) => (*vni, sets),
            (NetnsKey::Host, FlowKind::Refused) => (HOST_VNI, FlowSets::Sources.names()),
            _ => continue,
        };
        for set in sets {
            let counted = read_set(kernel, &ns, family, set).await;
            let row = |(flow, count): (Element, _)| read(vni, flow.key(), count);
            rows.extend(counted.into_iter().filter_map(row));
        }
    }
    let state = joined.state();
    if which == FlowKind::Refused {
        let local = joined.host.local.borrow().clone();
        // Without the keeper, the rows have only addresses.
        let _ = tokio::time::timeout(
            KEEPER_WAIT,
            add_names(&mut rows, run_dir, &state, &local.endpoints),
        )
        .await;
    }
    if caller != joined.id && !state.is_manager(caller) {
        keep_involving(&mut rows, &state, caller);
    }
    rows.sort_by_key(|row| std::cmp::Reverse(row.packets));
    rows.truncate(MAX_ROWS);
    let mut bytes = 0;
    for row in &mut rows {
        bytes += row.name.as_ref().map_or(0, |name| format!(r#","name":{name:?}"#).len());
        row.name.take_if(|_| bytes > NAME_BUDGET_BYTES);
    }
    Ok(rows)
}

/// Names the external servers, and adds a row for each denied DNS name.
async fn add_names(rows: &mut Vec<Row>, run_dir: &Path, state: &ClusterState, places: &Places) {
    for rows in rows.chunk_by_mut(|a, b| a.vni == b.vni).collect::<Vec<_>>() {
        let pairs = rows.iter().map(|row| (row.from, row.to)).collect();
        let names = resolved_names::of_servers(run_dir, state, places, rows[0].vni, pairs).await;
        rows.iter_mut().for_each(|row| row.name = names.get(&(row.from, row.to)).cloned());
    }
    let oldest = gossip::net::unix_ms().saturating_sub(FlowSets::Denied.timeout().as_secs() * 1000);
    for sandbox in resolved_names::restricted(state, places) {
        let client = places.inside(sandbox).find_map(|(id, _)| {
            let body = &state.endpoints.get(id)?.body;
            let network =
                state.networks.get(&body.network).filter(|network| !network.body.is_physical())?;
            Some((network.body.vni, body.addresses().next()?))
        });
        let Some((vni, from)) = client else { continue };
        let denied = resolved_names::denied(run_dir, sandbox).await.into_iter();
        rows.extend(denied.filter(|denied| denied.last_unix_ms >= oldest).map(|denied| Row {
            vni,
            from,
            to: from,
            protocol: DNS.into(),
            port: 0,
            packets: denied.queries,
            name: Some(denied.name),
        }));
    }
}

/// Keeps the rows whose client or server is an endpoint of `worker`.
fn keep_involving(rows: &mut Vec<Row>, state: &ClusterState, worker: NodeId) {
    let mut own = BTreeSet::new();
    for endpoint in state.endpoints.values().filter(|endpoint| endpoint.node == worker) {
        let Some(network) = state.networks.get(&endpoint.body.network) else { continue };
        // If several endpoints claim an address, the first claim wins.
        let is_owner = |at: &IpAddr| {
            let claims = state.endpoints.with(Tag::Address(network.id, *at));
            claims
                .min_by_key(|endpoint| endpoint.claimed)
                .is_some_and(|endpoint| endpoint.node == worker)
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
    Some(Row {
        vni,
        from,
        to,
        protocol: protocol.to_string(),
        port,
        packets: count.packets,
        name: None,
    })
}

/// Sums the rows by endpoint name. All backends of a service count under the service's name.
fn shown(state: &ClusterState, rows: impl Iterator<Item = (NodeId, Row)>) -> Vec<Flow> {
    let networks: BTreeMap<_, _> =
        state.vni_holders().map(|network| (network.body.vni, network)).collect();
    let names = Names::new(state);
    let mut sums: BTreeMap<_, u64> = BTreeMap::new();
    let mut border = Border::new(state);
    for (node, row) in rows {
        let found = match networks.get(&row.vni) {
            Some(network) => Some(on_network(state, &mut border, &names, network, node, &row)),
            None => on_host(state, &mut border, node, &row),
        };
        let Some((network, to, policy)) = found else { continue };
        let has_ports = ["tcp", "udp", "sctp", "dccp", "udplite"].contains(&row.protocol.as_str());
        let port = has_ports.then_some(row.port);
        let from = names.name_at(network.id, row.from);
        let sum = sums.entry((network.settings.name.clone(), from, to, row.protocol, port, policy));
        let sum = sum.or_default();
        *sum = sum.saturating_add(row.packets);
    }
    let flow = |((network, from, to, protocol, port, policy), packets)| Flow {
        network,
        from,
        to,
        protocol,
        port,
        packets,
        policy,
    };
    sums.into_iter().map(flow).collect()
}

/// A row's network, the name of its server, and the lists that deny it.
type Target<'a> = (&'a Network, String, Option<String>);

fn on_network<'a>(
    state: &ClusterState,
    border: &mut Border<'_>,
    names: &Names,
    network: &'a Network,
    node: NodeId,
    row: &Row,
) -> Target<'a> {
    let is_query = row.protocol == DNS;
    if !is_query && families(network).any(|(_, subnet)| subnet.contains(&row.to)) {
        return (network, names.name_at(network.id, row.to), None);
    }
    // A node may name only what its own endpoints resolved.
    let client = state
        .endpoints
        .with(Tag::Address(network.id, row.from))
        .find(|endpoint| endpoint.node == node);
    let to = match row.name.as_ref().filter(|name| client.is_some() && name.len() <= MAX_NAME_BYTES)
    {
        Some(name) => harmless(name, &[]).into_owned(),
        None if is_query => "(other names)".into(),
        None => row.to.to_string(),
    };
    let restriction = client.and_then(|client| border.restriction(client));
    (network, to, restriction.map(|restriction| border::allow_to(state, restriction.lists.keys())))
}

fn on_host<'a>(
    state: &ClusterState,
    border: &mut Border<'a>,
    node: NodeId,
    row: &Row,
) -> Option<Target<'a>> {
    let protocol = match (row.vni, row.protocol.as_str()) {
        (HOST_VNI, "tcp") => Protocol::Tcp,
        (HOST_VNI, "udp") => Protocol::Udp,
        _ => return None,
    };
    let (found, lists) = border.published(node, row.to, (protocol, row.port))?;
    let to = match found.publisher {
        Publisher::Service(id) => state.services.get(&id)?.body.spec.name.clone(),
        Publisher::Endpoint(id) => own_name(state.endpoints.get(&id)?),
    };
    Some((found.network, to, lists))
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
