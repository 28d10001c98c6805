//! Explains why a replica finds no node.

use std::collections::BTreeSet;

use api::error::Failure;
use api::text::some_of;

use crate::plan::groups::Group;
use crate::plan::observed::Observed;
use crate::plan::occupancy::Occupancy;

/// Adds every limit on the service's placement to `failure`.
pub(super) fn explain(
    of: &Observed<'_>,
    group: &Group<'_>,
    occupancy: &Occupancy<'_, '_>,
    failure: Failure,
) -> Failure {
    let described = of.eligible.iter().map(|&node| match node {
        _ if of.is_down(node) => format!("{node} ({})", of.world.absence(node)),
        _ if of.is_drained(node) => format!("{node} (drained)"),
        _ => node.to_owned(),
    });
    let eligible = if of.eligible.is_empty() {
        "no node meets its constraints and `x-overlayd.nodes`".to_owned()
    } else {
        format!("it may run on {}", some_of(&Vec::from_iter(described)))
    };
    let mut causes = vec![eligible];
    causes.extend(match (of.service.exclusive, of.service.deploy.max_per_node) {
        (Some(what), _) => Some(format!("it has {what}, so a node can run only one replica")),
        (None, most) => most.map(|most| format!("`max_replicas_per_node` is {most}")),
    });
    let others = || group.members.iter().filter(|other| other.key != of.key);
    let owners = of.service.shares.iter().map(String::as_str);
    let related: BTreeSet<_> = others().map(|other| other.key).chain(owners).collect();
    if !related.is_empty() {
        let related = some_of(&Vec::from_iter(related));
        causes.push(format!("it must run beside {related}, to share a namespace or data"));
    }
    causes.extend(
        others()
            .find_map(|other| of.service.common_mount(other.service))
            .map(|mount| format!("{mount} keeps them together")),
    );
    let failure = Failure { causes, ..failure };
    let reachable = of.eligible.iter().copied().filter(|node| !of.is_down(node));
    let full = Vec::from_iter(reachable.filter(|node| !occupancy.has_resources(of, node)));
    if !full.is_empty() {
        return explain_reservation(of, &full, occupancy, failure);
    }
    failure.hint(
        "change its placement or replicas, or label a node with `overlayd node update NODE --label-add KEY=VALUE`",
    )
}

/// Adds to `failure` what the `full` nodes have left.
pub(super) fn explain_reservation(
    of: &Observed<'_>,
    full: &[&str],
    occupancy: &Occupancy<'_, '_>,
    failure: Failure,
) -> Failure {
    let left = full.iter().map(|node| format!("{node} has {}", occupancy.unreserved(of, node)));
    let needed = of.service.reservation;
    let left = some_of(&Vec::from_iter(left));
    failure
        .because_of(format!("each replica reserves {needed}, but {left} left"))
        .hint("lower `deploy.resources.reservations` of this or another service, or add resources")
}
