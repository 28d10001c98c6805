//! Authorization: what a worker may ask a manager to do, and which names it may give its endpoints.
//!
//! The cluster's `workers-may` setting decides. The requester's identity comes from the
//! authenticated connection, never from the request. A node may always remove what it created.

use api::error::Failure;
use api::types::ApplyRequest;
use codes::ErrorCode;
use gossip::{ClusterState, NetworkBody, NodeId, WorkerPermissions};
use ipnet::IpNet;

use crate::names;

/// Checks a worker's network quota. The caller must prevent concurrent network creation.
///
/// # Errors
/// The worker has reached its quota.
pub fn check_network(state: &ClusterState, from: NodeId, name: &str) -> Result<(), Failure> {
    check_network_after(state, from, name, 0)
}

/// As [`check_network`], for a request that first creates `earlier` other networks.
pub(crate) fn check_network_after(
    state: &ClusterState,
    from: NodeId,
    name: &str,
    earlier: usize,
) -> Result<(), Failure> {
    let limit = state.settings.workers_may.networks;
    let own = state.networks.values().filter(|network| network.settings.requested_by == from);
    if state.is_manager(from) || own.count() + earlier < limit as usize {
        return Ok(());
    }
    let node = state.node_name(from);
    let what = match limit {
        0 => format!("{node} is a worker, and workers may not create networks"),
        _ => format!("{node} has reached the network quota for workers: {limit}"),
    };
    let more = WorkerPermissions { networks: (2 * limit).max(1), ..state.settings.workers_may };
    Err(refusal(state, what, &format!("overlayd network create {name}"), more))
}

/// Checks the permission to create a network that has a dot in its name or spans all hosts.
///
/// # Errors
/// The requester is a worker without that permission.
pub fn check_reach(
    state: &ClusterState,
    from: NodeId,
    name: &str,
    hosts: bool,
) -> Result<(), Failure> {
    let may = state.settings.workers_may;
    let (what, more) = if !state.may_name(from, name) {
        (
            format!("use names that contain a dot, such as {name}"),
            WorkerPermissions { names: true, ..may },
        )
    } else if hosts && !may.ports && !state.is_manager(from) {
        ("create networks that span all hosts".into(), WorkerPermissions { ports: true, ..may })
    } else {
        return Ok(());
    };
    let what = format!("{} is a worker, and workers may not {what}", state.node_name(from));
    let option = if hosts { " --hosts" } else { "" };
    Err(refusal(state, what, &format!("overlayd network create {name}{option}"), more))
}

/// Rejects a physical network requested by a worker.
///
/// # Errors
/// The requester is a worker and the driver is not `overlay`.
pub fn check_driver(state: &ClusterState, from: NodeId, driver: &str) -> Result<(), Failure> {
    if driver == NetworkBody::OVERLAY || state.is_manager(from) {
        return Ok(());
    }
    let node = state.node_name(from);
    let what = format!("{node} is a worker, and workers may not create {driver} networks");
    Err(Failure::forbidden(ErrorCode::WorkersMayNot, what).hint("run it on a manager"))
}

/// Resolves a network's egress nodes, in order of preference.
///
/// # Errors
/// A node is unknown or listed twice, or a worker names a node other than itself.
pub fn egress(
    state: &ClusterState,
    from: NodeId,
    names: &[String],
) -> Result<Vec<NodeId>, Failure> {
    let mut egress = Vec::new();
    for name in names {
        let node = names::find_node(state, name)?;
        if egress.contains(&node) {
            return Err(Failure::bad_request(
                ErrorCode::BadRequest,
                format!("egress node {name} is listed twice"),
            ));
        }
        egress.push(node);
    }
    if egress.iter().all(|node| *node == from) || state.is_manager(from) {
        return Ok(egress);
    }
    let what = "a worker may choose only itself as a network's egress node";
    Err(Failure::forbidden(ErrorCode::WorkersMayNot, what).hint("run it on a manager"))
}

/// Rejects subnets so large that a few of them would exhaust the address pools.
///
/// # Errors
/// A worker requests such a subnet.
pub fn check_subnets(state: &ClusterState, from: NodeId, subnets: &[IpNet]) -> Result<(), Failure> {
    let shortest = |subnet: &IpNet| if subnet.addr().is_ipv4() { 16 } else { 56 };
    let large = subnets.iter().find(|subnet| subnet.prefix_len() < shortest(subnet));
    let Some(large) = large.filter(|_| !state.is_manager(from)) else { return Ok(()) };
    let node = state.node_name(from);
    let shortest = shortest(large);
    let what = format!(
        "{node} is a worker, and {large} is larger than the /{shortest} that workers may use"
    );
    Err(Failure::forbidden(ErrorCode::WorkersMayNot, what)
        .hint(format!("run it on a manager; or promote {node}: overlayd node promote {node}")))
}

/// Rejects an endpoint name that could shadow an external DNS name.
///
/// # Errors
/// The name has a dot, and the node is a worker without the `names` permission.
pub fn check_name(state: &ClusterState, node: NodeId, name: &str) -> Result<(), Failure> {
    if state.may_name(node, name) {
        return Ok(());
    }
    let what = format!(
        "{} is a worker, and workers may not use names that contain a dot, such as {name}",
        state.node_name(node)
    );
    let more = WorkerPermissions { names: true, ..state.settings.workers_may };
    Err(refusal(state, what, &format!("overlayd run with the name {name}"), more))
}

/// Checks that `from` may apply the requested services.
///
/// # Errors
/// The requester is a worker that lacks a permission. The hint gives the command to run on a
/// manager.
pub fn check_apply(
    state: &ClusterState,
    from: NodeId,
    request: &ApplyRequest,
) -> Result<(), Failure> {
    let may = state.settings.workers_may;
    if state.is_manager(from) || request.services.is_empty() {
        return Ok(());
    }
    let mut services = request.services.iter();
    let publishes = services.clone().any(|service| !service.ports.is_empty());
    let outside = services.find_map(|service| {
        let aliases = service.networks.values().flat_map(|on| &on.aliases);
        aliases.chain(service.links.keys()).chain([&service.name]).find(|name| name.contains('.'))
    });
    let what = match outside {
        _ if !may.services => "apply services".to_owned(),
        _ if publishes && !may.ports => "publish ports on all nodes".to_owned(),
        Some(name) if !may.names => format!("use names that contain a dot, such as {name}"),
        _ => return Ok(()),
    };
    let what = format!("{} is a worker, and workers may not {what}", state.node_name(from));
    let more = WorkerPermissions {
        services: true,
        ports: may.ports || publishes,
        names: may.names || outside.is_some(),
        ..may
    };
    Err(refusal(state, what, "overlayd apply with the same files", more))
}

/// Builds a refusal whose hint gives the command to run on a manager, and the setting that would
/// allow the request.
fn refusal(state: &ClusterState, what: String, command: &str, more: WorkerPermissions) -> Failure {
    let managers = state.node_names(state.managers().map(|node| node.id)).join(" or ");
    Failure::forbidden(ErrorCode::WorkersMayNot, what).hint(format!(
        "on {managers}: {command}; or, to allow it for all workers: overlayd cluster set workers-may={more}"
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use api::types::{PortRequest, ServiceOnNetwork, ServiceRequest};

    use super::*;
    use desired::testing::Cluster;

    fn apply(name: &str, ports: usize) -> ApplyRequest {
        let service = ServiceRequest {
            name: name.into(),
            networks: BTreeMap::from([("app".to_owned(), ServiceOnNetwork::default())]),
            ports: vec![PortRequest::to(80); ports],
            ..ServiceRequest::default()
        };
        ApplyRequest { services: vec![service], ..ApplyRequest::default() }
    }

    #[test]
    fn workers_need_permission_for_services_ports_and_dotted_names() {
        let mut cluster = Cluster::new(3);
        let (manager, worker) = (cluster.node(1), cluster.node(2));
        let refused = |cluster: &Cluster, command: &ApplyRequest| {
            assert!(check_apply(&cluster.state, manager, command).is_ok());
            let refusal = check_apply(&cluster.state, worker, command).err()?;
            let hint = refusal.hint.expect("what to type");
            assert!(hint.contains("host0") && hint.contains("overlayd apply"), "{hint}");
            Some(hint.split('=').skip(1).collect::<Vec<_>>().join("="))
        };
        let (db, web, outside) = (apply("db", 0), apply("web", 1), apply("github.com", 0));
        assert_eq!(refused(&cluster, &db).as_deref(), Some("networks=32,serve,services"));
        assert_eq!(refused(&cluster, &web).as_deref(), Some("networks=32,serve,services,ports"));
        let may = |may: &str| may.parse().expect("words");
        cluster.state.settings.workers_may = may("services");
        assert_eq!(refused(&cluster, &db), None);
        assert_eq!(refused(&cluster, &web).as_deref(), Some("services,ports"));
        assert_eq!(refused(&cluster, &outside).as_deref(), Some("services,names"));
        cluster.state.settings.workers_may = may("services,ports,names");
        assert!([db, web, outside].iter().all(|command| refused(&cluster, command).is_none()));
        let only_networks = ApplyRequest::default();
        cluster.state.settings.workers_may = may("nothing");
        assert_eq!(refused(&cluster, &only_networks), None, "each is counted when it is made");
    }

    #[test]
    fn a_worker_makes_networks_for_itself_alone() {
        let mut cluster = Cluster::new(3);
        let (manager, worker) = (cluster.node(1), cluster.node(2));
        let allowed = |cluster: &Cluster, node, name: &str, hosts| {
            check_reach(&cluster.state, node, name, hosts).is_ok()
        };
        assert!(allowed(&cluster, worker, "app", false) && allowed(&cluster, manager, "a.b", true));
        assert!(
            !allowed(&cluster, worker, "app", true) && !allowed(&cluster, worker, "a.b", false)
        );
        cluster.state.settings.workers_may = "networks=9,ports,names".parse().expect("words");
        assert!(allowed(&cluster, worker, "a.b", true));
    }

    #[test]
    fn network_quota_applies_to_workers_only() {
        let mut cluster = Cluster::new(3);
        cluster.state.settings.workers_may.networks = 1;
        let (manager, worker) = (cluster.node(0), cluster.node(2));
        assert!(check_network(&cluster.state, worker, "b").is_ok());
        for (creator, subnet) in [(0, "10.0.0.0/24"), (0, "10.0.1.0/24"), (2, "10.0.2.0/24")] {
            cluster.network(creator, subnet, subnet);
        }
        assert!(check_network(&cluster.state, manager, "b").is_ok());
        let refused = |node, net: &str| {
            check_subnets(&cluster.state, node, &[net.parse().expect("a subnet")]).is_err()
        };
        assert!(refused(worker, "10.128.0.0/10") && refused(worker, "fd00::/48"));
        let large = ["10.128.0.0/10".parse().expect("a subnet")];
        let hint = check_subnets(&cluster.state, worker, &large).expect_err("too large").hint;
        assert!(hint.is_some_and(|hint| hint.ends_with("overlayd node promote host2")));
        assert!(!refused(worker, "10.128.0.0/16") && !refused(manager, "10.128.0.0/10"));
        let refusal = check_network(&cluster.state, worker, "b").expect_err("one");
        assert_eq!(refusal.message, "host2 has reached the network quota for workers: 1");
        let hint = refusal.hint.expect("what to type");
        assert!(
            hint.contains("overlayd network create b") && hint.ends_with("networks=2,serve"),
            "{hint}"
        );
    }
}
