//! Reads the reconciler's inputs and computes the desired state from them.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use desired::local::LocalNode;
use desired::peer_paths::{PlainPeers, through_nat};
use desired::{Desired, DesiredCache, EndpointZones, Inputs, Peers, Unreachable};
use gossip::{ClusterState, Member, Members, NodeId};
use imbl::OrdMap;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use types::Diff;

/// The desired state, together with the inputs that it was computed from.
#[derive(Debug)]
pub(crate) struct Target {
    /// A consistent snapshot of the inputs.
    pub(crate) inputs: Inputs,
    /// The state that this host should converge to.
    pub(crate) desired: Arc<Desired>,
    /// The endpoints' DNS zones, which are computed with the desired state and reused for host DNS.
    pub(crate) endpoint_zones: EndpointZones,
}

/// The watches that the inputs are read from.
pub(crate) struct InputSources {
    /// The cluster state.
    pub(crate) states: watch::Receiver<Arc<ClusterState>>,
    /// The peers and their addresses.
    pub(crate) members: watch::Receiver<Arc<Members>>,
    /// The unreachable peers and endpoints.
    pub(crate) unreachable: watch::Receiver<Arc<Unreachable>>,
    /// Reads the host-local inputs for a given cluster state.
    pub(crate) local: Box<dyn Fn(&ClusterState) -> LocalNode + Send + Sync>,
}

impl InputSources {
    /// Computes the current target. Returns `last` itself if no input has changed.
    pub(super) fn compute_target(
        &mut self,
        memory: &mut TargetCache,
        last: Option<&Arc<Target>>,
    ) -> Arc<Target> {
        let state = self.states.borrow_and_update().clone();
        let members = self.members.borrow_and_update().clone();
        let peers = memory.peers(members.clone());
        let unreachable = self.unreachable.borrow_and_update().clone();
        let local = (self.local)(&state);
        let inputs = Inputs {
            peers,
            direct: memory.direct.clone(),
            plain: PlainPeers::new(&state, local.id, &members),
            through_nat: through_nat(&state, local.id, &members, &unreachable),
            state,
            unreachable,
            local,
        };
        if let Some(last) = last.filter(|last| last.inputs.is_same(&inputs)) {
            return last.clone();
        }
        let desired = memory.desired.compute(&inputs);
        let same = last.map(|last| last.desired.clone()).filter(|last| **last == desired);
        let desired = same.unwrap_or_else(|| Arc::new(desired));
        Arc::new(Target { inputs, desired, endpoint_zones: memory.desired.endpoint_zones() })
    }

    /// Whether records have arrived since the inputs were last read.
    pub(super) fn has_new_records(&self) -> bool {
        self.states.has_changed().unwrap_or(false)
    }

    /// Waits until an input may have changed, except the host-local ones. Changes of records and
    /// members are deferred until `batch_until`. Cancel-safe.
    ///
    /// # Errors
    /// A sender was dropped.
    pub(super) async fn changed(
        &mut self,
        batch_until: Option<Instant>,
    ) -> Result<(), watch::error::RecvError> {
        let replicated = async {
            if let Some(at) = batch_until {
                sleep_until(at).await;
            }
            tokio::select! {
                changed = self.states.changed() => changed,
                changed = self.members.changed() => changed,
            }
        };
        tokio::select! {
            changed = replicated => changed,
            changed = self.unreachable.changed() => changed,
        }
    }
}

impl fmt::Debug for InputSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Causes").finish_non_exhaustive()
    }
}

/// What one computation of the target keeps for the next.
#[derive(Debug, Default)]
pub(super) struct TargetCache {
    desired: DesiredCache,
    members: Arc<Members>,
    peers: Peers,
    direct: OrdMap<NodeId, IpAddr>,
}

impl TargetCache {
    /// The verified addresses of the members, whether they respond now or not.
    fn peers(&mut self, members: Arc<Members>) -> Peers {
        for (id, [_, member]) in self.members.0.changed(&members.0) {
            match member.and_then(addresses) {
                Some(addresses) if self.peers.get(id) == Some(&addresses) => {}
                Some(addresses) => _ = self.peers.insert(*id, addresses),
                None => _ = self.peers.remove(id),
            }
            let accepted = member.filter(|member| member.outdated.is_none());
            match accepted.and_then(|member| member.direct) {
                Some(address) if self.direct.get(id) == Some(&address) => {}
                Some(address) => _ = self.direct.insert(*id, address),
                None => _ = self.direct.remove(id),
            }
        }
        self.members = members;
        self.peers.clone()
    }
}

fn addresses(member: &Member) -> Option<Vec<IpAddr>> {
    Some([member.address?].into_iter().chain(member.others.iter().copied()).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use desired::testing::{Cluster, member};
    use futures_util::FutureExt;
    use gossip::MemberState;

    use super::*;

    #[tokio::test]
    async fn records_wait_for_the_end_of_a_batch_but_unreachable_hosts_do_not() {
        let cluster = Cluster::new(1);
        let (state, local) = (Arc::new(cluster.state.clone()), cluster.local_node());
        let states = watch::Sender::new(state.clone());
        let (members, unreachable) = (watch::Sender::default(), watch::Sender::default());
        let mut sources = InputSources {
            states: states.subscribe(),
            members: members.subscribe(),
            unreachable: unreachable.subscribe(),
            local: Box::new(move |_| local.clone()),
        };
        let batch_until = Some(Instant::now() + Duration::from_secs(3600));
        states.send_replace(state);
        assert!(sources.changed(batch_until).now_or_never().is_none());
        unreachable.send_replace(Arc::default());
        assert!(sources.changed(batch_until).now_or_never().is_some());
        assert!(sources.has_new_records());
        sources.changed(Some(Instant::now())).await.expect("a sender");
        assert!(!sources.has_new_records());
    }

    #[test]
    fn peers_follow_the_addresses_of_members() {
        let (node, mut cache) = (Cluster::new(2).node(1), TargetCache::default());
        let mut at = |address: Option<IpAddr>| {
            let member = Member { address, ..member(MemberState::Alive) };
            cache
                .peers(Arc::new(Members([(node, member)].into_iter().collect())))
                .get(&node)
                .cloned()
        };
        let [one, other] = [2, 3].map(|n| IpAddr::from([192, 0, 2, n]));
        assert_eq!(
            [at(Some(one)), at(Some(other)), at(None)],
            [Some(vec![one]), Some(vec![other]), None]
        );
    }
}
