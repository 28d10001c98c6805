//! The hosts, the gossip and the failure detection between them, and one service that fails over.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::compose::{PROJECT, SERVICE, STANDBY, STARTED_BY_UP};
use api::types::FailoverStatus;
use desired::testing::Cluster;
use failover::{Action, Container};
use gossip::service::Health;
use gossip::{Deployment, Endpoint, Failover, JobTask, JobVersion, Project, Standby};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::host::{Host, Workload};

/// The labels of a replica, and those of a standby.
pub(crate) const REPLICA_LABELS: &[(&str, &str)] =
    &[(PROJECT, "shop"), (SERVICE, "web"), (STARTED_BY_UP, "true")];
pub(crate) const STANDBY_LABELS: &[(&str, &str)] =
    &[(PROJECT, "shop"), (SERVICE, "web"), (STARTED_BY_UP, "true"), (STANDBY, "true")];

pub(crate) struct World {
    pub(crate) hosts: Vec<Host>,
    /// The record that `overlayd up` wrote last.
    pub(crate) deployment: Deployment,
    /// The version of new containers.
    pub(crate) version: u32,
    pub(crate) rng: StdRng,
    /// The probability that a host learns nothing in a given second.
    pub(crate) lag: f64,
    /// Whether the world sets each host's verdicts about its peers.
    pub(crate) detects_failures: bool,
    pub(crate) now: Instant,
    /// A check that follows each second.
    pub(crate) invariant: Option<Invariant>,
    /// The version that serves under each revision of the record.
    versions: BTreeMap<u64, u32>,
    /// How many writes of each node each host has received.
    received: Vec<Vec<u32>>,
    template: Endpoint,
    created: i64,
}

/// An action that has begun: the seconds since the call of [`World::run`], and the host.
pub(crate) type Begun = (u32, usize, Action);

/// Takes the world after a second, and the actions that have begun in it.
pub(crate) type Invariant = Box<dyn FnMut(&World, &[Begun])>;

impl World {
    /// A settled cluster with a replica and a standby on each of the given hosts.
    pub(crate) fn new(size: u8, replicas: &[usize], standbys: &[usize]) -> Self {
        let mut cluster = Cluster::new(size);
        let network = cluster.network(0, "app", "10.0.0.0/24");
        cluster.network(0, "other", "10.0.1.0/24");
        let web = cluster.service(0, network, "web", "10.0.0.100");
        cluster.state.services.get_mut(&web).expect("made").body.spec.project = Some("shop".into());
        let template = cluster.endpoint(0, network, "template", "10.0.0.2");
        let template = cluster.state.endpoints.remove(&template).expect("made");
        desired::testing::edit_all(&mut cluster.state.nodes, |node| {
            node.participations.insert(network);
        });
        let deployment = cluster.deployment().clone();
        let hosts = cluster.keys.iter().map(|key| Host::new(key.id(), cluster.state.clone()));
        let mut world = Self {
            hosts: hosts.collect(),
            deployment,
            version: 0,
            rng: StdRng::seed_from_u64(0),
            lag: 0.0,
            detects_failures: true,
            now: Instant::now(),
            invariant: None,
            versions: BTreeMap::new(),
            received: vec![vec![0; size.into()]; size.into()],
            template,
            created: 0,
        };
        world.deployment.replicas = replicas.len() as u32;
        world.deployment.failover =
            Some(Failover { delay_ms: 10_000, receives_connections: true, ..Failover::default() });
        replicas.iter().for_each(|host| world.add_replica(*host));
        standbys.iter().for_each(|host| world.add_standby(*host, STANDBY_LABELS));
        world.publish(0);
        assert_eq!(world.run(10), []);
        world
    }

    pub(crate) fn create(&mut self, host: usize, labels: &[(&str, &str)]) -> &mut Workload {
        self.created += 1;
        let container = Container {
            id: format!("{:012x}{}", self.created, "0".repeat(52)),
            name: format!("shop-web-{}", self.created),
            labels: labels.iter().map(|&(key, value)| (key.into(), value.into())).collect(),
            created_unix_s: self.created,
            networks: ["app".into()].into(),
            ..Container::default()
        };
        let workloads = &mut self.hosts[host].workloads;
        workloads.push(Workload { container, version: self.version, ..Workload::default() });
        workloads.last_mut().expect("it was added")
    }

    pub(crate) fn add_replica(&mut self, host: usize) {
        let replica = self.create(host, REPLICA_LABELS);
        replica.set_running(true);
        replica.has_restart_policy = true;
        *self.deployment.nodes.entry(self.hosts[host].id).or_default() += 1;
    }

    /// Creates a container, and lists it as the last standby.
    pub(crate) fn add_standby(&mut self, host: usize, labels: &[(&str, &str)]) {
        let container = self.create(host, labels).container.short_id().to_owned();
        let node = self.hosts[host].id;
        self.failover().standbys.push(Standby { node, container });
    }

    /// Lets the containers of the current version complete.
    pub(crate) fn list_tasks(&mut self) {
        let mut job = JobVersion { is_current: true, ..JobVersion::default() };
        for host in &self.hosts {
            for workload in host.workloads.iter().filter(|own| own.version == self.version) {
                let task = JobTask { node: Some(host.id), ..JobTask::default() };
                job.tasks.insert(workload.container.short_id().to_owned(), task);
            }
        }
        self.deployment.job_versions = vec![job];
    }

    /// Makes the service one of a Swarm stack that receives no connections.
    pub(crate) fn make_background_worker(&mut self) {
        for host in &mut self.hosts {
            let project = Project { is_swarm: true, ..Project::default() };
            host.state.projects.insert("shop".into(), project);
        }
        self.failover().receives_connections = false;
        self.publish(0);
        assert_eq!(self.run(20), []);
    }

    pub(crate) fn may_complete(&self) -> bool {
        !self.deployment.job_versions.is_empty()
    }

    pub(crate) fn failover(&mut self) -> &mut Failover {
        self.deployment.failover.as_mut().expect("the service fails over")
    }

    /// Writes the record on a manager.
    pub(crate) fn publish(&mut self, manager: usize) {
        self.deployment.revision += 1;
        self.versions.insert(self.deployment.revision, self.version);
        let key = Deployment::key_of("shop", "web");
        self.hosts[manager].state.deployments.insert(key, self.deployment.clone());
    }

    /// Lets time pass, and checks that only unfinished standbys of the recorded version start.
    pub(crate) fn run(&mut self, seconds: u32) -> Vec<Begun> {
        let mut begun = Vec::new();
        let may_complete = self.may_complete();
        for second in 0..seconds {
            let earlier = begun.len();
            self.now += Duration::from_secs(1);
            for index in 0..self.hosts.len() {
                if self.hosts[index].agent.is_some() && !self.rng.random_bool(self.lag) {
                    self.learn(index);
                }
            }
            for (index, host) in self.hosts.iter_mut().enumerate() {
                for (workload, action) in host.tick(self.now) {
                    if action == Action::Start {
                        assert!(workload.has_label(STANDBY) && workload.has_label(STARTED_BY_UP));
                        assert_eq!(workload.version, self.versions[&revision(host)]);
                        assert!(!(may_complete && workload.has_finished), "a job runs again");
                    }
                    begun.push((second, index, action));
                }
            }
            if let Some(mut invariant) = self.invariant.take() {
                invariant(self, &begun[earlier..]);
                self.invariant = Some(invariant);
            }
        }
        begun
    }

    /// Gives a host the records of the agents that it reaches, and its verdicts about the others.
    fn learn(&mut self, index: usize) {
        let (mut lost, mut down) = (Vec::new(), Vec::new());
        for peer in 0..self.hosts.len() {
            let (own, other) = (&self.hosts[index], &self.hosts[peer]);
            let (id, is_reachable) = (other.id, other.is_on && other.side == own.side);
            if !is_reachable || other.agent.is_none() {
                lost.extend((!is_reachable).then_some(id));
                down.push(id);
                continue;
            }
            let newer = (revision(other) > revision(own)).then(|| other.state.deployments.clone());
            if std::mem::replace(&mut self.received[index][peer], other.writes) != other.writes {
                let log = other.log.clone();
                self.hosts[index].receive(id, &log, &self.template);
            }
            if let Some(newer) = newer {
                self.hosts[index].state.deployments = newer;
            }
            self.hosts[index].is_alone &= peer == index;
        }
        if self.detects_failures {
            self.hosts[index].unreachable.nodes = lost.into_iter().collect();
            self.hosts[index].unreachable.agents = down.into_iter().collect();
        }
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Workload> {
        self.hosts.iter().flat_map(|host| &host.workloads).filter(|workload| workload.runs())
    }

    /// The number of containers that run, are healthy and are not drained.
    pub(crate) fn serving(&self) -> usize {
        let healthy = self.running().filter(|workload| workload.health() == Health::Healthy);
        healthy.filter(|workload| !workload.container.is_drained).count()
    }

    /// What the API of a host says.
    pub(crate) fn status(&self, host: usize) -> FailoverStatus {
        let Host { state, unreachable, .. } = &self.hosts[host];
        let service = state.services.values().next().expect("there is one");
        requests::failover::status(state, unreachable, service).expect("it fails over")
    }
}

fn revision(host: &Host) -> u64 {
    host.state.deployments.values().next().map_or(0, |deployment| deployment.revision)
}
