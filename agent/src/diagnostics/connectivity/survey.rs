//! The first step of a test: finds which hosts respond and which are behind NAT, and thereby which
//! paths can work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::{ClusterState, MemberState, Members, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::verdict;
use crate::cluster::joined::Joined;
use crate::cluster::rpc::{Call, fan_out};

/// Runs [`peer_view`] on another node.
pub(crate) const PEER_VIEW: Call<(), PeerView> = Call::new("peer_view");

/// How one host reaches its peers.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PeerView {
    /// Peers that have responded at an address that they advertise, or have a relay address.
    direct: BTreeSet<NodeId>,
    /// Peers that connect only from other addresses.
    behind_nat: BTreeSet<NodeId>,
    /// The peers whose tunnels pass through the hub.
    #[serde(default)]
    relayed: BTreeSet<NodeId>,
    /// The hubs that the host does not use, because their link is down.
    #[serde(default)]
    down_hubs: BTreeSet<NodeId>,
    /// The peers that get WireGuard even on a network that is not encrypted.
    #[serde(default)]
    untrusted: BTreeSet<NodeId>,
}

impl PeerView {
    fn from_members(members: &Members) -> Self {
        let mut view = Self::default();
        for (id, member) in &members.0 {
            if member.address.or(member.direct).is_some() {
                view.direct.insert(*id);
            } else if member.state == MemberState::Alive && member.last_heard.is_some() {
                view.behind_nat.insert(*id);
            }
        }
        view
    }
}

/// Returns how this host reaches its peers. It waits for their addresses to be verified, because
/// until then a peer that has just joined seems to be behind NAT.
pub(crate) async fn peer_view(joined: &Joined) -> PeerView {
    let mut members = joined.gossip.members();
    let verified =
        members.wait_for(|members| PeerView::from_members(members).behind_nat.is_empty());
    drop(timeout(VERIFICATION, verified).await.map(drop));
    let members = joined.members();
    let plain = joined.plain_peers();
    let down_hubs = joined.host.unreachable.borrow().hubs.clone();
    PeerView {
        relayed: joined.relayed_peers(),
        down_hubs,
        untrusted: members.0.keys().copied().filter(|peer| !plain.contains(*peer)).collect(),
        ..PeerView::from_members(&members)
    }
}

/// The views of the hosts in a test, and of the manager that runs it.
pub(super) struct Survey {
    manager: NodeId,
    views: BTreeMap<NodeId, PeerView>,
    /// The hosts that did not respond to the manager, with a description.
    unreachable: BTreeMap<NodeId, String>,
}

/// Why a path is not tested.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Failed(String),
    ByDesign(String),
}

impl Survey {
    pub(super) async fn take(joined: &Joined, hosts: &[NodeId]) -> Self {
        let others = hosts.iter().copied().filter(|host| *host != joined.id);
        let ask = |host| async move { Ok(PEER_VIEW.ask(joined, host, &()).await) };
        let asked = fan_out(joined, others.collect(), TIMEOUT, ask);
        let (own, (answers, missing)) = tokio::join!(peer_view(joined), asked);
        let views = [(joined.id, own)].into();
        let mut survey = Self { manager: joined.id, views, unreachable: BTreeMap::new() };
        for (host, answer) in answers {
            match answer {
                Ok(view) => _ = survey.views.insert(host, view),
                Err(failure) => {
                    survey
                        .unreachable
                        .insert(host, verdict::of_host(&joined.state(), host, &failure));
                }
            }
        }
        let late = "was not asked before the deadline; test fewer hosts";
        for (hosts, why) in [(missing.unreachable, "does not respond"), (missing.not_asked, late)] {
            for host in hosts {
                let name = joined.state().node_name(host);
                survey
                    .unreachable
                    .insert(host, format!("the test failed on {name}: its agent {why}"));
            }
        }
        survey
    }

    /// Why no transport can be tested between two hosts.
    pub(super) fn obstacle(
        &self,
        state: &ClusterState,
        (a, b): (NodeId, NodeId),
    ) -> Option<Obstacle> {
        if self.are_apart(a, b) {
            return Some(Obstacle::ByDesign(APART.into()));
        }
        let (host, why) = [a, b].iter().find_map(|host| self.unreachable.get_key_value(host))?;
        Some(if self.are_apart(self.manager, *host) {
            Obstacle::ByDesign(format!(
                "{} and this manager are both behind NAT; run the test on another manager",
                state.node_name(*host)
            ))
        } else {
            Obstacle::Failed(why.clone())
        })
    }

    /// Whether there is NAT between two hosts, which VXLAN cannot cross.
    pub(super) fn crosses_nat(&self, (a, b): (NodeId, NodeId)) -> bool {
        let sees = |host, peer| self.views.get(&host).is_some_and(|v| v.behind_nat.contains(&peer));
        sees(a, b) || sees(b, a)
    }

    /// Whether two hosts use the hub. A tunnel follows the host that sends directly from behind NAT.
    pub(super) fn is_relayed(&self, (from, to): (NodeId, NodeId)) -> bool {
        self.views.get(&from).is_some_and(|view| view.relayed.contains(&to))
            && self.views.get(&to).is_none_or(|view| view.relayed.contains(&from))
    }

    /// The hub through which the first host reaches the second, if it uses one.
    pub(super) fn hub(&self, state: &ClusterState, path: (NodeId, NodeId)) -> Option<NodeId> {
        let view = self.views.get(&path.0).filter(|_| self.is_relayed(path))?;
        Some(state.hub.as_ref()?.between(path.into(), &view.down_hubs))
    }

    /// Whether the first host encrypts all networks to the second.
    pub(super) fn is_encrypted(&self, (from, to): (NodeId, NodeId)) -> bool {
        self.views.get(&from).is_some_and(|view| view.untrusted.contains(&to))
    }

    /// Whether two hosts are behind different NAT gateways.
    fn are_apart(&self, a: NodeId, b: NodeId) -> bool {
        self.is_behind_nat(a)
            && self.is_behind_nat(b)
            && !self.is_direct(a, b)
            && !self.is_direct(b, a)
    }

    fn is_behind_nat(&self, host: NodeId) -> bool {
        self.views.values().any(|view| view.behind_nat.contains(&host))
    }

    fn is_direct(&self, host: NodeId, peer: NodeId) -> bool {
        self.views.get(&host).is_some_and(|view| view.direct.contains(&peer))
    }
}

/// Why a pair that has no path at all is not tested.
pub(super) const APART: &str = "both hosts are behind NAT, so neither can initiate a tunnel";
/// Longer than the call's own timeout, whose error says when the host was last seen.
const TIMEOUT: Duration = Duration::from_secs(6);
const VERIFICATION: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    /// Host 0 is public. Hosts 1 and 2 share a NAT gateway, and host 3 has its own. Host 4 is
    /// public too.
    fn survey(cluster: &Cluster, manager: usize) -> Survey {
        let ids = |hosts: &[usize]| hosts.iter().map(|n| cluster.node(*n)).collect();
        let view = |host, direct: &[usize], behind_nat: &[usize]| {
            (
                cluster.node(host),
                PeerView {
                    direct: ids(direct),
                    behind_nat: ids(behind_nat),
                    ..PeerView::default()
                },
            )
        };
        let views = [
            view(0, &[4], &[1, 2, 3]),
            view(1, &[0, 2, 4], &[]),
            view(2, &[0, 1, 4], &[]),
            view(3, &[0, 4], &[]),
            view(4, &[0], &[1, 2, 3]),
        ];
        Survey { manager: cluster.node(manager), views: views.into(), unreachable: [].into() }
    }

    #[test]
    fn nat_is_decided_for_each_pair() {
        let cluster = Cluster::new(5);
        let survey = survey(&cluster, 0);
        let path = |(a, b)| (cluster.node(a), cluster.node(b));
        let crosses = [(0, 1), (1, 0), (1, 2), (4, 3), (0, 4)].map(|p| survey.crosses_nat(path(p)));
        assert_eq!(crosses, [true, true, false, true, false]);
        let is_skipped = |p| survey.obstacle(&cluster.state, path(p)).is_some();
        assert_eq!([(0, 1), (1, 2), (1, 3)].map(is_skipped), [false, false, true]);
    }

    #[test]
    fn an_unreachable_host_fails_unless_nat_separates_it_from_the_manager() {
        let cluster = Cluster::new(5);
        let obstacle = |manager| {
            let mut survey = survey(&cluster, manager);
            survey.unreachable.insert(cluster.node(3), "down".into());
            survey.obstacle(&cluster.state, (cluster.node(0), cluster.node(3)))
        };
        assert_eq!(obstacle(0), Some(Obstacle::Failed("down".into())));
        assert!(matches!(obstacle(1), Some(Obstacle::ByDesign(_))));
    }
}
