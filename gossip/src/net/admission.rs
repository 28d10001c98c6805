//! The server side of the join exchange. A manager admits the node itself; a worker relays the
//! exchange to a manager.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, timeout};
use types::NodeId;

use super::admission_state::{Admissions, Decision, Inner, WaitingJoiner};
use super::command::{Command, PendingJoin};
use super::frame::{self, FrameError};
use super::join::{FromJoiner, MAX_JOIN, REMINDER, ToJoiner};
use super::link::Purpose;
use super::peers::Peers;
use crate::body::Role;
use crate::keys::PublicKey;
use crate::state::ClusterState;
use crate::trust::{ApprovalRefusal, Commitment, PendingJoins, Source, TokenRefusal};

/// Serves one join exchange. An exchange that a member has already `relayed` is not relayed again.
pub(super) async fn serve(
    peers: &Peers,
    from: SocketAddr,
    relayed: bool,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<(), FrameError> {
    let admissions = peers.admissions();
    let mut message = next(receive).await?;
    if let FromJoiner::Token(token) = message {
        wait_for_token(peers, token).await;
        let answer = if peers.state().revoked.contains(&token) {
            ToJoiner::TokenRefused(TokenRefusal::Revoked)
        } else {
            admissions.offer(token).await
        };
        send_message(send, &answer).await?;
        message = next(receive).await?;
    }
    let state = peers.state();
    let role = state.nodes.get(&peers.node()).map(|node| node.role);
    match (role, message) {
        (Some(Role::Manager), FromJoiner::Proof(proof)) => {
            wait_for_token(peers, proof.token()).await;
            send_message(send, &admissions.admit_by_token(proof).await).await?;
        }
        (Some(Role::Manager), FromJoiner::Commitment(commitment)) => {
            let source =
                if relayed { Source::Member(from.ip()) } else { Source::Joiner(from.ip()) };
            approval(peers, from, source, commitment, send, receive).await?;
        }
        (Some(Role::Worker), message @ (FromJoiner::Proof(_) | FromJoiner::Commitment(_)))
            if !relayed =>
        {
            let counted = match &message {
                FromJoiner::Commitment(commitment) => {
                    let source = Source::Joiner(from.ip());
                    admissions.0.approvals.lock().pending.pass_on(
                        Instant::now(),
                        source,
                        *commitment,
                    )
                }
                _ => Ok(()),
            };
            match counted {
                Ok(()) => relay(peers, &message, send, receive).await?,
                Err(refusal) => send_message(send, &ToJoiner::ApprovalRefused(refusal)).await?,
            }
        }
        (None | Some(Role::Worker), FromJoiner::Proof(_) | FromJoiner::Commitment(_)) => {
            send_message(send, &ToJoiner::NoManager).await?;
        }
        (_, FromJoiner::Token(_) | FromJoiner::Reveal(_)) => {
            return Err(FrameError::lost(UnexpectedMessage));
        }
    }
    send.finish().map_err(FrameError::lost)
}

/// Waits briefly for a token's record, which another manager may have just written.
async fn wait_for_token(peers: &Peers, token: PublicKey) {
    let mut state = peers.watch_state();
    let heard = move |state: &Arc<ClusterState>| {
        state.tokens.contains_key(&token) || state.revoked.contains(&token)
    };
    if heard(&state.borrow()) {
        return;
    }
    if let Some(manager) = managers(peers).first() {
        // Fails only if the actor has stopped.
        let _ = peers.admissions().0.commands.send(Command::SyncWith(*manager)).await;
    }
    let arrives = state.wait_for(heard);
    // The caller checks whether the record has arrived.
    let _ = timeout(HEARSAY, arrives).await;
}

/// The manager's side of joining by approval.
async fn approval(
    peers: &Peers,
    from: SocketAddr,
    source: Source,
    commitment: Commitment,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<(), FrameError> {
    let admissions = peers.admissions();
    let Inner { key, admission_chain, name, .. } = &*admissions.0;
    let challenge = {
        let mut approvals = admissions.0.approvals.lock();
        // This only frees slots. The exchanges of expired requests have their own timeouts.
        drop(approvals.pending.handle_timeout(Instant::now()));
        let nonce = rand::random();
        approvals.pending.commit(
            Instant::now(),
            source,
            key,
            admission_chain.clone(),
            commitment,
            nonce,
        )
    };
    match challenge {
        Ok(challenge) => send_message(send, &ToJoiner::Challenge(Box::new(challenge))).await?,
        Err(refusal) => return send_message(send, &ToJoiner::ApprovalRefused(refusal)).await,
    }
    // Removes the request on every exit path.
    let _leaves = QueueGuard { admissions, commitment };
    let FromJoiner::Reveal(reveal) = next(receive).await? else {
        return Err(FrameError::lost(UnexpectedMessage));
    };
    let applicant = reveal.applicant.key;
    let state = peers.state();
    let (decision, decided) = oneshot::channel();
    let revealed = {
        let mut approvals = admissions.0.approvals.lock();
        let revealed = approvals.pending.reveal(Instant::now(), key, *reveal);
        revealed.and_then(|(request, accepted)| {
            if request.commitment != commitment {
                return Err(ApprovalRefusal::Invalid);
            }
            let shown = PendingJoin {
                node: request.applicant.node(),
                name: request.applicant.name.clone(),
                address: from,
                expires: PendingJoins::LIFETIME,
            };
            let waiting_joiner = WaitingJoiner { shown, since: Instant::now(), decision };
            approvals.joiners.insert(commitment, waiting_joiner);
            Ok(accepted)
        })
    };
    let accepted = match revealed {
        Ok(accepted) => accepted,
        Err(refusal) => return send_message(send, &ToJoiner::ApprovalRefused(refusal)).await,
    };
    if state.is_removed(applicant.id()) {
        return send_message(send, &ToJoiner::ApprovalRefused(ApprovalRefusal::Removed)).await;
    }
    send_message(send, &ToJoiner::Pending { accepted, manager: name.clone() }).await?;
    if state.nodes.contains_key(&applicant.id()) {
        // The node was approved earlier, and the reply was lost.
        return send_message(send, &admissions.readmit(applicant).await).await;
    }
    tracing::info!(%from, "a node is waiting for approval");
    let verdict = timeout(PendingJoins::LIFETIME, wait_for_decision(decided, send, receive)).await;
    let verdict = verdict.unwrap_or(Ok(ToJoiner::ApprovalRefused(ApprovalRefusal::TimedOut)))?;
    send_message(send, &verdict).await
}

/// Waits for the operator's decision. Sends periodic keepalives, so that each side detects a lost
/// connection.
async fn wait_for_decision(
    mut decided: oneshot::Receiver<Decision>,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<ToJoiner, FrameError> {
    let mut reminder = interval(REMINDER);
    reminder.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut nothing = [0];
    loop {
        tokio::select! {
            decision = &mut decided => return Ok(match decision {
                Ok(Decision::Admitted(admitted)) => ToJoiner::Admitted(admitted),
                Ok(Decision::Rejected) => ToJoiner::ApprovalRefused(ApprovalRefusal::Rejected),
                // Two requests had the same code, or the admission could not be written.
                Err(_dropped) => ToJoiner::ApprovalRefused(ApprovalRefusal::NotOpen),
            }),
            // Cancel-safe: no tick is consumed unless this branch runs.
            _ = reminder.tick() => send_message(send, &ToJoiner::Waiting).await?,
            // The joiner sends nothing more, so any result ends the exchange. Cancel-safe: a
            // pending read consumes no data.
            read = receive.read(&mut nothing) => {
                read.map_err(FrameError::lost)?;
                return Err(FrameError::lost(UnexpectedMessage));
            }
        }
    }
}

/// Removes a request from the queue when its exchange ends.
struct QueueGuard<'a> {
    admissions: &'a Admissions,
    commitment: Commitment,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        let mut approvals = self.admissions.0.approvals.lock();
        approvals.pending.abandon(self.commitment);
        approvals.joiners.remove(&self.commitment);
    }
}

/// Tries the managers one at a time, and relays the exchange to the first that responds.
async fn relay(
    peers: &Peers,
    message: &FromJoiner,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<(), FrameError> {
    for manager in managers(peers) {
        let reached = timeout(RELAY, async {
            let link = peers.link(manager).await.ok()?;
            let (mut up, mut down) = link.open(Purpose::RelayedJoin).await.ok()?;
            frame::write(&mut up, message).await.ok()?;
            let first = frame::read_bytes(&mut down, MAX_JOIN).await.ok()?;
            Some((link, up, down, first))
        });
        let Ok(Some((link, mut up, mut down, first))) = reached.await else { continue };
        let _in_use = link.in_use();
        pass_on(send, first).await?;
        let upward = async {
            loop {
                let bytes = frame::read_bytes(receive, MAX_JOIN).await?;
                pass_on(&mut up, bytes).await?;
            }
        };
        let downward = async {
            loop {
                // The read fails once the manager has finished its stream.
                let Ok(bytes) = frame::read_bytes(&mut down, MAX_JOIN).await else {
                    return Ok(());
                };
                pass_on(send, bytes).await?;
            }
        };
        let relayed = async {
            tokio::select! {
                ended = upward => ended,
                ended = downward => ended,
            }
        };
        // The manager's own timeout fires first, unless the manager is unreachable.
        return timeout(PendingJoins::LIFETIME + RELAY, relayed).await.map_err(FrameError::lost)?;
    }
    send_message(send, &ToJoiner::NoManager).await
}

/// The other managers, with those that are alive first.
fn managers(peers: &Peers) -> Vec<NodeId> {
    let state = peers.state();
    let members = peers.members();
    let alive = |node: NodeId| members.is_alive(node);
    let mut managers: Vec<_> =
        state.managers().map(|node| node.id).filter(|id| *id != peers.node()).collect();
    managers.sort_by_key(|id| !alive(*id));
    managers
}

async fn send_message(send: &mut SendStream, message: &ToJoiner) -> Result<(), FrameError> {
    timeout(TURN, frame::write(send, message)).await.map_err(FrameError::lost)?
}

async fn pass_on(send: &mut SendStream, bytes: Bytes) -> Result<(), FrameError> {
    timeout(TURN, frame::write_bytes(send, bytes)).await.map_err(FrameError::lost)?
}

async fn next(receive: &mut RecvStream) -> Result<FromJoiner, FrameError> {
    let read = frame::read::<FromJoiner, MAX_JOIN>(receive);
    timeout(TURN, read).await.map_err(FrameError::lost)?
}

/// A message that is not valid at this step of the exchange.
#[derive(Debug, thiserror::Error)]
#[error("unexpected message in the join exchange")]
struct UnexpectedMessage;

/// How long each side may take for its next message.
const TURN: Duration = Duration::from_secs(5);
/// How long one manager may take for its first answer.
const RELAY: Duration = Duration::from_secs(5);
/// How long an unknown token's record may take to arrive.
const HEARSAY: Duration = Duration::from_secs(1);
