//! Reads the reconciler's inputs and computes the desired state from them.

use std::fmt;
use std::sync::Arc;

use desired::local::LocalNode;
use desired::{Desired, DesiredCache, Inputs, Peers, Unreachable};
use gossip::{ClusterState, Member, Members, NodeId};
use tokio::sync::watch;

/// The desired state, together with the inputs that it was computed from.
#[derive(Debug)]
pub(crate) struct Target {
    /// A consistent snapshot of the inputs.
    pub(crate) inputs: Inputs,
    /// The state that this host should converge to.
    pub(crate) desired: Arc<Desired>,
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
    pub(super) fn wanted(
        &mut self,
        memory: &mut DesiredCache,
        last: Option<&Arc<Target>>,
    ) -> Arc<Target> {
        let state = self.states.borrow_and_update().clone();
        let peers = peers(&self.members.borrow_and_update());
        let unreachable = self.unreachable.borrow_and_update().clone();
        let local = (self.local)(&state);
        let inputs = Inputs { state, peers, unreachable, local };
        if let Some(last) = last.filter(|last| last.inputs.is_same(&inputs)) {
            return last.clone();
        }
        let desired = memory.compute(&inputs);
        let same = last.map(|last| last.desired.clone()).filter(|last| **last == desired);
        Arc::new(Target { inputs, desired: same.unwrap_or_else(|| Arc::new(desired)) })
    }

    /// Waits until an input may have changed, except the host-local ones. Cancel-safe.
    ///
    /// # Errors
    /// A sender was dropped.
    pub(super) async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        tokio::select! {
            changed = self.states.changed() => changed,
            changed = self.members.changed() => changed,
            changed = self.unreachable.changed() => changed,
        }
    }
}

impl fmt::Debug for InputSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Causes").finish_non_exhaustive()
    }
}

/// The verified addresses of the members, whether they respond now or not.
fn peers(members: &Members) -> Peers {
    let known = |(id, member): (&NodeId, &Member)| {
        let others = member.others.iter().copied();
        Some((*id, [member.address?].into_iter().chain(others).collect()))
    };
    members.0.iter().filter_map(known).collect()
}
