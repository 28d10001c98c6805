//! What should be there, and what that follows from.

use std::fmt;
use std::sync::Arc;

use desired::local::LocalNode;
use desired::{Desired, Inputs, Memory, Peers, Unreachable};
use gossip::{ClusterState, Member, Members, NodeId};
use tokio::sync::watch;

/// What this host should carry, as it follows from all that was known at one moment.
#[derive(Debug)]
pub(crate) struct Target {
    /// That.
    pub(crate) inputs: Inputs,
    /// What follows from that.
    pub(crate) desired: Arc<Desired>,
}

/// Where that is read.
pub(crate) struct InputSources {
    /// The view.
    pub(crate) states: watch::Receiver<Arc<ClusterState>>,
    /// The peers.
    pub(crate) members: watch::Receiver<Arc<Members>>,
    /// What is out of reach.
    pub(crate) unreachable: watch::Receiver<Arc<Unreachable>>,
    /// What only this host knows, now, in a cluster of this state.
    pub(crate) local: Box<dyn Fn(&ClusterState) -> LocalNode + Send + Sync>,
}

impl InputSources {
    /// What follows from them now. It is `last` itself if none has changed since.
    pub(super) fn wanted(
        &mut self,
        memory: &mut Memory,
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

    /// Returns when one may have changed, but for what only this host knows. Cancel-safe.
    ///
    /// # Errors
    /// There are no more changes to come.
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

/// Members' addresses that an exchange has proved, whether they answer now or not.
fn peers(members: &Members) -> Peers {
    let known = |(id, member): (&NodeId, &Member)| {
        let others = member.others.iter().copied();
        Some((*id, [member.address?].into_iter().chain(others).collect()))
    };
    members.0.iter().filter_map(known).collect()
}
