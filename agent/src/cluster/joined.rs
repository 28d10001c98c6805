//! A membership that runs: what a node knows of its cluster, and writes into it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use allocator::Allocator;
use api::error::{FORKED_HINT, FULL_HINT, Failure, WAITING_HINT};
use desired::local::Kept;
use gossip::Members;
use gossip::net::{Handle, WriteError};
use gossip::{ClusterId, ClusterState, Draft, LevelError, NodeId, OwnLog, PrepareError, SealKey};
use overlay::kernel::Kernel;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The link by which this host reaches others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Underlay {
    /// This host's address there.
    pub(crate) address: IpAddr,
    /// Its MTU in bytes.
    pub(crate) mtu: u32,
    /// Whether others may be on the way of another link, so that each is spoken to from the address of the link that leads there.
    pub(crate) by_route: bool,
}

/// A membership that runs.
#[derive(Debug)]
pub(crate) struct Joined {
    /// This node.
    pub(crate) id: NodeId,
    /// Its cluster.
    pub(crate) cluster: ClusterId,
    /// Where others reach it.
    pub(crate) advertise: SocketAddr,
    /// Where else, in this order.
    pub(crate) others: Vec<SocketAddr>,
    /// Its way to them.
    pub(crate) underlay: Underlay,
    /// The key of this node's tunnels.
    pub(crate) tunnel: watch::Sender<SealKey>,
    /// Name servers that are configured instead of the host's.
    pub(crate) upstreams: Vec<SocketAddr>,
    /// Docker's socket.
    pub(crate) docker: PathBuf,
    /// This agent's own API socket.
    pub(crate) api: PathBuf,
    /// Records and peers.
    pub(crate) gossip: Handle,
    /// What is kept of this host.
    pub(crate) kept: watch::Receiver<Arc<Kept>>,
    /// The data plane.
    pub(crate) kernel: Kernel,
    /// This node's part in every ring.
    pub(crate) allocator: Arc<Allocator>,
    /// One creation of a network at a time: names and subnets are checked first.
    pub(crate) creating: Mutex<()>,
    /// One change of what this node takes part in at a time: its records are read first.
    pub(crate) participating: Mutex<()>,
    /// One change of the health of an endpoint at a time: its record is read first.
    pub(crate) health: Mutex<()>,
    /// Whether the kernel of each peer that shares a network with this node answers through the tunnel now.
    pub(crate) tunnels: watch::Sender<Arc<BTreeMap<NodeId, Answers>>>,
    /// Ends this membership's tasks.
    pub(crate) cancel: CancellationToken,
    /// Ends its gossip, which is part of them and ends first.
    pub(crate) gossip_cancel: CancellationToken,
    /// All of them but gossip.
    pub(crate) tasks: TaskTracker,
}

/// Whether a peer answers through the tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answers {
    No,
    Yes,
    /// It does, after so many silences in a row that it counts only if it goes on until then.
    Again {
        until: Instant,
    },
}

impl Joined {
    /// The records' meaning now.
    pub(crate) fn state(&self) -> Arc<ClusterState> {
        self.gossip.state().borrow().clone()
    }

    /// The peers now.
    pub(crate) fn members(&self) -> Arc<Members> {
        self.gossip.members().borrow().clone()
    }

    /// Whether this node may write cluster scope.
    pub(crate) fn is_manager(&self) -> bool {
        self.state().is_manager(self.id)
    }

    /// Returns when this node holds what another member does, or is alone: until then what was written while it was away comes in any order.
    pub(crate) async fn caught_up(&self) {
        let mut members = self.gossip.members();
        let caught_up = members.wait_for(|members| {
            let is_alone = self.state().nodes.len() == 1;
            is_alone || members.0.values().any(|member| member.equal == Some(true))
        });
        // where gossip has ended, whoever waits for its news learns it there
        drop(caught_up.await);
    }

    /// Writes to this node's log, durably; returns the view that holds it.
    ///
    /// # Errors
    /// The disk refuses, or the membership is over. Nothing was written.
    pub(crate) async fn write(&self, drafts: Vec<Draft>) -> Result<Arc<ClusterState>, Failure> {
        let written = self.gossip.write(drafts).await;
        written.map_err(|error| self.refusal(&error))
    }

    /// Whether the database holds none of this node's records: it was lost, or the node has only just joined.
    pub(crate) fn has_empty_log(&self) -> bool {
        self.state().nodes.get(&self.id).is_none_or(|node| node.facts.is_none())
    }

    /// Lets this node write although no peer has answered.
    ///
    /// # Errors
    /// Its log is empty.
    pub(crate) async fn trust_disk(&self) -> Result<(), Failure> {
        self.gossip.trust_disk().await.map_err(|error| {
            Failure::conflict("empty_log", "cannot trust this disk")
                .because(&error)
                .hint(EMPTY_LOG_HINT)
        })
    }

    /// As [`not_written`], with the hint that fits an empty log.
    fn refusal(&self, error: &WriteError) -> Failure {
        match error {
            WriteError::Prepare(PrepareError::Asking) if self.has_empty_log() => {
                not_written(error).hint(EMPTY_LOG_HINT)
            }
            _ => not_written(error),
        }
    }

    /// Refuses what was asked of a membership that is over by now.
    ///
    /// # Errors
    /// It is over.
    pub(crate) fn require_running(&self) -> Result<(), Failure> {
        if self.gossip_cancel.is_cancelled() { Err(over()) } else { Ok(()) }
    }

    /// Refuses what takes or gives addresses while this node does not know all that it has written, or another machine
    /// writes in its name.
    ///
    /// # Errors
    /// That is so.
    pub(crate) fn require_own_log(&self) -> Result<(), Failure> {
        match *self.gossip.own_log().borrow() {
            OwnLog::Current => Ok(()),
            OwnLog::Asking => Err(self.refusal(&WriteError::Prepare(PrepareError::Asking))),
            OwnLog::Contested => Err(Failure::conflict(
                "forked",
                "two machines run with this node's identity: it takes no new addresses",
            )
            .hint(FORKED_HINT)),
        }
    }

    /// Refuses what only managers may do, naming them.
    ///
    /// # Errors
    /// This node is a worker.
    pub(crate) fn require_manager(&self, what: &str) -> Result<(), Failure> {
        if self.is_manager() {
            return Ok(());
        }
        let state = self.state();
        let managers = state.node_names(state.managers().map(|node| node.id));
        Err(Failure::forbidden(
            "not_a_manager",
            format!("this node is a worker, and a worker may not {what}"),
        )
        .hint(format!("run it on a manager: {}", managers.join(", "))))
    }
}

/// Why records were not written, for whoever asked.
pub(crate) fn not_written(error: &WriteError) -> Failure {
    match error {
        WriteError::Removed => Failure::conflict("removed", error)
            .hint("overlayd node leave forgets the old cluster; then join again as a new node"),
        WriteError::Ended => over(),
        WriteError::Prepare(source @ PrepareError::Asking) => {
            Failure::unavailable("waiting_for_peer", source).hint(WAITING_HINT)
        }
        WriteError::Prepare(PrepareError::Draft { source, .. }) => {
            Failure::bad_request("bad_record", "that does not fit into a record").because(source)
        }
        WriteError::Prepare(source @ PrepareError::Full { .. }) => {
            Failure::conflict("share_used", source).hint(FULL_HINT)
        }
        WriteError::Prepare(PrepareError::Level(source)) => upgrade_required(source),
        WriteError::Prepare(source @ PrepareError::Unsupported) => {
            Failure::conflict("upgrade_required", source)
                .hint("upgrade overlayd on this host, or run the command on an upgraded manager")
        }
        WriteError::Prepare(source) => {
            Failure::unavailable("not_written", "this node cannot write records now")
                .because(source)
                .hint("it can as soon as it reaches another member: overlayd node ls")
        }
    }
}

/// A change that has to wait for an upgrade, or for a higher cluster level.
pub(crate) fn upgrade_required(error: &LevelError) -> Failure {
    Failure::conflict("upgrade_required", error).hint(match error.hosts.is_empty() {
        true => "overlayd cluster raise-level, on a manager",
        false => "upgrade overlayd on those hosts, or remove them with overlayd node rm; overlayd node ls shows each host's level",
    })
}

/// What to do on a node that waits for a peer and holds none of its own records.
pub(crate) const EMPTY_LOG_HINT: &str = "start another member, or name one: overlayd join ADDRESS; if no other member is left, stop the agent and run overlayd restore FILE";

fn over() -> Failure {
    Failure::unavailable("ending", "this node's part in the cluster is ending")
        .hint("overlayd status")
}
