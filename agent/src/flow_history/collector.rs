//! Polls the flow counters of this host's namespaces into the history.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::Chain;
use api::types::{FlowEdge, FlowPeerKind, FlowQuery};
use desired::allow_to::ListOrigin;
use desired::local::PersistentState;
use dns::server::DeniedName;
use gossip::net::unix_ms;
use gossip::service::Protocol;
use gossip::{ClusterId, ClusterState, EndpointId, NodeId, Tag};
use overlay::NetnsKey;
use overlay::flow_counters::{FlowKey, FlowPath};
use overlay::kernel::Kernel;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{sleep_until, timeout};
use tracing::debug;

use super::deltas::{Baseline, Delta, new_queries};
use super::directory::{Directory, Origin, Resolution, contains};
use super::earlier_states::EarlierStates;
use super::history::{Edge, Gap, History, Traffic};
use super::resolved_names::{self, lookup};
use crate::cluster::joined::Joined;
use crate::storage::last_addresses::LastAddresses;

const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// The minimum pause after a poll before a query or endpoint churn may trigger another.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// The pause after a poll is also at least this multiple of the poll's duration.
const PAUSE_FACTOR: u32 = 10;
/// How long a query waits for its poll. The caller's RPC times out after 2 s.
const QUERY_WAIT: Duration = Duration::from_secs(1);
/// How long a detach waits for the final read of its sandboxes' counters. It is short, because dead
/// backends get connections meanwhile. A slower read continues in the background, and misses only
/// the sandboxes that the reconciler removes first.
const DETACH_WAIT: Duration = Duration::from_millis(20);
/// How long a keeper that hangs may delay the poll of one sandbox.
const LOOKUP_WAIT: Duration = Duration::from_secs(2);

/// Collects and stores this host's flow history. The collector outlives a membership, and clears
/// the history when the node joins a different cluster.
#[derive(Debug)]
pub(crate) struct FlowCollector {
    kernel: Kernel,
    run_dir: PathBuf,
    started_unix_ms: u64,
    last_addresses: Arc<LastAddresses>,
    /// The state of each namespace. The lock is held during a read, so that readings are applied in
    /// order.
    namespaces: tokio::sync::Mutex<BTreeMap<NetnsKey, Namespace>>,
    history: Mutex<(Option<ClusterId>, History)>,
    earlier_states: Mutex<EarlierStates>,
    poll_requested: Notify,
    /// The earliest time at which a query may request the next poll.
    stale_at: watch::Sender<Instant>,
}

/// What is remembered about a namespace between polls.
#[derive(Debug, Default)]
struct Namespace {
    baseline: Baseline,
    /// Whether its counters predate this agent. Their first reading then only sets the baseline.
    is_inherited: bool,
    /// The DNS names of outside addresses.
    names: BTreeMap<IpAddr, String>,
    /// The last reading of its denied DNS queries.
    denied_names: Vec<DeniedName>,
}

/// The new traffic of one namespace.
struct Sample {
    origin: Origin,
    deltas: Vec<Delta>,
    denied_names: Vec<DeniedName>,
    /// The names of its SRV and similar lookups. They include earlier ones, because many clients
    /// make these only when they start.
    lookups: Vec<String>,
    unix_ms: u64,
}

impl FlowCollector {
    pub(crate) fn new(
        kernel: Kernel,
        run_dir: PathBuf,
        last_addresses: Arc<LastAddresses>,
    ) -> Self {
        let inherited = |ns| (ns, Namespace { is_inherited: true, ..Namespace::default() });
        let existing =
            kernel.mounts().list().into_iter().flatten().chain([NetnsKey::Host]).map(inherited);
        Self {
            namespaces: tokio::sync::Mutex::new(existing.collect()),
            kernel,
            run_dir,
            started_unix_ms: unix_ms(),
            last_addresses,
            history: Mutex::default(),
            earlier_states: Mutex::default(),
            poll_requested: Notify::new(),
            stale_at: watch::Sender::new(Instant::now()),
        }
    }

    /// Polls the counters while this node is a cluster member. `is_resumed` says that it was one
    /// before the agent started.
    pub(crate) async fn run(
        self: Arc<Self>,
        joined: Arc<Joined>,
        is_resumed: bool,
    ) -> anyhow::Result<()> {
        {
            let mut history = self.history.lock();
            if history.0 != Some(joined.cluster) {
                *history = (Some(joined.cluster), History::new(is_resumed.then(unix_ms)));
            }
        }
        let mut states = joined.gossip.state();
        let mut state = states.borrow_and_update().clone();
        let mut due = Instant::now();
        loop {
            let mut under = None;
            due = self.earlier_states.lock().next_poll(due, *self.stale_at.borrow());
            tokio::select! {
                biased;
                // cancel-safe: a timer
                () = sleep_until(due.into()) => {}
                // cancel-safe: a watch
                changed = states.changed() => {
                    changed?;
                    let before = mem::replace(&mut state, states.borrow_and_update().clone());
                    self.earlier_states.lock().remember(joined.id, &before, &state);
                    if has_same_policies(&before, &state) {
                        continue;
                    }
                    // The traffic so far was allowed or denied by the previous policies.
                    under = Some(before);
                }
                // cancel-safe: a notification that was not received is kept
                () = self.poll_requested.notified() => {}
            }
            let started = Instant::now();
            self.poll(&joined, under).await;
            let now = Instant::now();
            let pause = started.elapsed() * PAUSE_FACTOR;
            self.stale_at.send_replace(now + pause.clamp(MIN_PAUSE, POLL_INTERVAL));
            due = now + POLL_INTERVAL;
        }
    }

    /// The matching edges after a fresh poll, as [`History::select`] returns them.
    pub(super) async fn select(
        &self,
        query: &FlowQuery,
        only: Option<NodeId>,
    ) -> (Vec<FlowEdge>, Option<Gap>) {
        let mut stale_at = self.stale_at.subscribe();
        if *stale_at.borrow_and_update() <= Instant::now() {
            self.poll_requested.notify_one();
            // If the poll is too slow, its traffic appears in the next query.
            let _ = timeout(QUERY_WAIT, stale_at.changed()).await;
        }
        self.history.lock().1.select(query, only, unix_ms())
    }

    /// Reads the sandboxes of endpoints that are about to be detached, while their counters and DNS
    /// names still exist. It also reads the networks that this host may leave after the detach.
    pub(crate) async fn read_before_detach(self: &Arc<Self>, joined: &Joined, ids: &[EndpointId]) {
        let (state, local) = (joined.state(), joined.host.local.borrow().clone());
        let sandboxes = ids.iter().filter_map(|id| Some(local.endpoints.get(id)?.sandbox.clone()));
        let mut namespaces: BTreeSet<_> = sandboxes.map(NetnsKey::Sandbox).collect();
        let networks = ids.iter().filter_map(|id| Some(state.endpoints.get(id)?.body.network));
        for network in networks.collect::<BTreeSet<_>>() {
            let mut here = state.endpoints.with(Tag::Node(network, joined.id));
            if here.all(|endpoint| ids.contains(&endpoint.body.id)) {
                let network = state.networks.get(&network);
                namespaces.extend(network.map(|network| NetnsKey::Network(network.body.vni)));
            }
        }
        let collector = self.clone();
        let own = joined.id;
        let (done, is_done) = oneshot::channel();
        tokio::spawn(async move {
            let samples = collector.read_all(&state, &local, namespaces).await;
            // The caller may have stopped waiting.
            let _ = done.send(());
            collector.record(own, vec![state], &samples);
        });
        let _ = timeout(DETACH_WAIT, is_done).await;
    }

    /// Reads all namespaces. If the cluster state `under` is given, it is tried first to resolve
    /// the traffic's addresses and policies.
    async fn poll(&self, joined: &Joined, under: Option<Arc<ClusterState>>) {
        let listed = {
            let mut namespaces = self.namespaces.lock().await;
            let Ok(listed) = self.kernel.mounts().list() else { return };
            let listed: BTreeSet<_> = listed.into_iter().chain([NetnsKey::Host]).collect();
            namespaces.retain(|ns, _| listed.contains(ns));
            listed
        };
        let (state, local) = (joined.state(), joined.host.local.borrow().clone());
        let samples = self.read_all(&state, &local, listed).await;
        let states = under.into_iter().chain([joined.state(), state]);
        self.record(joined.id, states.collect(), &samples);
        *self.earlier_states.lock() = EarlierStates::default();
        self.history.lock().1.expire(unix_ms());
    }

    async fn read_all(
        &self,
        state: &ClusterState,
        local: &PersistentState,
        namespaces: BTreeSet<NetnsKey>,
    ) -> Vec<Sample> {
        let mut samples = Vec::new();
        let mut restricted = resolved_names::restricted(state, &local.endpoints);
        let mut recorded = resolved_names::recorded(state, &local.endpoints);
        for ns in namespaces {
            let mut places = Vec::new();
            if let NetnsKey::Sandbox(sandbox) = &ns {
                places.extend(local.endpoints.inside(sandbox));
                places.sort_by_key(|(_, place)| !place.default_route);
            }
            if places.is_empty() && !matches!(ns, NetnsKey::Network(_) | NetnsKey::Host) {
                continue;
            }
            let (deltas, unix_ms) = self.read(&ns).await.unwrap_or_default();
            let mut denied_names = Vec::new();
            if let NetnsKey::Sandbox(sandbox) = &ns
                && restricted.contains(sandbox.as_str())
            {
                match timeout(LOOKUP_WAIT, self.denied_names(sandbox)).await {
                    Ok(names) => denied_names = names,
                    // Do not wait for a keeper that hangs once for each sandbox.
                    Err(_) => restricted.clear(),
                }
            }
            let mut lookups = Vec::new();
            if let NetnsKey::Sandbox(sandbox) = &ns
                && recorded.contains(sandbox.as_str())
            {
                match timeout(LOOKUP_WAIT, resolved_names::looked_up(&self.run_dir, sandbox)).await
                {
                    Ok(names) => lookups = names,
                    Err(_) => recorded.clear(),
                }
            }
            if deltas.is_empty() && denied_names.is_empty() && lookups.is_empty() {
                continue;
            }
            let origin = match ns {
                NetnsKey::Network(vni) => {
                    let names = resolved_names::of_servers(
                        &self.run_dir,
                        state,
                        &local.endpoints,
                        vni,
                        denied_pairs(&deltas),
                    );
                    Origin::Network {
                        vni,
                        names: timeout(LOOKUP_WAIT, names).await.unwrap_or_default(),
                    }
                }
                NetnsKey::Sandbox(sandbox) => {
                    let endpoints: Vec<_> = places.into_iter().map(|(id, _)| *id).collect();
                    let outside = outside_servers(state, &endpoints, &deltas);
                    Origin::Sandbox { endpoints, names: self.dns_names(&sandbox, outside).await }
                }
                NetnsKey::Host => Origin::Host,
                NetnsKey::Tunnels => continue,
            };
            samples.push(Sample { origin, deltas, denied_names, lookups, unix_ms });
        }
        samples
    }

    /// The new traffic of a namespace, and the time of the reading. Returns `None` if there is no
    /// new traffic.
    async fn read(&self, ns: &NetnsKey) -> Option<(Vec<Delta>, u64)> {
        let mut namespaces = self.namespaces.lock().await;
        let reading = self.kernel.flow_counters(ns).await.unwrap_or_else(|error| {
            debug!(%ns, error = %Chain(&error), "cannot read the flow counters");
            None
        })?;
        let now_unix_ms = unix_ms();
        if reading.is_full {
            self.history.lock().1.note_loss(now_unix_ms);
        }
        let namespace = namespaces.entry(ns.clone()).or_default();
        let deltas = namespace.baseline.advance(&reading, Instant::now());
        if !namespace.names.is_empty() {
            let counted: BTreeSet<_> =
                namespace.baseline.keys().filter_map(direct_server).collect();
            namespace.names.retain(|address, _| counted.contains(address));
        }
        let is_baseline = mem::take(&mut namespace.is_inherited);
        (!is_baseline && !deltas.is_empty()).then_some((deltas, now_unix_ms))
    }

    /// The DNS queries that a sandbox was denied since the last poll.
    async fn denied_names(&self, sandbox: &str) -> Vec<DeniedName> {
        let mut namespaces = self.namespaces.lock().await;
        let current = resolved_names::denied(&self.run_dir, sandbox).await;
        if current.is_empty() {
            // Keep the baseline, because the keeper may only have failed to respond.
            return current;
        }
        let known =
            &mut namespaces.entry(NetnsKey::Sandbox(sandbox.into())).or_default().denied_names;
        new_queries(&mem::replace(known, current), known, self.started_unix_ms)
    }

    /// The DNS names that a sandbox last resolved to these addresses. A name that the keeper has
    /// forgotten is kept for as long as the address has a counter.
    async fn dns_names(
        &self,
        sandbox: &str,
        addresses: BTreeSet<IpAddr>,
    ) -> BTreeMap<IpAddr, String> {
        let addresses = Vec::from_iter(addresses);
        let found = timeout(LOOKUP_WAIT, lookup(&self.run_dir, sandbox, &addresses)).await;
        let mut namespaces = self.namespaces.lock().await;
        let known = &mut namespaces.entry(NetnsKey::Sandbox(sandbox.into())).or_default().names;
        known.extend(found.unwrap_or_default());
        known.clone()
    }

    /// Adds samples to the history. Each counter is resolved with the first state that knows both
    /// its sides.
    fn record(&self, own: NodeId, mut states: Vec<Arc<ClusterState>>, samples: &[Sample]) {
        states.extend(self.earlier_states.lock().newest_first());
        let mut directories: Vec<_> =
            states.iter().map(|state| Directory::new(state, own, &self.last_addresses)).collect();
        let lookup = Traffic { connections: 0, refused: 0, bytes: 0, last_unix_ms: unix_ms() };
        for Sample { origin, deltas, denied_names, lookups, unix_ms } in samples {
            for name in lookups {
                if let Some(edge) =
                    directories.iter_mut().find_map(|directory| directory.lookup(origin, name))
                {
                    self.history.lock().1.add(edge, lookup);
                }
            }
            for &DeniedName { ref name, queries, last_unix_ms, .. } in denied_names {
                if let Some(edge) =
                    directories.iter_mut().find_map(|directory| directory.denied_name(origin, name))
                {
                    let traffic =
                        Traffic { connections: queries, refused: 0, bytes: 0, last_unix_ms };
                    self.history.lock().1.add(edge, traffic);
                }
            }
            for &Delta { key, mut connections, mut refused, bytes, idle } in deltas {
                let Some(edge) = resolve(&mut directories, origin, key, deltas) else { continue };
                if is_rejected_at_vip(&edge, key, deltas) {
                    connections = connections.div_ceil(2);
                    refused = connections;
                }
                let idle_ms = u64::try_from(idle.as_millis()).unwrap_or(u64::MAX);
                let last_unix_ms = unix_ms.saturating_sub(idle_ms);
                self.history
                    .lock()
                    .1
                    .add(edge, Traffic { connections, refused, bytes, last_unix_ms });
            }
        }
    }
}

/// The servers with new traffic that are outside the overlay networks of a sandbox's endpoints.
fn outside_servers(
    state: &ClusterState,
    endpoints: &[EndpointId],
    deltas: &[Delta],
) -> BTreeSet<IpAddr> {
    let network = |id| state.networks.get(&state.endpoints.get(id)?.body.network);
    let overlays =
        || endpoints.iter().filter_map(network).filter(|network| !network.body.is_physical());
    let servers = deltas.iter().filter_map(|delta| direct_server(&delta.key));
    servers.filter(|at| !overlays().any(|network| contains(network, *at))).collect()
}

/// The server of an outbound flow without DNAT.
fn direct_server(key: &FlowKey) -> Option<IpAddr> {
    match key.path {
        FlowPath::Outbound { addressed, server } if addressed == server => Some(server),
        _ => None,
    }
}

/// Whether a counter has TCP connections to a VIP without backends. The sandbox rejects them before
/// conntrack confirms them, so both the SYN and the reset count as first packets.
fn is_rejected_at_vip(edge: &Edge, key: FlowKey, deltas: &[Delta]) -> bool {
    let is_confirmed = |delta: &Delta| {
        !delta.key.is_first && (delta.key.path, delta.key.port) == (key.path, key.port)
    };
    key.protocol == Protocol::Tcp.number()
        && direct_server(&key).is_some()
        && (edge.to.peer.kind, edge.to.node) == (FlowPeerKind::Service, None)
        && !deltas.iter().any(is_confirmed)
}

/// Whether a counter's TCP connections went beyond their first packet, and none was refused.
fn is_established(key: FlowKey, deltas: &[Delta]) -> bool {
    let has = |is_refusal| {
        deltas.iter().any(|delta| delta.key == FlowKey { is_first: false, is_refusal, ..key })
    };
    key.protocol == Protocol::Tcp.number() && has(false) && !has(true)
}

/// The client and the server of each denied flow.
fn denied_pairs(deltas: &[Delta]) -> BTreeSet<(IpAddr, IpAddr)> {
    let pair = |delta: &Delta| match delta.key.path {
        FlowPath::Denied { client, server } => Some((client, server)),
        _ => None,
    };
    deltas.iter().filter_map(pair).collect()
}

fn resolve(
    directories: &mut [Directory<'_>],
    origin: &Origin,
    key: FlowKey,
    deltas: &[Delta],
) -> Option<Edge> {
    let mut partial = None;
    for directory in directories {
        match directory.resolve(origin, key) {
            Resolution::Edge(edge) => return Some(*edge),
            Resolution::Unlisted(edge) => return is_established(key, deltas).then_some(*edge),
            Resolution::Ignored => return None,
            Resolution::Partial(edge) => partial = partial.or(Some(*edge)),
            Resolution::Unknown => {}
        }
    }
    partial
}

fn has_same_policies(a: &ClusterState, b: &ClusterState) -> bool {
    fn isolated(state: &ClusterState) -> impl Iterator<Item = gossip::NetworkId> {
        state
            .networks
            .values()
            .filter(|network| network.settings.isolated)
            .map(|network| network.id)
    }
    fn allow_from(state: &ClusterState) -> impl Iterator<Item = impl PartialEq> {
        state
            .services
            .values()
            .filter_map(|service| Some((service.id, service.body.spec.allowed_clients()?)))
    }
    fn allow_to(state: &ClusterState) -> impl Iterator<Item = impl PartialEq> {
        let networks = state
            .networks
            .values()
            .map(|network| (ListOrigin::Network(network.id), &network.settings.allow_to));
        let services = state
            .services
            .values()
            .map(|service| (ListOrigin::Service(service.id), &service.body.spec.allow_to));
        networks.chain(services).filter(|(_, list)| list.is_some())
    }
    a.policies == b.policies
        && a.retained == b.retained
        && allow_to(a).eq(allow_to(b))
        && isolated(a).eq(isolated(b))
        && allow_from(a).eq(allow_from(b))
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;
    use gossip::service::AllowList;

    use super::*;

    #[test]
    fn a_list_that_moves_to_another_network_is_a_change() {
        let mut cluster = Cluster::new(1);
        let ids = [cluster.network(0, "a", "10.0.0.0/24"), cluster.network(0, "b", "10.0.1.0/24")];
        let [a, b] = ids.map(|id| {
            let mut state = cluster.state.clone();
            let network = state.networks.get_mut(&id).expect("a network");
            network.settings.allow_to = AllowList::parse(["a.test"]).ok();
            state
        });
        assert!(has_same_policies(&a, &a) && !has_same_policies(&a, &b));
    }
}
