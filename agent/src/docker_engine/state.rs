//! What the agent knows about Docker, shared by the plugin, the sync task, health checks and
//! `status`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use allocator::PendingAddresses;
use api::types::Problem;
use bollard::Docker;
use gossip::{EndpointId, NetworkId, service};
use ipnet::IpNet;
use tokio::sync::{Mutex, watch};
use tokio::time::{Duration, Instant, sleep};
use tracing::debug;

use super::hosts_file::{Gate, HostsFile};
use super::requester::Requesters;
use super::startup::Startup;
use super::suspect::Suspect;

/// The state of the Docker integration. It is held in memory only.
#[derive(Debug, Default)]
pub(crate) struct DockerState {
    /// Addresses that Docker has requested and not yet given to an endpoint.
    pub(crate) addresses: PendingAddresses,
    /// Subnets of the networks that Docker is creating now.
    pub(crate) new_pools: watch::Sender<BTreeSet<IpNet>>,
    /// The sync task's client, while it is connected.
    pub(crate) client: watch::Sender<Option<Docker>>,
    /// Docker's data directory, as it was last reported. It is kept while Docker is down, because a
    /// full disk can be the cause.
    pub(crate) root_dir: parking_lot::Mutex<Option<PathBuf>>,
    /// When the host and Docker started.
    pub(crate) startup: parking_lot::Mutex<Option<Startup>>,
    /// The deadline until which plugin requests wait for `client`. It is set by the first request
    /// that needs the client.
    pub(crate) connect_deadline: OnceLock<Instant>,
    /// What is known about the containers that request addresses, by network. No other lock is
    /// taken while it is held.
    pub(crate) requesters: Mutex<BTreeMap<NetworkId, Requesters>>,
    /// Held while Docker is asked for the containers of new endpoints, so that one answer serves a
    /// burst. No plugin request waits for it.
    pub(crate) learning: Mutex<()>,
    /// The ports that Docker has asked physical endpoints to publish.
    pub(crate) physical_ports: std::sync::Mutex<BTreeMap<EndpointId, keeper::docker::Publish>>,
    /// The endpoints for which Docker was asked to add a multicast route.
    pub(crate) early_multicast: std::sync::Mutex<BTreeSet<EndpointId>>,
    /// The endpoints that are joining a container, each with the `/etc/hosts` files that list it,
    /// once those are found. The lock is held while a file is edited, and no other is taken then.
    pub(crate) joining: Mutex<BTreeMap<EndpointId, Vec<HostsFile>>>,
    /// Started when the first container needs it. `None` if that has failed.
    pub(crate) hosts_gate: OnceLock<Option<Arc<Gate>>>,
    /// The endpoints that have left their sandbox. Docker removes their interfaces, and deletes
    /// the endpoints or joins them again afterwards.
    pub(crate) left: watch::Sender<BTreeSet<EndpointId>>,
    /// The result of the last sync.
    pub(crate) status: watch::Sender<Arc<DockerStatus>>,
    /// The cluster's networks at the last sync. Each one is in Docker, unless `status` has a
    /// problem about it or it is not mirrored.
    pub(crate) synced_networks: watch::Sender<BTreeSet<NetworkId>>,
    /// The running containers. `None` until Docker has been asked.
    pub(crate) containers: watch::Sender<Option<Containers>>,
    /// Notified after each of Docker's events that can concern a Compose container, except `exec`,
    /// and after a change of `startup`.
    pub(crate) events: watch::Sender<()>,
    /// The objects that wait for a check of Docker's saved state.
    pub(crate) suspects: watch::Sender<BTreeSet<Suspect>>,
    /// The crashes of the deployed containers.
    pub(crate) crashes: parking_lot::Mutex<failover::CrashLog>,
    /// Why a service's containers could not be recreated after a prune, by its full name.
    pub(crate) unsaved: parking_lot::Mutex<BTreeMap<String, String>>,
    /// Held while a network that a user created or removed in Docker is created or removed in the
    /// cluster.
    ///
    /// Lock order: before `MemberLocks::objects`, and never together with `Agent::membership_lock`.
    /// The sync task calls Docker while it holds this lock, so a call from Docker must wait for it
    /// with a timeout.
    pub(crate) adopting: Mutex<()>,
}

impl DockerState {
    pub(crate) fn queue_check(&self, suspect: Suspect) {
        self.suspects.send_if_modified(|queued| queued.insert(suspect));
    }

    /// Sets [`Self::root_dir`] and [`Self::startup`], once Docker responds.
    pub(crate) async fn learn_about_daemon(&self, docker: &Docker, socket: &Path) {
        loop {
            match docker.info().await {
                Ok(info) => {
                    *self.root_dir.lock() = info.docker_root_dir.map(PathBuf::from);
                    let has_live_restore = info.live_restore_enabled == Some(true);
                    let daemon = super::daemon(socket).await;
                    *self.startup.lock() = Startup::read(daemon, has_live_restore);
                    self.events.send_replace(());
                    return;
                }
                Err(error) => debug!(%error, "Docker has not reported its data directory"),
            }
            sleep(INFO_RETRY).await;
        }
    }

    /// The endpoints of a running container.
    pub(crate) fn endpoints_of(&self, container: &str) -> Vec<EndpointId> {
        let containers = self.containers.borrow();
        let own = containers.iter().flatten().filter(|(_, own)| own.id == container);
        own.map(|(id, _)| *id).collect()
    }
}

/// The result of the last sync with Docker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DockerStatus {
    /// Whether Docker runs and responds.
    pub(crate) answers: bool,
    /// Whether the last attempt to connect failed, or the connection broke. Before the first
    /// attempt, both flags are false.
    pub(crate) is_unreachable: bool,
    /// Networks that exist in only one of Docker and the cluster.
    pub(crate) problems: Vec<Problem>,
}

/// The running containers, by endpoint.
pub(crate) type Containers = BTreeMap<EndpointId, ContainerInfo>;

/// What Docker reports about a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContainerInfo {
    /// The full container id.
    pub(crate) id: String,
    /// Its health, if it has a `HEALTHCHECK`, or is paused.
    pub(crate) health: Option<service::Health>,
    /// Whether its processes are frozen.
    pub(crate) is_paused: bool,
    /// Whether it has exited while Docker is down.
    pub(crate) has_exited: bool,
}

const INFO_RETRY: Duration = Duration::from_secs(60);
