//! What must hold at every moment of a command, and after it.

mod operations;
mod records;
mod releases;
mod restrictions;

use std::collections::{BTreeMap, BTreeSet};

use api::compose::reserved_addresses;
use serde_json::Value;
use tokio::time::Instant;

pub(super) use self::operations::operation_differences;
pub(super) use self::records::record_differences;
use self::records::unsafe_standbys;
use self::releases::unsafe_releases;
pub(super) use self::releases::{release_differences, untidy_releases};
pub(super) use self::restrictions::unrestored;
use super::applied::FilesInEffect;
use super::docker::{Behaviour, Container, Status};
use super::outcome::{Command, Outcome};
use super::project::File;
use super::state::{Seen, State};
use crate::project::values::members;

/// Checks the invariants that hold at every moment.
pub(super) struct Watch {
    /// The services that must keep a working backend on every host.
    serving: BTreeSet<String>,
    /// The services on which each service depends.
    dependencies: Vec<(String, String)>,
    /// The nodes and volumes that hold data, by service and target.
    data: BTreeMap<(String, String), BTreeSet<(&'static str, String)>>,
    /// How many replicas must keep working on a common network, for the services with data.
    quorums: BTreeMap<String, usize>,
    /// The services that have had fewer. Only an automatic rollback or an announced switch may cause
    /// that.
    lost_quorums: BTreeSet<String>,
    files: FilesInEffect,
    violations: BTreeSet<String>,
    /// The volumes that were replaced by empty ones. The output must name them.
    abandoned: BTreeSet<String>,
}

impl Watch {
    pub(super) fn new(state: &State, command: Command, file: &File) -> Self {
        let is_published_cluster =
            |key: &str, service: &Value| file.replicas(key) > 2 && service["ports"].is_array();
        let keeps_serving = |(key, service): &(&String, &Value)| {
            // These commands interrupt a service that has one replica.
            let stops_first = command == Command::Restart
                || service["deploy"]["update_config"]["order"] == "stop-first"
                || file.is_swarm()
                    && !matches!(command, Command::Vacate | Command::Rebalance | Command::Scale);
            !command.removes()
                && (!stops_first || file.replicas(key) > 1)
                && (service["volumes"].is_null() || is_published_cluster(key, service))
                && service["container_name"].is_null()
                && state.hosts.keys().all(|viewer| is_served(state, key, viewer))
        };
        let mut data: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (node, container) in state.containers().filter(|(_, user)| user.started.is_some()) {
            for (target, volume) in &container.spec.volumes {
                let place = (container.service().to_owned(), target.clone());
                data.entry(place).or_default().insert((node, volume.clone()));
            }
        }
        let dependencies = file.services().flat_map(|(key, service)| {
            members(&service["depends_on"]).map(|(other, _)| (key.clone(), other.clone()))
        });
        let quorum = |(key, service): (&String, &Value)| {
            let deploy = &file.input.stack.startup.deploy[key];
            let is_exempt = command.removes() || state.ignores_quorum || deploy.global;
            let has_limit = service["volumes"].is_array() && deploy.update.parallelism > 0;
            let needed = (deploy.replicas as usize).saturating_sub(deploy.update.parallelism);
            (has_limit && !is_exempt)
                .then(|| (key.clone(), needed.min(count_connected(state, key))))
        };
        Self {
            quorums: file.services().filter_map(quorum).collect(),
            lost_quorums: BTreeSet::new(),
            dependencies: dependencies.collect(),
            serving: file.services().filter(keeps_serving).map(|(key, _)| key.clone()).collect(),
            data,
            files: FilesInEffect::during(state, file),
            violations: BTreeSet::new(),
            abandoned: BTreeSet::new(),
        }
    }

    pub(super) fn check(&mut self, state: &State) {
        self.violations.extend(unsafe_standbys(state));
        self.violations.extend(unsafe_releases(state));
        self.violations.extend(self.files.violations(state));
        let lost =
            self.quorums.iter().filter(|(key, needed)| count_connected(state, key) < **needed);
        self.lost_quorums.extend(lost.map(|(key, _)| key.clone()));
        let now = Instant::now();
        let mut writers = BTreeMap::new();
        let mut holders = BTreeMap::new();
        for (node, container) in
            state.containers().filter(|(_, container)| container.is_active(now))
        {
            let name = &container.name;
            for address in reserved_addresses(&container.spec.labels) {
                if let Some(other) = holders.insert(address, name) {
                    self.violations
                        .insert(format!("{name} and {other} have the address {address}"));
                }
            }
            for (target, volume) in &container.spec.volumes {
                if let Some(other) = writers.insert((node, volume), name) {
                    self.violations.insert(format!("{name} and {other} write to {volume}"));
                }
                let known = self.data.get(&(container.service().to_owned(), target.clone()));
                if let Some(known) = known.filter(|known| !known.contains(&(node, volume.clone())))
                {
                    self.abandoned.extend(known.iter().map(|(_, volume)| volume.clone()));
                }
            }
        }
        for (key, viewer) in
            self.serving.iter().flat_map(|key| state.hosts.keys().map(move |viewer| (key, viewer)))
        {
            if !is_served(state, key, viewer) {
                self.violations.insert(format!("{viewer} has no working backend of {key}"));
            }
            for seen in state.backends(key, viewer).iter().filter(|seen| seen.gets_traffic) {
                let Container { name, behaviour, .. } = seen.container;
                if *behaviour == Behaviour::Serves && !responds(state, seen.container, viewer) {
                    self.violations.insert(format!("{viewer} loses requests to {name}"));
                }
                let needed = self.dependencies.iter().filter(|(own, _)| own == key);
                for (_, other) in needed.filter(|(_, other)| self.serving.contains(other)) {
                    if !reaches(state, seen, other) {
                        self.violations.insert(format!("{name} cannot reach {other}"));
                    }
                }
            }
        }
    }

    pub(super) fn violations(&self, output: &str) -> Vec<String> {
        let silent = self.abandoned.iter().filter(|volume| !output.contains(*volume));
        let silent = silent.map(|volume| format!("an empty volume replaces {volume} silently"));
        let is_excused = |key: &str| {
            output.contains("Rolling back")
                || output.contains(&format!("{key}: all replicas stop together"))
        };
        let lost = self.lost_quorums.iter().filter(|key| !is_excused(key));
        let lost = lost.map(|key| format!("{key} loses its quorum"));
        self.violations.iter().cloned().chain(silent).chain(lost).collect()
    }
}

/// The number of a service's containers that work on the hosts that are up.
pub(super) fn count_working(state: &State, key: &str) -> usize {
    let own = state.containers_of(key).into_iter();
    own.filter(|(node, own)| !state.down.contains(node) && own.works(Instant::now())).count()
}

/// The most working containers of a service that share a network.
fn count_connected(state: &State, key: &str) -> usize {
    let mut counts = BTreeMap::new();
    for (node, own) in state.containers_of(key) {
        if !state.down.contains(node) && own.works(Instant::now()) {
            for network in &own.spec.networks {
                *counts.entry(network).or_default() += 1;
            }
        }
    }
    counts.into_values().max().unwrap_or_else(|| count_working(state, key))
}

fn is_served(state: &State, key: &str, viewer: &str) -> bool {
    let backends = state.backends(key, viewer);
    backends.iter().any(|seen| seen.gets_traffic && responds(state, seen.container, viewer))
}

/// Whether a backend responds on the port to which `viewer` sends requests.
fn responds(state: &State, container: &Container, viewer: &str) -> bool {
    let ports = &state.records_on(viewer).services[container.service()].ports;
    container.works(Instant::now())
        && ports.iter().all(|port| port.target.to_string() == container.variable("PORT"))
}

/// Whether the name of a service resolves to a working container on one of a client's networks.
fn reaches(state: &State, client: &Seen<'_>, key: &str) -> bool {
    let Some(definition) = state.records_on(client.node).services.get(key) else { return false };
    state.backends(key, client.node).iter().any(|server| {
        let mut shared =
            server.container.spec.networks.intersection(&client.container.spec.networks);
        server.container.works(Instant::now())
            && shared.any(|name| definition.networks.contains_key(name))
    })
}

/// The ways in which the containers that run differ from those that the file asks for.
pub(super) fn serving_differences(
    Outcome { state, output, .. }: &Outcome,
    file: &File,
) -> Vec<String> {
    let now = Instant::now();
    let mut found = Vec::new();
    for (node, container) in state.containers().filter(|(_, container)| container.is_active(now)) {
        let key = container.service();
        let name = &container.name;
        let gets_traffic = |viewer: &&str| {
            let backends = state.backends(key, viewer);
            backends.iter().any(|seen| seen.gets_traffic && seen.container.id == container.id)
                && responds(state, container, viewer)
        };
        let is_sidecar = container.spec.owner.as_ref().is_some_and(|owner| {
            let owner = state.containers().find(|(_, other)| other.id == *owner);
            owner.is_some_and(|(_, owner)| {
                owner.is_active(now) && owner.started <= container.started
            })
        });
        let replica = container.replica(node);
        let has_notice = output.contains(&format!("notice: {key}: {replica} on {node} is drained"));
        if container.page() != file.page(key) {
            found.push(format!("{name} on {node} runs version {}", container.page()));
        } else if !is_sidecar && !has_notice && !state.hosts.keys().all(gets_traffic) {
            found.push(format!("{name} on {node} does not serve"));
        } else if container.restart_policy != "always" && !container.is_standby()
            || name.contains("replaced")
        {
            found.push(format!("{name} on {node} runs as a parked container"));
        }
    }
    for (key, service) in file.services() {
        let is_job = file.page(key).contains("job");
        let all = state.hosts.values().flat_map(|host| host.containers.iter().chain(&host.removed));
        let mut own = all.filter(|own| own.service() == key && own.page() == file.page(key));
        let wanted = service["deploy"]["replicas"].as_u64().unwrap_or(1) as usize;
        if is_job && !own.any(|job| job.status(now) == Status::Exited(0)) {
            found.push(format!("{key} has not completed"));
        } else if !is_job && own.filter(|server| server.is_active(now)).count() != wanted {
            found.push(format!("{key} does not have {wanted} replicas"));
        }
    }
    found
}

/// The services of the file that have no working container, or that a host cannot reach.
pub(super) fn outages(state: &State, file: &File) -> Vec<String> {
    let works = |key: &str| {
        if state.records().services.contains_key(key) {
            state.hosts.keys().all(|viewer| is_served(state, key, viewer))
        } else {
            state
                .containers()
                .any(|(_, container)| container.service() == key && container.works(Instant::now()))
        }
    };
    file.services()
        .filter(|(key, _)| !works(key))
        .map(|(key, _)| format!("{key} is down"))
        .collect()
}

/// The ways in which the cluster differs from what `command` should leave.
pub(super) fn differences(outcome: &Outcome, command: Command, file: &File) -> Vec<String> {
    let state = &outcome.state;
    let now = Instant::now();
    let records = state.records();
    let is_up = !command.removes();
    let mut found = if is_up { serving_differences(outcome, file) } else { Vec::new() };
    for (node, container) in state.containers() {
        let is_current_job = container.behaviour == Behaviour::Finishes
            && container.page() == file.page(container.service());
        let should_run = !container.is_standby();
        if !is_up || container.is_active(now) != should_run && !is_current_job {
            found.push(format!("{} on {node} is left over", container.name));
        }
    }
    for (node, host) in &state.hosts {
        let paths = || host.containers.iter().flat_map(|container| container.spec.binds.values());
        let is_used = |copy: &String| paths().any(|path| path.starts_with(copy));
        if host.parked_tag.is_some() {
            found.push(format!("the tag of a parked image on {node} is left over"));
        }
        if !host.snapshots.is_empty() || !host.copies.keys().all(is_used) || host.has_logs && !is_up
        {
            found.push(format!("files on {node} are left over"));
        }
    }
    let request = &file.input.request;
    let wanted = request.services.iter().filter(|_| is_up);
    if !records.services.values().map(|definition| &**definition).eq(wanted) {
        found.push(format!("the definitions are {:?}", records.services));
    }
    let networks = request.networks.iter().filter(|_| is_up);
    let networks = networks.map(|network| super::networks::applied(records, network));
    if !records.networks.values().map(|network| (**network).clone()).eq(networks) {
        found.push(format!("the networks are {:?}", records.networks));
    }
    for (key, record) in
        records.deployments.iter().filter(|(key, _)| !file.page(key).contains("job"))
    {
        let mut counts = BTreeMap::new();
        for (node, _) in state.replicas().filter(|(_, container)| container.service() == key) {
            *counts.entry(node.to_owned()).or_default() += 1;
        }
        if record.nodes != counts
            || record.replicas != counts.values().sum::<u32>()
            || !is_up && record.failover.is_some()
        {
            found.push(format!("the record of {key} is {record:?}"));
        }
    }
    found
}

/// The containers that the output of a failed `up` should name, but does not. It must name those of
/// every service that runs several versions, or another one than before.
pub(super) fn unreported(before: &State, outcome: &Outcome, file: &File) -> Vec<String> {
    let now = Instant::now();
    let versions = |state: &State, key: &str| -> BTreeSet<String> {
        let own = state
            .containers()
            .filter(|(_, container)| container.service() == key && container.is_active(now));
        own.map(|(_, container)| container.page().to_owned()).collect()
    };
    let mut found = Vec::new();
    for (node, container) in
        outcome.state.containers().filter(|(_, container)| container.is_active(now))
    {
        let key = container.service();
        let name = container.replica(node);
        let after = versions(&outcome.state, key);
        let is_new = container.page() == file.page(key);
        let line =
            format!("{key} on {node}: {name} runs the {}", if is_new { "new" } else { "old" });
        let is_plain = after.len() == 1 && after == versions(before, key);
        let is_unknown = outcome.output.contains(&format!("What runs on {node} is unknown"));
        if !is_plain && !is_unknown && !outcome.output.contains(&line) {
            found.push(format!("the output does not say \"{line} version\""));
        }
    }
    let is_unknown = outcome.output.contains("What runs on");
    for (key, _) in file.services().filter(|_| !is_unknown) {
        let line = format!("{key}: no container runs");
        let has_stopped =
            versions(&outcome.state, key).is_empty() && !versions(before, key).is_empty();
        if has_stopped && !outcome.output.contains(&line) {
            found.push(format!("the output does not say \"{line}\""));
        }
    }
    found
}
