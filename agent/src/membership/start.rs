//! Starts a membership: stores the admission chain, starts gossip and spawns the background tasks.

use std::net::SocketAddr;
use std::sync::Arc;

use allocator::Allocator;
use api::error::{Chain, Failure};
use codes::ErrorCode;
use gossip::net::{self, DiskError, RpcCall, Socket, StartError};
use gossip::{AdmissionChain, Record};
use keeper::process::boot_id;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use super::last_known::LastKnown;
use super::tasks::Tasks;
use super::underlay::{self, AdvertisedAddresses, identity};
use crate::cluster::event_sources::Baseline;
use crate::cluster::joined::{HostAccess, Joined, Underlay};
use crate::cluster::locks::MemberLocks;
use crate::dataplane::path_mtu;
use crate::endpoints::cleanup;
use crate::host::docker_traces::DockerTraces;
use crate::host::netns;
use crate::host::own_ports::OwnPorts;
use crate::runtime::gate::Gate;
use crate::runtime::lifetime::MemberLifetime;
use crate::state::{Agent, Phase};
use crate::storage::data_dir::DISK_HINT;
use crate::storage::pending_changes::PendingChanges;
use crate::storage::replica_addresses::ReplicaAddressStore;
use crate::storage::space;

/// The inputs for starting a membership.
pub(super) struct MemberSetup {
    pub(super) socket: Socket,
    pub(super) admission_chain: AdmissionChain,
    pub(super) records: Vec<Record>,
    pub(super) reached: AdvertisedAddresses,
    pub(super) contacts: Vec<SocketAddr>,
    /// Whether this host is becoming a member, as opposed to resuming.
    pub(super) fresh: bool,
}

/// Stores the admission chain and starts the membership. If that fails, a new member reverts to
/// unjoined.
pub(super) async fn enter(agent: &Arc<Agent>, entry: MemberSetup) -> Result<Arc<Joined>, Failure> {
    let underlay = underlay::detect(&agent.dataplane.kernel, &entry.reached.addresses()).await?;
    let fresh = entry.fresh;
    let started = keep_and_start(agent, entry, underlay).await;
    if started.is_err()
        && fresh
        && let Err(error) = agent.data_dir.forget_cluster()
    {
        warn!(error = %Chain(&error), "cannot remove the files of a failed init or join");
    }
    started
}

/// Like [`enter`], on a known underlay and without reverting.
pub(super) async fn keep_and_start(
    agent: &Arc<Agent>,
    entry: MemberSetup,
    underlay: Underlay,
) -> Result<Arc<Joined>, Failure> {
    let MemberSetup { socket, admission_chain, records, reached, contacts, fresh } = entry;
    let disk =
        |error: &crate::storage::data_dir::DataDirError| Failure::internal(ErrorCode::Disk, error);
    let advertised = agent.data_dir.keep_advertised(&reached.advertised());
    if fresh {
        advertised
            .and_then(|()| agent.data_dir.store_admission_chain(&admission_chain))
            .map_err(|e| disk(&e))?;
    } else if let Err(error) = advertised {
        // An existing member must start even on a full disk.
        warn!(error = %Chain(&error), "cannot save the advertised address for the next start");
    }
    LastKnown::save(agent, &reached, underlay, fresh);
    let records_db = agent.data_dir.cluster_db().map_err(|error| disk(&error))?;
    let identity = identity(agent)?;
    let witness = agent.run_dir().join("own-log");
    let provisional = agent.run_dir().join(net::PROVISIONAL_FILE);
    let is_restored = agent.data_dir.acknowledge_restore(&[&witness, &provisional])?;
    let config = |rpc| net::Config {
        socket,
        identity,
        admission_chain,
        records,
        disk: records_db,
        witness,
        boot: boot_id().ok(),
        name: node_name(agent),
        advertise: reached.address,
        others: reached.others,
        contacts,
        version: env!("CARGO_PKG_VERSION").into(),
        rpc,
    };
    start(agent, underlay, is_restored, config).await
}

/// Starts gossip and the background tasks. The phase is `joined` when this returns.
///
/// # Errors
/// Gossip does not start. Nothing runs then.
async fn start(
    agent: &Arc<Agent>,
    underlay: Underlay,
    is_restored: bool,
    config: impl FnOnce(mpsc::Sender<RpcCall>) -> net::Config,
) -> Result<Arc<Joined>, Failure> {
    let lifetime = MemberLifetime::within(agent.lifetime.supervisor.cancel());
    let gossip_cancel = lifetime.gossip_cancel.clone();
    let (calls, incoming) = mpsc::channel(RPC_QUEUE);
    let config = config(calls);
    let advertise = config.advertise;
    let others = config.others.clone();
    let key = config.identity.key.clone();
    let hub_key = config.identity.seal.hub_key();
    let is_resumed = config.records.is_empty();
    let tunnel = agent.data_dir.tunnel_key();
    let tunnel = tunnel.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    let started = net::start(config, gossip_cancel.clone()).await;
    let (gossip, task) = started.map_err(|error| not_started(&error))?;
    let state = gossip.state().borrow().clone();
    let (vpn_peers, trusted_peers) =
        LastKnown::load(agent).map(|last| (last.vpn_peers, last.trusted_peers)).unwrap_or_default();
    let allocator = Arc::new(Allocator::new(gossip.clone(), key));
    let joined = Arc::new(Joined {
        id: gossip.id(),
        cluster: state.id,
        advertise,
        other_addresses: others,
        underlay,
        vpn_peers: watch::Sender::new(vpn_peers),
        trusted_peers: watch::Sender::new(trusted_peers),
        path_mtus: watch::Sender::new(Arc::new(path_mtu::recall(agent.run_dir()))),
        tunnel_key: watch::Sender::new(tunnel),
        hub_key: watch::Sender::new(hub_key),
        probes: watch::Sender::default(),
        probe_history: watch::Sender::default(),
        allocator: allocator.clone(),
        host: HostAccess {
            kernel: agent.dataplane.kernel.clone(),
            events: agent.events.clone(),
            pending: PendingChanges::new(&agent.config.data_dir, agent.run_dir()),
            replica_addresses: ReplicaAddressStore::open(&agent.config.data_dir, allocator),
            local: agent.local.watch(),
            unreachable: agent.backends.unreachable.subscribe(),
            dns_upstreams: agent.config.dns.upstreams.clone(),
            docker_socket: agent.config.docker.socket.clone(),
            docker_traces: DockerTraces::new(&agent.config),
            shared_directory: crate::shared_directory(&agent.config.data_dir),
            run_dir: agent.run_dir().to_owned(),
            api_socket: agent.config.api_socket(),
            own_ports: OwnPorts::new(&agent.config),
        },
        locks: MemberLocks::default(),
        boot_gate: Gate::default(),
        lifetime,
        gossip,
    });
    agent.lifetime.supervisor.spawn("gossip", gossip_cancel, async move { Ok(task.await??) });
    // Running endpoints may be newer than the database, or subject to newer policies. In that case,
    // leave them unchanged until a peer has responded.
    let may_be_newer = agent.local.state().endpoints.iter().any(|(id, place)| {
        let is_running = || netns::open(&agent.dataplane.kernel, &place.sandbox).is_ok();
        is_restored || (!state.endpoints.contains_key(id) && is_running())
    });
    let is_behind =
        is_resumed && !joined.is_provisional() && (joined.has_empty_log() || may_be_newer);
    let may_serve_alone =
        is_resumed && !is_restored && !is_behind && !cleanup::has_unknown_sandbox(agent);
    let baseline = if is_resumed && !joined.has_empty_log() {
        Baseline::Stored(state.clone())
    } else if !is_resumed && state.nodes.len() == 1 {
        Baseline::Founded(state.clone())
    } else {
        Baseline::AfterSync
    };
    Tasks { agent, joined: &joined, is_behind, may_serve_alone }.start(incoming, baseline).await;
    info!(node = %joined.id.short(), cluster = %state.genesis.name, "running as a cluster member");
    agent.phase.send_replace(Phase::Joined(joined.clone()));
    Ok(joined)
}

fn not_started(error: &StartError) -> Failure {
    if let StartError::Disk(cause) = error
        && cause.is_full()
    {
        return Failure::unavailable(ErrorCode::Disk, error).because(cause).hint(space::HINT);
    }
    Failure::internal(ErrorCode::Gossip, error).hint(match error {
        StartError::Disk(DiskError::Newer { .. }) => "install the release that wrote it",
        StartError::Disk(DiskError::OtherCluster { .. }) => {
            "move that file away; the agent then fetches this cluster's records from other members"
        }
        StartError::Disk(_) => DISK_HINT,
        _ => "overlayd restore FILE; without a backup, overlayd teardown --purge makes this host a new node",
    })
}

pub(crate) fn node_name(agent: &Agent) -> String {
    let own = || rustix::system::uname().nodename().to_str().ok().map(str::to_owned);
    agent.config.name.clone().or_else(own).unwrap_or_else(|| "unnamed".into())
}

const RPC_QUEUE: usize = 256;
