//! Counts the copies of a service that fails over. The failover rule and the API read the same
//! count.

use std::collections::BTreeMap;

use api::types::{FailoverStatus, StandbyState, StandbyStatus};
use desired::Unreachable;
use gossip::service::{Backend, Ineligibility, Service};
use gossip::{ClusterState, Deployment, Failover, NodeId, Standby, StandbyState as Reported};

use crate::advice::Advice;
use crate::{containers, jobs};

/// The replicas and standbys of one service, as this host sees them.
#[derive(Debug)]
pub struct Census<'a> {
    /// The number of copies that should be running.
    pub replicas: u32,
    /// The service's settings.
    pub settings: &'a Failover,
    /// Whether an extra copy is worse than a missing one. A service that receives no connections
    /// may be a scheduler, and only a stated `failover` accepts that it runs twice. An unhealthy
    /// copy may still do its work, so no standby starts beside it.
    pub avoids_extra_copies: bool,
    /// The standbys, in the order in which they start.
    pub standbys: Vec<CountedStandby<'a>>,
    /// The number of ready replicas, without standbys.
    pub ready_replicas: u32,
    /// The running replicas of each available node, without standbys.
    running: BTreeMap<NodeId, u32>,
    /// The number of replicas that were placed on nodes that have failed or are drained.
    lost: u32,
    /// The number of copies that are missing only because their node is drained.
    drained: u32,
}

/// A standby in a [`Census`].
#[derive(Clone, Copy, Debug)]
pub struct CountedStandby<'a> {
    /// Its entry in the deployment.
    pub standby: &'a Standby,
    /// Whether it runs or can start.
    pub state: StandbyState,
    /// Whether it runs, and has passed its health check.
    pub is_ready: bool,
}

impl<'a> Census<'a> {
    /// Counts the copies of `service`. `None` unless it fails over.
    pub fn take(
        state: &'a ClusterState,
        unreachable: &Unreachable,
        service: &Service,
    ) -> Option<Self> {
        let deployment = state.deployment_of(service).filter(|_| service.conflict.is_none())?;
        let settings = deployment.failover.as_ref()?;
        let mut backends = state.backends_of(service);
        backends.retain(|Backend { endpoint, .. }| {
            runs_containers(state, unreachable, endpoint.node)
                && !state.is_replaced_by_up(endpoint)
                && !unreachable.ended.contains(&endpoint.body.id)
        });
        let is_stated = deployment.is_failover_stated || is_stated_delay(settings.delay_ms);
        // Only the Swarm dialect has a default.
        let is_default = Advice::new(state, &deployment.project).is_swarm() && !is_stated;
        let avoids_extra_copies = is_default && !settings.receives_connections;
        let counter =
            Counter { state, unreachable, deployment, settings, avoids_extra_copies, backends };
        let mut census = Self {
            replicas: jobs::count_unfinished(state, deployment),
            settings,
            avoids_extra_copies,
            standbys: settings.standbys.iter().map(|standby| counter.standby(standby)).collect(),
            ready_replicas: 0,
            running: BTreeMap::new(),
            lost: 0,
            drained: count(settings.standbys.iter().filter(|standby| {
                counter.is_vacated(standby.node) && counter.backends_of(standby).next().is_some()
            })),
        };
        counter.add_replicas(&mut census);
        Some(census)
    }

    /// The number of copies that the service lacks.
    pub fn missing(&self) -> u32 {
        self.replicas.saturating_sub(self.running_copies())
    }

    /// How many of the [missing](Self::missing) copies belong on hosts that have failed.
    pub fn missing_with_hosts(&self) -> u32 {
        self.lost.saturating_sub(self.running_standbys()).min(self.missing())
    }

    /// How many of the [missing](Self::missing) copies still run on drained nodes.
    pub fn missing_by_drain(&self) -> u32 {
        self.drained.saturating_sub(self.running_standbys()).min(self.missing())
    }

    /// The number of replicas that run, without standbys.
    pub fn running_replicas(&self) -> u32 {
        self.running.values().sum()
    }

    fn running_standbys(&self) -> u32 {
        count(self.standbys.iter().filter(|counted| counted.state == StandbyState::Running))
    }

    fn running_copies(&self) -> u32 {
        self.running_replicas() + self.running_standbys()
    }

    /// The nodes that run a copy, and without which too few copies would run or be able to start.
    fn critical_nodes(&self) -> impl Iterator<Item = NodeId> {
        use StandbyState::{Idle, Pending, Running};
        let mut capacity = self.running.clone();
        let mut active = self.running.clone();
        for CountedStandby { standby, state, .. } in &self.standbys {
            let is_usable = matches!(state, Idle | Pending | Running);
            *capacity.entry(standby.node).or_default() += u32::from(is_usable);
            *active.entry(standby.node).or_default() += u32::from(*state == Running);
        }
        let total: u32 = capacity.values().sum();
        capacity.retain(|node, copies| active[node] > 0 && total - *copies < self.replicas);
        capacity.into_keys()
    }
}

/// How well the standbys of `service` protect it. `None` unless it fails over and has work left.
pub fn status(
    state: &ClusterState,
    unreachable: &Unreachable,
    service: &Service,
) -> Option<FailoverStatus> {
    let census = Census::take(state, unreachable, service)?;
    if jobs::is_complete(state, service) && census.running_standbys() == 0 {
        return None;
    }
    let members = census.standbys.iter().filter(|one| state.nodes.contains_key(&one.standby.node));
    let standbys = members.map(|counted| StandbyStatus {
        node: state.node_name(counted.standby.node),
        container: counted.standby.container.clone(),
        state: counted.state,
    });
    let critical_nodes = state.node_names(census.critical_nodes());
    Some(FailoverStatus { standbys: standbys.collect(), critical_nodes })
}

/// Whether a node is a reachable member whose Docker daemon is not known to be down. Its agent may
/// be down.
pub(crate) fn runs_containers(
    state: &ClusterState,
    unreachable: &Unreachable,
    node: NodeId,
) -> bool {
    !unreachable.nodes.contains(&node)
        && state.nodes.get(&node).is_some_and(|member| !member.reports.failover.is_docker_down)
}

struct Counter<'a> {
    state: &'a ClusterState,
    unreachable: &'a Unreachable,
    deployment: &'a Deployment,
    settings: &'a Failover,
    avoids_extra_copies: bool,
    /// The backends whose containers run.
    backends: Vec<Backend<'a>>,
}

impl<'a> Counter<'a> {
    fn add_replicas(&self, census: &mut Census<'_>) {
        let mut readiness = BTreeMap::<NodeId, BTreeMap<String, bool>>::new();
        for backend in self.backends.iter().filter(|backend| !backend.endpoint.is_standby()) {
            let (node, name) = containers::key(backend.endpoint);
            *readiness.entry(node).or_default().entry(name).or_insert(true) &=
                self.is_ready(backend);
        }
        // A node counts for at most what was placed there, so that a worker cannot prevent the
        // failover of another host's replicas by announcing endpoints.
        for (&node, &placed) in &self.deployment.nodes {
            let here = readiness.remove(&node).unwrap_or_default();
            let running = count(here.values()).min(placed);
            if self.is_vacated(node) {
                census.drained += running;
            } else if runs_containers(self.state, self.unreachable, node) {
                census.running.insert(node, running);
                census.ready_replicas += count(here.values().filter(|ready| **ready)).min(placed);
                continue;
            }
            census.lost = census.lost.saturating_add(placed);
        }
    }

    fn standby<'s>(&self, standby: &'s Standby) -> CountedStandby<'s> {
        let node = standby.node;
        let own = || self.backends_of(standby);
        let member = self.state.nodes.get(&node);
        let reported =
            member.and_then(|member| member.reports.failover.standbys.get(&standby.container));
        let is_unhealthy = |backend: &Backend<'_>| {
            matches!(backend.ineligible, Some(Ineligibility::Unhealthy { .. }))
        };
        let is_up = runs_containers(self.state, self.unreachable, node);
        let has_completed = jobs::has_completed(self.state, self.deployment, &standby.container);
        let state = match reported {
            _ if has_completed || !is_up || self.is_vacated(node) => StandbyState::Unavailable,
            _ if self.unreachable.agents.contains(&node) && own().next().is_none() => {
                StandbyState::Unavailable
            }
            // A standby that crashes in a loop must not delay the next one each time it runs.
            Some(Reported::Failed) => StandbyState::Failed,
            _ if own().any(is_unhealthy) && !self.avoids_extra_copies => StandbyState::Failed,
            _ if own().next().is_some() => StandbyState::Running,
            Some(Reported::OtherNetworks) => StandbyState::Failed,
            Some(Reported::Missing) => StandbyState::Missing,
            _ if self.state.drained.contains(&node) => StandbyState::Unavailable,
            Some(Reported::NoAddress) => StandbyState::NoAddress,
            Some(Reported::Idle) => StandbyState::Idle,
            Some(Reported::Running) | None => StandbyState::Pending,
        };
        let is_ready = state == StandbyState::Running && own().all(|own| self.is_ready(own));
        CountedStandby { standby, state, is_ready }
    }

    fn backends_of(&self, standby: &Standby) -> impl Iterator<Item = &Backend<'a>> {
        self.backends.iter().filter(|backend| {
            backend.endpoint.is_standby() && standby.has_endpoint(backend.endpoint)
        })
    }

    /// Whether a drain takes a node's copies out of the count. A background worker keeps working on
    /// a drained node.
    fn is_vacated(&self, node: NodeId) -> bool {
        self.settings.receives_connections && self.state.drained.contains(&node)
    }

    /// Whether a backend on a node that is not [vacated](Self::is_vacated) does its work.
    fn is_ready(&self, backend: &Backend<'_>) -> bool {
        matches!(backend.ineligible, None | Some(Ineligibility::NodeDraining))
            && !self.unreachable.has(backend.endpoint)
    }
}

/// Whether only a file can have set this delay. A record from below level 7 has no other sign of a
/// stated `failover`.
fn is_stated_delay(delay_ms: u64) -> bool {
    use api::types::Failover;
    ![Failover::DEFAULT_DELAY_MS, Failover::TAKE_OVER_DELAY_MS].contains(&delay_ms)
}

fn count(items: impl Iterator) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}
