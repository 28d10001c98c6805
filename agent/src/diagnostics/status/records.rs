//! Problems with signed records: an unconfirmed or forked log, exhausted quotas and rejected
//! records.

use std::collections::BTreeSet;

use api::error::{FORKED_HINT, FULL_HINT, WAITING_HINT};
use api::types::Problem;
use codes::ProblemCode;
use gossip::{ClusterState, OwnLog};

use super::problem::problem;
use crate::cluster::joined::{EMPTY_LOG_HINT, Joined};

/// Reports that this node's log is unconfirmed, and identities that two machines use.
pub(super) fn identity_problems(
    problems: &mut Vec<Problem>,
    joined: &Joined,
    state: &ClusterState,
) {
    let is_asking = *joined.gossip.own_log().borrow() == OwnLog::Asking;
    if is_asking && joined.has_empty_log() {
        let message = "waiting for a peer: the database holds none of this node's records, so nothing is written until another member has sent them";
        problems.push(problem(ProblemCode::WaitingForPeer, message.into(), EMPTY_LOG_HINT));
    } else if is_asking && joined.is_provisional() {
        let message = "waiting for a peer since this host booted: until another member has confirmed its disk, its endpoints work on this host only, the policies on that disk apply, and the cluster cannot be changed from here";
        problems.push(problem(ProblemCode::WaitingForPeer, message.into(), WAITING_HINT));
    } else if is_asking {
        let message = "waiting for a peer since this host booted: its disk may hold an old copy of the database, so nothing is written until another member has confirmed this node's records";
        problems.push(problem(ProblemCode::WaitingForPeer, message.into(), WAITING_HINT));
    }
    for (id, forked) in &state.forked {
        let facts = state.nodes.get(id).and_then(|node| node.facts.as_ref());
        let advertised = facts.map(|facts| facts.advertise.ip());
        let addresses: BTreeSet<_> = forked.addresses.iter().copied().chain(advertised).collect();
        let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        problems.push(problem(
            ProblemCode::Forked,
            format!(
                "two machines are using the identity of {}, or its disk was rolled back: it cannot allocate or hand over addresses; it was seen at {}",
                state.node_name(*id),
                addresses.join(" and ")
            ),
            FORKED_HINT,
        ).subject(format!("node/{}", state.node_name(*id))));
    }
}

/// Reports nodes that have reached or exceeded their quota of records or ports.
pub(super) fn quota_problems(problems: &mut Vec<Problem>, state: &ClusterState) {
    for node in state.nodes.values().filter(|node| node.written.reaches(node.share)) {
        let name = state.node_name(node.id);
        let written = format!("{} records of {} bytes", node.written.records, node.written.bytes);
        problems.push(if node.is_overfull() {
            problem(
                ProblemCode::ShareExceeded,
                format!("{name} has written {written}, which exceeds its quota: further records from it are rejected, and its endpoints are ignored"),
                &format!("check who controls that machine; overlayd node rm {name} deletes its records"),
            ).subject(format!("node/{name}"))
        } else {
            problem(
                ProblemCode::ShareUsed,
                format!("{name} has written {written}, which is its full quota: it cannot add more"),
                FULL_HINT,
            ).subject(format!("node/{name}"))
        });
    }
    for node in requests::plan::workers_at_quota(state) {
        let message = format!(
            "the services of {} publish {} or more ports on the cluster's hosts, which is a worker's full quota",
            state.node_name(node),
            requests::plan::WORKER_PORT_QUOTA
        );
        problems.push(
            problem(ProblemCode::PortsUsed, message, "overlayd service ls")
                .subject(format!("node/{}", state.node_name(node))),
        );
    }
}

/// Reports each record that failed validation.
pub(super) fn rejected_problems(problems: &mut Vec<Problem>, state: &ClusterState) {
    for refused in &state.refused {
        problems.push(
            problem(
                ProblemCode::RecordRefused,
                format!(
                    "record {} of kind {} by {} was rejected: {}",
                    refused.version,
                    refused.kind,
                    state.node_name(refused.origin),
                    refused.reason
                ),
                "overlayd node ls shows the role and version of each node",
            )
            .subject(format!("node/{}", state.node_name(refused.origin))),
        );
    }
}
