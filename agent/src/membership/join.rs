//! `overlayd join`: asks peers to admit this host, by token or by approval, and reports progress.

use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use api::types::{JoinProgress, JoinRequest};
use codes::ErrorCode;
use gossip::JoinToken;
use gossip::net::{self, JoinHello, JoinMethod, JoinStep};
use gossip::trust::ParseTokenError;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::lease;
use super::phase::{Joining, require_unjoined};
use super::start::{MemberSetup, enter, node_name};
use super::underlay::{self, identity, reached_at, wanted_advertise};
use crate::cluster::joined::Joined;
use crate::cluster::{nodes, reconnect};
use crate::diagnostics::status;
use crate::docker_plugin;
use crate::host::advertise;
use crate::host::resolve::resolve;
use crate::state::Agent;

/// Joins a cluster and reports each step, ending with `joined` or `failed`. It gives up if the
/// client disconnects before the host is admitted.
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
            docker_plugin::wait_for_networks(&agent, &joined).await;
            let state = joined.state();
            let members = joined.members();
            let node = nodes::describe(&joined, joined.id, &state, &members);
            JoinProgress::Joined { cluster: status::cluster(&state), node }
        }
        Err(refusal) => JoinProgress::Failed { error: refusal },
    };
    // The join has taken effect even if the client is gone.
    let _ = progress.send(last).await;
}

/// Waits until this host has the records of the node that admitted it, so that the next command
/// sees the whole cluster.
async fn has_caught_up(joined: &Joined) {
    let own = joined.state().nodes.get(&joined.id).and_then(|node| node.admitted_by);
    let Some((issuer, _)) = own else { return };
    if timeout(CATCHING_UP, joined.gossip.caught_up_with(issuer, None)).await.is_err() {
        warn!(
            "this host has not caught up with the cluster yet; overlayd wait --converged waits for that"
        );
    }
}

/// Joins a cluster through any of the peers. A host that is already a member reconnects through
/// them instead.
///
/// # Errors
/// The host belongs to another cluster, the request is invalid, or no peer admits it in time.
pub(crate) async fn join(
    agent: &Arc<Agent>,
    request: &JoinRequest,
    progress: &mpsc::Sender<JoinProgress>,
) -> Result<Arc<Joined>, Failure> {
    if let Ok(joined) = agent.joined() {
        return reconnect::at_peers(joined, request, progress).await;
    }
    require_unjoined(agent)?;
    let _exclusive = agent.membership_lock.write().await;
    require_unjoined(agent)?;
    let how = match &request.token {
        Some(token) => JoinMethod::Token(parse_token(token)?),
        None => JoinMethod::Approval,
    };
    if request.peers.is_empty() {
        return Err(Failure::bad_request(
            ErrorCode::BadRequest,
            "specify at least one member to join",
        ));
    }
    let _joining = Joining::begin(agent);
    let entry = tokio::select! {
        entry = request_admission(agent, request, &how, progress) => entry?,
        // cancel-safe: nothing has been stored yet
        () = progress.closed() => {
            return Err(Failure::unavailable(ErrorCode::GivenUp, "the client cancelled the join"));
        }
    };
    // Cancelling from here on would leave a partial membership, so the join no longer depends on
    // the client. If the client's channel is full, this progress line is dropped.
    let _ = progress.try_send(JoinProgress::Syncing);
    enter(agent, entry).await
}

/// Why an attempt at one peer failed.
enum JoinFailure {
    /// Another peer or a later attempt may succeed.
    Again(Failure),
    /// Retrying cannot help.
    Final(Failure),
}

/// Tries the peers in turn until one admits this host.
async fn request_admission(
    agent: &Arc<Agent>,
    request: &JoinRequest,
    how: &JoinMethod,
    progress: &mpsc::Sender<JoinProgress>,
) -> Result<MemberSetup, Failure> {
    let seconds = match how {
        JoinMethod::Token(_) => JOIN_SECONDS,
        JoinMethod::Approval => APPROVAL_SECONDS,
    };
    let seconds = request.timeout_seconds.unwrap_or(seconds).min(MAX_JOIN_SECONDS);
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let mut last = None;
    loop {
        for peer in &request.peers {
            let attempt = ask_through(agent, request, peer, how, progress);
            let refusal = match tokio::time::timeout_at(deadline, attempt).await {
                Ok(Ok(entry)) => return Ok(entry),
                Ok(Err(JoinFailure::Final(refusal))) => return Err(refusal),
                Ok(Err(JoinFailure::Again(refusal))) => refusal,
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
    how: &JoinMethod,
    progress: &mpsc::Sender<JoinProgress>,
) -> Result<MemberSetup, JoinFailure> {
    report(progress, JoinProgress::Contacting { peer: peer.to_owned() }).await;
    let address = resolve(peer).await.map_err(|error| {
        let message = format!("cannot resolve {peer} to an address");
        JoinFailure::Again(Failure::unavailable(ErrorCode::UnknownPeer, message).because(&error))
    })?;
    let identity = identity(agent).map_err(JoinFailure::Final)?;
    let wanted =
        wanted_advertise(agent, request.advertise.as_deref()).map_err(JoinFailure::Final)?;
    let reached = reached_at(agent, wanted, None, |port| advertise::toward(address, port))
        .map_err(JoinFailure::Again)?;
    // Check this host's requirements first, so that a host that cannot run is not admitted.
    underlay::detect(&agent.dataplane.kernel, &reached.addresses())
        .await
        .map_err(JoinFailure::Final)?;
    underlay::check_vxlan(agent).await.map_err(JoinFailure::Final)?;
    let socket =
        underlay::bind(agent, reached.address.ip(), &identity).await.map_err(JoinFailure::Final)?;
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
    // `reporting` finishes when `joining` drops the channel's sender.
    let (admitted, ()) = tokio::join!(joining, reporting);
    let admitted = admitted.map_err(|error| refused(peer, &error))?;
    let admission_chain = admitted.admission_chain;
    let records = admitted.records;
    Ok(MemberSetup {
        socket,
        admission_chain,
        records,
        reached,
        contacts: vec![address],
        fresh: true,
    })
}

async fn report(progress: &mpsc::Sender<JoinProgress>, line: JoinProgress) {
    // Ignore a failed send, because `join` detects a disconnected client itself.
    let _ = progress.send(line).await;
}

fn shown(step: JoinStep) -> Option<JoinProgress> {
    match step {
        JoinStep::Connected { .. } => None,
        JoinStep::Waiting { code, manager } => Some(JoinProgress::Waiting { code, manager }),
    }
}

fn refused(peer: &str, error: &net::JoinError) -> JoinFailure {
    let refusal =
        Failure::conflict(error.code(), format!("cannot join through {peer}")).because(error);
    let refusal = match error.hint() {
        Some(hint) => refusal.hint(hint),
        None => refusal,
    };
    if error.is_final() { JoinFailure::Final(refusal) } else { JoinFailure::Again(refusal) }
}

fn timed_out(request: &JoinRequest, how: &JoinMethod, last: Option<Failure>) -> Failure {
    let peers = request.peers.join(", ");
    match (how, last) {
        (_, Some(last)) => {
            Failure::unavailable(ErrorCode::Timeout, format!("timed out joining through {peers}"))
                .because(&last)
                .hint(
                    "check that overlayd is running there and that its UDP port (7947) is open between the hosts",
                )
        }
        (JoinMethod::Approval, None) => Failure::unavailable(
            ErrorCode::Timeout,
            "the join request was not approved in time",
        )
        .hint(
            "run overlayd join again, then overlayd node approve CODE on the manager that it names",
        ),
        (JoinMethod::Token(_), None) => {
            Failure::unavailable(ErrorCode::Timeout, format!("timed out waiting for a response from {peers}")).hint(
                "check that overlayd is running there and that its UDP port (7947) is open between the hosts",
            )
        }
    }
}

fn parse_token(text: &str) -> Result<JoinToken, Failure> {
    text.trim().parse().map_err(|error: ParseTokenError| {
        Failure::bad_request(ErrorCode::BadToken, "invalid join token")
            .because(&error)
            .hint("run overlayd token create on a manager")
    })
}

const JOIN_SECONDS: u64 = 30;

const APPROVAL_SECONDS: u64 = 600;

const MAX_JOIN_SECONDS: u64 = 24 * 3600;

const RETRY: Duration = Duration::from_secs(1);

/// How long a new member may take to catch up.
const CATCHING_UP: Duration = Duration::from_secs(15);
