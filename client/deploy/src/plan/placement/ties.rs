//! Finds what ties a service to a node, and reports the replica slots that stay on down or drained
//! nodes.

use std::collections::BTreeSet;

use api::text::some_of;

use crate::model::{
    Absence, FIXED_ADDRESS, Kind, Mount, PORTABLE_HINT, Plan, START_FIRST_HINT, Service,
};
use crate::plan::groups::Group;
use crate::plan::observed::Observed;
use crate::plan::replica_slots::{ReplicaSlot, runs};

/// Why no other node can replace one that is down. The service may be another one of the group.
#[derive(Clone, Copy)]
pub(super) enum Tie<'a> {
    Data(&'a Service),
    Address,
    /// The unreachable container may still write to a shared mount.
    Writer(&'a Service, &'a Mount),
}

impl<'a> Tie<'a> {
    /// The tie of one service, which has data on the nodes in `data`.
    pub(super) fn find(of: &Observed<'a>, node: &str, data: &BTreeSet<&str>) -> Option<Self> {
        if data.contains(node) {
            Some(Self::Data(of.service))
        } else if of.service.exclusive == Some(FIXED_ADDRESS) {
            Some(Self::Address)
        } else {
            let may_run = of.recorded(node) > 0
                || of.deployment.is_some_and(|record| record.replaced.contains(node));
            let mount = of.service.single_writer_mount().filter(|_| may_run)?;
            Some(Self::Writer(of.service, mount))
        }
    }

    /// Explains why the service `key` waits for `node`, which is down.
    pub(super) fn explain(self, key: &str, node: &str, absence: Absence) -> String {
        let waits_for = |what: &str| {
            format!(
                "{key}: its {what} is on {node}, which is {absence}, so no copy starts elsewhere; \
                 bring {node} back, or give up the {what} with `overlayd node rm {node}`"
            )
        };
        match self {
            Self::Address => waits_for("address"),
            Self::Data(holder) => format!("{}; {}", waits_for("data"), explain_data(holder)),
            Self::Writer(Service { key: writer, .. }, mount) => format!(
                "{key}: {node} is {absence}, but {writer} may still write from there to {mount}, which \
                 is `shared`, so no copy starts elsewhere; bring {node} back, or power it off and \
                 run `overlayd node rm {node}`, or {START_FIRST_HINT}"
            ),
        }
    }
}

/// Names the mounts that tie `holder` to its hosts, and says what releases them.
pub(super) fn explain_data(holder: &Service) -> String {
    let mounts = Vec::from_iter(holder.data_mounts().map(Mount::to_string));
    // The image of an unselected service is unknown.
    let mounts = if mounts.is_empty() { "its image's VOLUME".into() } else { some_of(&mounts) };
    format!("{} has data in {mounts}; {PORTABLE_HINT}", holder.key)
}

/// Says why a replicated service of the Swarm dialect depends on the hosts of its `replicas`.
pub(super) fn describe(
    of: &Observed<'_>,
    group: &Group<'_>,
    replicas: &[ReplicaSlot<'_>],
) -> Option<String> {
    let service = of.service;
    if !service.has_slots() || replicas.is_empty() {
        return None;
    }
    let mounts = Vec::from_iter(service.data_mounts().map(Mount::to_string));
    let holder = group.members.iter().find(|member| member.service.data_mounts().next().is_some());
    let reason = if !mounts.is_empty() {
        format!("it has data in {}", some_of(&mounts))
    } else if let Some(holder) = holder {
        format!("it must run beside {}, which has data", holder.key)
    } else if group.eligible.len() == 1 && of.nodes().count() > 1 {
        "its placement allows no other node".to_owned()
    } else {
        let reason = service.failover_obstacle.as_ref().filter(|_| service.kind != Kind::Job)?;
        return Some(format!("has no failover, because {reason}"));
    };
    let nodes = BTreeSet::from_iter(replicas.iter().map(|replica| replica.node));
    Some(format!("is tied to {}, because {reason}", some_of(&Vec::from_iter(nodes))))
}

/// Reports the replica slots that stay on drained nodes. `tie` gives the service's tie to a node.
pub(super) fn report_drained<'a>(
    of: &Observed<'a>,
    replicas: &[ReplicaSlot<'a>],
    tie: impl Fn(&str) -> Option<Tie<'a>>,
    plan: &mut Plan,
) {
    let Service { project, key, deploy, kind, .. } = of.service;
    let will_run = |replica: &&ReplicaSlot<'_>| {
        *kind == Kind::Server && of.is_selected
            || *kind != Kind::Job && replica.containers().any(runs)
    };
    let nodes: BTreeSet<_> = replicas.iter().filter(will_run).map(|replica| replica.node).collect();
    for node in nodes.into_iter().filter(|node| of.is_drained(node)) {
        let advice = match tie(node) {
            _ if deploy.global => "a global service runs on every eligible node".to_owned(),
            Some(Tie::Data(holder)) => explain_data(holder),
            _ if !of.leaves(node) && !of.service.suits_failover => {
                format!("to move it, add the constraint `node.hostname != {node}`")
            }
            _ if !of.leaves(node) => format!(
                "`up` moves only services with `x-overlayd.failover`; set that, or add the \
                 constraint `node.hostname != {node}`"
            ),
            _ if of.eligible.iter().any(|other| !of.suits(other)) => {
                "no other node has room and the paths, volumes, networks and CPU that it needs; \
                 provide them on another node"
                    .to_owned()
            }
            _ if of.is_selected => {
                "no other node has room for it; add a node, or change its placement".to_owned()
            }
            _ if of.service.is_swarm() => format!("`overlayd stack rebalance {project}` moves it"),
            _ => format!("run `overlayd up {key}` to move it"),
        };
        if of.vacates(node) && !deploy.global {
            plan.blocked.push(format!("{key}: stays on {node}; {advice}"));
        } else {
            plan.notices.push(format!("{key}: stays on {node}, which is drained; {advice}"));
        }
        plan.drained.entry(key.clone()).or_default().push(node.to_owned());
    }
}
