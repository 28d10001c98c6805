//! Node administration: list, admit, label, promote, demote and remove.

use std::time::Instant;

use api::error::Failure;
use api::types::{
    ApproveRequest, Node, NodeLabelsRequest, NodeState, PendingJoin, PromoteRequest, RemovedNode,
};
use codes::ErrorCode;
use gossip::net::{AdmitError, ApproveError, WriteError};
use gossip::{AdmissionMethod, ClusterState, NodeId, PrepareError, RecoverError, Role};
use gossip::{Body as _, MemberState, Members};
use requests::names::{find_node, full_name};

use crate::cluster::joined::{CHAIN_HINT, Joined, not_written};
use crate::cluster::reachability::{self, HostStatus};
use crate::cluster::tokens::parse_role;

/// Lists the members, sorted by name.
pub(crate) fn list(joined: &Joined) -> Vec<Node> {
    let state = joined.state();
    let members = joined.members();
    let mut nodes: Vec<_> =
        state.nodes.keys().map(|id| describe(joined, *id, &state, &members)).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    nodes
}

/// Describes one member as this node sees it.
pub(crate) fn describe(
    joined: &Joined,
    id: NodeId,
    state: &ClusterState,
    members: &Members,
) -> Node {
    let node = state.nodes.get(&id);
    let facts = node.and_then(|node| node.facts.as_ref());
    let member = members.0.get(&id);
    let outdated = member.and_then(|member| member.outdated);
    let is_relayed = member.is_some_and(|member| state.is_relayed(id, member));
    let this = id == joined.id;
    let host = reachability::host(joined, id);
    Node {
        id: id.to_string(),
        name: state.node_name(id),
        this,
        role: node.map_or_else(|| "-".into(), |node| node.role.as_str().into()),
        state: match member.map_or(MemberState::Unknown, |member| member.state) {
            _ if state.forked.contains_key(&id) => NodeState::Forked,
            _ if this => NodeState::Alive,
            MemberState::Alive if host == HostStatus::NoTunnel => NodeState::NoTunnel,
            MemberState::Alive => NodeState::Alive,
            MemberState::Suspect => NodeState::Suspect,
            MemberState::Down if host == HostStatus::AgentLost => NodeState::AgentLost,
            MemberState::Down => NodeState::Down,
            MemberState::Unknown => NodeState::Unknown,
        }
        .to_string(),
        address: facts.map(|facts| {
            let forked = state.forked.get(&id).into_iter().flat_map(|forked| &forked.addresses);
            let others = forked
                .filter(|other| facts.addresses().all(|advertised| advertised.ip() != **other));
            let others = others.map(ToString::to_string);
            let advertised = facts.addresses().map(|advertised| advertised.to_string());
            advertised.chain(others).collect::<Vec<_>>().join(", ")
        }),
        last_contact_seconds: member
            .filter(|_| !this)
            .and_then(|member| member.last_heard)
            .map(|heard| Instant::now().saturating_duration_since(heard).as_secs()),
        // Omit the version of a member that is refused as outdated: its record still has the
        // version from before its rollback.
        version: facts.filter(|_| outdated.is_none()).map(|facts| facts.version.clone()),
        level: outdated.or_else(|| node?.level()).map(|level| level.0),
        admitted: match node.and_then(|node| node.admitted_by) {
            None => "genesis",
            Some((_, AdmissionMethod::Token(_))) => "token",
            Some((_, AdmissionMethod::Approval)) => "approval",
        }
        .into(),
        ephemeral_seconds: node.filter(|node| node.role == Role::Worker).and_then(|n| n.lease),
        written: node.map(|node| node.written).unwrap_or_default(),
        may_write: node.map(|node| node.share).unwrap_or_default(),
        labels: state.node_labels.get(&id).map(|record| record.labels.clone()).unwrap_or_default(),
        drained: state.drained.contains(&id),
        relay_address: state.relay_address(id).map(|relay| relay.ip().to_string()),
        via: joined.hub_to(id).filter(|_| is_relayed).map(|hub| state.node_name(hub)),
    }
}

/// Changes the labels of a member.
///
/// # Errors
/// This node is a worker, or the node or a label is invalid.
pub(crate) async fn label(
    joined: &Joined,
    name: &str,
    request: &NodeLabelsRequest,
) -> Result<Node, Failure> {
    joined.require_manager("label nodes")?;
    let _writing = joined.locks.objects.lock().await;
    let mut state = joined.state();
    let id = find_node(&state, name)?;
    if let Some(record) = requests::node_labels::update(&state, id, request)? {
        state = joined.write(vec![record.draft()]).await?;
    }
    Ok(describe(joined, id, &state, &joined.members()))
}

/// Removes a member, immediately and permanently.
///
/// # Errors
/// The node is unknown, ambiguous or this node itself; this node is a worker; or the node was seen
/// recently and `force` is not set.
pub(crate) async fn remove(
    joined: &Joined,
    name: &str,
    force: bool,
) -> Result<RemovedNode, Failure> {
    joined.require_manager("remove nodes")?;
    let state = joined.state();
    let members = joined.members();
    let id = find_node(&state, name)?;
    if id == joined.id {
        return Err(Failure::bad_request(ErrorCode::BadRequest, "this node cannot remove itself")
            .hint("overlayd node leave"));
    }
    let node = describe(joined, id, &state, &members);
    let recent = node.last_contact_seconds.filter(|seconds| *seconds < SEEN_RECENTLY_SECONDS);
    if let (Some(seconds), false) = (recent, force) {
        return Err(Failure::conflict(
            ErrorCode::NodeAlive,
            format!("{} was last seen {seconds} s ago; removing it lets other nodes reuse its addresses", node.name),
        )
        .hint("shut down or wipe that machine, then add --force; or run overlayd node leave on it"));
    }
    let removed = RemovedNode {
        endpoints: state
            .endpoints
            .values()
            .filter(|endpoint| endpoint.node == id)
            .map(|endpoint| full_name(endpoint, &state))
            .collect(),
        admitted: state
            .nodes
            .values()
            .filter(|other| other.admitted_by.is_some_and(|(by, _)| by == id))
            .map(|other| state.node_name(other.id))
            .collect(),
        node,
    };
    joined.gossip.remove(id).await.map_err(|error| not_written(&error))?;
    Ok(removed)
}

/// Promotes a worker to manager. With the recovery key, no existing manager is needed.
///
/// # Errors
/// The node is unknown or ambiguous, this node is a worker and has no recovery key, or the key
/// belongs to another cluster.
pub(crate) async fn promote(
    joined: &Joined,
    name: &str,
    request: &PromoteRequest,
) -> Result<Node, Failure> {
    let id = find_node(&joined.state(), name)?;
    match &request.recovery_key {
        Some(seed) => {
            let key = decode_recovery_key(seed).ok_or_else(|| {
                Failure::bad_request(ErrorCode::BadKey, "invalid recovery key")
                    .hint("use the file that overlayd init wrote: overlayd-recovery-CLUSTER.key")
            })?;
            joined.gossip.recover(key, id).await.map_err(|error| match error {
                RecoverError::Ended => Failure::unavailable(ErrorCode::Ending, error),
                error => Failure::forbidden(ErrorCode::NotPromoted, error)
                    .hint("check that the key belongs to this cluster: its file name contains the start of the cluster id that overlayd status shows"),
            })?;
        }
        None => {
            joined.require_manager("promote nodes").map_err(|refusal| {
                refusal.hint("run it on a manager; if no manager is left, run this here: overlayd node promote --recovery-key FILE")
            })?;
            let state = joined.state();
            let key = state.nodes.get(&id).map(|node| node.key);
            let key = key.ok_or_else(|| {
                Failure::not_found(ErrorCode::UnknownNode, "the node has been removed")
            })?;
            joined.note_request(gossip::Kind::Admission, id.as_bytes());
            let admitted = joined.gossip.admit(key, Role::Manager, AdmissionMethod::Approval).await;
            admitted.map_err(|error| {
                let refusal =
                    Failure::conflict(ErrorCode::NotPromoted, "the node was not promoted").because(&error);
                match error {
                    AdmitError::Demoted => refusal.hint(
                        "run overlayd node leave on that node, then join it again with a manager token: overlayd token create --role manager",
                    ),
                    AdmitError::Write(WriteError::Prepare(PrepareError::ChainTooLong)) => {
                        refusal.hint(CHAIN_HINT)
                    }
                    _ => refusal,
                }
            })?;
        }
    }
    Ok(describe(joined, id, &joined.state(), &joined.members()))
}

/// Parses the content of a recovery key's file: the seed in base32.
fn decode_recovery_key(text: &str) -> Option<gossip::NodeKey> {
    let seed = data_encoding::BASE32_NOPAD.decode(text.trim().to_ascii_uppercase().as_bytes());
    seed.ok()?.try_into().ok().map(gossip::NodeKey::from_seed)
}

/// Demotes a manager to a worker, permanently.
///
/// # Errors
/// This node is a worker, or no other manager would remain. The target is unknown, ambiguous, a
/// worker or this node, or was promoted with the recovery key.
pub(crate) async fn demote(joined: &Joined, name: &str) -> Result<Node, Failure> {
    joined.require_manager("demote nodes")?;
    let state = joined.state();
    let id = find_node(&state, name)?;
    let name = state.node_name(id);
    if !state.is_manager(id) {
        return Err(Failure::conflict(
            ErrorCode::NotDemoted,
            format!("{name} is already a worker"),
        ));
    }
    if id == joined.id {
        let others = state.managers().map(|node| node.id).filter(|other| *other != id);
        let others = state.node_names(others);
        return Err(if others.is_empty() {
            Failure::conflict(ErrorCode::LastManager, format!("{name} is the only manager"))
                .hint("promote another node first: overlayd node promote NODE")
        } else {
            Failure::conflict(ErrorCode::NotDemoted, "this node cannot demote itself")
                .hint(format!("run it on another manager: {}", others.join(", ")))
        });
    }
    let state = joined.gossip.demote(id).await.map_err(|error| not_written(&error))?;
    if state.is_manager(id) {
        let message = format!(
            "{name} was promoted with the recovery key, so other managers cannot demote it"
        );
        return Err(Failure::conflict(ErrorCode::NotDemoted, message)
            .hint("run overlayd node leave on that node, then join it again as a worker"));
    }
    Ok(describe(joined, id, &state, &joined.members()))
}

/// Lists the join requests that wait for approval on this node.
///
/// # Errors
/// This node is a worker.
pub(crate) async fn pending(joined: &Joined) -> Result<Vec<PendingJoin>, Failure> {
    joined.require_manager("admit nodes")?;
    Ok(joined.gossip.pending_joins().iter().map(pending_shown).collect())
}

/// Admits the host that shows `code`.
///
/// # Errors
/// No pending request has that code, or this node is a worker.
pub(crate) async fn approve(
    joined: &Joined,
    code: &str,
    request: &ApproveRequest,
) -> Result<PendingJoin, Failure> {
    joined.require_manager("admit nodes")?;
    let role = parse_role(request.role.as_deref())?;
    let pending = joined.gossip.approve(code, role).await;
    pending.map(|pending| pending_shown(&pending)).map_err(|error| not_decided(code, &error))
}

/// Rejects the host that shows `code`.
///
/// # Errors
/// No pending request has that code, or this node is a worker.
pub(crate) async fn reject(joined: &Joined, code: &str) -> Result<PendingJoin, Failure> {
    joined.require_manager("reject join requests")?;
    let pending = joined.gossip.reject(code).await;
    pending.map(|pending| pending_shown(&pending)).map_err(|error| not_decided(code, &error))
}

fn pending_shown(pending: &gossip::net::PendingJoin) -> PendingJoin {
    PendingJoin {
        name: pending.name.clone(),
        node: pending.node.to_string(),
        address: pending.address.to_string(),
        expires_seconds: pending.expires.as_secs(),
    }
}

fn not_decided(code: &str, error: &ApproveError) -> Failure {
    match error {
        ApproveError::Parse(source) => {
            Failure::bad_request(ErrorCode::BadCode, format!("{code:?} is not a valid join code"))
                .because(source)
                .hint("type the six characters that the joining host shows")
        }
        ApproveError::Decide(source) => Failure::not_found(
            ErrorCode::UnknownCode,
            format!("no pending join request on this node has the code {code}"),
        )
        .because(source)
        .hint("enter the code that the joining host shows, on the manager that it names"),
        ApproveError::Gone => Failure::conflict(ErrorCode::Gone, error)
            .hint("run overlayd join on that host again to get a new code"),
        ApproveError::Admit(AdmitError::Write(source)) => not_written(source),
        ApproveError::Admit(source) => {
            Failure::conflict(ErrorCode::NotLetIn, "cannot admit the node").because(source)
        }
    }
}

/// Removing a node that was seen within this time needs `--force`.
const SEEN_RECENTLY_SECONDS: u64 = 60;
