//! Networks whose conntrack table on this host is nearly full.

use api::types::Problem;
use codes::ProblemCode;

use super::problem::problem;
use crate::cluster::joined::Joined;
use crate::state::Agent;

/// One problem for each network whose conntrack table is 90 % full. All containers on the network share the table.
pub(super) async fn problems(agent: &Agent, joined: &Joined) -> Vec<Problem> {
    let (kept, state) = (agent.local.kept(), joined.state());
    let mut problems = Vec::new();
    for vni in kept.uplinks.keys() {
        // where nothing is tracked there is no table
        let Ok((count, most)) = agent.dataplane.kernel.conntrack_usage(*vni).await else {
            continue;
        };
        let network = state.networks.values().find(|network| network.body.vni == *vni);
        if let Some(network) = network.filter(|_| count >= most / 10 * 9) {
            let name = &network.settings.name;
            problems.push(problem(
                ProblemCode::ConnectionsFull,
                format!("the conntrack table of network {name} on this host has {count} of at most {most} entries: when it is full, new connections to isolated endpoints and published ports fail"),
                &format!("nsenter --net={}/netns/net-{vni} conntrack -L lists the connections; sysctl net.netfilter.nf_conntrack_max sets the limit", agent.run_dir().display()),
            ).subject(format!("network/{name}")));
        }
    }
    problems
}
