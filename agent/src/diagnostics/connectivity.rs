//! `overlayd test`: checks DNS, reachability and the MTU between every pair of hosts, from real
//! sandboxes.
//!
//! The manager first finds out which hosts respond and which are behind NAT. It then creates a
//! temporary network for each transport, and asks each host to start a sandbox on it and probe the
//! others. Where nothing returns, it tests each direction separately. Removing the networks stops
//! the sandboxes.

mod before_encryption;
mod direction;
mod networks;
pub mod probe;
mod runner;
mod survey;
mod throughput;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::error::Failure;
use api::types::{Pair, TestRequest, TransportResult};
use codes::ErrorCode;
use desired::test_networks::is_test_network;
use futures_util::future::join_all;
use gossip::{ClusterState, NetworkId, NodeId};
use requests::names;
use tokio::sync::MutexGuard;
use tokio::time::timeout;

pub(crate) use before_encryption::require_tunnels;
pub(crate) use direction::{ONE_WAY, one_way};
pub(crate) use networks::{TESTING, is_testing};
pub(crate) use runner::{ECHO, TRY, probe_peers};
pub(crate) use survey::{PEER_VIEW, peer_view};
pub(crate) use throughput::{RECEIVE, SEND, receive, send};

use crate::cluster::joined::Joined;
use crate::cluster::tunnels::Transport;
use direction::Arrival;
use survey::{Obstacle, Survey};
use verdict::Directions;

/// An ordered pair of hosts.
type Path = (NodeId, NodeId);

/// Tests each ordered pair of hosts.
///
/// # Errors
/// This node is a worker, there are too few or too many hosts, or another test is running. Nothing
/// is left behind.
pub(crate) async fn test(joined: &Joined, request: &TestRequest) -> Result<Vec<Pair>, Failure> {
    joined.require_manager("run connectivity tests")?;
    let hosts = hosts(&joined.state(), &request.nodes)?;
    let _testing = begin(joined).await?;
    let transports = transports(&joined.state());
    test_paths(joined, paths(&hosts), &transports, request.throughput).await
}

/// Waits for any earlier test, which keeps running if its command was interrupted.
async fn begin(joined: &Joined) -> Result<MutexGuard<'_, ()>, Failure> {
    let testing =
        timeout(QUEUE_TIMEOUT, joined.locks.test.lock()).await.map_err(|_| networks::busy())?;
    networks::remove_stale(joined).await?;
    Ok(testing)
}

/// Tests `paths`, which must include the reverse of each. The caller has called [`begin`].
async fn test_paths(
    joined: &Joined,
    paths: Vec<Path>,
    transports: &[Transport],
    throughput: bool,
) -> Result<Vec<Pair>, Failure> {
    let hosts: Vec<_> = by_source(paths.iter().copied()).into_keys().collect();
    let survey = Survey::take(joined, &hosts).await;
    let state = joined.state();
    let mut pairs = BTreeMap::new();
    let mut open = Vec::new();
    for path @ (from, to) in paths {
        let mut pair =
            Pair { from: state.node_name(from), to: state.node_name(to), ..Pair::default() };
        pair.via = survey.hub(&state, path).map(|hub| state.node_name(hub));
        pair.encrypted = survey.is_encrypted(path);
        match survey.obstacle(&state, path) {
            Some(Obstacle::Failed(why)) => pair.wrong = Some(why),
            Some(Obstacle::ByDesign(why)) => pair.skipped = Some(why),
            None => open.push(path),
        }
        pairs.insert(path, pair);
    }
    let mut run = Run { joined, survey, open, pairs, throughput };
    let tested = run.test(transports).await;
    tested.and(networks::remove_own(joined).await)?;
    let mut pairs: Vec<_> = run.pairs.into_values().map(verdict::summarize).collect();
    pairs.sort_by(|a, b| (&a.from, &a.to).cmp(&(&b.from, &b.to)));
    Ok(pairs)
}

/// A test in progress.
struct Run<'a> {
    joined: &'a Joined,
    survey: Survey,
    /// The paths that can be tested.
    open: Vec<Path>,
    pairs: BTreeMap<Path, Pair>,
    throughput: bool,
}

/// The results of one transport on one path.
struct Probed {
    path: Path,
    /// The results that do not depend on the transport.
    agents: Option<Pair>,
    result: TransportResult,
}

impl Run<'_> {
    /// Tests transports concurrently. The caller removes the networks.
    async fn test(&mut self, transports: &[Transport]) -> Result<(), Failure> {
        let joined = self.joined;
        let state = self.joined.state();
        let mut planned = Vec::new();
        for &transport in transports {
            let is_usable =
                |path: &Path| transport == Transport::Wireguard || !self.survey.crosses_nat(*path);
            // Hosts that encrypt in both directions have no VXLAN between them.
            let exists = |&(from, to): &Path| {
                let is_plain = |path| !self.survey.is_encrypted(path);
                transport == Transport::Wireguard || is_plain((from, to)) || is_plain((to, from))
            };
            let (usable, skipped): (Vec<_>, Vec<_>) =
                self.open.iter().copied().filter(exists).partition(is_usable);
            for path in skipped {
                let skipped = Some("plain VXLAN cannot cross NAT".into());
                let result = TransportResult { skipped, ..verdict::empty(&state, transport) };
                self.pairs.entry(path).or_default().transports.push(result);
            }
            if !usable.is_empty() {
                planned.push((networks::create(joined, transport).await?, transport, usable));
            }
        }
        let probing = planned.iter().map(|(id, by, paths)| probe_all(joined, *id, *by, paths));
        let probed = join_all(probing).await;
        for ((network, ..), mut probed) in planned.iter().zip(probed) {
            if self.throughput {
                let working = probed.iter_mut().filter(|probed| probed.result.wrong.is_none());
                let working = working.map(|probed| (probed.path, &mut probed.result));
                throughput::measure(joined, *network, working.collect()).await;
            }
            for Probed { path, agents, result } in probed {
                let pair = self.pairs.entry(path).or_default();
                if let Some(agents) = agents.filter(|_| pair.gossip_ms.is_none()) {
                    pair.gossip_ms = agents.gossip_ms;
                    pair.path_mtu = agents.path_mtu;
                    pair.wrong = verdict::of_gossip(&state, path.1, agents.gossip_ms);
                }
                pair.transports.push(result);
            }
        }
        Ok(())
    }
}

/// Probes `paths` on one network, and explains the failures. The results are in the order of
/// `paths`.
async fn probe_all(
    joined: &Joined,
    network: NetworkId,
    transport: Transport,
    paths: &[Path],
) -> Vec<Probed> {
    let asked = by_source(paths.iter().copied()).into_iter().map(|(host, others)| async move {
        let found = if host == joined.id {
            probe_peers(joined, network, &others).await
        } else {
            TRY.ask(joined, host, &(network, others.clone())).await
        };
        (host, found.map(|found| others.into_iter().zip(found).collect::<BTreeMap<_, _>>()))
    });
    let answers: BTreeMap<_, _> = join_all(asked).await.into_iter().collect();
    let state = joined.state();
    let failure = |host: NodeId| {
        let failure = answers.get(&host)?.as_ref().err()?;
        Some(verdict::of_host(&state, host, failure))
    };
    let mut probed = Vec::new();
    let mut lost = Vec::new();
    for &path @ (from, to) in paths {
        let found = answers.get(&from).and_then(|found| found.as_ref().ok()?.get(&to)).cloned();
        let Pair { named, ipv4, ipv6, .. } = found.clone().unwrap_or_default();
        let wrong = failure(from).or_else(|| failure(to));
        if wrong.is_none() && ipv4.is_none() && ipv6.is_none() {
            lost.extend([path, (to, from)]);
        }
        let result =
            TransportResult { named, ipv4, ipv6, wrong, ..verdict::empty(&state, transport) };
        probed.push(Probed { path, agents: found, result });
    }
    let arrivals = direction::test(joined, network, by_source(lost)).await;
    for Probed { path: (from, to), result, .. } in &mut probed {
        let arrives = |path| arrivals.get(&path).map(|arrival| *arrival != Arrival::Nothing);
        let both = [(*from, *to), (*to, *from)];
        let is_lossy = both.iter().any(|path| arrivals.get(path) == Some(&Arrival::Part));
        result.arrives = arrives((*from, *to));
        let from_name = state.node_name(*from);
        let to_name = state.node_name(*to);
        let directions =
            Directions { from: &from_name, to: &to_name, back: arrives((*to, *from)), is_lossy };
        result.wrong = result.wrong.take().or_else(|| verdict::of_tunnel(result, &directions));
    }
    probed
}

/// The destinations of each source, sorted.
fn by_source(paths: impl IntoIterator<Item = Path>) -> BTreeMap<NodeId, Vec<NodeId>> {
    let mut sources = BTreeMap::<_, Vec<_>>::new();
    for (from, to) in paths.into_iter().collect::<BTreeSet<_>>() {
        sources.entry(from).or_default().push(to);
    }
    sources
}

/// All ordered pairs: first each host `i` with host `i + 1`, then with host `i + 2`, and so on. A
/// prefix of the list thus covers as many hosts as possible.
fn paths(hosts: &[NodeId]) -> Vec<Path> {
    let n = hosts.len();
    (1..n).flat_map(|step| (0..n).map(move |at| (hosts[at], hosts[(at + step) % n]))).collect()
}

/// The transports to test, the cluster's default first. A cluster that encrypts everything may keep
/// the VXLAN port closed.
fn transports(state: &ClusterState) -> Vec<Transport> {
    let mut networks = state.networks.values().filter(|network| !is_test_network(network));
    let uses_vxlan = networks.any(|network| !network.is_encrypted() && !network.body.is_physical());
    match (state.settings.encrypted, uses_vxlan) {
        (false, _) => vec![Transport::Vxlan, Transport::Wireguard],
        (true, true) => vec![Transport::Wireguard, Transport::Vxlan],
        (true, false) => vec![Transport::Wireguard],
    }
}

fn hosts(state: &ClusterState, named: &[String]) -> Result<Vec<NodeId>, Failure> {
    let hosts: BTreeSet<NodeId> = match named {
        [] => state.nodes.keys().copied().collect(),
        named => {
            named.iter().map(|name| names::find_node(state, name)).collect::<Result<_, _>>()?
        }
    };
    match hosts.len() {
        0 | 1 => Err(Failure::bad_request(
            ErrorCode::NoPair,
            "a connectivity test needs at least two hosts",
        )
        .hint("overlayd node ls")),
        2..=MOST => {
            let mut hosts: Vec<_> = hosts.into_iter().collect();
            hosts.sort_by_key(|host| (state.node_name(*host), *host));
            Ok(hosts)
        }
        many => Err(Failure::bad_request(
            ErrorCode::TooManyPairs,
            format!(
                "{many} hosts make {} pairs; a test is limited to {MOST} hosts",
                many * (many - 1)
            ),
        )
        .hint("overlayd test NODE NODE …")),
    }
}

/// The most hosts in one test. Each probes all others at once.
const MOST: usize = 64;
/// How long a test waits for an earlier one on the same manager.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn the_first_paths_cover_every_host() {
        let cluster = Cluster::new(4);
        let hosts = [0, 1, 2, 3].map(|n| cluster.node(n));
        let paths = paths(&hosts);
        assert_eq!(paths.iter().filter(|(a, b)| a != b).collect::<BTreeSet<_>>().len(), 12);
        assert_eq!(by_source(paths[..4].to_vec()).len(), 4);
    }

    #[test]
    fn vxlan_is_not_tested_in_a_cluster_that_encrypts_everything() {
        let mut cluster = Cluster::new(2);
        assert_eq!(transports(&cluster.state), [Transport::Vxlan, Transport::Wireguard]);
        cluster.state.settings.encrypted = true;
        assert_eq!(transports(&cluster.state), [Transport::Wireguard]);
        cluster.network(0, "app", "10.0.0.0/24");
        assert_eq!(transports(&cluster.state), [Transport::Wireguard, Transport::Vxlan]);
    }
}
