//! `Agent`, the state that all parts of a running agent share, and its membership phase.

mod deployment_ages;
mod endpoint_locks;
mod local_node;
mod node_health;
mod problem_onsets;
pub(crate) mod status_cache;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use api::error::Failure;
use codes::ErrorCode;
use config::Config;
use gossip::net::Socket;
use tokio::sync::{Mutex, RwLock, RwLockReadGuard, watch};

use crate::cluster::events::Events;
use crate::cluster::joined::Joined;
use crate::dataplane::state::{BackendState, DataPlaneState, KeeperState};
use crate::docker_engine::DockerState;
use crate::flow_history::FlowCollector;
use crate::runtime::lifetime::AgentLifetime;
use crate::storage::data_dir::DataDir;
use crate::storage::last_addresses::LastAddresses;
use crate::storage::local::LocalStore;
pub(crate) use deployment_ages::DeploymentAges;
pub(crate) use endpoint_locks::{EndpointLocks, NewEndpoint, Resource};
pub(crate) use problem_onsets::ProblemOnsets;

/// The state of a running agent, grouped by subsystem.
#[derive(Debug)]
pub(crate) struct Agent {
    /// The configuration, as read at startup.
    pub(crate) config: Config,
    /// The node's keys and admission chain.
    pub(crate) data_dir: Arc<DataDir>,
    /// The host-local state: sandboxes, uplink slots and held ports.
    pub(crate) local: Arc<LocalStore>,
    /// The addresses that restarted containers get back.
    pub(crate) last_addresses: Arc<LastAddresses>,
    /// Full names of the running endpoints that this agent disconnected, each with the reason.
    pub(crate) lost_endpoints: watch::Sender<BTreeMap<String, String>>,
    pub(crate) dataplane: DataPlaneState,
    pub(crate) keeper: KeeperState,
    pub(crate) backends: BackendState,
    pub(crate) docker: DockerState,
    /// The flow history; `None` if collection is turned off.
    pub(crate) flows: Option<Arc<FlowCollector>>,
    pub(crate) status_cache: status_cache::StatusCache,
    pub(crate) health: node_health::NodeHealth,
    /// Why the metrics listener cannot bind its address. `None` unless binding currently fails.
    pub(crate) metrics_error: watch::Sender<Option<String>>,
    /// Why the membership cannot start, while it waits for an address.
    pub(crate) address_error: watch::Sender<Option<String>>,
    /// Why the configured join was last rejected, while the agent retries it.
    pub(crate) join_error: watch::Sender<Option<Failure>>,
    pub(crate) problem_onsets: ProblemOnsets,
    pub(crate) deployment_ages: DeploymentAges,
    /// The source of `overlayd events`.
    pub(crate) events: Events,
    pub(crate) lifetime: AgentLifetime,
    /// Whether this host is a cluster member, and the membership if it is.
    pub(crate) phase: watch::Sender<Phase>,
    /// The gossip socket and its listen address. It is bound at startup and outlives memberships.
    ///
    /// Lock order: after `membership_lock`. No other lock is taken while it is held.
    pub(crate) socket: Mutex<Option<(SocketAddr, Socket)>>,
    /// Held exclusively while the membership starts or stops: by init, join, resume, leave and
    /// removal. Every change of an endpoint holds it shared.
    ///
    /// Lock order: first, and never together with `DockerState::adopting`. A task must not take it
    /// twice, even shared. The exclusive holder may wait for the membership's tasks to exit, so
    /// those tasks must be cancellable while they wait for this lock.
    pub(crate) membership_lock: RwLock<()>,
    pub(crate) endpoint_locks: EndpointLocks,
}

/// The agent's membership state.
#[derive(Clone, Debug)]
pub(crate) enum Phase {
    /// The host is a member, and its membership is about to resume.
    Starting,
    /// The host belongs to no cluster.
    Unjoined,
    /// A join is in progress.
    Joining,
    /// The membership is running.
    Joined(Arc<Joined>),
    /// The node was removed from its cluster, and has stopped its endpoints.
    Removed {
        /// What removed it: a manager, or its lease.
        by: String,
    },
}

impl Agent {
    /// The running membership.
    ///
    /// # Errors
    /// No membership is running. The error's hint says what to do.
    pub(crate) fn joined(&self) -> Result<Arc<Joined>, Failure> {
        match &*self.phase.borrow() {
            Phase::Joined(joined) => Ok(joined.clone()),
            Phase::Unjoined => {
                Err(Failure::conflict(ErrorCode::NotJoined, "this host does not belong to a cluster")
                    .hint("overlayd init, or overlayd join PEER --token TOKEN"))
            }
            Phase::Starting if self.address_error.borrow().is_some() => {
                Err(Failure::unavailable(ErrorCode::Starting, "the agent is waiting for this host's address")
                    .hint("overlayd status"))
            }
            Phase::Starting => Err(Failure::unavailable(ErrorCode::Starting, "the agent is starting")
                .hint("try again in a moment")),
            Phase::Joining => Err(Failure::unavailable(ErrorCode::Joining, "this host is still joining a cluster")
                .hint("overlayd status shows when it is done")),
            Phase::Removed { by } => Err(Failure::conflict(
                ErrorCode::Removed,
                format!("this node was removed from its cluster by {by}"),
            )
            .hint("run overlayd node leave to discard the old cluster state, then join again as a new node")),
        }
    }

    /// The running membership, and a guard that keeps it from being stopped. If a membership is
    /// starting or stopping, the call first waits for that to finish.
    ///
    /// # Errors
    /// As [`joined`](Self::joined).
    pub(crate) async fn hold_membership(
        &self,
    ) -> Result<(RwLockReadGuard<'_, ()>, Arc<Joined>), Failure> {
        let guard = self.membership_lock.read().await;
        Ok((guard, self.joined()?))
    }

    /// Waits at [`Joined::boot_gate`]. The caller must hold no lock.
    pub(crate) async fn pass_boot_gate(&self) {
        if let Ok(joined) = self.joined() {
            joined.lifetime.cancel.run_until_cancelled(joined.boot_gate.pass()).await;
        }
    }

    /// Directory of sockets, namespaces and logs.
    pub(crate) fn run_dir(&self) -> &Path {
        &self.config.run_dir
    }
}
