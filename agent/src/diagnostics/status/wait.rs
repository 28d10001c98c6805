//! `overlayd wait`: blocks until the records have converged or the data plane is in sync.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::Failure;
use api::types::WaitRequest;
use codes::ErrorCode;
use gossip::{MemberState, Members, NodeId, OwnLog};

use super::convergence;
use crate::cluster::joined::Joined;
use crate::state::{Agent, Phase};

/// Waits until the agent has started and the requested conditions hold. A timeout of zero only
/// checks the results of the last comparisons and of the last reconcile pass.
///
/// # Errors
/// The host is not a member, or the wait times out. The error names the unmet condition.
pub(crate) async fn wait(agent: &Agent, request: &WaitRequest) -> Result<(), Failure> {
    let deadline = Duration::from_secs(request.timeout_seconds.unwrap_or(WAIT_SECONDS));
    let start = Instant::now();
    let joined = membership(agent, deadline).await?;
    let mut own_log = joined.gossip.own_log();
    let mut states = joined.gossip.state();
    let mut members = joined.gossip.comparisons();
    let mut reconciled = agent.dataplane.reconcile.statuses();
    let mut unfinished = "the records have not been compared with every member";
    let holds = async {
        let mut comparing = pin!(joined.gossip.compare_with_all());
        let mut fetched = BTreeSet::new();
        loop {
            states.borrow_and_update();
            members.borrow_and_update();
            reconciled.borrow_and_update();
            if request.converged {
                fetch_records(&joined, request, start, &mut fetched).await;
            }
            if missing(agent, &joined, request).is_none() {
                if !request.in_sync {
                    return true;
                }
                // Wait for the reconciler, because its last pass may be older than the records.
                unfinished = "a reconcile pass has not finished";
                agent.dataplane.reconcile.settled(Duration::MAX).await;
                if missing(agent, &joined, request).is_none() {
                    return true;
                }
            }
            // Waiting on the watch channels is cancel-safe.
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return false },
                changed = members.changed() => if changed.is_err() { return false },
                changed = own_log.changed() => if changed.is_err() { return false },
                changed = reconciled.changed() => if changed.is_err() { return false },
                // cancel-safe: `comparing` is pinned outside the loop
                () = &mut comparing, if request.converged => {}
            }
        }
    };
    let holds = agent.lifetime.api_closing.run_until_cancelled(holds);
    match tokio::time::timeout(deadline.saturating_sub(start.elapsed()), holds).await {
        Ok(Some(true)) => Ok(()),
        // Gossip or the agent has stopped.
        Ok(_) => joined.require_running().and(Err(shutting_down())),
        Err(_) => match missing(agent, &joined, request) {
            None if deadline.is_zero() => Ok(()),
            missing => Err(timed_out(deadline, missing.as_deref().unwrap_or(unfinished))),
        },
    }
}

/// Waits for the records that each live member had at `since`, because the last comparison says
/// nothing about later writes. The members in `fetched` are skipped, and the others are added.
async fn fetch_records(
    joined: &Joined,
    request: &WaitRequest,
    since: Instant,
    fetched: &mut BTreeSet<NodeId>,
) {
    let known = joined.members();
    let mut members = joined.gossip.members();
    if known.0.len() > MAX_FETCHED_MEMBERS {
        return;
    }
    for node in known.0.keys().copied() {
        // `missing` still counts a suspect member as equal, so only `reachable` may skip it.
        let is_awaited = |members: &Members| match members.0.get(&node).map(|member| member.state) {
            Some(MemberState::Alive) => true,
            Some(MemberState::Suspect) => !request.reachable,
            _ => false,
        };
        if fetched.contains(&node) || !is_awaited(&known) {
            continue;
        }
        // cancel-safe: both only wait on watches
        tokio::select! {
            () = joined.gossip.caught_up_with(node, Some(since)) => { fetched.insert(node); }
            _ = members.wait_for(|members| !is_awaited(members)) => {}
        }
    }
}

/// Waits for a membership that is starting, or that the configuration asks for.
async fn membership(agent: &Agent, deadline: Duration) -> Result<Arc<Joined>, Failure> {
    let is_settled = |phase: &Phase| match phase {
        Phase::Starting | Phase::Joining => false,
        Phase::Unjoined => agent.config.join.is_empty() && !agent.config.init_if_alone,
        Phase::Joined(_) | Phase::Removed { .. } => true,
    };
    let mut phases = agent.phase.subscribe();
    let settled =
        tokio::time::timeout(deadline, async { phases.wait_for(is_settled).await.is_ok() });
    match agent.lifetime.api_closing.run_until_cancelled(settled).await {
        Some(Ok(_)) => agent.joined(),
        Some(Err(_)) => agent.joined().map_err(|failure| timed_out(deadline, &failure.message)),
        None => Err(shutting_down()),
    }
}

fn timed_out(deadline: Duration, missing: &str) -> Failure {
    let message = format!("timed out after {} s: {missing}", deadline.as_secs());
    Failure::unavailable(ErrorCode::Timeout, message).hint("overlayd status")
}

fn shutting_down() -> Failure {
    Failure::unavailable(ErrorCode::Ending, "the agent is shutting down").hint("overlayd status")
}

fn missing(agent: &Agent, joined: &Joined, request: &WaitRequest) -> Option<String> {
    if request.converged {
        let convergence = convergence(joined.id, &joined.state(), &joined.members());
        if !convergence.differing.is_empty() {
            return Some(format!("records differ from {}", convergence.differing.join(", ")));
        }
        if !request.reachable && !convergence.unreachable.is_empty() {
            return Some(format!("cannot compare with {}", convergence.unreachable.join(", ")));
        }
        // A lost or old database may not list all members.
        if !request.reachable && *joined.gossip.own_log().borrow() == OwnLog::Asking {
            return Some("no member has confirmed this node's database".into());
        }
    }
    if request.in_sync && !agent.dataplane.reconcile.status().in_sync {
        return Some("the data plane is out of sync".into());
    }
    None
}

const WAIT_SECONDS: u64 = 60;
/// With more peers, gossip keeps no connection to each, and only digests are compared.
const MAX_FETCHED_MEMBERS: usize = 16;
