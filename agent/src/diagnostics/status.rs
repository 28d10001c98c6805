//! `overlayd status`: assembles the report. Each submodule detects the problems of one subject,
//! except `plan`, `settle` and `wait`, which serve their own requests, and `peers` and
//! `reachability`, which collect the reports of other hosts.

mod address;
mod addresses;
mod allow_to;
pub(crate) mod backends;
pub(crate) mod compaction;
mod connections;
pub(crate) mod containers;
mod deployments;
mod discovery;
mod disk;
mod egress;
mod endpoints;
pub(crate) mod failover;
mod fast_path;
mod host;
mod hub;
mod levels;
mod local_state;
mod loss;
pub(crate) mod maintenance;
mod members;
mod moves;
mod mtu;
mod networks;
mod paths;
pub(crate) mod peers;
mod plan;
mod pools;
mod problem;
pub(crate) mod reachability;
mod records;
mod replicas;
mod resolver;
mod restrictions;
mod routing;
mod secrets;
mod services;
pub(crate) mod settle;
mod tunnels;
mod wait;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::types::{Cluster, Convergence, DataPlane, HostNames, Status};
use codes::ProblemCode;
use gossip::{ClusterState, MemberState, Members, NodeId};
use overlay::kernel::Kernel;

use crate::cluster::joined::Joined;
use crate::cluster::nodes;
use crate::networks::overlap::UnderlayMap;
use crate::state::{Agent, Phase};
use problem::problem;

pub(crate) use plan::{plan, verify};
pub(crate) use wait::wait;

/// Builds the response of `overlayd status`.
pub(crate) async fn local_report(agent: &Agent) -> Status {
    let mut status = without_kernel_drops(agent).await;
    status.data_plane.dropped.extend(dropped(&agent.dataplane.kernel).await);
    status
}

/// Looks for problems periodically, so that their `since` does not depend on when `status` is first
/// requested.
pub(crate) async fn track_problems(agent: Arc<Agent>) -> anyhow::Result<()> {
    loop {
        tokio::time::sleep(PROBLEM_CHECK_INTERVAL).await;
        without_kernel_drops(&agent).await;
    }
}

/// The report without the kernel's drop counters. No problem depends on them.
async fn without_kernel_drops(agent: &Agent) -> Status {
    let phase = agent.phase.borrow().clone();
    let word = match &phase {
        Phase::Starting => "starting",
        Phase::Unjoined => "unjoined",
        Phase::Joining => "joining",
        Phase::Joined(_) => "joined",
        Phase::Removed { .. } => "removed",
    };
    let mut status = Status {
        version: env!("CARGO_PKG_VERSION").into(),
        phase: word.into(),
        data_plane: data_plane(agent),
        ..Status::default()
    };
    if !agent.dataplane.interfaces.has_ipv6() {
        status.notices.push(NO_IPV6.into());
    }
    for path in agent.data_dir.damaged_files() {
        status.notices.push(format!(
            "a damaged file was replaced and is kept as {}: check the disk, then delete it",
            path.display()
        ));
    }
    let keeper = keeper::client::health(agent.run_dir()).await;
    match &phase {
        Phase::Joined(joined) => {
            add_cluster(&mut status, agent, joined).await;
            status.names = names(agent);
            status.problems.extend(status.names.as_ref().and_then(resolver::host_dns_problem));
            mtu::report(&mut status, agent);
            loss::report(&mut status, joined);
            let advertised = joined.advertise.ip();
            if advertised != joined.underlay.address {
                status.notices.push(format!("this host advertises {advertised}, which none of its interfaces has: the NAT gateway must forward the gossip, VXLAN and WireGuard UDP ports from that address to this host"));
            }
            let state = joined.state();
            status.notices.extend(levels::notices(&state));
            status.notices.extend(maintenance::notices(&state));
            let services = backends::service_health(agent, &state);
            let now = Instant::now();
            status.notices.extend(backends::notice(&state, &services, now));
            status.problems.extend(backends::problems(&state, &services, now));
            status.notices.extend(restrictions::notices(&state));
            status.notices.extend(services::retained_notices(&state));
            status.notices.extend(requests::networks::parents::notices(&state, joined.id));
            local_state::report(&mut status, agent, joined.id, &state);
            status.problems.extend(allow_to::problems(agent, &state).await);
            status.problems.extend(connections::problems(agent, joined).await);
            // Skip userspace WireGuard if the keeper, which runs it, is unresponsive. This query
            // would time out too.
            if (agent.dataplane.wireguard_in_kernel || !keeper.is_unresponsive)
                && let Some((encryption, dropped, problems)) =
                    tunnels::encryption(agent, joined).await
            {
                status.encryption = Some(encryption);
                status.data_plane.dropped.extend(dropped);
                status.problems.extend(problems);
            }
            hub::report(&mut status, agent, joined, !keeper.is_unresponsive).await;
            paths::report(&mut status, joined);
        }
        Phase::Removed { by } => status.problems.push(problem(
            ProblemCode::Removed,
            format!("this node was removed from its cluster by {by}; its endpoints are stopped"),
            "run overlayd node leave, then join again as a new node",
        )),
        Phase::Starting | Phase::Unjoined | Phase::Joining => {}
    }
    status.problems.extend(address::missing(agent));
    fast_path::report(&mut status, agent);
    host::problems(&mut status, agent);
    host::keeper_health_problems(&mut status.problems, agent, &keeper);
    api::problems::sort(&mut status.problems, |problem| problem);
    agent.problem_onsets.stamp(&mut status.problems, gossip::net::unix_ms());
    status
}

/// Fills in the fields that only a cluster member has, and the problems that follow from the
/// cluster's state.
async fn add_cluster(status: &mut Status, agent: &Agent, joined: &Joined) {
    let overlaps = UnderlayMap::for_local_node(joined, &joined.state()).await.overlaps();
    let state = joined.state();
    let members = joined.members();
    status.node = Some(nodes::describe(joined, joined.id, &state, &members));
    status.cluster = Some(cluster(&state));
    status.workers_may = Some(state.settings.workers_may.to_string());
    status.members = members::counts(joined, &state, &members);
    status.converged = convergence(joined.id, &state, &members);

    let problems = &mut status.problems;
    problems.extend(levels::problems(&state, &members));
    members::unreachable_problems(problems, joined, status.members.alive);
    problems.extend(tunnels::blocked(joined, &state));
    problems.extend(tunnels::flapping(joined, &state));
    problems.extend(members::clock_problem(&state, &members));
    records::identity_problems(problems, joined, &state);
    records::quota_problems(problems, &state);
    problems.extend(compaction::blocked(&state, &members));
    members::manager_problems(problems, joined, &state, &members);
    networks::conflict_problems(problems, &state);
    problems.extend(overlaps.iter().map(|overlap| networks::overlap_problem(&state, overlap)));
    problems.extend(networks::problems(&state, &agent.local_node(joined, &state)));
    problems.extend(egress::problems(&state, &agent.backends.unreachable.borrow()));
    problems.extend(addresses::duplicated(&state, &agent.backends.unreachable.borrow()));
    problems
        .extend(addresses::rejected(&state, &agent.dataplane.reconcile.added_addresses().borrow()));
    problems.extend(replicas::problems(&state, &agent.backends.unreachable.borrow()));
    problems.extend(deployments::problems(&state, &agent.backends.unreachable.borrow()));
    problems.extend(moves::problems(&state, &agent.deployment_ages, Instant::now()));
    problems.extend(failover::problems(agent, &state));
    problems.extend(containers::problems(agent, &state.node_name(joined.id)));
    services::conflict_problems(problems, &state);
    endpoints::problems(problems, &state, joined.id, &agent.dataplane.reconcile.status());
    problems.extend(routing::problems(&state, &agent.local_node(joined, &state)));
    problems.extend(discovery::problems(agent, &state, joined.id));
    problems.extend(pools::problems(&state, joined.id));
    problems.extend(maintenance::problems(&state));
    problems.extend(maintenance::pending_joins(joined));
    records::rejected_problems(problems, &state);
    host::recovery_key_problem(problems, &agent.data_dir);
    problems.extend(secrets::missing(joined, &state));
    let shared = &joined.host.shared_directory;
    problems.extend(secrets::left_behind(shared, &state.node_name(joined.id), &state));
}

/// The state of the DNS server for the host's own programs.
fn names(agent: &Agent) -> Option<HostNames> {
    let listen = agent.config.dns.listen?;
    let error = agent.keeper.status.borrow().host_refused.clone();
    Some(HostNames { domain: dns::DOMAIN.into(), listen, error })
}

fn data_plane(agent: &Agent) -> DataPlane {
    let reconcile = agent.dataplane.reconcile.status();
    let persisted = agent.local.state();
    DataPlane {
        in_sync: reconcile.in_sync && host::hanging(&reconcile).is_none(),
        since_seconds: reconcile.since.elapsed().as_secs(),
        networks: persisted.uplinks.len(),
        endpoints: persisted.endpoints.len(),
        failed: reconcile.failed.clone(),
        dropped: BTreeMap::new(),
    }
}

/// Frames dropped by the anti-spoofing rules, by reason, summed over all namespaces.
async fn dropped(kernel: &Kernel) -> BTreeMap<String, u64> {
    let mut dropped = BTreeMap::new();
    let drops = kernel.drops().await.unwrap_or_default();
    for ((_, reason), count) in drops.into_iter().filter(|(_, count)| *count > 0) {
        *dropped.entry(reason).or_default() += count;
    }
    dropped
}

fn convergence(own: NodeId, state: &ClusterState, members: &Members) -> Convergence {
    let mut convergence = Convergence::default();
    for id in state.nodes.keys().filter(|id| **id != own) {
        let member = members.0.get(id);
        let reachable = member.is_some_and(|m| m.state != MemberState::Down);
        match member.and_then(|member| member.equal) {
            Some(true) if reachable => convergence.equal += 1,
            Some(false) if reachable => convergence.differing.push(state.node_name(*id)),
            _ => convergence.unreachable.push(state.node_name(*id)),
        }
    }
    convergence
}

/// The cluster's id, name and protocol level.
pub(crate) fn cluster(state: &ClusterState) -> Cluster {
    Cluster {
        id: state.id.to_string(),
        name: state.genesis.name.clone(),
        level: Some(state.level().0),
        pool: Some(format!("{},{}", state.pool().net, state.pool().prefix)),
    }
}

const PROBLEM_CHECK_INTERVAL: Duration = Duration::from_secs(30);

const NO_IPV6: &str =
    "IPv6 is disabled on this host: workloads reach the host and external addresses over IPv4 only";

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::{Cluster, member};
    use gossip::Member;

    #[test]
    fn only_a_member_that_answers_counts_as_equal_or_differing() {
        let cluster = Cluster::new(5);
        let member = |state, equal| Member { equal, ..member(state) };
        let members = Members::from_iter([
            (cluster.node(1), member(MemberState::Alive, Some(true))),
            (cluster.node(2), member(MemberState::Suspect, Some(false))),
            (cluster.node(3), member(MemberState::Down, Some(true))),
        ]);
        let found = convergence(cluster.node(0), &cluster.state, &members);
        assert_eq!((found.equal, found.differing), (1, vec!["host2".to_owned()]));
        // One member is down, and one has never responded. The list is ordered by node ID.
        let mut unreachable = found.unreachable;
        unreachable.sort();
        assert_eq!(unreachable, ["host3", "host4"]);
    }
}
