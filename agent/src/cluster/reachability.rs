//! Probes peers through the tunnels to find which are unreachable from this host. Services and DNS use the result.
//!
//! The probe is an ICMPv6 echo request to the peer's router address on a shared network. The peer's kernel replies, whether its
//! agent runs or not. If its agent is down, its keeper is also asked which endpoints have exited. The unreachable set is
//! published on a watch for the reconciler.
//!
//! SWIM decides nothing here: a suspicion only makes the next probe come sooner.

mod detector;
mod echo;
mod exited;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::mem;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use desired::{Unreachable, macs};
use gossip::{ClusterState, Endpoint, EndpointId, MemberState, Members, NetworkId, NodeId, Tag};
use keeper::FileId;
use overlay::kernel::Kernel;
use overlay::{NetnsKey, link_local};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use crate::cluster::joined::{Joined, TunnelStatus};
use crate::runtime::watches::publish;
use crate::storage::data_dir::write_whole;
use detector::{FailureDetector, Interest};
use echo::EchoSocket;
use exited::LivenessSocket;

/// The state of a peer's host, from SWIM and tunnel probes combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostStatus {
    /// Its agent responds, or did a moment ago.
    Up,
    /// Its agent responds, but probes through the tunnel fail.
    NoTunnel,
    /// Its agent is down, but its kernel responds, so its workloads keep running.
    AgentLost,
    /// Neither its agent nor its kernel responds.
    Lost,
}

/// The state of the host of `node`.
pub(crate) fn host(joined: &Joined, node: NodeId) -> HostStatus {
    let answers =
        joined.peer_tunnels.borrow().get(&node).map(|answers| *answers != TunnelStatus::Down);
    match (joined.members().0.get(&node).map(|member| member.state), answers) {
        _ if node == joined.id => HostStatus::Up,
        (Some(MemberState::Alive), Some(false)) => HostStatus::NoTunnel,
        (Some(MemberState::Down), Some(true)) => HostStatus::AgentLost,
        (Some(MemberState::Down), None) | (_, Some(false)) => HostStatus::Lost,
        _ => HostStatus::Up,
    }
}

/// Probes peers and publishes which ones are unreachable.
#[derive(Debug)]
pub(crate) struct Prober {
    unreachable: watch::Sender<Arc<Unreachable>>,
    /// The file that passes the unreachable peers on to the next agent.
    noted: PathBuf,
}

impl Prober {
    pub(crate) fn new(run_dir: &Path, unreachable: watch::Sender<Arc<Unreachable>>) -> Self {
        Self { unreachable, noted: run_dir.join(LOST) }
    }

    /// Runs for the life of a membership.
    pub(crate) async fn run(self, joined: Arc<Joined>) -> anyhow::Result<()> {
        let (mut states, mut members) = (joined.gossip.state(), joined.gossip.members());
        let mut kept = joined.host.local.clone();
        let mut verdicts = FailureDetector::after(self.unreachable.borrow().nodes.clone());
        let mut echoes = ProbeSockets::default();
        // what hosts without an agent have said to have ended, until its records are gone or they say otherwise
        let mut ended: BTreeMap<EndpointId, NodeId> = BTreeMap::new();
        // many peers answer each second: who they are is found once for each change
        let (mut state, mut here, mut paths) = (joined.state(), BTreeMap::new(), Paths::new());
        loop {
            let now = Instant::now();
            let before = mem::replace(&mut state, states.borrow_and_update().clone());
            let stood =
                mem::replace(&mut here, self::here(&state, &kept.borrow_and_update().uplinks));
            echoes.keep(&joined.host.kernel, &here);
            if !Arc::ptr_eq(&before, &state) || stood != here {
                let interests;
                (paths, interests) = worth_probing(&state, joined.id, &here);
                verdicts.watch(now, interests);
            }
            let (doubted, down) = doubted(&members.borrow_and_update());
            verdicts.doubt(now, doubted.clone());
            ended.retain(|id, _| state.endpoints.contains_key(id));
            for peer in verdicts.due(now) {
                let in_doubt = doubted.contains(&peer) || ended.values().any(|node| *node == peer);
                for (network, router) in paths.get(&peer).into_iter().flatten() {
                    echoes.ask(*network, *router, peer);
                    if in_doubt {
                        let its = state.endpoints.with(Tag::Node(*network, peer));
                        let its: Vec<_> = its.map(|endpoint| endpoint.body.id).collect();
                        echoes.ask_ended(*network, *router, peer, &its);
                    }
                }
            }
            let over = ended.keys().copied().collect();
            let mut nodes = verdicts.unreachable();
            // Of a host that shares no tunnel with this one there is nothing to ask but its agent.
            nodes.extend(down.iter().filter(|node| !paths.contains_key(node)));
            look_elsewhere(&joined, &state, nodes.difference(&self.unreachable.borrow().nodes));
            self.publish(&state, nodes, over);
            publish(&joined.peer_tunnels, Arc::new(verdicts.answering()));
            let mut next = verdicts.next_due(now).max(now + TURN);
            loop {
                let (answer, network) = tokio::select! {
                    // cancel-safe: watches
                    changed = states.changed() => break changed?,
                    changed = members.changed() => break changed?,
                    changed = kept.changed() => break changed?,
                    // cancel-safe: a timer
                    () = tokio::time::sleep_until(next.into()) => break,
                    // cancel-safe: an answer that is not read stays in its socket
                    answered = echoes.answer() => answered,
                };
                let was_asked = |peer| paths.get(&peer).is_some_and(|on| on.contains_key(&network));
                match answer {
                    ProbeReply::Alive(peer) if was_asked(peer) => {
                        verdicts.answered(Instant::now(), peer)
                    }
                    ProbeReply::Ended(said) if was_asked(said.node) => {
                        ended.retain(|id, _| !said.live.contains(id));
                        ended.extend(said.ended.into_iter().map(|id| (id, said.node)));
                    }
                    _ => continue,
                }
                next = next.min(now + TURN);
            }
        }
    }

    fn publish(&self, state: &ClusterState, nodes: BTreeSet<NodeId>, ended: BTreeSet<EndpointId>) {
        let before = self.unreachable.borrow().clone();
        if before.nodes == nodes && before.ended == ended {
            return;
        }
        if before.nodes != nodes {
            let lines: String = nodes.iter().map(|node| format!("{node}\n")).collect();
            if let Err(error) = write_whole(&self.noted, lines.as_bytes()) {
                debug!(%error, "cannot save the list of unreachable peers");
            }
        }
        for endpoint in ended.difference(&before.ended) {
            warn!(endpoint = %endpoint.short(), "endpoint exited while its agent is down; it gets no new connections");
        }
        for peer in nodes.difference(&before.nodes) {
            warn!(peer = %state.node_name(*peer), "peer is unreachable; its endpoints get no new connections");
        }
        for peer in before.nodes.difference(&nodes) {
            info!(peer = %state.node_name(*peer), "peer is reachable again");
        }
        self.unreachable.send_modify(|now| {
            let now = Arc::make_mut(now);
            (now.nodes, now.ended) = (nodes, ended);
        });
    }
}

/// The VNIs of the networks that are programmed on this host, by network id.
fn here(state: &ClusterState, uplinks: &BTreeMap<u32, u16>) -> BTreeMap<NetworkId, u32> {
    let networks = state.networks.values().map(|network| (network.id, network.body.vni));
    networks.filter(|(_, vni)| uplinks.contains_key(vni)).collect()
}

/// The router address of each peer in each network it shares with this node.
type Paths = BTreeMap<NodeId, BTreeMap<NetworkId, Ipv6Addr>>;

/// Selects the peers to probe. Those with named endpoints or possible backends are probed often, and others that share a
/// network rarely.
fn worth_probing(
    state: &ClusterState,
    this: NodeId,
    here: &BTreeMap<NetworkId, u32>,
) -> (Paths, BTreeMap<NodeId, Interest>) {
    let served: BTreeSet<NetworkId> = state
        .services
        .values()
        .flat_map(|service| service.body.networks.keys().copied())
        .filter(|network| here.contains_key(network))
        .collect();
    let is_used = |endpoint: &Endpoint| {
        let body = &endpoint.body;
        body.name.is_some() || !body.aliases.is_empty() || served.contains(&body.network)
    };
    let mut paths = Paths::new();
    for (id, node) in state.nodes.iter().filter(|(id, _)| **id != this) {
        for network in &node.participations {
            if here.contains_key(network) {
                let router = link_local(macs::router(*id, *network));
                paths.entry(*id).or_default().insert(*network, router);
            }
        }
    }
    let its = |id| paths[&id].keys().flat_map(move |on| state.endpoints.with(Tag::Node(*on, id)));
    let interest =
        |id: &NodeId| if its(*id).any(is_used) { Interest::InUse } else { Interest::Idle };
    let interests = paths.keys().map(|id| (*id, interest(id))).collect();
    (paths, interests)
}

/// The members that are suspected or down, and those that are down.
fn doubted(members: &Members) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    let of = |states: &[MemberState]| {
        let meant = members.0.iter().filter(|(_, member)| states.contains(&member.state));
        meant.map(|(id, _)| *id).collect()
    };
    (of(&[MemberState::Suspect, MemberState::Down]), of(&[MemberState::Down]))
}

/// Tries the other advertised addresses of newly unreachable peers, because only one link may have failed.
fn look_elsewhere<'a>(
    joined: &Joined,
    state: &ClusterState,
    lost: impl Iterator<Item = &'a NodeId>,
) {
    let facts = |node: &NodeId| state.nodes.get(node)?.facts.as_ref();
    for node in lost.copied().filter(|node| facts(node).is_some_and(|f| !f.others.is_empty())) {
        let (gossip, cancel) = (joined.gossip.clone(), joined.lifetime.cancel.clone());
        joined
            .lifetime
            .tasks
            .spawn(async move { cancel.run_until_cancelled(gossip.look_for(node)).await });
    }
}

/// Loads the peers that were unreachable when the previous agent stopped. Otherwise a restart would send connections, DNS
/// clients and egress traffic to a dead host until it is detected again.
pub(crate) fn recall(run_dir: &Path) -> Unreachable {
    let text = fs::read_to_string(run_dir.join(LOST)).unwrap_or_default();
    let nodes = text.lines().filter_map(|line| line.parse().ok()).collect();
    Unreachable { nodes, ..Unreachable::default() }
}

/// The shortest interval between two passes over all peers.
const TURN: Duration = Duration::from_millis(25);
/// The file in the run directory that lists unreachable nodes, one per line.
const LOST: &str = "unreachable";

/// A reply from a peer.
enum ProbeReply {
    /// Its kernel replied to an echo request.
    Alive(NodeId),
    /// Its keeper reported which endpoints have exited.
    Ended(exited::LivenessReply),
}

/// The probe sockets of each network on this host. An open socket keeps its namespace alive, so it is closed with its network.
#[derive(Default)]
struct ProbeSockets {
    sockets: BTreeMap<NetworkId, NetworkSockets>,
    failed: BTreeSet<NetworkId>,
}

/// The sockets of one network, tied to the bridge that existed when they were opened.
struct NetworkSockets {
    echo: EchoSocket,
    questions: LivenessSocket,
    netns: FileId,
    /// Whether the last send failed. A recreated bridge has a new index, so the sockets must be reopened.
    failed: bool,
}

impl NetworkSockets {
    fn open(path: &Path) -> io::Result<Self> {
        let (echo, questions) = (EchoSocket::open(path)?, LivenessSocket::open(path)?);
        Ok(Self { echo, questions, netns: FileId::of(path)?, failed: false })
    }
}

impl ProbeSockets {
    fn keep(&mut self, kernel: &Kernel, here: &BTreeMap<NetworkId, u32>) {
        self.sockets.retain(|network, _| here.contains_key(network));
        self.failed.retain(|network| here.contains_key(network));
        for (network, vni) in here {
            // not there yet: the next turn tries again
            let Ok(path) = kernel.mounts().path(&NetnsKey::Network(*vni)) else { continue };
            let stand = |sockets: &NetworkSockets| {
                !sockets.failed && FileId::of(&path).is_ok_and(|netns| netns == sockets.netns)
            };
            if self.sockets.get(network).is_some_and(stand) {
                continue;
            }
            self.sockets.remove(network);
            match NetworkSockets::open(&path) {
                Ok(sockets) => {
                    self.failed.remove(network);
                    self.sockets.insert(*network, sockets);
                }
                Err(error) => {
                    if self.failed.insert(*network) {
                        info!(network = %network.short(), %error, "cannot probe peers on this network yet");
                    }
                }
            }
        }
    }

    fn ask(&mut self, network: NetworkId, router: Ipv6Addr, peer: NodeId) {
        if let Some(sockets) = self.sockets.get_mut(&network)
            && let Err(error) = sockets.echo.ask(router, peer)
        {
            debug!(%router, %error, "cannot send a probe");
            sockets.failed = true;
        }
    }

    fn ask_ended(
        &mut self,
        network: NetworkId,
        router: Ipv6Addr,
        peer: NodeId,
        endpoints: &[EndpointId],
    ) {
        if let Some(NetworkSockets { questions, .. }) = self.sockets.get_mut(&network) {
            questions.ask(peer, router, endpoints);
        }
    }

    /// Waits for the next reply on any network.
    async fn answer(&self) -> (ProbeReply, NetworkId) {
        let waits = self.sockets.iter().map(|(network, sockets)| {
            Box::pin(async move {
                let answer = tokio::select! {
                    // cancel-safe: what is not read stays in its socket
                    peer = sockets.echo.answer() => ProbeReply::Alive(peer),
                    said = sockets.questions.answer() => ProbeReply::Ended(said),
                };
                (answer, *network)
            })
        });
        let waits: Vec<_> = waits.collect();
        if waits.is_empty() {
            return std::future::pending().await;
        }
        futures_util::future::select_all(waits).await.0
    }
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn a_host_with_named_endpoints_is_probed_frequently() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.endpoint(1, app, "db", "10.0.0.2");
        let nameless = cluster.endpoint(2, app, "job", "10.0.0.3");
        cluster.body(nameless).name = None;
        cluster.state.nodes.values_mut().for_each(|node| _ = node.participations.insert(app));
        let (_, interests) = worth_probing(&cluster.state, cluster.node(0), &[(app, 1)].into());
        assert_eq!([1, 2].map(|n| interests[&cluster.node(n)]), [Interest::InUse, Interest::Idle]);
    }
}
