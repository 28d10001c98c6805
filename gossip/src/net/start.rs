//! Starts gossip for a member: opens the database, builds the replica and spawns the tasks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::actor::{Actor, Inputs, NetError, Outputs};
use super::admission_state::Admissions;
use super::clock::unix_ms;
use super::command::RpcCall;
use super::disk::{Disk, DiskError};
use super::handle::Handle;
use super::hello::MemberHello;
use super::host::Host;
use super::peers::{Peers, PeersConfig};
use super::provisional::{PROVISIONAL_FILE, ProvisionalLog};
use super::socket::{Socket, SocketReceivers};
use super::witness::{Verdict, Witness};
use super::{Identity, serve};
use crate::body::{HubLink, NodeFacts};
use crate::level::Level;
use crate::node::{Node, NodeConfig};
use crate::record::Record;
use crate::replica::{OwnLog, Replica, ReplicaConfig, ReplicaError};
use crate::trust::{AdmissionChain, AdmissionChainError};

/// The configuration that [`start`] takes.
#[derive(Debug)]
pub struct Config {
    /// The node's UDP port, bound with `identity`.
    pub socket: Socket,
    /// The node's keys.
    pub identity: Identity,
    /// The node's proof of membership.
    pub admission_chain: AdmissionChain,
    /// The initial records, from `init` or a join. Empty after a restart.
    pub records: Vec<Record>,
    /// The path of the database.
    pub disk: PathBuf,
    /// The file that records the position of this node's log, until the host reboots.
    pub witness: PathBuf,
    /// The host's boot id, if known.
    pub boot: Option<[u8; 16]>,
    /// The node's name, a label.
    pub name: String,
    /// The preferred address to advertise to peers.
    pub advertise: SocketAddr,
    /// Fallback addresses to advertise, in order of preference.
    pub others: Vec<SocketAddr>,
    /// Addresses to dial while no member is connected. Addresses in stored records need not be
    /// listed.
    pub contacts: Vec<SocketAddr>,
    /// Its overlayd version.
    pub version: String,
    /// Receives the requests of other nodes' agents.
    pub rpc: mpsc::Sender<RpcCall>,
}

/// Why gossip did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The admission chain is invalid.
    #[error("this node's admission chain is invalid")]
    InvalidAdmissionChain(#[source] AdmissionChainError),
    /// The admission chain or the socket has a different key.
    #[error("this node's admission chain is for another key")]
    NotOurs,
    /// The disk cannot be used.
    #[error("cannot store the cluster's records")]
    Disk(#[source] DiskError),
    /// The records have no valid genesis.
    #[error("cannot load the cluster's records")]
    Replica(#[source] ReplicaError),
}

/// Starts a member, which runs until it is cancelled or its disk fails. The call waits briefly for
/// this node's facts to appear in the handle's state. They may still be missing, for example if
/// peers must first complete this node's log.
///
/// # Errors
/// See [`StartError`]. No task is left running.
pub async fn start(
    config: Config,
    cancel: CancellationToken,
) -> Result<(Handle, JoinHandle<Result<(), NetError>>), StartError> {
    let Config { socket, identity, admission_chain, disk, .. } = config;
    let Identity { key, seal } = identity;
    let verified = admission_chain.verify().map_err(StartError::InvalidAdmissionChain)?;
    if verified.key != key.public() || socket.identity().key.public() != verified.key {
        return Err(StartError::NotOurs);
    }
    let node = key.id();
    let cluster = verified.cluster;
    let opened = tokio::task::spawn_blocking(move || Disk::open(&disk, cluster)).await;
    let (mut disk, saved) = opened.unwrap_or(Err(DiskError::Ended)).map_err(StartError::Disk)?;
    // Make the admission chain and initial records durable before contacting any peer.
    disk.write(admission_chain.0.iter().chain(&config.records).cloned().collect());
    match disk.flush().await {
        Ok(true) => {}
        Ok(false) => return Err(StartError::Disk(DiskError::Full)),
        Err(_) => return Err(StartError::Disk(disk.failed().await)),
    }
    let is_disk_full = disk.is_full.clone();

    let provisional_path = config.witness.with_file_name(PROVISIONAL_FILE);
    let mut witness = Witness::new(config.witness, config.boot, node);
    let own = saved.records.iter().filter(|record| record.origin == node).map(Record::at).max();
    // A missing log means a lost database, unless the node has just joined or created its cluster.
    // Such a node has initial records.
    let is_lost = config.records.is_empty() && !saved.has_log_of(node);
    let records = saved.records.into_iter().chain(config.records).collect();
    let verdict = own.map_or(Verdict::Unknown, |head| witness.judge(head));
    let booted = verdict != Verdict::Current;
    let may_be_current = !is_lost && own.is_some_and(|head| !witness.is_ahead_of(head));
    let mut unsigned = ProvisionalLog::open(provisional_path, config.boot, node, may_be_current);
    let replica_config =
        ReplicaConfig { key: key.clone(), admission_chain: admission_chain.clone(), booted };
    let mut replica =
        Replica::new(replica_config, records, Instant::now(), unix_ms(), rand::random())
            .map_err(StartError::Replica)?;
    if is_lost {
        warn!(
            "the database holds none of this node's records; waiting for them from other members"
        );
        replica.await_lost_log();
    } else if verdict == Verdict::Unconfirmed && replica.trust_disk().is_ok() {
        witness.set_unconfirmed(replica.is_unconfirmed());
    }
    let facts = NodeFacts {
        name: config.name.clone(),
        advertise: config.advertise,
        others: config.others,
        seal: seal.public(),
        version: config.version,
        level: Some(Level::CURRENT),
        hub_link: Some(HubLink {
            key: seal.hub_key().public(),
            gossip_port: socket.local_addr().port(),
        }),
    };
    if replica.own_log() == OwnLog::Asking {
        info!(
            "the host was rebooted; checking this node's log against other members before writing"
        );
    } else if let Some(head) = own {
        witness.record_head(head);
    }
    let node_config = NodeConfig {
        agree: crate::SealKey::agree,
        admission_chain: admission_chain.clone(),
        verified,
        seal: seal.clone(),
        facts: facts.clone(),
        contacts: config.contacts,
        proved: saved.addresses.into_iter().collect(),
        random: rand::random(),
    };
    let core = Node::new(&mut Host::default(), node_config, replica);

    let (commands, commands_rx) = mpsc::channel(QUEUE);
    let (events, events_rx) = mpsc::channel(QUEUE);
    let first = unsigned.state(core.replica()).map_or_else(|| core.state().clone(), Arc::new);
    let (state_tx, state) = watch::channel(first);
    let (provisional_tx, provisional) = watch::channel(unsigned.is_active());
    let (members_tx, members) = watch::channel(core.replica().members());
    let (comparisons_tx, comparisons) = watch::channel(core.replica().members());
    let (removed_tx, removed) = watch::channel(core.removed().map(str::to_owned));
    let (own_log_tx, own_log) = watch::channel(core.replica().own_log());
    let (caught_up_tx, caught_up) = watch::channel(Arc::default());
    let (paths_tx, paths) = watch::channel(BTreeMap::new());
    let admissions =
        Admissions::new(cluster, key, config.name, admission_chain.clone(), commands.clone());
    let peers = Peers::new(PeersConfig {
        node,
        hello: MemberHello { admission_chain, seal: seal.public(), session: core.hello().session },
        state: state.clone(),
        members: members.clone(),
        commands: commands.clone(),
        events,
        rpc: config.rpc,
        admissions: admissions.clone(),
    });
    let probes = socket.probes().clone();
    let SocketReceivers { incoming, datagrams } = socket.attach();
    let accepting = serve::accept(peers.clone(), incoming);
    let accepting = cancel.clone().run_until_cancelled_owned(accepting);
    let outputs = Outputs {
        state: state_tx,
        members: members_tx,
        comparisons: comparisons_tx,
        removed: removed_tx,
        own_log: own_log_tx,
        provisional: provisional_tx,
        caught_up: caught_up_tx,
        paths: paths_tx,
    };
    let mut actor = Actor::new(core, disk, socket, peers.clone(), witness, unsigned, outputs);
    // Publish the peer addresses from the disk now, so that the handle has them from the start.
    actor.pump();
    let inputs = Inputs { commands: commands_rx, events: events_rx, datagrams };
    tokio::spawn(accepting);
    let task = tokio::spawn(actor.run(inputs, cancel));
    let handle = Handle {
        node,
        cluster,
        commands,
        state,
        members,
        comparisons,
        removed,
        own_log,
        provisional,
        caught_up,
        paths,
        peers,
        admissions,
        probes,
        is_disk_full,
    };
    let mut published = handle.state();
    let own = published.wait_for(|state| {
        let node = state.nodes.get(&node);
        let hub_link = facts.hub_link.filter(|_| state.hub.is_some());
        node.is_none_or(|node| node.facts == Some(NodeFacts { hub_link, ..facts.clone() }))
    });
    // Do not wait if the log was lost: recovering it from peers can take arbitrarily long.
    if !is_lost {
        let _ = timeout(PUBLISHED, own).await;
    }
    Ok((handle, task))
}

const QUEUE: usize = 1024;
/// How long `start` waits for this node's facts to appear in the state.
const PUBLISHED: Duration = Duration::from_secs(2);
