//! Member counts, and problems with other members: unreachable nodes, too few managers and clock
//! skew.

use api::types::{MemberCounts, NodeState, Problem};
use codes::ProblemCode;
use gossip::{ClusterState, MemberState, Members, NodeId};

use super::problem::problem;
use crate::cluster::joined::Joined;
use crate::cluster::nodes;

/// Counts the members by SWIM state. This node counts as alive.
pub(super) fn counts(joined: &Joined, state: &ClusterState, members: &Members) -> MemberCounts {
    let mut counts = MemberCounts { alive: 1, ..MemberCounts::default() };
    for id in state.nodes.keys().filter(|id| **id != joined.id) {
        match members.0.get(id).map_or(MemberState::Unknown, |member| member.state) {
            MemberState::Alive => counts.alive += 1,
            MemberState::Suspect => counts.suspect += 1,
            MemberState::Down | MemberState::Unknown => counts.down += 1,
        }
    }
    counts
}

/// Reports the members that do not respond. `alive` includes this node.
pub(super) fn unreachable_problems(problems: &mut Vec<Problem>, joined: &Joined, alive: usize) {
    let has_contact = joined.members().0.values().any(|member| member.last_heard.is_some());
    let down: Vec<_> = nodes::list(joined)
        .into_iter()
        .filter(|node| match node.state() {
            NodeState::Down | NodeState::AgentLost | NodeState::Suspect => true,
            // A member is unknown for a moment after startup. Report it only if no peer responds at
            // all.
            NodeState::Unknown => alive == 1 && !has_contact,
            _ => false,
        })
        .map(|node| format!("{} ({})", node.name, node.state))
        .collect();
    if !down.is_empty() {
        let message = format!("no response from {}", down.join(", "));
        let hint = match alive {
            1 => {
                "overlayd node ls; if the hosts' addresses have changed, run overlayd join ADDRESS with the new address of one of them"
            }
            _ => "overlayd node ls",
        };
        problems.push(problem(ProblemCode::MembersDown, message, hint));
    }
}

/// Reports a cluster with no live manager, or a cluster of several nodes with only one.
pub(super) fn manager_problems(
    problems: &mut Vec<Problem>,
    joined: &Joined,
    state: &ClusterState,
    members: &Members,
) {
    let answers = |id: &NodeId| members.is_alive(*id);
    let managers = state.managers().map(|node| node.id);
    let managers: Vec<_> = managers.filter(|id| *id == joined.id || answers(id)).collect();
    let few = match managers.as_slice() {
        [] => Some((
            "no manager is reachable: cluster-wide changes are not possible".into(),
            "if no manager comes back, run overlayd node promote --recovery-key FILE on any member, with the key file that overlayd init wrote".into(),
        )),
        // A single-host cluster cannot have a second manager.
        [only] if state.nodes.len() > 1 => {
            let only = state.node_name(*only);
            Some((
                format!("{only} is the only live manager: if it fails, cluster-wide changes are not possible"),
                format!("run overlayd node promote NODE on {only}"),
            ))
        }
        _ => None,
    };
    if let Some((message, hint)) = few {
        problems.push(problem(ProblemCode::FewManagers, message, &hint));
    }
}

/// Reports clocks that are minutes apart. Time decides when tokens expire, and which of two changes
/// is the later one.
pub(super) fn clock_problem(state: &ClusterState, members: &Members) -> Option<Problem> {
    let known = members.0.iter().filter_map(|(id, member)| Some((*id, member.clock_ahead_ms?)));
    let (off, right): (Vec<_>, Vec<_>) =
        known.partition(|(_, ahead)| ahead.unsigned_abs() > CLOCKS_APART_MS);
    let shown = |(id, ahead): &(NodeId, i64)| {
        let way = if *ahead > 0 { "ahead of" } else { "behind" };
        let minutes = ahead.unsigned_abs() / 60_000;
        format!("{} is {minutes} min {way} this host", state.node_name(*id))
    };
    let others: Vec<_> = off.iter().map(shown).collect();
    let who = if right.is_empty() && off.len() > 1 {
        "this host's clock seems wrong"
    } else {
        "clocks differ"
    };
    let message = format!("{who}: {}", others.join(", "));
    let hint =
        "check timedatectl on these hosts; a token created on one may be rejected by another";
    (!off.is_empty()).then(|| problem(ProblemCode::ClocksDiffer, message, hint))
}

/// The clock skew to report. It is far above NTP's error and the round-trip time.
const CLOCKS_APART_MS: u64 = 60_000;
