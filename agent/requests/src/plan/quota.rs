//! The quotas of ports for workers.
//!
//! A published port is held on every host, and may come out of the range that hosts use for
//! ephemeral ports. Publishing more than a small part of that range therefore needs a manager.
//! A port in `allow_from` has the same quota, because hosts hold it for each client.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use codes::ErrorCode;
use gossip::service::ServiceSpec;
use gossip::{ClusterState, NodeId, Role, ServiceId};

use super::Planner;

/// Counts the ports of a service that one quota limits.
type Counter = fn(&ServiceSpec) -> usize;

impl Planner<'_> {
    /// Rejects a worker's request if its ports exceed the per-worker quota or the total for all
    /// workers.
    pub(super) fn check_quota(&mut self) {
        self.check_ports_quota(published, "publish", "on the cluster's hosts");
        self.check_ports_quota(ServiceSpec::allowed_port_count, "list", "in allow_from");
    }

    fn check_ports_quota(&mut self, count: Counter, verb: &str, place: &str) {
        let wanted: usize = self.plan.services.iter().map(|wanted| count(&wanted.spec)).sum();
        if self.requester.may_all || wanted == 0 {
            return;
        }
        let updated = self.plan.services.iter().filter_map(|wanted| wanted.existing);
        let ended = self.plan.end_services.iter().copied().chain(updated).collect();
        let others = of_workers(self.state, count, &ended);
        let own = wanted + others.get(&self.requester.node).copied().unwrap_or_default();
        let all = wanted + others.values().sum::<usize>();
        let (who, ports, limit) = if own > WORKER_PORT_QUOTA {
            (self.state.node_name(self.requester.node), own, WORKER_PORT_QUOTA)
        } else if all > TOTAL_WORKER_PORT_QUOTA {
            ("all workers".into(), all, TOTAL_WORKER_PORT_QUOTA)
        } else {
            return;
        };
        let managers = self.state.managers().map(|node| node.id);
        let managers = self.state.node_names(managers).join(", ");
        let requester = self.state.node_name(self.requester.node);
        self.problem(
            Failure::forbidden(
                ErrorCode::TooManyPorts,
                format!(
                    "services of {who} would {verb} {ports} ports {place}, but the quota is {limit}"
                ),
            )
            .hint(format!("{verb} fewer, or run it on a manager: {managers}; or promote {requester}: overlayd node promote {requester}")),
        );
    }
}

/// The workers that have reached their port quota.
pub fn workers_at_quota(state: &ClusterState) -> Vec<NodeId> {
    let counts = of_workers(state, published, &BTreeSet::new()).into_iter();
    counts.filter(|(_, ports)| *ports >= WORKER_PORT_QUOTA).map(|(node, _)| node).collect()
}

/// The number of ports of each worker's services, not counting the services in `except`.
fn of_workers(
    state: &ClusterState,
    count: Counter,
    except: &BTreeSet<ServiceId>,
) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for service in state.services.values().filter(|service| !except.contains(&service.id)) {
        let by = service.body.requested_by;
        if state.nodes.get(&by).is_some_and(|node| node.role == Role::Worker) {
            *counts.entry(by).or_default() += count(&service.body.spec);
        }
    }
    counts
}

fn published(spec: &ServiceSpec) -> usize {
    spec.ports.iter().map(|port| usize::from(port.count)).sum()
}

/// Ports that the services of one worker may publish.
pub const WORKER_PORT_QUOTA: usize = 256;
/// Ports that the services of all workers may publish: about 7 % of Linux's ephemeral range.
const TOTAL_WORKER_PORT_QUOTA: usize = 2_048;
