//! How this host comes to belong to a cluster, and ceases to: `init`, `join`, restart, `leave`, removal by others.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::error::{Chain, Failure};
use api::types::{
    InitAnswer, InitRequest, JoinProgress, JoinRequest, SettingsRequest, TokenRequest,
};
use gossip::genesis::{self, GenesisParams};
use gossip::net::{self, JoinHello, JoinHow, JoinStep, LeaveError, Socket};
use gossip::trust::ParseTokenError;
use gossip::{
    Body as _, ClusterLevel, Family, Hlc, JoinToken, Level, Passport, PublicKey, Record, Role,
};
use ipam::subnet::Pool;
use keeper::process::boot_id;
use requests::names;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use crate::cluster::joined::{Joined, Underlay, not_written};
use crate::cluster::{nodes, reconnect, settings, tokens};
use crate::host::advertise;
use crate::host::resolve::resolve;
use crate::membership::lease;
use crate::membership::shutdown;
use crate::membership::underlay::{self, Reached, identity, reached_at, wanted_advertise};
use crate::runtime::clock::unix_ms;
use crate::state::{Agent, Phase};
use crate::storage::data_dir::Advertised;
use crate::{membership, status};

/// Makes a cluster of this one host.
///
/// # Errors
/// It belongs to a cluster already, no address others could reach it at, a taken port, or a disk that refuses.
pub(crate) async fn init(agent: &Arc<Agent>, request: InitRequest) -> Result<InitAnswer, Failure> {
    // at once, rather than after a join that takes its time
    require_unjoined(agent)?;
    let _changing = agent.changing.lock().await;
    require_unjoined(agent)?;
    let recovery = parse_recovery(&request.recovery)?;
    let pool = request.pool.as_deref().map(str::parse::<Pool>).transpose();
    let pool = pool.map_err(|error| Failure::bad_request("bad_pool", error))?;
    if let Some(may) = &request.workers_may {
        settings::workers_may(may)?;
    }
    let identity = identity(agent)?;
    let wanted = wanted_advertise(agent, request.advertise.as_deref())?;
    let reached = reached_at(agent, wanted, advertise::alone)?;
    let advertise = reached.address;
    underlay::check_vxlan(agent).await?;
    let socket = underlay::bind(agent, advertise.ip(), &identity).await?;
    let name = request.name.unwrap_or_else(|| "overlayd".into());
    let ports = agent.config.ports;
    let defaults = GenesisParams::new(name, recovery, rand::random());
    let params = GenesisParams {
        underlay: if advertise.is_ipv4() { Family::V4 } else { Family::V6 },
        vxlan_port: ports.vxlan,
        wireguard_port: ports.wireguard,
        encrypted_port: ports.encrypted,
        pool4: pool.map_or(defaults.pool4, |pool| pool.net()),
        pool4_prefix: pool.map_or(defaults.pool4_prefix, |pool| pool.prefix()),
        ..defaults
    };
    let now = Hlc::from_unix_ms(unix_ms());
    let (genesis, _) = genesis::create(params, &identity.key, now).map_err(|error| {
        Failure::bad_request("bad_name", "that cannot name a cluster").because(&error)
    })?;
    let passport = Passport(vec![genesis.clone()]);
    let records = vec![genesis];
    let entry = Entry { socket, passport, records, reached, contacts: Vec::new(), fresh: true };
    let joined = enter(agent, entry).await?;
    joined.write(vec![ClusterLevel { level: Level::CURRENT }.draft()]).await?;
    let encrypted = Some(request.encrypted);
    settings::set(&joined, &SettingsRequest { workers_may: request.workers_may, encrypted })
        .await?;
    let manager_token = mint(&joined, Role::Manager).await?;
    let worker_token = mint(&joined, Role::Worker).await?;
    let (state, members) = (joined.state(), joined.members());
    Ok(InitAnswer {
        cluster: status::cluster(&state),
        node: nodes::shown(&joined, joined.id, &state, &members),
        advertise: advertise.to_string(),
        manager_token,
        worker_token,
    })
}

/// Joins a cluster, reporting each step; ends with `joined` or `failed`. Gives up when nobody listens any more, unless
/// this host was let in by then.
pub(crate) async fn join_reporting(
    agent: Arc<Agent>,
    request: JoinRequest,
    progress: mpsc::Sender<JoinProgress>,
) {
    let outcome = async {
        let joined = join(&agent, &request, &progress).await?;
        if let Some(seconds) = request.ephemeral_seconds {
            lease::take(&joined, seconds).await?;
        }
        Ok::<_, Failure>(joined)
    };
    let outcome = outcome.await;
    let last = match outcome {
        Ok(joined) => {
            has_caught_up(&joined).await;
            let (state, members) = (joined.state(), joined.members());
            let node = nodes::shown(&joined, joined.id, &state, &members);
            JoinProgress::Joined { cluster: status::cluster(&state), node }
        }
        Err(refusal) => JoinProgress::Failed { error: refusal },
    };
    // whoever asked may have gone by now; the join stands all the same
    let _ = progress.send(last).await;
}

/// Waits until this host knows what the one knows that let it in: the next command is about what the cluster has.
async fn has_caught_up(joined: &Joined) {
    let own = joined.state().nodes.get(&joined.id).and_then(|node| node.admitted_by);
    let Some((issuer, _)) = own else { return };
    if timeout(CATCHING_UP, joined.gossip.caught_up_with(issuer, None)).await.is_err() {
        warn!("this host does not know yet what others know; overlayd wait --converged");
    }
}

/// Joins a cluster through any of the peers. A member looks for the others of its cluster there.
///
/// # Errors
/// It belongs to another cluster already, a bad request, or no peer that lets it in within the time.
pub(crate) async fn join(
    agent: &Arc<Agent>,
    request: &JoinRequest,
    progress: &mpsc::Sender<JoinProgress>,
) -> Result<Arc<Joined>, Failure> {
    if let Ok(joined) = agent.joined() {
        return reconnect::at_peers(joined, request, progress).await;
    }
    require_unjoined(agent)?;
    let _changing = agent.changing.lock().await;
    require_unjoined(agent)?;
    let how = match &request.token {
        Some(token) => JoinHow::Token(parse_token(token)?),
        None => JoinHow::Approval,
    };
    if request.peers.is_empty() {
        return Err(Failure::bad_request("bad_request", "name at least one member to join"));
    }
    let _joining = Joining::begin(agent);
    let entry = tokio::select! {
        entry = be_let_in(agent, request, &how, progress) => entry?,
        // nothing is kept yet, so dropping the attempt undoes it
        () = progress.closed() => {
            return Err(Failure::unavailable("given_up", "nobody waits for this join any more"));
        }
    };
    // no way back from here: half a member would be left. A listener that is slow misses this line
    let _ = progress.try_send(JoinProgress::Syncing);
    enter(agent, entry).await
}

/// Goes on as the member that this host was before a restart or a [`pause`]; `peer` is where the others were then.
///
/// # Errors
/// The passport's node is not this one, no address, a taken port, or a disk that refuses.
pub(crate) async fn resume(
    agent: &Arc<Agent>,
    passport: Passport,
    peer: Option<SocketAddr>,
) -> Result<Arc<Joined>, Failure> {
    let _changing = agent.changing.lock().await;
    let identity = identity(agent)?;
    let contacts = resolve_all(agent).await;
    let reached = reached_today(agent, peer.or(contacts.first().copied()))?;
    let socket = underlay::bind(agent, reached.address.ip(), &identity).await?;
    let records = Vec::new();
    enter(agent, Entry { socket, passport, records, reached, contacts, fresh: false }).await
}

/// Stops this host's part in its cluster, until it is [resumed](resume). Its endpoints, and what they have open, stay.
///
/// # Errors
/// There is none, or the passport cannot be read.
pub(crate) async fn pause(agent: &Agent) -> Result<Passport, Failure> {
    let _changing = agent.changing.lock().await;
    let joined = agent.joined()?;
    let disk = |error| Failure::internal("disk", &error);
    let passport = agent.data_dir.passport().map_err(disk)?;
    let passport =
        passport.ok_or_else(|| Failure::conflict("not_joined", "no passport is left"))?;
    agent.phase.send_replace(Phase::Starting);
    shutdown::pause(&joined).await;
    drop(joined);
    underlay::renew(agent).await?;
    Ok(passport)
}

/// Where others reach this host today, by what was said when it joined; `peer` is where the others are.
///
/// # Errors
/// There is no such address.
pub(crate) fn reached_today(agent: &Agent, peer: Option<SocketAddr>) -> Result<Reached, Failure> {
    let (given, found) = match agent.data_dir.advertised() {
        Some(Advertised::Given(given)) => (Some(given), None),
        Some(Advertised::Found(address)) => (None, Some(address)),
        None => (None, None),
    };
    let wanted = agent.config.advertise.clone().or(given);
    reached_at(agent, wanted, |port| advertise::again(found, peer, port))
}

/// Leaves the cluster: gives addresses back, says so, and forgets identity and cluster.
///
/// # Errors
/// Endpoints are left, this is the last manager of others, or nobody takes its addresses.
pub(crate) async fn leave(agent: &Arc<Agent>) -> Result<(), Failure> {
    // at once, rather than after a join that takes its time
    if matches!(&*agent.phase.borrow(), Phase::Starting | Phase::Joining) {
        agent.joined()?;
    }
    let _changing = agent.changing.lock().await;
    let phase = agent.phase.borrow().clone();
    match phase {
        Phase::Joined(joined) => {
            let state = joined.state();
            let own: Vec<_> = state
                .endpoints
                .values()
                .filter(|endpoint| endpoint.node == joined.id)
                .map(|endpoint| names::full_name(endpoint, &state))
                .collect();
            if !own.is_empty() {
                let message = format!("this node has endpoints: {}", own.join(", "));
                return Err(Failure::conflict("endpoints_left", message)
                    .hint("end their commands or detach them first"));
            }
            if state.nodes.len() > 1 {
                let other_manager = state.managers().any(|node| node.id != joined.id);
                if joined.is_manager() && !other_manager {
                    return Err(Failure::conflict(
                        "last_manager",
                        "this is the cluster's only manager; without one nobody can change it",
                    )
                    .hint("let another manager join first: overlayd token create --role manager"));
                }
                joined.allocator.give_everything_back().await?;
                joined.gossip.leave().await.map_err(|error| not_left(&error))?;
            }
            shutdown::end(agent, &joined).await;
        }
        Phase::Removed { .. } => {}
        Phase::Starting | Phase::Unjoined | Phase::Joining => {
            return Err(Failure::conflict("not_joined", "this host belongs to no cluster")
                .hint("overlayd init makes one, overlayd join PEER joins one"));
        }
    }
    forget(agent).await?;
    info!("left the cluster");
    Ok(())
}

/// Makes this machine a new node: another one runs with its identity, and keeps it. Nothing is announced, since that
/// would put the other one out.
///
/// # Errors
/// No other machine is known to run with it, or the disk refuses.
pub(crate) async fn new_identity(agent: &Arc<Agent>) -> Result<(), Failure> {
    let _changing = agent.changing.lock().await;
    let joined = agent.joined()?;
    if !joined.state().forked.contains_key(&joined.id) {
        return Err(Failure::conflict(
            "not_forked",
            "no other machine is known to run with this node's identity",
        )
        .hint("overlayd node leave takes this node out of its cluster"));
    }
    warn!("this machine gives up its identity; its endpoints are stopped");
    shutdown::end(agent, &joined).await;
    drop(joined);
    forget(agent).await
}

/// Forgets identity and cluster. The membership, if there was one, has ended.
async fn forget(agent: &Arc<Agent>) -> Result<(), Failure> {
    agent.data_dir.forget_identity().map_err(|error| Failure::internal("disk", &error))?;
    // lets go of the membership, which holds the socket too
    agent.phase.send_replace(Phase::Unjoined);
    // the next cluster meets another key, which the socket proves
    if let Err(error) = underlay::renew(agent).await {
        warn!(%error, "the next init or join binds the port");
    }
    Ok(())
}

/// Why an attempt at one peer failed.
enum Attempt {
    /// Another peer, or another time, may do.
    Again(Failure),
    /// Nothing will do.
    Final(Failure),
}

/// Asks one peer after the other until one lets this host in.
async fn be_let_in(
    agent: &Arc<Agent>,
    request: &JoinRequest,
    how: &JoinHow,
    progress: &mpsc::Sender<JoinProgress>,
) -> Result<Entry, Failure> {
    let seconds = match how {
        JoinHow::Token(_) => JOIN_SECONDS,
        JoinHow::Approval => APPROVAL_SECONDS,
    };
    let seconds = request.timeout_seconds.unwrap_or(seconds).min(MAX_JOIN_SECONDS);
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let mut last = None;
    loop {
        for peer in &request.peers {
            let attempt = ask_through(agent, request, peer, how, progress);
            let refusal = match tokio::time::timeout_at(deadline, attempt).await {
                Ok(Ok(entry)) => return Ok(entry),
                Ok(Err(Attempt::Final(refusal))) => return Err(refusal),
                Ok(Err(Attempt::Again(refusal))) => refusal,
                Err(_elapsed) => return Err(timed_out(request, how, last)),
            };
            let error = refusal.to_string();
            report(progress, JoinProgress::PeerFailed { peer: peer.clone(), error }).await;
            last = Some(refusal);
        }
        if Instant::now() + RETRY >= deadline {
            return Err(timed_out(request, how, last));
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn ask_through(
    agent: &Arc<Agent>,
    request: &JoinRequest,
    peer: &str,
    how: &JoinHow,
    progress: &mpsc::Sender<JoinProgress>,
) -> Result<Entry, Attempt> {
    report(progress, JoinProgress::Contacting { peer: peer.to_owned() }).await;
    let address = resolve(peer).await.map_err(|error| {
        let message = format!("{peer} is no address and does not resolve to one");
        Attempt::Again(Failure::unavailable("unknown_peer", message).because(&error))
    })?;
    let identity = identity(agent).map_err(Attempt::Final)?;
    let wanted = wanted_advertise(agent, request.advertise.as_deref()).map_err(Attempt::Final)?;
    let reached = reached_at(agent, wanted, |port| advertise::toward(address, port))
        .map_err(Attempt::Again)?;
    // before anyone is asked: what this host lacks would be noticed as a member only
    membership::underlay(agent, &reached.addresses()).await.map_err(Attempt::Final)?;
    underlay::check_vxlan(agent).await.map_err(Attempt::Final)?;
    let socket =
        underlay::bind(agent, reached.address.ip(), &identity).await.map_err(Attempt::Final)?;
    let (steps, mut seen) = mpsc::channel(8);
    let hello = JoinHello { name: node_name(agent) };
    let reporting = async {
        while let Some(step) = seen.recv().await {
            if let Some(line) = shown(step) {
                report(progress, line).await;
            }
        }
    };
    let joining = net::join(&socket, address, how.clone(), hello, steps);
    // the reporter ends with the join, which holds the other end of the channel
    let (admitted, ()) = tokio::join!(joining, reporting);
    let admitted = admitted.map_err(|error| refused(peer, &error))?;
    let (passport, records) = (admitted.passport, admitted.records);
    Ok(Entry { socket, passport, records, reached, contacts: vec![address], fresh: true })
}

/// What a membership begins with.
struct Entry {
    socket: Socket,
    passport: Passport,
    records: Vec<Record>,
    reached: Reached,
    contacts: Vec<SocketAddr>,
    /// Whether this host is no member yet.
    fresh: bool,
}

/// Keeps the passport and starts everything that a member runs. If that fails, a host that was no member is none.
async fn enter(agent: &Arc<Agent>, entry: Entry) -> Result<Arc<Joined>, Failure> {
    let underlay = membership::underlay(agent, &entry.reached.addresses()).await?;
    let fresh = entry.fresh;
    let started = keep_and_start(agent, entry, underlay).await;
    if started.is_err()
        && fresh
        && let Err(error) = agent.data_dir.forget_cluster()
    {
        warn!(error = %Chain(&error), "what was kept of the cluster cannot be removed");
    }
    started
}

async fn keep_and_start(
    agent: &Arc<Agent>,
    entry: Entry,
    underlay: Underlay,
) -> Result<Arc<Joined>, Failure> {
    let Entry { socket, passport, records, reached, contacts, fresh } = entry;
    let disk = |error: &crate::storage::data_dir::DataDirError| Failure::internal("disk", error);
    let advertised = agent.data_dir.keep_advertised(&reached.advertised());
    if fresh {
        advertised.and_then(|()| agent.data_dir.keep_passport(&passport)).map_err(|e| disk(&e))?;
    } else if let Err(error) = advertised {
        // a member goes on with a full disk
        warn!(error = %Chain(&error), "this host's address is not kept for the next start");
    }
    let records_db = agent.data_dir.cluster_db().map_err(|error| disk(&error))?;
    let identity = identity(agent)?;
    let witness = agent.run_dir().join("own-log");
    let is_restored = agent.data_dir.acknowledge_restore(&witness)?;
    let config = |rpc| net::Config {
        socket,
        identity,
        passport,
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
    membership::start(agent, underlay, is_restored, config).await
}

fn not_left(error: &LeaveError) -> Failure {
    match error {
        LeaveError::Write(error) => not_written(error),
        LeaveError::NobodyTold => Failure::unavailable("nobody_told", error)
            .hint("overlayd node rm NAME on a manager; overlayd node leave here again forgets the cluster"),
    }
}

/// The phase `joining`, until dropped without a membership.
struct Joining<'a>(&'a Agent);

impl<'a> Joining<'a> {
    fn begin(agent: &'a Agent) -> Self {
        agent.phase.send_replace(Phase::Joining);
        Self(agent)
    }
}

impl Drop for Joining<'_> {
    fn drop(&mut self) {
        self.0.phase.send_if_modified(|phase| {
            let undo = matches!(phase, Phase::Joining);
            if undo {
                *phase = Phase::Unjoined;
            }
            undo
        });
    }
}

fn require_unjoined(agent: &Agent) -> Result<(), Failure> {
    match &*agent.phase.borrow() {
        Phase::Unjoined => Ok(()),
        Phase::Starting => {
            Err(Failure::unavailable("starting", "the agent is starting")
                .hint("try again in a moment"))
        }
        Phase::Joining => {
            Err(Failure::conflict("joining", "this host is joining a cluster already")
                .hint("overlayd status"))
        }
        Phase::Joined(joined) => {
            let name = joined.state().genesis.name.clone();
            Err(Failure::conflict(
                "already_joined",
                format!("this host belongs to cluster {name} already"),
            )
            .hint("overlayd status; overlayd node leave leaves it"))
        }
        Phase::Removed { by } => Err(Failure::conflict(
            "removed",
            format!("this node was removed from its cluster by {by}"),
        )
        .hint("overlayd node leave forgets the old cluster; then try again")),
    }
}

async fn mint(joined: &Joined, role: Role) -> Result<String, Failure> {
    let request = TokenRequest { role: Some(tokens::role_name(role)), ..TokenRequest::default() };
    Ok(tokens::create(joined, &request).await?.secret)
}

async fn report(progress: &mpsc::Sender<JoinProgress>, line: JoinProgress) {
    // whoever asked may have gone; `join_reporting` notices
    let _ = progress.send(line).await;
}

fn shown(step: JoinStep) -> Option<JoinProgress> {
    match step {
        JoinStep::Connected { .. } => None,
        JoinStep::Waiting { code, manager } => Some(JoinProgress::Waiting { code, manager }),
    }
}

fn refused(peer: &str, error: &net::JoinError) -> Attempt {
    let refusal =
        Failure::conflict(error.code(), format!("{peer} does not let this host in")).because(error);
    let refusal = match error.hint() {
        Some(hint) => refusal.hint(hint),
        None => refusal,
    };
    if error.is_final() { Attempt::Final(refusal) } else { Attempt::Again(refusal) }
}

fn timed_out(request: &JoinRequest, how: &JoinHow, last: Option<Failure>) -> Failure {
    let peers = request.peers.join(", ");
    match (how, last) {
        (_, Some(last)) => {
            Failure::unavailable("timeout", format!("none of {peers} let this host in in time"))
                .because(&last)
                .hint(
                    "is overlayd running there, and is its UDP port (7947) open between the hosts?",
                )
        }
        (JoinHow::Approval, None) => Failure::unavailable(
            "timeout",
            "nobody approved this host in time",
        )
        .hint(
            "run overlayd join again, then overlayd node approve CODE on the manager that it names",
        ),
        (JoinHow::Token(_), None) => {
            Failure::unavailable("timeout", format!("none of {peers} answered in time")).hint(
                "is overlayd running there, and is its UDP port (7947) open between the hosts?",
            )
        }
    }
}

fn parse_token(text: &str) -> Result<JoinToken, Failure> {
    text.trim().parse().map_err(|error: ParseTokenError| {
        Failure::bad_request("bad_token", "that is no join token")
            .because(&error)
            .hint("overlayd token create, on a manager")
    })
}

fn parse_recovery(text: &str) -> Result<PublicKey, Failure> {
    let bytes = text.parse::<gossip::Hash>().map_err(|error| {
        Failure::bad_request("bad_request", "that is no public key").because(&error)
    })?;
    Ok(PublicKey(*bytes.as_bytes()))
}

fn node_name(agent: &Agent) -> String {
    let own = || nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    agent.config.name.clone().or_else(own).unwrap_or_else(|| "unnamed".into())
}

async fn resolve_all(agent: &Agent) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for peer in &agent.config.join {
        match resolve(peer).await {
            Ok(address) => found.push(address),
            Err(error) => warn!(%peer, %error, "a peer to join does not resolve"),
        }
    }
    found
}

const JOIN_SECONDS: u64 = 30;
const APPROVAL_SECONDS: u64 = 600;
const MAX_JOIN_SECONDS: u64 = 24 * 3600;
const RETRY: Duration = Duration::from_secs(1);
/// How long a new member may take to know what others know.
const CATCHING_UP: Duration = Duration::from_secs(15);
