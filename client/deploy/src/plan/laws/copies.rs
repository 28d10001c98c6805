//! Tracks how long each copy of the data has been in use, from the containers alone.

use std::collections::{BTreeMap, BTreeSet};

use super::allows;
use crate::model::{Container, New, Plan, Service, ServicePlan, Source};
use crate::plan::simulation::Cluster;
use crate::templates::swarm::slot_mounts;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DataCopy {
    node: String,
    anonymous_volume: Option<String>,
}

/// For each service, the finished round since which each copy has been in use.
#[derive(Default)]
pub(super) struct Copies(BTreeMap<String, BTreeMap<DataCopy, usize>>);

impl Copies {
    /// Notes the copies that a finished run has left in use.
    pub(super) fn observe(&mut self, cluster: &Cluster, round: usize) {
        for service in cluster.project.services.values().filter(|service| is_tracked(service)) {
            let since = self.0.entry(service.key.clone()).or_default();
            let placed = &cluster.world.deployments[&service.key].nodes;
            let is_down = |node: &String| cluster.down.contains(&node.as_str());
            let present = copies(cluster, service);
            // A run cannot tell what a down node has, so only the copies seen before keep an order.
            if placed.keys().any(is_down) {
                continue;
            }
            for copy in present.into_iter().filter(|copy| !is_down(&copy.node)) {
                since.entry(copy).or_insert(round);
            }
        }
    }

    /// No copy loses its replica to a newer one, and none without a warning.
    pub(super) fn check(&mut self, cluster: &Cluster, plan: &Plan, planned: &ServicePlan) {
        let service = &cluster.project.services[&planned.key];
        let Some(since) = self.0.get_mut(&service.key) else { return };
        let present = copies(cluster, service);
        let mut oldest_first = Vec::from_iter(&present);
        oldest_first.sort_by_key(|copy| since.get(*copy).copied().unwrap_or(usize::MAX));
        let is_kept = |copy: &DataCopy| is_kept(cluster, planned, &oldest_first, copy);
        for (copy, round) in since.iter().filter(|(copy, _)| !is_kept(copy)) {
            let stays = format!("stays on {} without", copy.node);
            let is_warning =
                |line: &String| line.starts_with(&service.key) && line.contains(&stays);
            let mut losses = plan.data_losses.get(&service.key).into_iter().flatten();
            let is_reported =
                plan.warnings.iter().any(is_warning) || losses.any(|loss| loss.contains(&stays));
            assert!(is_reported, "{copy:?} in {:?}", plan.warnings);
            if !may_stay(service, plan, planned, copy) {
                continue;
            }
            let is_newer = |other: &&DataCopy| since.get(*other).is_none_or(|own| own > round);
            let newer = present.iter().filter(is_newer).find(|other| is_kept(other));
            assert!(newer.is_none(), "{}: {copy:?} loses to {newer:?}", service.key);
        }
        // If the run is killed, or a node is down, a dropped copy may or may not have been idle.
        if !since.keys().all(is_kept) {
            let oldest_dropped =
                since.iter().filter(|(copy, _)| !is_kept(copy)).map(|(_, round)| *round).min();
            since.retain(|_, round| Some(*round) < oldest_dropped);
        }
    }
}

/// Data that is named by slot goes with its slot, and has a law of its own.
fn is_tracked(service: &Service) -> bool {
    service.data_mounts().next().is_some() && slot_mounts(service).next().is_none()
}

fn copies(cluster: &Cluster, service: &Service) -> BTreeSet<DataCopy> {
    let is_anonymous = service.mounts[0].source == Source::Anonymous;
    let own = cluster.world.all_containers().filter(|container| container.service == service.key);
    let copies = own.map(|container| DataCopy {
        node: container.node.clone(),
        anonymous_volume: is_anonymous.then(|| container.volumes["/data"].clone()),
    });
    copies.collect()
}

fn is_kept(
    cluster: &Cluster,
    planned: &ServicePlan,
    oldest_first: &[&DataCopy],
    copy: &DataCopy,
) -> bool {
    let is_reachable = !cluster.down.contains(&copy.node.as_str());
    let Some(volume) = copy.anonymous_volume.as_ref().filter(|_| is_reachable) else {
        // A down node has only a count, which its oldest copies fill when it returns.
        let count = planned.after.nodes.get(&copy.node).copied().unwrap_or(0);
        let here = oldest_first.iter().filter(|other| other.node == copy.node);
        return here.take_while(|other| **other != copy).count() < count as usize;
    };
    let has_volume = |container: &Container| container.volumes["/data"] == *volume;
    planned.settled.iter().any(has_volume)
        || planned.steps.iter().filter_map(|step| step.new.as_ref()).any(|new| match new {
            New::Create { inherit, .. } => inherit.get("/data") == Some(volume),
            New::Existing(container) => has_volume(container),
        })
}

/// Whether the file allows one more replica on the copy's node.
fn may_stay(service: &Service, plan: &Plan, planned: &ServicePlan, copy: &DataCopy) -> bool {
    let count = planned.after.nodes.get(&copy.node).copied().unwrap_or(0);
    let mut owners =
        plan.waves.iter().flatten().filter(|other| service.shares.contains(&other.key));
    allows(service, &copy.node)
        && service.deploy.max_per_node.is_none_or(|most| count < most)
        && owners.all(|owner| owner.after.nodes.contains_key(&copy.node))
}
