//! Converts deployments between their API form and their records, and finds missing replicas.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};
use api::names::{check_project_name, check_service_name};
use api::types::{Deployment, Failover, Standby};
use codes::ErrorCode;
use desired::Unreachable;
use gossip::service::{Service, ServiceBody};
use gossip::{
    Body as _, ClearedFields, ClusterState, Deployment as DeploymentRecord, Extension as _, Kind,
    NodeId, Record, ServiceId,
};

use crate::containers::{self, check_container_id};
use crate::failover::runs_containers;
use crate::jobs;
use crate::names::find_node;

/// The record that stores `request`, or `None` if nothing changes.
///
/// # Errors
/// A name, a container ID or a failover setting is invalid, or a node is unknown.
pub fn update(
    state: &ClusterState,
    request: &Deployment,
) -> Result<Option<DeploymentRecord>, Failure> {
    check_project_name(&request.project)?;
    check_service_name(&request.service)?;
    let id = &node_resolver(state);
    let nodes = request.nodes.iter().map(|(name, count)| id(name).map(|id| (id, *count)));
    let data = request.data.iter().map(|(name, base)| id(name).map(|id| (id, base.clone())));
    let slots = request.slots.iter().map(|(slot, name)| id(name).map(|id| (*slot, id)));
    let by_node = |named: &BTreeMap<String, BTreeSet<String>>| {
        named.values().flatten().try_for_each(|container| check_container_id(container))?;
        // These lists only add to `replaced`, so a deployment never fails for their sake.
        let mut room = MAX_CONTAINERS;
        let fitting = named
            .iter()
            .filter(|(_, ids)| !ids.is_empty())
            .take_while(|(_, ids)| room.checked_sub(ids.len()).map(|left| room = left).is_some());
        fitting.map(|(name, ids)| Ok((id(name)?, ids.clone()))).collect::<Result<_, Failure>>()
    };
    let known = state.deployment(&request.project, &request.service);
    let mut data: BTreeMap<NodeId, String> = data.collect::<Result<_, Failure>>()?;
    if let Some(known) = known
        && !request.lost_data.is_empty()
    {
        data.extend(
            lost_data(state, known).into_iter().map(|node| (node, known.data[&node].clone())),
        );
    }
    let key = DeploymentRecord::key_of(&request.project, &request.service);
    let retired = state.retired.revision(Kind::Deployment, &key);
    let mut record = DeploymentRecord {
        project: request.project.clone(),
        service: request.service.clone(),
        revision: known.map_or(retired, |known| known.revision),
        replicas: request.replicas,
        nodes: nodes.collect::<Result<_, _>>()?,
        data,
        data_ranks: data_ranks(state, request, known)?,
        disposable: disposable_paths(request),
        replaced: request.replaced.iter().map(id).collect::<Result<_, _>>()?,
        failover: request.failover.as_ref().map(|given| failover_record(given, id)).transpose()?,
        containers: by_node(&request.containers)?,
        replaced_containers: by_node(&request.replaced_containers)?,
        slots: slots.collect::<Result<_, _>>()?,
        job_versions: jobs::record(&request.job_versions, id)?,
        is_unfinished: request.unfinished,
        mounts_swarm_socket: request.mounts_swarm_socket,
        hosts_for_failover: request.hosts_for_failover,
        before_removal: None,
        stored_values: request.stored_values.clone(),
        is_failover_stated: request.failover_stated,
        data_paths: request.data_paths.clone(),
        outdated: request.outdated.iter().map(id).collect::<Result<_, _>>()?,
    };
    if record.data.is_empty() {
        record.data_paths = None;
    }
    record.omit_fields_above(state.level());
    shed_lists(&mut record);
    let revision = record.revision + 1;
    Ok((known != Some(&record)).then_some(DeploymentRecord { revision, ..record }))
}

/// Returns a function that finds a node. A display name stands for one node, even if another node
/// has requested the same name.
pub(crate) fn node_resolver(state: &ClusterState) -> impl Fn(&String) -> Result<NodeId, Failure> {
    let shown: BTreeMap<_, _> = state.nodes.keys().map(|id| (state.node_name(*id), *id)).collect();
    move |name| shown.get(name).map_or_else(|| find_node(state, name), |id| Ok(*id))
}

/// Drops the optional lists, the least important first, until the record fits. That takes about
/// 2,000 replicas.
fn shed_lists(record: &mut DeploymentRecord) {
    let lists: [fn(&mut DeploymentRecord); 7] = [
        |record| record.data_paths = None,
        |record| record.disposable.clear(),
        |record| record.stored_values.clear(),
        |record| record.containers.clear(),
        |record| record.job_versions.clear(),
        |record| record.data_ranks.clear(),
        |record| record.replaced_containers.clear(),
    ];
    for clear in lists {
        let largest = DeploymentRecord { revision: u64::MAX, ..record.clone() };
        if largest.draft().value.is_none_or(|value| value.len() <= Record::MAX_VALUE) {
            return;
        }
        clear(record);
    }
}

/// The removed nodes that held the service's data.
fn lost_data(state: &ClusterState, record: &DeploymentRecord) -> Vec<NodeId> {
    record.data.keys().copied().filter(|node| !state.nodes.contains_key(node)).collect()
}

/// The ranks to store. A request without ranks keeps those of the `known` record.
fn data_ranks(
    state: &ClusterState,
    request: &Deployment,
    known: Option<&DeploymentRecord>,
) -> Result<BTreeMap<String, u32>, Failure> {
    if let Some(key) = request.data_ranks.keys().find(|key| key.len() > MAX_RANK_KEY_BYTES) {
        let message = format!("the key {} of data_ranks is too long", escape_untrusted(key));
        return Err(Failure::bad_request(ErrorCode::BadRequest, message)
            .hint(format!("give its first {MAX_RANK_KEY_BYTES} bytes")));
    }
    if request.data.is_empty() {
        return Ok(BTreeMap::new());
    }
    if request.data_ranks.is_empty() {
        let Some(known) = known else { return Ok(BTreeMap::new()) };
        let mut ranks = known.data_ranks.clone();
        // Such a client may keep a newer copy in use, which makes the idle ones outdated. Of the
        // slots, it keeps the lowest.
        ranks.retain(|key, _| request.nodes.is_empty() || !key.starts_with('#'));
        for node in known.data.keys().filter(|_| !request.nodes.is_empty()) {
            if !request.nodes.contains_key(&state.node_name(*node)) {
                let id = node.to_string();
                ranks.retain(|key, _| !id.starts_with(key.as_str()));
            }
        }
        return Ok(ranks);
    }
    let mut ranks = Vec::from_iter(request.data_ranks.clone());
    // The length puts slots into their numeric order.
    ranks.sort_by_key(|(key, rank)| (*rank, key.len()));
    Ok(ranks.into_iter().take(MAX_RANKS).collect())
}

/// The disposable paths to store. The volume at a path that is left out counts as data.
fn disposable_paths(request: &Deployment) -> BTreeSet<String> {
    let fitting = request.disposable.iter().filter(|path| path.len() <= MAX_PATH_BYTES);
    fitting.take(MAX_DISPOSABLE_PATHS).cloned().collect()
}

fn failover_record(
    request: &Failover,
    node_id: impl Fn(&String) -> Result<NodeId, Failure>,
) -> Result<gossip::Failover, Failure> {
    let Failover { standbys, delay_ms, receives_connections, ports, updating } = request.clone();
    let refuse = |message: String| Err(Failure::bad_request(ErrorCode::BadRequest, message));
    if !Failover::DELAYS_MS.contains(&delay_ms) {
        let (least, most) = Failover::DELAYS_MS.into_inner();
        return refuse(format!("delay_ms is {delay_ms}, but must be from {least} to {most}"));
    }
    let distinct: BTreeSet<_> = standbys.iter().map(|standby| &standby.container).collect();
    if standbys.len() > distinct.len().min(Failover::MAX_STANDBYS) {
        let most = Failover::MAX_STANDBYS;
        return refuse(format!("a service may list at most {most} standbys, each only once"));
    }
    let standbys = standbys.into_iter().map(|Standby { node, container }| {
        check_container_id(&container)?;
        Ok(gossip::Standby { node: node_id(&node)?, container })
    });
    let standbys = standbys.collect::<Result<_, Failure>>()?;
    Ok(gossip::Failover { standbys, delay_ms, receives_connections, ports, updating })
}

/// The record to write when a service is removed, so that its replicas are no longer expected.
pub fn on_removal(state: &ClusterState, service: ServiceId) -> Option<DeploymentRecord> {
    let service = state.services.get(&service).filter(|service| service.conflict.is_none())?;
    let known = state.deployment_of(service).filter(|deployment| deployment.replicas > 0)?;
    let DeploymentRecord { replicas, hosts_for_failover, mounts_swarm_socket, .. } = *known;
    let cleared = ClearedFields { replicas, hosts_for_failover, mounts_swarm_socket };
    let mut record = DeploymentRecord {
        revision: known.revision + 1,
        replicas: 0,
        hosts_for_failover: None,
        mounts_swarm_socket: false,
        before_removal: Some(cleared),
        ..known.clone()
    };
    shed_lists(&mut record);
    Some(record)
}

/// The record that undoes [`on_removal`] when the service is created again. There is none if the
/// record has no `before_removal`, which an [`update`] clears.
pub fn on_creation(state: &ClusterState, service: &ServiceBody) -> Option<DeploymentRecord> {
    let known = state.deployment(service.spec.project.as_deref()?, &service.spec.name)?;
    let ClearedFields { replicas, hosts_for_failover, mounts_swarm_socket } =
        known.before_removal?;
    Some(DeploymentRecord {
        revision: known.revision + 1,
        replicas,
        hosts_for_failover,
        mounts_swarm_socket,
        before_removal: None,
        ..known.clone()
    })
}

/// Whether `overlayd down` is removing the service's containers. It first sets the count of each
/// node to zero.
pub fn is_stopping(state: &ClusterState, service: &Service) -> bool {
    state
        .deployment_of(service)
        .is_some_and(|deployment| deployment.nodes.values().max() == Some(&0))
}

/// The deployments of all projects.
pub fn list(state: &ClusterState) -> Vec<Deployment> {
    state.deployments.values().map(|record| describe(state, record)).collect()
}

/// A deployment in its API form. Only `lost_data` names removed nodes.
pub(crate) fn describe(state: &ClusterState, record: &DeploymentRecord) -> Deployment {
    let name = |id: &NodeId| state.nodes.contains_key(id).then(|| state.node_name(*id));
    let standby = |gossip::Standby { node, container }: &gossip::Standby| {
        Some(Standby { node: name(node)?, container: container.clone() })
    };
    let by_name = |by_id: &BTreeMap<NodeId, BTreeSet<String>>| {
        by_id.iter().filter_map(|(id, containers)| Some((name(id)?, containers.clone()))).collect()
    };
    Deployment {
        project: record.project.clone(),
        service: record.service.clone(),
        replicas: record.replicas,
        nodes: record.nodes.iter().filter_map(|(id, count)| Some((name(id)?, *count))).collect(),
        data: record.data.iter().filter_map(|(id, base)| Some((name(id)?, base.clone()))).collect(),
        data_ranks: record.data_ranks.clone(),
        disposable: record.disposable.clone(),
        unfinished: record.is_unfinished,
        hosts_for_failover: record.hosts_for_failover,
        mounts_swarm_socket: record.mounts_swarm_socket,
        stored_values: record.stored_values.clone(),
        failover_stated: record.is_failover_stated,
        data_paths: record.data_paths.clone(),
        lost_data: state.node_names(lost_data(state, record)).into_iter().collect(),
        replaced: record.replaced.iter().filter_map(name).collect(),
        outdated: record.outdated.iter().filter_map(name).collect(),
        failover: record.failover.as_ref().map(|failover| Failover {
            standbys: failover.standbys.iter().filter_map(standby).collect(),
            delay_ms: failover.delay_ms,
            receives_connections: failover.receives_connections,
            ports: failover.ports.clone(),
            updating: failover.updating,
        }),
        containers: by_name(&record.containers),
        replaced_containers: by_name(&record.replaced_containers),
        job_versions: record.job_versions.iter().map(|job| jobs::describe(state, job)).collect(),
        slots: record.slots.iter().filter_map(|(slot, id)| Some((*slot, name(id)?))).collect(),
    }
}

/// The replicas that a deployment lacks.
#[derive(Debug)]
pub struct Shortfall {
    /// How many are missing.
    pub missing: u32,
    /// The nodes that run fewer than were placed there.
    pub nodes: Vec<NodeId>,
}

/// Compares a deployment with the backends of its `service`. The containers of a deployment without
/// a service are unknown, so they count as running while their node is a reachable member.
pub fn shortfall(
    state: &ClusterState,
    unreachable: &Unreachable,
    deployment: &DeploymentRecord,
    service: Option<&Service>,
) -> Shortfall {
    let mut expected = deployment.nodes.clone();
    for node in jobs::completed(state, deployment).iter().filter_map(|task| task.node) {
        expected.entry(node).and_modify(|count| *count = count.saturating_sub(1));
    }
    let wanted = deployment.replicas.saturating_sub(jobs::count_completed(state, deployment));
    let mut running =
        service.map_or_else(|| expected.clone(), |service| running(state, unreachable, service));
    running.retain(|node, _| runs_containers(state, unreachable, *node));
    let short = expected.iter().filter(|&(id, placed)| running.get(id).unwrap_or(&0) < placed);
    Shortfall {
        missing: running.values().copied().fold(wanted, u32::saturating_sub),
        nodes: short.map(|(id, _)| *id).collect(),
    }
}

/// The number of a service's containers on each node, without replaced and exited ones.
fn running(
    state: &ClusterState,
    unreachable: &Unreachable,
    service: &Service,
) -> BTreeMap<NodeId, u32> {
    let endpoints = state.selected(&service.body.spec, service.body.networks.keys().copied());
    let live = (endpoints.into_iter()).filter(|endpoint| {
        !state.is_replaced_by_up(endpoint) && !unreachable.ended.contains(&endpoint.body.id)
    });
    let mut counts = BTreeMap::new();
    for (node, _) in live.map(containers::key).collect::<BTreeSet<_>>() {
        *counts.entry(node).or_default() += 1;
    }
    counts
}

/// The most container IDs in each list of a record. Both lists then fit beside 1,000 nodes.
const MAX_CONTAINERS: usize = 500;
/// The most ranked copies of a service's data. The others count as the newest.
const MAX_RANKS: usize = 256;
const MAX_RANK_KEY_BYTES: usize = 12;
const MAX_DISPOSABLE_PATHS: usize = 16;
const MAX_PATH_BYTES: usize = 255;

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;
    use gossip::Level;

    use super::*;

    fn request(container: &str, copies: usize, delay_ms: u64) -> Deployment {
        let standbys = vec![Standby { node: "host1".into(), container: container.into() }; copies];
        let on_host0 = |id: &str| [("host0".into(), [id.into()].into())].into();
        Deployment {
            project: "shop".into(),
            service: "web".into(),
            failover: Some(Failover { standbys, delay_ms, ..Failover::default() }),
            containers: on_host0("123456789abc"),
            replaced_containers: on_host0("23456789abcd"),
            slots: [(1, "host0".into())].into(),
            ..Deployment::default()
        }
    }

    #[test]
    fn creation_undoes_a_removal() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let web = cluster.service(0, app, "web", "10.0.0.100");
        let service = cluster.state.services.get_mut(&web).expect("it exists");
        service.body.spec.project = Some("shop".into());
        let body = service.body.clone();
        let before = DeploymentRecord {
            replicas: 2,
            hosts_for_failover: Some(3),
            mounts_swarm_socket: true,
            ..cluster.deployment().clone()
        };
        let restored = DeploymentRecord { revision: 2, ..before.clone() };
        *cluster.deployment() = before;
        assert_eq!(on_creation(&cluster.state, &body), None);
        *cluster.deployment() = on_removal(&cluster.state, web).expect("it has replicas");
        assert_eq!(on_creation(&cluster.state, &body), Some(restored));

        let request = list(&cluster.state).remove(0);
        let record = update(&cluster.state, &request).expect("it is valid").expect("it differs");
        assert!(record.is_empty());
    }

    #[test]
    fn invalid_failover_settings_are_refused() {
        let (cluster, id) = (Cluster::new(2), "0123456789ab");
        for wrong in [request("../web", 1, 5_000), request(id, 2, 5_000), request(id, 1, 4_999)] {
            let refusal = update(&cluster.state, &wrong).expect_err("it is invalid");
            assert_eq!(refusal.code, ErrorCode::BadRequest);
        }
    }

    #[test]
    fn data_paths_are_stored_only_with_data_and_from_level_7() {
        let mut cluster = Cluster::new(2);
        let mut request = request("0123456789ab", 1, 5_000);
        request.data_paths = Some(BTreeMap::new());
        let with_data = BTreeMap::from([("host0".to_owned(), String::new())]);
        for (level, data, is_stored) in [
            (Level::PATHS, with_data.clone(), true),
            (Level::PATHS, BTreeMap::new(), false),
            (Level::HISTORY, with_data, false),
        ] {
            cluster.state.compatibility.level = level;
            request.data = data;
            let record = update(&cluster.state, &request).expect("it is valid").expect("it is new");
            assert_eq!(describe(&cluster.state, &record).data_paths.is_some(), is_stored);
        }
    }

    #[test]
    fn outdated_nodes_are_stored_only_from_level_7() {
        let mut cluster = Cluster::new(2);
        let mut request = request("0123456789ab", 1, 5_000);
        request.outdated.insert("host0".into());
        for (level, is_stored) in [(Level::PATHS, true), (Level::HISTORY, false)] {
            cluster.state.compatibility.level = level;
            let record = update(&cluster.state, &request).expect("it is valid").expect("it is new");
            assert_eq!(describe(&cluster.state, &record).outdated.contains("host0"), is_stored);
        }
    }

    #[test]
    fn disposable_paths_are_bounded() {
        let cluster = Cluster::new(2);
        let mut request = request("0123456789ab", 1, 5_000);
        request.disposable = ["/cache".into(), "/long".repeat(60)].into();
        let record = update(&cluster.state, &request).expect("it is valid").expect("it is new");
        assert_eq!(describe(&cluster.state, &record).disposable, ["/cache".into()].into());
    }

    #[test]
    fn data_ranks_outlast_a_request_without_them() {
        let mut cluster = Cluster::new(2);
        let mut request = request("0123456789ab", 1, 5_000);
        request.data.insert("host0".into(), String::new());
        let data_ranks = BTreeMap::from([("0123456789ab".into(), 1)]);
        cluster.deployment().data_ranks = data_ranks.clone();
        let record = update(&cluster.state, &request).expect("it is valid").expect("it is new");
        assert_eq!(record.data_ranks, data_ranks);
        request.data_ranks.insert("0123456789abc".into(), 0);
        update(&cluster.state, &request).expect_err("the key is too long");
    }

    #[test]
    fn a_copy_that_a_request_without_ranks_leaves_idle_loses_its_rank() {
        let mut cluster = Cluster::new(2);
        for (node, rank) in [(cluster.node(0), 0), (cluster.node(1), 1)] {
            cluster.deployment().data.insert(node, String::new());
            cluster.deployment().data_ranks.insert(node.to_string()[..12].to_owned(), rank);
        }
        let mut request = list(&cluster.state).remove(0);
        request.data_ranks.clear();
        request.nodes.insert("host1".into(), 1);
        let record = update(&cluster.state, &request).expect("it is valid").expect("it differs");
        assert_eq!(Vec::from_iter(record.data_ranks.into_values()), [1]);
    }

    #[test]
    fn data_on_a_removed_node_is_reported_until_a_request_omits_it() {
        let mut cluster = Cluster::new(1);
        let removed = NodeId::from_bytes([0x66; 16]);
        cluster.deployment().data.insert(removed, "/srv".into());
        let mut request = list(&cluster.state).remove(0);
        assert_eq!(request.lost_data, BTreeSet::from([removed.short()]));
        assert_eq!(update(&cluster.state, &request).expect("it is valid"), None);
        request.lost_data.clear();
        let record = update(&cluster.state, &request).expect("it is valid").expect("it differs");
        assert!(record.data.is_empty());
    }

    #[test]
    fn a_stored_deployment_is_described_as_it_was_requested() {
        let cluster = Cluster::new(2);
        let request = request("0123456789ab", 1, 5_000);
        let record = update(&cluster.state, &request).expect("it is valid").expect("it is new");
        assert_eq!(describe(&cluster.state, &record), request);
    }

    #[test]
    fn optional_lists_make_room_for_the_slots() {
        let cluster = Cluster::new(2);
        let mut request = request("0123456789ab", 1, 5_000);
        let ids = (0..MAX_CONTAINERS).map(|number| format!("{number:012x}"));
        request.containers = [("host0".into(), ids.collect())].into();
        for (replicas, has_ids) in [(2_000, true), (3_300, false)] {
            request.slots = (1..=replicas).map(|slot| (slot, "host0".into())).collect();
            let record = update(&cluster.state, &request).expect("it is valid").expect("it is new");
            assert!(record.draft().value.expect("a value").len() <= Record::MAX_VALUE);
            assert_eq!(!record.containers.is_empty(), has_ids);
        }
    }
}
