//! Routing problems: host rules that overlayd cannot work around, and sandboxes whose networks
//! conflict.

use std::collections::BTreeSet;

use api::types::Problem;
use codes::ProblemCode;
use desired::conflicts;
use desired::local::LocalNode;
use gossip::ClusterState;
use overlay::host_routing::{ReplyRouting, SRC_VALID_MARK_SYSCTL};
use overlay::kernel::filtered_uplinks;
use requests::names::full_display_name;

use super::problem::problem;

pub(super) fn problems(state: &ClusterState, local: &LocalNode) -> Vec<Problem> {
    let publishes = !local.persisted.held.is_empty();
    let replies = local.routing.replies.iter().filter(|_| publishes);
    replies.flat_map(of_replies).chain(of_sandboxes(state, local)).collect()
}

fn of_replies(replies: &ReplyRouting) -> Vec<Problem> {
    let (version, ip) = if replies.ipv6 { ("IPv6", "ip -6") } else { ("IPv4", "ip") };
    let mut problems = Vec::new();
    let mut report = |subject: &str, cause: String, hint: String| {
        let message = format!("published ports may not answer some {version} clients: {cause}");
        let subject = format!("routing/{version}/{subject}");
        problems.push(problem(ProblemCode::ReplyRouting, message, &hint).subject(subject));
    };
    if replies.is_outranked {
        let priority = replies.priority;
        report(
            "priority",
            format!(
                "a routing rule with priority {priority} leaves no room for overlayd's rules before it"
            ),
            format!("find it with `{ip} rule`, and give it a priority above {priority}"),
        );
    }
    if replies.is_incomplete {
        report(
            "size",
            "this host has too many routes or uplinks to copy, so its own rules route the replies".into(),
            "make those rules route packets from overlayd's uplinks (the ov-* interfaces) back to the clients".into(),
        );
    }
    let filtered = filtered_uplinks(replies).join(", ");
    if !filtered.is_empty() {
        report(
            "rp_filter",
            format!(
                "reverse path filtering on {filtered} is strict and ignores marks, and changing that could break this host's fwmark rules"
            ),
            format!(
                "set rp_filter to 2 on those interfaces, or run sysctl -w {}=1",
                SRC_VALID_MARK_SYSCTL.replace('/', ".")
            ),
        );
    }
    problems
}

/// Reports conflicts between a sandbox's networks that the attach check could not prevent: a
/// network's settings changed later, or a container engine chose the default route.
fn of_sandboxes(state: &ClusterState, local: &LocalNode) -> Vec<Problem> {
    let places = &local.persisted.endpoints;
    let sandboxes: BTreeSet<_> = places.values().map(|place| &place.sandbox).collect();
    let of = |sandbox: &String| {
        let conflict = conflicts::in_sandbox(state, places, sandbox)?;
        let endpoint = places.inside(sandbox).find_map(|(id, _)| state.endpoints.get(id))?;
        let message =
            format!("in the sandbox of {}, {conflict}", full_display_name(endpoint, state));
        let problem = problem(ProblemCode::NetworksConflict, message, conflict.hint());
        Some(problem.subject(format!("sandbox/{sandbox}")))
    };
    sandboxes.into_iter().filter_map(of).take(SANDBOXES_SHOWN).collect()
}

const SANDBOXES_SHOWN: usize = 10;
