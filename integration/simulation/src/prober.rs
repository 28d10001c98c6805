//! Drives the real reachability tracker, as the agent's probe loop does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gossip::node::Node;
use gossip::{NetworkId, NodeId};
use reachability::{ProbeReport, Tracker, TunnelStatus};

/// One host's probes on one network.
pub(crate) struct Prober {
    pub(crate) tracker: Tracker,
    pub(crate) network: NetworkId,
    /// The peers to which this host's workloads send traffic.
    pub(crate) traffic: Vec<NodeId>,
    /// The peers whose DNS records this host withholds.
    unreachable: BTreeSet<NodeId>,
    report: ProbeReport,
    pub(crate) has_new_state: bool,
    pub(crate) has_new_members: bool,
    not_before: Instant,
    traffic_at: Instant,
}

impl Prober {
    pub(crate) fn new(now: Instant, node: NodeId, network: NetworkId) -> Self {
        Self {
            tracker: Tracker::new(node, Arc::default()),
            network,
            traffic: Vec::new(),
            unreachable: BTreeSet::new(),
            report: ProbeReport::default(),
            has_new_state: true,
            has_new_members: true,
            not_before: now,
            traffic_at: now,
        }
    }

    /// The peers to probe now.
    pub(crate) fn poll(&mut self, now: Instant, node: &Node) -> Vec<NodeId> {
        if now < self.next_timeout(now) {
            return Vec::new();
        }
        self.not_before = now + TURN;
        if std::mem::take(&mut self.has_new_members) || self.has_new_state {
            self.tracker.set_members(now, node.state(), &node.replica().members());
        }
        if std::mem::take(&mut self.has_new_state) {
            let here = BTreeMap::from([(self.network, 0)]);
            self.tracker.set_paths(now, node.state(), &here, |_| true);
        }
        if self.traffic_at <= now {
            self.traffic_at = now + TRAFFIC_INTERVAL;
            self.traffic.iter().for_each(|peer| self.tracker.saw_traffic(now, *peer, self.network));
        }
        self.tracker.due(now).into_iter().map(|tunnel| tunnel.peer).collect()
    }

    /// The peers that have become unreachable since the last call.
    pub(crate) fn newly_unreachable(&mut self) -> Vec<NodeId> {
        let Some(verdicts) = self.tracker.changed_verdicts() else { return Vec::new() };
        let on_network = verdicts.networks.iter().filter(|(_, on)| on.contains(&self.network));
        let all = verdicts.nodes.iter().chain(on_network.map(|(node, _)| node)).copied().collect();
        let before = std::mem::replace(&mut self.unreachable, all);
        self.report = verdicts.report;
        self.unreachable.difference(&before).copied().collect()
    }

    /// The first peer whose DNS records are withheld. Peers under a flap penalty are skipped,
    /// because a penalty can last for minutes.
    pub(crate) fn first_unreachable(&self, now: Instant) -> Option<NodeId> {
        self.unreachable.iter().copied().find(|peer| {
            let tunnel = self.tracker.tunnel(*peer, self.network);
            let status = tunnel.and_then(|tunnel| self.report.tunnels.get(&tunnel));
            !matches!(status, Some(TunnelStatus::Recovering { until }) if now < *until)
        })
    }

    pub(crate) fn next_timeout(&self, now: Instant) -> Instant {
        if self.has_new_state || self.has_new_members {
            return self.not_before;
        }
        self.tracker.next_due(now).min(self.traffic_at).max(self.not_before)
    }
}

/// A probe or its reply on the wire, in bytes.
pub(crate) const PROBE_LEN: usize = 144;
/// The shortest interval between two passes of the probe loop.
const TURN: Duration = Duration::from_millis(25);
/// How often the agent reports workload traffic to the tracker.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(1);
