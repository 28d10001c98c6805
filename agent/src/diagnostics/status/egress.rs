//! Networks whose preferred egress host is unreachable or has no uplink.

use api::types::Problem;
use codes::ProblemCode;
use desired::Unreachable;
use desired::addresses::families;
use desired::egress::{self, Outage};
use gossip::{ClusterState, Family, Network, Node};
use requests::advice::Advice;

use super::problem::problem;

/// Reports one problem for each network whose preferred egress host is unusable.
pub(super) fn problems(state: &ClusterState, unreachable: &Unreachable) -> Vec<Problem> {
    let networks = state.networks.values().filter(|network| !network.settings.egress.is_empty());
    networks.filter_map(|network| of_network(state, unreachable, network)).collect()
}

fn of_network(
    state: &ClusterState,
    unreachable: &Unreachable,
    network: &Network,
) -> Option<Problem> {
    let name = &network.settings.name;
    let mut sentences = Vec::new();
    let mut lacks_uplink = false;
    let all = families(network).map(|(_, subnet)| egress::family(subnet.addr()));
    for family in all.filter(|family| is_expected(state, network, *family)) {
        let mut causes = Vec::new();
        let mut effect = "has no egress host with a default route".to_owned();
        for (node, outage) in egress::hosts(state, unreachable, network, family) {
            let node = state.node_name(node);
            lacks_uplink |= outage == Some(Outage::NoUplink);
            causes.push(match outage {
                Some(Outage::Unreachable) => format!("{node} is unreachable"),
                Some(Outage::NoUplink) => format!("{node} has no uplink"),
                None => {
                    effect = format!("uses a fallback egress host ({node})");
                    break;
                }
            });
        }
        if !causes.is_empty() {
            let family = if family == Family::V4 { "IPv4" } else { "IPv6" };
            sentences.push(format!("{effect} for {family}: {}", causes.join(", ")));
        }
    }
    if sentences.is_empty() {
        return None;
    }
    let message = format!("network {name} {}", sentences.join("; it "));
    let hint = if lacks_uplink {
        NO_UPLINK_HINT.to_owned()
    } else {
        format!(
            "if the host is permanently gone, set other egress hosts in the network's file \
             (x-overlayd: {{egress: [HOST, …]}}) and run {}, or recreate the network",
            Advice::for_network(state, network).update_command()
        )
    };
    Some(problem(ProblemCode::EgressLost, message, &hint).subject(format!("network/{name}")))
}

/// Whether the network should have outbound connectivity in a family. Networks are dual-stack by
/// default, and many sites have no IPv6 uplink.
fn is_expected(state: &ClusterState, network: &Network, family: Family) -> bool {
    let has_uplink = |node: &Node| !node.reports.lost_uplinks.0.contains(&(network.id, family));
    // A node has global IPv6 if it has a route into 2000::/3, usually the prefix of its own
    // address.
    let has_global_ipv6 = |node: &Node| {
        node.host_networks.routes.iter().any(|route| {
            matches!(route, ipnet::IpNet::V6(route) if route.addr().segments()[0] >> 13 == 1)
        })
    };
    let mut hosts = network.settings.egress.iter().filter_map(|id| state.nodes.get(id));
    family == state.genesis.underlay
        || families(network).count() == 1
        || hosts.any(|node| has_uplink(node) || family == Family::V6 && has_global_ipv6(node))
}

const NO_UPLINK_HINT: &str = "on the host without an uplink, check the default route (ip route, ip -6 route) and the carrier of its interface (ip link)";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn lost_uplink_is_reported_unless_the_site_has_none_in_that_family() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24,fd00::/64");
        let hosts = [0, 1].map(|n| cluster.node(n));
        cluster.state.networks.get_mut(&app).expect("a network").settings.egress = hosts.into();
        let mut lose = |n: usize, family| {
            let node = cluster.state.nodes.get_mut(&hosts[n]).expect("a member");
            Arc::make_mut(&mut node.reports.lost_uplinks).0.insert((app, family));
            let problems = problems(&cluster.state, &Unreachable::default());
            problems.into_iter().map(|problem| problem.message).collect::<Vec<_>>()
        };
        assert_eq!(
            lose(0, Family::V6),
            ["network app uses a fallback egress host (host1) for IPv6: host0 has no uplink"]
        );
        assert!(lose(1, Family::V6).is_empty());
        assert!(lose(1, Family::V4).is_empty(), "the first host is in use");
        assert_eq!(
            lose(0, Family::V4),
            [
                "network app has no egress host with a default route for IPv4: host0 has no uplink, host1 has no uplink"
            ]
        );
    }
}
