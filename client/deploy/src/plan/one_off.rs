//! Derives a one-off container from a service, and chooses its node.

use std::collections::{BTreeMap, BTreeSet};

use api::compose::RESTART_UNHEALTHY;
use api::error::Failure;
use api::text::some_of;
use api::types::Deployment;
use serde_json::{Value, json};

use super::mounts::{DroppedSource, locate};
use super::observed::{Observed, anonymous_volumes};
use super::{data, seniority, slots, stale_data};
use crate::model::{Kind, Mount, Node, Project, Scope, Service, Source, State, World, rank_key};
use crate::project::clean;
use crate::templates::swarm::{Task, slot_mounts};
use crate::view;

/// What a one-off container does with a writable mount that a replica writes to as well.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BusyMounts {
    /// A job, or a service without replicas, gets it. For a server, the command refuses.
    #[default]
    Unstated,
    /// The container gets it, and the anonymous volumes of a replica.
    Mount,
    /// The container runs without it.
    Omit,
}

/// Where and how a one-off container runs.
pub(crate) struct OneOffPlan<'a> {
    pub(crate) service: Service,
    pub(crate) node: &'a Node,
    pub(crate) slot: Option<u32>,
    /// The base directory of relative mounts.
    pub(crate) base: String,
    /// The anonymous volumes of a replica that it mounts, by target.
    pub(crate) inherit: BTreeMap<String, String>,
    /// Whether it gets data on the condition that no replica starts.
    pub(crate) is_sole_writer: bool,
    /// The service's new record, if the container is the first to write to this node or to a path.
    pub(crate) record: Option<Deployment>,
    /// The data of its mounts that the node lacks.
    pub(crate) losses: Vec<String>,
    /// The sources that earlier containers have written to, where it mounts others.
    pub(crate) dropped: Vec<DroppedSource>,
}

/// Plans a container of a sealed service on one of the `allowed` nodes.
pub(crate) fn plan<'a>(
    original: &'a Service,
    project: &Project,
    world: &'a World,
    allowed: &BTreeSet<&str>,
    busy_mounts: BusyMounts,
) -> Result<OneOffPlan<'a>, Failure> {
    let key = &original.key;
    if !original.shares.is_empty() {
        return Err(Failure::new(format!("cannot run {key} as a one-off container"))
            .because_of("it uses the namespaces or volumes of another container")
            .hint("use `overlayd service exec`"));
    }
    let mut service = original.clone();
    remove_traffic(&mut service.body);
    let is_busy = |mount: &&Mount| mount.writable && has_writer(mount, project, world);
    let busy = Vec::from_iter(original.mounts.iter().filter(is_busy));
    let is_server = original.kind != Kind::Job && is_active(original, world);
    if busy_mounts == BusyMounts::Omit {
        remove_mounts(&mut service, &busy);
    } else if busy_mounts == BusyMounts::Unstated && is_server && !busy.is_empty() {
        let names = Vec::from_iter(busy.iter().map(ToString::to_string));
        return Err(Failure::new(format!("the command would be a second writer to {key}'s data"))
            .because_of(format!("a replica writes to {}", some_of(&names)))
            .hint("add --volumes to mount that anyway, or --no-volumes to run without it"));
    }

    let with_volumes = busy_mounts == BusyMounts::Mount;
    let scope = Scope::default();
    let observed = Observed::new(original, world, &scope, &BTreeSet::new());
    let slot_ranks = slots::ranks(&observed);
    let slot_order = |slot: u32| (slot_ranks.get(&slot).copied().unwrap_or(u32::MAX), slot);
    let replica_on = |node: &str| {
        let own = world.all_containers().filter(|own| own.service == *key && own.node == node);
        own.filter(|own| !own.parked && !own.is_standby()).min_by_key(|own| {
            (seniority::of_container(&observed, own), own.slot.map(slot_order), own.number)
        })
    };
    let candidates = candidates(&service, project, world, allowed, with_volumes)?.into_iter();
    let nodes = candidates.map(|name| &world.nodes[name]);
    let best = nodes.min_by_key(|node| {
        (node.drained, replica_on(&node.name).is_none(), node.name != world.local)
    });
    let node = best.expect("there is a candidate");
    let replica = replica_on(&node.name).filter(|_| with_volumes || original.kind != Kind::Server);
    let mut inherit = BTreeMap::new();
    if with_volumes {
        let own = replica.into_iter().flat_map(|replica| anonymous_volumes(original, replica));
        let waiting = world.unclaimed(key, &node.name).map(|volume| (&volume.target, &volume.name));
        for (target, name) in own.chain(waiting) {
            inherit.entry(target.clone()).or_insert_with(|| name.clone());
        }
    }
    let is_named = |mount: &Mount| mount.writable && mount.source != Source::Anonymous;
    let written = Vec::from_iter(service.data_mounts().filter(|mount| is_named(mount)));
    let is_sole_writer = !with_volumes && written.iter().any(|mount| !busy.contains(mount));
    let has_data = !written.is_empty() || slot_mounts(&service).next().is_some();
    let slots = world.deployments.get(key).into_iter().flat_map(|own| &own.slots);
    let recorded = slots.filter(|(_, holder)| has_data && **holder == node.name);
    let recorded = recorded.map(|(slot, _)| *slot).min_by_key(|slot| slot_order(*slot));
    // A server's slot may be its identity in a cluster of its own, and no replica has slot 0. The
    // name of a volume may contain the slot.
    let slot = replica.and_then(|replica| replica.slot).or(recorded);
    let base = data::base(&observed, &node.name).unwrap_or_default();
    let is_recorded = |mount: &&Mount| {
        users_records(&service, mount, project, world)
            .iter()
            .any(|record| record.data.contains_key(&node.name))
    };
    let is_first_writer = !written.iter().all(is_recorded);
    let saved = world.deployments.get(key);
    let mut record = saved.cloned();
    if let Some(record) = record.as_mut().filter(|_| is_first_writer) {
        record.lost_data.clear();
        let needs_base = written.iter().any(|mount| matches!(mount.source, Source::Relative(_)));
        record
            .data
            .insert(node.name.clone(), if needs_base { base.clone() } else { String::new() });
    }
    if let Some(record) = record.as_mut().filter(|_| !written.is_empty()) {
        seniority::rank_announced(record, node);
    }
    let mut dropped = Vec::new();
    if let Some(record) = record.as_mut().filter(|record| !record.data.is_empty()) {
        record.data_paths = data::known_paths(saved);
        if let Some(paths) = &mut record.data_paths {
            for mount in &written {
                let source = data::written_source(mount);
                if let Some(earlier) = paths.insert(mount.target.clone(), source.clone())
                    && !earlier.is_empty()
                    && let origin = locate(&earlier, &base)
                    && origin != locate(&source, &base)
                {
                    dropped.push(DroppedSource { target: mount.target.clone(), origin });
                }
            }
        }
    }
    let slot = original.has_slots().then(|| slot.unwrap_or(has_data.into()));
    let named = service.data_mounts().filter(|mount| mount.source != Source::Anonymous);
    let mut losses = Vec::from_iter(
        named.filter_map(|mount| loss(&observed, mount, project, Task::planned(node, slot))),
    );
    let has_had_data = saved.is_some_and(|own| !own.data.is_empty() || !own.lost_data.is_empty());
    if with_volumes && has_had_data && original.kind == Kind::Server {
        let anonymous = service.data_mounts().filter(|mount| mount.source == Source::Anonymous);
        let missing = anonymous.filter(|mount| {
            !inherit.contains_key(&mount.target)
                && !data::is_new_path(original, saved, &mount.target)
        });
        losses.extend(missing.map(|mount| format!("no replica on {} has the {mount}", node.name)));
    }
    Ok(OneOffPlan {
        is_sole_writer,
        record: record.filter(|record| Some(record) != saved),
        losses,
        dropped,
        service,
        node,
        slot,
        base,
        inherit,
    })
}

/// Says why `task` would not find the data of `mount`, if a record shows that there is some.
fn loss(of: &Observed<'_>, mount: &Mount, project: &Project, task: Task<'_>) -> Option<String> {
    let node = &task.node.name;
    let records = users_records(of.service, mount, project, of.world);
    let is_volume = matches!(mount.source, Source::Volume(_));
    let is_recorded = records.iter().any(|record| record.data.contains_key(node));
    let is_new = |user: &Service| {
        let record = of.world.deployments.get(&user.key);
        let mut same = user.mounts.iter().filter(|other| other.source == mount.source);
        same.all(|other| data::is_new_path(user, record, &other.target))
    };
    let is_missing = is_volume && !of.has_source(task, &mount.source);
    if is_recorded && is_missing && !users(of.service, mount, project).all(is_new) {
        return Some(format!("the {mount} does not exist on {node}"));
    }
    let mut lost = BTreeSet::new();
    for user in users(of.service, mount, project) {
        let Some(record) = of.world.deployments.get(&user.key) else { continue };
        if !serves_on(user, record, node, of.world) {
            // Without a replica, a copy on this node may be older than the lost one.
            lost.extend(&record.lost_data);
        } else if record.lost_data.is_empty()
            && user.mounts.iter().any(|other| other.source == mount.source)
        {
            return None;
        }
    }
    let lost = Vec::from_iter(lost);
    (!lost.is_empty()).then(|| format!("the {mount} was on a removed node: {}", some_of(&lost)))
}

/// Whether `service` has a server on `node`. A completed job stays placed, wherever its data is.
fn serves_on(service: &Service, record: &Deployment, node: &str, world: &World) -> bool {
    let mut own = world.all_containers().filter(|own| own.service == service.key);
    match service.kind {
        Kind::Server => record.nodes.get(node).is_some_and(|count| *count > 0),
        Kind::MayExit => own.any(|own| own.node == node && own.state == State::Running),
        Kind::Job => false,
    }
}

fn remove_mounts(service: &mut Service, omitted: &[&Mount]) {
    service.mounts.retain(|mount| !omitted.contains(&mount));
    if let Some(Value::Array(mounts)) = service.body.get_mut("volumes") {
        mounts.retain(|mount| {
            let target = clean(view::read::<view::Mount<'_>>(mount).target);
            omitted.iter().all(|other| other.target != target)
        });
    }
    let used =
        BTreeSet::from_iter(service.settings().volumes.iter().map(|mount| mount.source.to_owned()));
    if let Value::Object(volumes) = &mut service.volumes {
        volumes.retain(|key, _| used.contains(key));
    }
}

/// Removes the settings by which a container gets connections, or is restarted.
fn remove_traffic(body: &mut Value) {
    if let Value::Object(settings) = body {
        for key in ["ports", "hostname", "mac_address", "restart"] {
            settings.remove(key);
        }
    }
    body["healthcheck"] = json!({"disable": true});
    let networks = body.get_mut("networks").and_then(Value::as_object_mut);
    for attachment in
        networks.into_iter().flat_map(|all| all.values_mut()).filter_map(Value::as_object_mut)
    {
        attachment.retain(|key, _| {
            key != "aliases" && key != "link_local_ips" && !key.ends_with("_address")
        });
    }
    // A proxy with Docker's own socket sees one-off containers too.
    body["labels"]["traefik.enable"] = json!("false");
    if let Value::Object(labels) = &mut body["labels"] {
        labels.retain(|key, _| key != RESTART_UNHEALTHY && !key.starts_with("caddy"));
    }
}

/// Whether a replica of the service runs, or may start to.
fn is_active(service: &Service, world: &World) -> bool {
    let mut own = world.all_containers().filter(|own| own.service == service.key);
    service.kind == Kind::Server && (service.deploy.global || service.deploy.replicas > 0)
        || own.any(|own| matches!(own.state, State::Running | State::Restarting))
}

/// Whether a replica writes to the source of `mount`, or may start to.
fn has_writer(mount: &Mount, project: &Project, world: &World) -> bool {
    let active = project.services.values().filter(|service| is_active(service, world));
    let mut mounts = active.flat_map(|service| &service.mounts);
    let orphans = world
        .all_containers()
        .filter(|container| !project.services.contains_key(&container.service));
    let mut volumes = orphans.flat_map(|orphan| orphan.volumes.values());
    mounts.any(|other| other.writable && other.overlaps(mount))
        || volumes.any(|name| mount.source == Source::Volume(name.clone()))
}

/// The reachable nodes that meet the constraints and have the data. There is at least one.
fn candidates<'a>(
    service: &Service,
    project: &Project,
    world: &'a World,
    allowed: &BTreeSet<&str>,
    with_volumes: bool,
) -> Result<BTreeSet<&'a str>, Failure> {
    let scope = Scope::default();
    let observed = stale_data::avoid(Observed::new(service, world, &scope, &BTreeSet::new()));
    let all = world.nodes.keys().map(String::as_str);
    let mut nodes = BTreeSet::from_iter(all.filter(|node| observed.eligible.contains(node)));
    let mut failure = Failure::new(format!("no reachable host can run {}", service.key))
        .hint("check --node, the service's constraints and `overlayd node ls`");
    nodes.retain(|node| {
        allowed.contains(node) && !world.nodes[*node].capacity.unsuited.contains(&service.key)
    });
    let mounts =
        service.data_mounts().filter(|mount| with_volumes || mount.source != Source::Anonymous);
    let mounts =
        Vec::from_iter(mounts.map(|mount| (mount, holders(service, mount, project, world))));
    let placed = || mounts.iter().filter(|(_, holders)| !holders.is_empty());
    let permitted = nodes.clone();
    for (mount, holders) in placed() {
        nodes.retain(|node| holders.contains(node));
        failure =
            failure.because_of(format!("{mount} is on {}", some_of(&Vec::from_iter(holders))));
    }
    let has_choice = nodes.len() > 1;
    for (mount, holders) in placed() {
        let oldest = oldest(&permitted & holders, service, mount, project, world);
        if !nodes.is_empty() && nodes.is_disjoint(&oldest) {
            let message = format!("cannot tell which data {} needs", service.key);
            let oldest = some_of(&Vec::from_iter(oldest));
            return Err(Failure { message, ..failure }
                .because_of(format!("the oldest copy of {mount} is on {oldest}"))
                .hint("choose a host with --node"));
        }
        nodes.retain(|node| oldest.contains(node));
    }
    for (mount, holders) in &mounts {
        let records = users_records(service, mount, project, world);
        let is_unplaced = |own: &&Deployment| own.data.is_empty() && own.nodes.is_empty();
        if holders.is_empty() {
            if let Some(down) = nodes.iter().find(|node| world.is_down(node)) {
                return Err(failure.because_of(format!(
                    "{mount} may be on {down}, which is {}",
                    world.absence(down)
                )));
            }
        } else if nodes.len() > 1 && records.iter().all(is_unplaced) {
            let message = format!("cannot tell which data {} needs", service.key);
            return Err(Failure { message, ..failure }.hint("choose a host with --node"));
        }
    }
    let down = Vec::from_iter(nodes.extract_if(.., |node| world.is_down(node)));
    if has_choice && !down.is_empty() && !mounts.is_empty() {
        failure = failure
            .because_of(format!("the oldest copy is unreachable, on {}", some_of(&down)))
            .hint("wait for that host, or choose another copy with --node");
    }
    if nodes.is_empty() { Err(failure) } else { Ok(nodes) }
}

/// Those of the `nodes` whose copy of `mount` has been in use the longest. Another one may be idle
/// or still empty.
fn oldest<'a>(
    mut nodes: BTreeSet<&'a str>,
    service: &Service,
    mount: &Mount,
    project: &Project,
    world: &World,
) -> BTreeSet<&'a str> {
    // The first copy of a reader or a job need not be that of the server.
    let writers = users(service, mount, project).filter(|user| {
        user.kind == Kind::Server
            && user.mounts.iter().any(|own| own.writable && own.overlaps(mount))
    });
    let mut records = Vec::from_iter(writers.filter_map(|user| world.deployments.get(&user.key)));
    if records.iter().all(|record| record.data_ranks.is_empty()) {
        records = users_records(service, mount, project, world);
    }
    let rank = |node: &&str| {
        let key = rank_key(&world.nodes[*node].id);
        let ranks = records.iter().filter_map(|record| record.data_ranks.get(&key));
        ranks.min().copied().unwrap_or(u32::MAX)
    };
    let oldest = nodes.iter().map(rank).min();
    nodes.retain(|node| Some(rank(node)) == oldest);
    nodes
}

/// `service`, and the services whose mounts overlap `mount`.
fn users<'a>(
    service: &Service,
    mount: &Mount,
    project: &'a Project,
) -> impl Iterator<Item = &'a Service> {
    project.services.values().filter(move |user| {
        user.key == service.key || user.mounts.iter().any(|other| other.overlaps(mount))
    })
}

/// The records of the [`users`].
fn users_records<'a>(
    service: &Service,
    mount: &Mount,
    project: &Project,
    world: &'a World,
) -> Vec<&'a Deployment> {
    users(service, mount, project).filter_map(|user| world.deployments.get(&user.key)).collect()
}

/// The nodes with the current data of a mount: those where its users are placed, or else were.
fn holders<'a>(
    service: &Service,
    mount: &Mount,
    project: &Project,
    world: &'a World,
) -> BTreeSet<&'a str> {
    let records = users_records(service, mount, project, world);
    let has_volume = |node: &&Node| {
        let found = node.inventory.as_ref().zip(mount.source.name());
        found.is_some_and(|(inventory, name)| inventory.volumes.contains(name))
    };
    // A completed job stays placed on a host that its data may have left.
    let servers = records.iter().filter(|record| record.job_versions.is_empty());
    let by_evidence: [Vec<&String>; 4] = [
        servers.flat_map(|record| record.nodes.keys()).collect(),
        records.iter().flat_map(|record| record.nodes.keys()).collect(),
        records.iter().flat_map(|record| record.data.keys()).collect(),
        world.nodes.values().filter(has_volume).map(|node| &node.name).collect(),
    ];
    let is_stale = |node: &str| mount.source.name().is_some_and(|name| world.is_stale(node, name));
    let mut current = by_evidence.into_iter().map(|nodes| {
        BTreeSet::from_iter(nodes.into_iter().map(String::as_str).filter(|node| !is_stale(node)))
    });
    current.find(|nodes| !nodes.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use api::types::UnclaimedVolume;

    use super::*;
    use crate::plan::simulation::{Cluster, NODES, hostname, stateful, with_slot_volume};
    use crate::plan::tests::{deployed, up};

    #[test]
    fn only_a_server_with_the_same_source_replaces_lost_data() {
        for (kind, path, is_lost) in [
            (Kind::Server, "/srv/db", false),
            (Kind::Server, "/srv", true),
            (Kind::Job, "/srv/db", true),
            (Kind::MayExit, "/srv/db", true),
        ] {
            let backup = stateful("backup", 0, Source::Absolute("/srv/db".into()));
            let other = Service { kind, ..stateful("other", 1, Source::Absolute(path.into())) };
            let mut cluster = deployed([backup.clone(), other]);
            cluster.record("backup").lost_data.insert("h9".into());
            let (project, world) = (&cluster.project, &cluster.world);
            let planned = plan(&backup, project, world, &NODES.into(), BusyMounts::Mount);
            assert_eq!(!planned.expect("a plan").losses.is_empty(), is_lost, "{kind:?} {path}");
        }
    }

    #[test]
    fn a_deleted_unclaimed_volume_is_a_loss() {
        let db = stateful("db", 0, Source::Anonymous);
        let mut cluster = deployed([db.clone()]);
        let record = cluster.record("db");
        record.data.insert("h1".into(), String::new());
        record.data_paths = Some([("/data".to_owned(), String::new())].into());
        cluster.world.moves.unclaimed.push(UnclaimedVolume {
            node: "h1".into(),
            service: "db".into(),
            target: "/data".into(),
            name: "rows".into(),
        });
        for (volume, expected) in [("other", (0, 1)), ("rows", (1, 0))] {
            cluster.host("h1").volumes.insert(volume.into());
            let (project, world) = (&cluster.project, &cluster.world);
            let planned =
                plan(&db, project, world, &NODES.into(), BusyMounts::Mount).expect("a plan");
            assert_eq!((planned.inherit.len(), planned.losses.len()), expected, "{volume}");
        }
    }

    #[test]
    fn the_order_of_the_mounts_does_not_decide_the_node() {
        let db = stateful("db", 1, Source::Volume("rows".into()));
        let mut backup = stateful("backup", 0, Source::Volume("dumps".into()));
        let source = Source::Volume("rows".into());
        backup.mounts.push(Mount { target: "/rows".into(), source, writable: false });
        let mut cluster = deployed([db, backup.clone()]);
        for node in NODES {
            cluster.host(node).volumes.insert("dumps".into());
        }
        for _ in 0..2 {
            let (project, world) = (&cluster.project, &cluster.world);
            let planned = plan(&backup, project, world, &NODES.into(), BusyMounts::Unstated);
            assert_eq!(planned.expect("a plan").node.name, cluster.running("db")[0].node);
            backup.mounts.reverse();
        }
    }

    #[test]
    fn a_refusal_names_the_host_of_the_oldest_copy() {
        let db = stateful("db", 3, Source::Volume("rows".into()));
        let mut cluster = deployed([db.clone()]);
        cluster.record("db").data_ranks = [("id-h2".to_owned(), 0)].into();
        cluster.node("h2").inventory = None;
        let (project, world) = (&cluster.project, &cluster.world);
        let planned = plan(&db, project, world, &NODES.into(), BusyMounts::Mount);
        let causes = planned.map(drop).expect_err("h2 is down").causes.concat();
        assert!(causes.contains("unreachable, on h2"), "{causes}");
        assert!(plan(&db, project, world, &["h1"].into(), BusyMounts::Mount).is_ok());
    }

    /// The node, the slot and the inherited volumes of a task of `key`.
    fn task(cluster: &Cluster, key: &str) -> Result<(String, Option<u32>, Vec<String>), Failure> {
        let (project, world) = (&cluster.project, &cluster.world);
        let planned =
            plan(&project.services[key], project, world, &NODES.into(), BusyMounts::Mount)?;
        Ok((planned.node.name.clone(), planned.slot, planned.inherit.into_values().collect()))
    }

    #[test]
    fn the_oldest_of_the_copies_on_one_node_is_mounted() {
        let on_first = |mut db: Service| {
            db.deploy.constraints = hostname(true, "h1");
            deployed([db])
        };
        let mut anonymous = on_first(stateful("db", 1, Source::Anonymous));
        let oldest = anonymous.running("db")[0].volumes["/data"].clone();
        anonymous.service("db").deploy.replicas = 2;
        up(&mut anonymous);
        anonymous.host("h1").containers.reverse();
        assert_eq!(task(&anonymous, "db").expect("a plan").2, [oldest]);

        let mut by_slot = on_first(with_slot_volume("db", 2));
        by_slot.record("db").data_ranks.extend([("#1".into(), 1), ("#2".into(), 0)]);
        assert_eq!(task(&by_slot, "db").expect("a plan").1, Some(2));
        by_slot.service("db").deploy.replicas = 0;
        by_slot.host("h1").containers.clear();
        assert_eq!(task(&by_slot, "db").expect("a plan").1, Some(2));
    }

    /// `db` has its oldest copy on h3, and a newer one on h1.
    fn with_two_copies() -> Cluster {
        let mut db = stateful("db", 1, Source::Volume("rows".into()));
        db.deploy.constraints = hostname(true, "h3");
        let mut cluster = deployed([db]);
        cluster.service("db").deploy.constraints.clear();
        cluster.service("db").deploy.replicas = 2;
        up(&mut cluster);
        cluster
    }

    #[test]
    fn a_reader_does_not_make_a_newer_copy_the_oldest() {
        let mut cluster = with_two_copies();
        let mut exporter = stateful("exporter", 1, Source::Volume("rows".into()));
        exporter.mounts[0].writable = false;
        exporter.deploy.constraints = hostname(true, "h1");
        cluster.project.services.insert("exporter".into(), exporter);
        up(&mut cluster);
        assert_eq!(task(&cluster, "db").expect("a plan").0, "h3");
    }

    #[test]
    fn another_mount_does_not_lead_a_task_to_a_newer_copy() {
        let mut cluster = with_two_copies();
        let mut backup = stateful("backup", 0, Source::Volume("dumps".into()));
        let source = Source::Volume("rows".into());
        backup.mounts.push(Mount { target: "/rows".into(), source, writable: false });
        cluster.project.services.insert("backup".into(), backup.clone());
        cluster.host("h1").volumes.insert("dumps".into());
        let refusal = task(&cluster, "backup").expect_err("its dumps are beside the newer copy");
        assert!(refusal.hint.is_some_and(|hint| hint.contains("--node")));
        let (project, world) = (&cluster.project, &cluster.world);
        assert!(plan(&backup, project, world, &["h1"].into(), BusyMounts::Mount).is_ok());
    }
}
