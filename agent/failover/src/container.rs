//! A container of this host, and what its labels permit an agent to do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use api::compose::{
    DRAIN_MS, PROJECT, RECREATED_FROM, RESTART_UNHEALTHY, SERVICE, STANDBY, STARTED_BY_UP,
    STATELESS,
};
use gossip::service::Service;
use gossip::{ClusterState, Crash, Deployment, NodeId};

/// A container, as Docker lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    /// The full ID.
    pub id: String,
    /// The name, without the leading slash.
    pub name: String,
    /// All labels.
    pub labels: BTreeMap<String, String>,
    /// When it was created, in Unix seconds.
    pub created_unix_s: i64,
    /// Whether it runs.
    pub status: Status,
    /// The names of its networks.
    pub networks: BTreeSet<String>,
    /// The addresses that it requests on them.
    pub static_addresses: BTreeSet<IpAddr>,
    /// The IDs of the containers whose namespaces it uses. It need only be set for a saved container.
    pub namespace_owners: BTreeSet<String>,
    /// Whether it can write to a volume or a bind mount.
    pub has_writable_mount: bool,
    /// Whether it fails its health check.
    pub is_unhealthy: bool,
    /// Whether this host's agent has drained it, rather than an operator or `overlayd up`.
    pub is_drained: bool,
    /// Whether a [restart](crate::Action::Restart) is due or under way, and has not started it yet.
    pub is_restart_pending: bool,
    /// Whether the agent has tried to start it again, and has not checked its sidecars since.
    pub may_have_stale_sidecars: bool,
    /// Whether it has a restart policy, and is stopped because its last start failed, or that of the
    /// container that it was recreated for. It need only be set for a [listed
    /// replica](Self::is_listed_replica).
    pub has_failed_start: bool,
    /// Whether it has the policy `on-failure`, is stopped, and ran until Docker's shutdown or
    /// a reboot. It need only be set for a [listed replica](Self::is_listed_replica).
    pub is_down_since_shutdown: bool,
    /// Whether the agent is still saving its settings or its image.
    pub is_being_saved: bool,
    /// Its last crash that this agent knows of.
    pub last_crash: Option<Crash>,
}

/// Whether a container runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Status {
    /// It was never started.
    #[default]
    Created,
    /// It runs, or Docker is about to restart it.
    Running,
    /// Its processes are frozen.
    Paused,
    /// It has exited.
    Stopped,
}

impl Container {
    /// The ID in the form that records have.
    pub fn short_id(&self) -> &str {
        requests::containers::short_id(&self.id).unwrap_or(&self.id)
    }

    /// The full name of its service.
    pub fn service_name(&self) -> String {
        let (project, service) = self.project_and_service().unwrap_or_default();
        format!("{project}_{service}").to_lowercase()
    }

    /// The service's `x-overlayd.drain`, or zero.
    pub fn drain_time(&self) -> Duration {
        let stated = self.labels.get(DRAIN_MS).and_then(|millis| millis.parse().ok());
        Duration::from_millis(stated.unwrap_or(0))
    }

    /// Whether `overlayd up` has parked it, or is about to. `up` creates a replacement before it
    /// stops the old container, and a restart in between would give a volume two writers.
    pub fn is_being_replaced(&self, all: &[Self]) -> bool {
        let replaces = |other: &Self| {
            other.status == Status::Created
                && other.created_unix_s > self.created_unix_s
                && other.project_and_service() == self.project_and_service()
                && !other.has_label(STANDBY)
        };
        self.is_parked() || all.iter().any(replaces)
    }

    /// Whether it has processes.
    pub fn runs(&self) -> bool {
        matches!(self.status, Status::Running | Status::Paused)
    }

    /// Whether its deployment expects it to run on `node`.
    pub fn is_listed_replica(&self, state: &ClusterState, node: NodeId) -> bool {
        let Some(record) = self.deployment(state) else { return false };
        record.lists_replica(node, self.short_id())
            && !self.has_label(STANDBY)
            && !requests::jobs::has_completed(state, record, self.short_id())
    }

    /// Whether it is a server, or a job whose completion would be recorded. Any other container may
    /// have finished its work without a record.
    pub fn is_server_or_task(&self, state: &ClusterState) -> bool {
        let Some(record) = self.deployment(state) else { return false };
        let mut current = record.job_versions.iter().filter(|version| version.is_current);
        record.replicas > 0 || current.any(|version| version.tasks.contains_key(self.short_id()))
    }

    /// Whether its restrictions would apply after a start. Those that are retained for a removed
    /// service or an unfinished update expire when their containers stop.
    pub(crate) fn has_current_definition(&self, state: &ClusterState) -> bool {
        let Some(record) = self.deployment(state) else { return false };
        if record.is_unfinished || record.is_updating() {
            return false;
        }
        let mut services = state.services.values().filter(|service| service.conflict.is_none());
        match services.find(|service| state.deployment_of(service) == Some(record)) {
            Some(service) => self.is_covered_by(state, service),
            None => !state
                .networks
                .values()
                .any(|network| self.networks.contains(&network.settings.name)),
        }
    }

    /// The deployment that may name this container. `None` unless `overlayd up` created it.
    pub(crate) fn deployment<'a>(&self, state: &'a ClusterState) -> Option<&'a Deployment> {
        let (project, service) = self.project_and_service()?;
        state.deployment(project, service).filter(|_| self.has_label(STARTED_BY_UP))
    }

    /// The name of its copy, until that has all its networks and its restart policy.
    pub fn incomplete_name(&self) -> String {
        format!("{}{INCOMPLETE}", self.name)
    }

    /// The name without the suffix of [`Self::incomplete_name`] or [`Self::repair_name`].
    pub fn complete_name(name: &str) -> &str {
        name.trim_end_matches(INCOMPLETE).trim_end_matches(REPAIR)
    }

    /// The name of a container while the agent deletes its stale endpoints.
    pub fn repair_name(name: &str) -> String {
        format!("{name}{REPAIR}")
    }

    /// The reverse of [`Self::repair_name`], or `None` for any other name.
    pub fn name_before_repair(name: &str) -> Option<&str> {
        name.strip_suffix(REPAIR)
    }

    pub(crate) fn is_incomplete(&self) -> bool {
        self.name.ends_with(INCOMPLETE)
    }

    /// The label [`RECREATED_FROM`] of its copy. This host's records have `listed_id`, but those
    /// beyond a partition may have an earlier ID.
    pub fn lineage(&self, listed_id: &str) -> String {
        let mut ids = vec![listed_id];
        ids.extend(self.known_ids().filter(|id| *id != listed_id));
        ids.truncate(MAX_PREDECESSORS);
        ids.join(",")
    }

    /// The short IDs of the pruned containers that an agent has created this one for.
    pub(crate) fn predecessors(&self) -> impl Iterator<Item = &str> {
        self.labels.get(RECREATED_FROM).into_iter().flat_map(|ids| ids.split(','))
    }

    /// The short IDs under which a deployment may list it.
    pub(crate) fn known_ids(&self) -> impl Iterator<Item = &str> {
        [self.short_id()].into_iter().chain(self.predecessors())
    }

    /// Whether `id` is its full or short ID, or that of a container that it was recreated for.
    pub fn is_known_as(&self, id: &str) -> bool {
        self.known_ids().any(|known| id.get(..12) == Some(known))
    }

    /// Whether it was created as a standby, and is not parked.
    pub fn is_standby(&self) -> bool {
        self.has_label(STANDBY) && !self.is_parked()
    }

    /// Whether its service has `restart_unhealthy`.
    pub fn restarts_when_unhealthy(&self) -> bool {
        self.has_label(RESTART_UNHEALTHY)
    }

    /// Whether its deployment names it as replaced, and it has no data.
    pub(crate) fn is_replaced(&self, deployment: &Deployment, node: NodeId) -> bool {
        let replaced = deployment.replaced_containers.get(&node);
        replaced.is_some_and(|ids| ids.contains(self.short_id()))
            && (self.has_label(STATELESS) || !self.has_writable_mount)
    }

    /// Whether `service` is on all of the container's cluster networks. On any other, the service's
    /// `allow_from` and `allow_to` would not apply.
    pub(crate) fn is_covered_by(&self, state: &ClusterState, service: &Service) -> bool {
        let own = service.body.networks.keys().filter_map(|id| state.networks.get(id));
        let covered: Vec<_> = own.map(|network| &network.settings.name).collect();
        let mut uncovered = self.networks.iter().filter(|name| !covered.contains(name));
        !uncovered.any(|name| state.networks.values().any(|other| other.settings.name == *name))
    }

    /// Whether `overlayd up` keeps it only for a rollback.
    pub fn is_parked(&self) -> bool {
        self.name.contains(&api::compose::parking_mark(&self.id))
    }

    fn project_and_service(&self) -> Option<(&str, &str)> {
        Some((self.labels.get(PROJECT)?, self.labels.get(SERVICE)?))
    }

    fn has_label(&self, key: &str) -> bool {
        self.labels.get(key).is_some_and(|value| value == "true")
    }
}

const INCOMPLETE: &str = "-overlayd-incomplete";
const REPAIR: &str = "-overlayd-repair";
/// Enough for a month of nightly prunes in one partition.
const MAX_PREDECESSORS: usize = 32;
