//! The server side of the join exchange. A manager admits the node itself; a worker relays the
//! exchange to a manager.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval, timeout};
use types::{ClusterId, NodeId};

use super::command::{self, ApproveError, Command, PendingJoin};
use super::frame::{self, FrameError};
use super::join::{FromJoiner, MAX_JOIN, REMINDER, ToJoiner};
use super::link::Purpose;
use super::peers::Peers;
use crate::body::{AdmissionMethod, Role};
use crate::keys::{NodeKey, PublicKey};
use crate::node::{Admission, AdmitError, JoinBundle};
use crate::state::ClusterState;
use crate::trust::PendingJoin as Request;
use crate::trust::{
    AdmissionChain, ApprovalRefusal, Commitment, JoinCode, PendingJoins, Source, TokenProof,
    TokenRefusal,
};

/// The state that this member's join exchanges share. Cheap to clone.
#[derive(Clone)]
pub(super) struct Admissions(Arc<Inner>);

struct Inner {
    key: NodeKey,
    name: String,
    admission_chain: AdmissionChain,
    commands: mpsc::Sender<Command>,
    approvals: Mutex<ApprovalQueue>,
}

/// The join requests that wait for an operator on this manager.
struct ApprovalQueue {
    pending: PendingJoins,
    joiners: BTreeMap<Commitment, WaitingJoiner>,
}

/// A joining node that waits for a decision.
struct WaitingJoiner {
    shown: PendingJoin,
    since: Instant,
    decision: oneshot::Sender<Decision>,
}

enum Decision {
    Admitted(Box<JoinBundle>),
    Rejected,
}

impl Admissions {
    pub(super) fn new(
        cluster: ClusterId,
        key: NodeKey,
        name: String,
        admission_chain: AdmissionChain,
        commands: mpsc::Sender<Command>,
    ) -> Self {
        let pending = PendingJoins::new(cluster);
        let approvals = Mutex::new(ApprovalQueue { pending, joiners: BTreeMap::new() });
        Self(Arc::new(Inner { key, name, admission_chain, commands, approvals }))
    }

    pub(super) fn pending(&self) -> Vec<PendingJoin> {
        let approvals = self.0.approvals.lock();
        let mut pending: Vec<_> = approvals.joiners.values().map(WaitingJoiner::shown).collect();
        pending.sort_by(|a, b| (&a.name, a.node).cmp(&(&b.name, b.node)));
        pending
    }

    pub(super) async fn approve(
        &self,
        code: JoinCode,
        role: Role,
    ) -> Result<PendingJoin, ApproveError> {
        let (request, waiting_joiner) = self.decide(code)?;
        if waiting_joiner.decision.is_closed() {
            return Err(ApproveError::Gone);
        }
        let key = request.applicant.key;
        let admitted = command::admit(&self.0.commands, key, role, AdmissionMethod::Approval).await;
        let admitted = admitted.map_err(ApproveError::Admit)?;
        let shown = waiting_joiner.shown();
        // The joiner may have just disconnected. It is still a member, and gets its admission chain
        // when it retries.
        let _ = waiting_joiner.decision.send(Decision::Admitted(Box::new(admitted)));
        Ok(shown)
    }

    pub(super) fn reject(&self, code: JoinCode) -> Result<PendingJoin, ApproveError> {
        let (_, waiting_joiner) = self.decide(code)?;
        let shown = waiting_joiner.shown();
        // The joiner may have just disconnected, which is harmless.
        let _ = waiting_joiner.decision.send(Decision::Rejected);
        Ok(shown)
    }

    fn decide(&self, code: JoinCode) -> Result<(Request, WaitingJoiner), ApproveError> {
        let mut approvals = self.0.approvals.lock();
        let request =
            approvals.pending.decide(Instant::now(), code).map_err(ApproveError::Decide)?;
        let waiting_joiner =
            approvals.joiners.remove(&request.commitment).ok_or(ApproveError::Gone)?;
        Ok((request, waiting_joiner))
    }

    async fn offer(&self, token: PublicKey) -> ToJoiner {
        let offer = command::ask(&self.0.commands, |reply| Command::Offer { token, reply }).await;
        match offer {
            Some(Some(offer)) => ToJoiner::Offer(offer),
            Some(None) => ToJoiner::TokenRefused(TokenRefusal::Unknown),
            None => ToJoiner::NoManager,
        }
    }

    async fn admit_by_token(&self, proof: Box<TokenProof>) -> ToJoiner {
        let admission = Admission::ByToken(proof);
        let ask = |reply| Command::Admit { admission, reply };
        match command::ask(&self.0.commands, ask).await {
            Some(Ok(admitted)) => ToJoiner::Admitted(Box::new(admitted)),
            Some(Err(AdmitError::Token(refusal))) => ToJoiner::TokenRefused(refusal),
            Some(Err(AdmitError::Removed)) => ToJoiner::TokenRefused(TokenRefusal::Removed),
            Some(Err(AdmitError::Write(error))) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "cannot admit a node that has a valid token");
                ToJoiner::NoManager
            }
            Some(Err(AdmitError::NotAManager | AdmitError::Demoted)) | None => ToJoiner::NoManager,
        }
    }

    /// The admission chain of a node that is already a member. Its role does not change.
    async fn readmit(&self, key: PublicKey) -> ToJoiner {
        let admitted =
            command::admit(&self.0.commands, key, Role::Worker, AdmissionMethod::Approval).await;
        match admitted {
            Ok(admitted) => ToJoiner::Admitted(Box::new(admitted)),
            Err(AdmitError::Removed) => ToJoiner::ApprovalRefused(ApprovalRefusal::Removed),
            Err(_) => ToJoiner::NoManager,
        }
    }
}

impl WaitingJoiner {
    fn shown(&self) -> PendingJoin {
        let expires = PendingJoins::LIFETIME.saturating_sub(self.since.elapsed());
        PendingJoin { expires, ..self.shown.clone() }
    }
}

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
        let answer = match peers.state().revoked.contains(&token) {
            true => ToJoiner::TokenRefused(TokenRefusal::Revoked),
            false => admissions.offer(token).await,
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
            let source = match relayed {
                true => Source::Member(from.ip()),
                false => Source::Joiner(from.ip()),
            };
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
    let (applicant, state) = (reveal.applicant.key, peers.state());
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
