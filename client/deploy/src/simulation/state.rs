//! The state of the modelled cluster, and what each host knows of it.
//!
//! A host knows its own facts at once, and those of other hosts after [`LAG`]. The deployer's host
//! writes all records.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use api::types::{
    DataMoves, Deployment, Failover, NetworkRequest, Policy, RunHistory, ServiceRequest, TaskState,
};
use tokio::time::Instant;

use super::applied::FilesInEffect;
use super::docker::{Container, Docker, SHOP, Status};

/// How long gossip takes. It exceeds the time of a script, so a missing wait shows.
pub(super) const LAG: Duration = Duration::from_millis(400);
/// How long restrictions are retained after their last container has stopped.
const RETENTION: Duration = Duration::from_secs(3);

/// The cluster's records.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Records {
    pub(super) project: api::types::Project,
    pub(super) moves: DataMoves,
    /// The same for the store of secrets and the other projects, by name.
    pub(super) other_projects: BTreeMap<String, api::types::Project>,
    pub(super) other_moves: BTreeMap<String, DataMoves>,
    pub(super) networks: BTreeMap<String, Rc<NetworkRequest>>,
    pub(super) services: BTreeMap<String, Rc<ServiceRequest>>,
    pub(super) deployments: BTreeMap<String, Deployment>,
    pub(super) pins: BTreeMap<String, String>,
    pub(super) retained: Vec<Retained>,
}

impl Records {
    pub(super) fn project_named(&self, name: &str) -> Option<&api::types::Project> {
        if name == SHOP { Some(&self.project) } else { self.other_projects.get(name) }
    }

    pub(super) fn failover(&self, key: &str) -> Option<&Failover> {
        self.deployments.get(key)?.failover.as_ref()
    }

    pub(super) fn is_updating(&self, key: &str) -> bool {
        self.failover(key).is_some_and(|failover| failover.updating)
    }

    /// Whether the container is on its service's list of standbys.
    pub(super) fn lists(&self, container: &Container) -> bool {
        self.failover(container.service()).is_some_and(|failover| {
            failover.standbys.iter().any(|listed| container.id.starts_with(&listed.container))
        })
    }

    /// Whether the container is a standby that gets no traffic, and that its agent stops.
    fn has_retired(&self, container: &Container) -> bool {
        container.is_standby() && !self.lists(container) && !self.is_updating(container.service())
    }
}

/// The restrictions of an earlier definition.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Retained {
    pub(super) definition: ServiceRequest,
    /// The labels that a container must have besides its service's.
    pub(super) labels: BTreeMap<String, String>,
    pub(super) since: Instant,
}

impl Retained {
    pub(super) fn selects(&self, container: &Container) -> bool {
        selects(&self.definition, container) && has_labels(container, &self.labels)
    }
}

/// A backend, as one host sees it.
pub(super) struct Seen<'a> {
    pub(super) node: &'a str,
    pub(super) container: &'a Container,
    pub(super) health: &'static str,
    pub(super) weight: u16,
    pub(super) is_draining: bool,
    /// Whether the backend would get traffic if no pin applied.
    pub(super) is_fit: bool,
    pub(super) is_ready: bool,
    /// Whether it is ready, and on the network through which the service's ports go.
    pub(super) gets_traffic: bool,
}

#[derive(Clone, Debug)]
pub(super) struct State {
    pub(super) hosts: BTreeMap<&'static str, Docker>,
    /// The host on which the commands run. It may change between commands.
    pub(super) local: &'static str,
    /// The node that is no manager.
    pub(super) worker: Option<&'static str>,
    /// The cluster's protocol level.
    pub(super) level: u16,
    /// Whether the agents provide a shared directory.
    pub(super) has_shared_directory: bool,
    /// The node that commands name in `--skip-host`.
    pub(super) skipped: Option<&'static str>,
    /// The services that a deployment names. An empty set selects all.
    pub(super) selected: BTreeSet<String>,
    /// The services that commands name in `--start-empty`.
    pub(super) start_empty: BTreeSet<String>,
    /// Whether commands have `--ignore-quorum`.
    pub(super) ignores_quorum: bool,
    /// Whether commands have `--lift-restrictions`.
    pub(super) lifts_restrictions: bool,
    /// The policies that commands have created. The model lists them, but does not enforce them.
    pub(super) policies: Vec<Policy>,
    /// Whether deployments have `--dry-run`.
    pub(super) is_dry_run: bool,
    /// The nodes whose hosts are down. Their backends are not listed.
    pub(super) down: BTreeSet<&'static str>,
    /// The state with which the agent lists them.
    pub(super) down_liveness: &'static str,
    /// The nodes whose agents are up, and find no trace of Docker.
    pub(super) without_docker: BTreeSet<&'static str>,
    /// The nodes whose agents are up, but whose Docker is stopped.
    pub(super) stopped_docker: BTreeSet<&'static str>,
    /// The labels by node.
    pub(super) labels: BTreeMap<String, BTreeMap<String, String>>,
    /// The drained nodes. Their backends get no traffic.
    pub(super) drained: BTreeSet<&'static str>,
    /// The recorded runs. A run that changes nothing else writes them too.
    pub(super) runs: RunHistory,
    pub(super) other_runs: BTreeMap<String, RunHistory>,
    /// What the agents have reported about tasks, by short container ID.
    pub(super) task_reports: BTreeMap<String, TaskState>,
    /// What the invariants compare the restrictions with.
    pub(super) files: FilesInEffect,
    /// The versions of the records, oldest first.
    history: Vec<(Instant, Rc<Records>)>,
    /// The number of IDs that have been given out.
    serial: u64,
}

impl State {
    /// Two hosts, of which only the local one has the image.
    pub(super) fn new() -> Self {
        let local = Docker { has_image: true, ..Docker::default() };
        let hosts = [("h1", local), ("h2", Docker::default())].into();
        Self {
            hosts,
            local: "h1",
            worker: None,
            level: 6,
            has_shared_directory: false,
            skipped: None,
            selected: BTreeSet::new(),
            start_empty: BTreeSet::new(),
            ignores_quorum: false,
            lifts_restrictions: false,
            policies: Vec::new(),
            is_dry_run: false,
            down: BTreeSet::new(),
            down_liveness: "down",
            without_docker: BTreeSet::new(),
            stopped_docker: BTreeSet::new(),
            labels: BTreeMap::new(),
            drained: BTreeSet::new(),
            runs: RunHistory::default(),
            other_runs: BTreeMap::new(),
            files: FilesInEffect::default(),
            history: vec![(Instant::now(), Rc::default())],
            task_reports: BTreeMap::new(),
            serial: 0,
        }
    }

    /// Returns a container ID that starts with `c0`.
    pub(super) fn new_id(&mut self) -> String {
        self.serial += 1;
        format!("c0{:010}{:052}", self.serial, 0)
    }

    pub(super) fn docker(&mut self, node: &str) -> &mut Docker {
        self.hosts.get_mut(node).expect("a known host")
    }

    pub(super) fn containers(&self) -> impl Iterator<Item = (&'static str, &Container)> {
        let hosts = self.hosts.iter();
        hosts.flat_map(|(node, host)| host.containers.iter().map(|container| (*node, container)))
    }

    pub(super) fn containers_of(&self, key: &str) -> Vec<(&'static str, &Container)> {
        self.containers().filter(|(_, container)| container.service() == key).collect()
    }

    /// The IDs of all containers, each with the time of its last start.
    pub(super) fn starts(&self) -> Vec<(&str, Option<Instant>)> {
        self.containers().map(|(_, container)| (container.id.as_str(), container.started)).collect()
    }

    pub(super) fn runs_of(&mut self, project: &str) -> &mut RunHistory {
        if project == SHOP {
            &mut self.runs
        } else {
            self.other_runs.entry(project.into()).or_default()
        }
    }

    /// The containers other than standbys.
    pub(super) fn replicas(&self) -> impl Iterator<Item = (&'static str, &Container)> {
        self.containers().filter(|(_, container)| !container.is_standby())
    }

    /// The latest records.
    pub(super) fn records(&self) -> &Records {
        self.records_on(self.local)
    }

    pub(super) fn records_on(&self, viewer: &str) -> &Records {
        let at = known_until(viewer, self.local);
        &self.history.iter().rfind(|(written, _)| *written <= at).unwrap_or(&self.history[0]).1
    }

    /// The number of versions of the records.
    pub(super) fn writes(&self) -> usize {
        self.history.len()
    }

    /// The versions of the records that follow those of `earlier`.
    pub(super) fn records_since(&self, earlier: &Self) -> impl Iterator<Item = &Records> {
        self.history.iter().skip(earlier.writes()).map(|(_, records)| &**records)
    }

    /// Drops the old records and the removed containers. All hosts must know the current state.
    pub(super) fn forget_past(&mut self) {
        self.history.drain(..self.history.len() - 1);
        self.hosts.values_mut().for_each(|host| host.removed.clear());
    }

    /// Changes the records, and returns whether they differ.
    pub(super) fn write(&mut self, change: impl FnOnce(&mut Records)) -> bool {
        let mut records = self.records().clone();
        change(&mut records);
        let differs = records != *self.records();
        if differs {
            self.history.push((Instant::now(), Rc::new(records)));
        }
        differs
    }

    /// Does what the agents do by themselves: stops unlisted standbys, pins services, and ends
    /// retained restrictions.
    pub(super) fn maintain(&mut self) {
        self.report_tasks();
        let retired = self.containers().filter(|(node, container)| {
            container.is_standby() && self.records_on(node).has_retired(container)
        });
        for (node, id) in Vec::from_iter(retired.map(|(node, standby)| (node, standby.id.clone())))
        {
            self.docker(node).stop(&id).expect("an existing container");
        }
        let now = Instant::now();
        let records = self.records();
        let unpinned = records
            .services
            .iter()
            .filter(|(key, definition)| definition.one_replica && pin(records, key).is_none());
        let pins: Vec<_> = unpinned
            .filter_map(|(key, _)| {
                let backends = self.backends(key, self.local).into_iter();
                let replaced = records.deployments.get(key).map(|record| &record.replaced);
                let backends =
                    backends.filter(|seen| replaced.is_none_or(|nodes| !nodes.contains(seen.node)));
                let first = backends.min_by_key(|backend| backend.container.started)?;
                Some((key.clone(), first.node.to_owned()))
            })
            .collect();
        let is_needed = |retained: &Retained| {
            let is_recent = |at: Instant| now < at + RETENTION;
            let is_user = |container: &Container| {
                retained.selects(container)
                    && (container.is_active(now) || container.stopped.is_some_and(is_recent))
            };
            // A host that is down cannot confirm that its containers have stopped.
            !self.down.is_empty()
                || is_recent(retained.since)
                || self.containers().any(|(_, container)| is_user(container))
        };
        if !pins.is_empty() || !records.retained.iter().all(is_needed) {
            let retained =
                records.retained.iter().filter(|kept| is_needed(kept)).cloned().collect();
            self.write(|records| {
                records.pins.extend(pins);
                records.retained = retained;
            });
        }
    }

    /// The backends of a service, as `viewer` sees them now.
    pub(super) fn backends(&self, key: &str, viewer: &str) -> Vec<Seen<'_>> {
        let records = self.records_on(viewer);
        let Some(definition) = records.services.get(key) else { return Vec::new() };
        let home = pin(records, key);
        let mesh = active_network(definition);
        let mut backends = Vec::new();
        for (node, host) in self.hosts.iter().filter(|(node, _)| allows(definition, node)) {
            if self.down.contains(node) {
                continue;
            }
            let at = known_until(viewer, node);
            let is_replaced =
                records.deployments.get(key).is_some_and(|record| record.replaced.contains(*node));
            for container in host.containers.iter().chain(&host.removed) {
                if container.status(at) != Status::Running || !selects(definition, container) {
                    continue;
                }
                let weight = weight(definition, container);
                let health = container.health(at);
                let is_draining = container.is_draining(at);
                let is_fit = matches!(health, "healthy" | "unchecked")
                    && !is_draining
                    && !self.drained.contains(node);
                let is_ready = is_fit
                    && weight > 0
                    && !is_replaced
                    && !records.has_retired(container)
                    && home.is_none_or(|home| home == *node);
                let gets_traffic =
                    is_ready && mesh.is_some_and(|name| container.spec.networks.contains(name));
                backends.push(Seen {
                    node,
                    container,
                    health,
                    weight,
                    is_draining,
                    is_fit,
                    is_ready,
                    gets_traffic,
                });
            }
        }
        backends
    }
}

/// Definitions as the agent stores them: without their positions in the files.
pub(super) fn stored(definitions: &[ServiceRequest]) -> Vec<ServiceRequest> {
    let mut stored = definitions.to_vec();
    stored.iter_mut().flat_map(|service| &mut service.ports).for_each(|port| port.place = None);
    stored
}

/// The network through which a service's ports go. The first name stands for the oldest network.
pub(super) fn active_network(definition: &ServiceRequest) -> Option<&String> {
    let active = definition.labels.get("overlayd.networks.active");
    let is_active = |name: &&String| {
        active.is_none_or(|list| list.split(',').any(|listed| listed.eq_ignore_ascii_case(name)))
    };
    definition.networks.keys().find(is_active)
}

/// The node to which a service is pinned.
pub(super) fn pin<'a>(records: &'a Records, key: &str) -> Option<&'a str> {
    let definition = records.services.get(key).filter(|definition| definition.one_replica)?;
    records.pins.get(key).map(String::as_str).filter(|node| allows(definition, node))
}

/// The keys with which a definition restricts its containers.
pub(super) fn restrictions(definition: &ServiceRequest) -> BTreeSet<&'static str> {
    let ServiceRequest { allow_to, allow_from, sources, .. } = definition;
    let keys = [("allow_to", allow_to), ("allow_from", allow_from), ("sources", sources)];
    keys.into_iter().filter(|(_, list)| list.is_some()).map(|(key, _)| key).collect()
}

pub(super) fn allows(definition: &ServiceRequest, node: &str) -> bool {
    definition.nodes.is_empty() || definition.nodes.contains(node)
}

pub(super) fn selects(definition: &ServiceRequest, container: &Container) -> bool {
    definition.name == container.service()
        && container.spec.networks.iter().any(|name| definition.networks.contains_key(name))
}

pub(super) fn weight(definition: &ServiceRequest, container: &Container) -> u16 {
    let mut rules = definition.weights.iter();
    let rule = rules.find(|rule| has_labels(container, &rule.backends.labels));
    rule.map_or(1, |rule| rule.weight)
}

fn has_labels(container: &Container, labels: &BTreeMap<String, String>) -> bool {
    labels.iter().all(|(key, value)| container.spec.labels.get(key) == Some(value))
}

/// The time up to which `viewer` knows the facts of `owner`.
pub(super) fn known_until(viewer: &str, owner: &str) -> Instant {
    if viewer == owner { Instant::now() } else { Instant::now() - LAG }
}
