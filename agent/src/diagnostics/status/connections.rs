//! Conntrack tables that are nearly full: the host's, and those of its networks.

use api::types::Problem;
use codes::ProblemCode;
use overlay::kernel::current_conntrack_usage;

use super::problem::problem;
use crate::cluster::joined::Joined;
use crate::state::Agent;

/// Reports one problem for each table that is at least 90 % full. All containers on a network share
/// that network's table.
pub(super) async fn problems(agent: &Agent, joined: &Joined) -> Vec<Problem> {
    let persisted = agent.local.state();
    let state = joined.state();
    let mut problems = Vec::new();
    // Ignore an error, because a namespace that tracks no connections has no conntrack table.
    if let Ok(usage) = current_conntrack_usage() {
        let affected = "outbound connections and those to published ports";
        problems.extend(nearly_full("this host", usage, affected, ""));
    }
    for network in
        state.vni_holders().filter(|network| persisted.uplinks.contains_key(&network.body.vni))
    {
        let name = &network.settings.name;
        let vni = network.body.vni;
        let Ok(usage) = agent.dataplane.kernel.conntrack_usage(vni).await else { continue };
        let owner = format!("network {name} on this host");
        let affected = "connections to isolated endpoints and published ports";
        let enter = format!("nsenter --net={}/netns/net-{vni} ", agent.run_dir().display());
        let found = nearly_full(&owner, usage, affected, &enter);
        problems.extend(found.map(|problem| problem.subject(format!("network/{name}"))));
    }
    problems
}

/// `enter` is the command prefix that enters the table's namespace. A `max` of 0 means that there
/// is no limit.
fn nearly_full(
    owner: &str,
    (count, max): (u64, u64),
    affected: &str,
    enter: &str,
) -> Option<Problem> {
    api::conntrack::is_nearly_full(count, max).then(|| {
        let message = format!("the conntrack table of {owner} has {count} of at most {max} entries: when it is full, new {affected} fail");
        let hint = format!("{enter}conntrack -L lists the connections; sysctl net.netfilter.nf_conntrack_max sets the limit");
        problem(ProblemCode::ConnectionsFull, message, &hint)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_reported_from_90_percent_unless_it_has_no_limit() {
        let usages = [(899, 1000), (900, 1000), (5, 0)];
        let reported = usages.map(|usage| nearly_full("this host", usage, "", "").is_some());
        assert_eq!(reported, [false, true, false]);
    }
}
