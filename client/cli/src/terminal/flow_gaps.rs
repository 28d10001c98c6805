//! Warns about the gaps in a flow history.

use api::error::harmless;
use api::types::FlowHistory;

use super::output::list;

/// Names the hosts whose flows are missing.
pub(crate) fn warnings(history: &FlowHistory) -> String {
    let mut full = history.truncated.clone();
    full.retain(|host| !history.restarted.contains(host));
    let gaps = [
        (&history.unreachable, "no response from", "flows that were recorded there are missing"),
        (&history.not_asked, "ran out of time to ask", "their flows are missing"),
        (&history.not_collecting, "flows are not collected on", "set flows.enabled to true there"),
        (&history.restarted, "the agent restarted on", "earlier flows from there are missing"),
        (&full, "too many flows on", "some are missing, and --from, --to or --since may show them"),
    ];
    let gaps = gaps.into_iter().filter(|(hosts, ..)| !hosts.is_empty());
    gaps.map(|(hosts, what, result)| {
        format!("warning: {what} {}; {result}\n", harmless(&list(hosts), &[]))
    })
    .collect()
}
