//! The task that keeps Docker and the cluster in sync: it mirrors networks, copies names and
//! labels, and removes orphaned endpoints.
//!
//! It is level-triggered: every sync lists everything, whether a Docker event, a cluster change or
//! a timer caused it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::{pending, ready};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use api::types::Problem;
use bollard::Docker;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum};
use bollard::query_parameters::{EventsOptions, InspectContainerOptions, ListNetworksOptions};
use codes::ProblemCode;
use futures_util::StreamExt as _;
use gossip::{ContainerDetails, EndpointId, NetworkId};
use keeper::docker::{self as protocol};
use keeper::process::{Process, ProcessExt};
use overlay::kernel::netns::Netns;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::compose_events::ComposeEvents;
use super::endpoints::{own_id, remove_endpoint};
use super::image_labels::ImageLabels;
use super::listening::StartingContainers;
use super::mirror::{create_request, unsupported};
use super::names::{self, Container};
use super::repair::Repairs;
use super::stopping::StoppingContainers;
use super::unpaused::LastHealth;
use super::{
    default_routes, details, disabled_ipv6, health, multicast, networks, restart, sandbox,
};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Caller;
use crate::docker_engine::{DockerStatus, Suspect, connect, is_up, summary};
use crate::networks::create;
use crate::state::Agent;

/// Synchronizes Docker and the cluster for the life of a membership.
///
/// # Errors
/// The local state cannot be written. A Docker that is not running is waited for.
pub(crate) async fn run(
    agent: Arc<Agent>,
    joined: Arc<Joined>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    for (id, engine) in &agent.local.state().engines {
        let place = agent.local.state().endpoints.get(id).cloned();
        let open =
            |sandbox: &str| crate::host::netns::open(&agent.dataplane.kernel, sandbox).is_ok();
        let is_mounted = engine.mounted && place.is_some_and(|place| open(&place.sandbox));
        if !is_mounted && !engine.key.is_empty() {
            let update = agent.local.update(|persisted| {
                if let Some(engine) = persisted.engines.get_mut(id) {
                    engine.mounted = false;
                }
            });
            update?;
            tokio::spawn(sandbox::mount_when_there(agent.clone(), *id));
        }
    }
    let status = agent.docker.status.clone();
    let socket = agent.config.docker.socket.clone();
    let (known, missing, ending, health, starting, processes, images) = Default::default();
    let mut engine =
        Synchronizer { agent, joined, known, missing, ending, health, starting, processes, images };
    let mut last_error = None;
    let looking = async {
        loop {
            if is_up(&socket) {
                let error = engine.follow().await.err().map(|error| Chain(&error).to_string());
                engine.agent.docker.client.send_replace(None);
                // Log a repeated error only once.
                if error != last_error {
                    if let Some(error) = &error {
                        info!(error, "Docker is not responding; retrying");
                    }
                    last_error = error;
                }
            }
            let unreachable = DockerStatus { is_unreachable: true, ..DockerStatus::default() };
            status.send_if_modified(|current| {
                let is_new = **current != unreachable;
                *current = Arc::new(unreachable);
                is_new
            });
            health::mark_exited(&engine.agent.docker, &engine.processes);
            sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = cancel.cancelled() => {} // cancel-safe: a token
        () = looking => {}
    }
    status.send_replace(Arc::default());
    Ok(())
}

struct Synchronizer {
    agent: Arc<Agent>,
    joined: Arc<Joined>,
    /// The aliases and details of the containers that were inspected, by endpoint.
    known: BTreeMap<EndpointId, (BTreeSet<String>, Arc<ContainerDetails>)>,
    /// Endpoints that Docker does not show, and since when.
    missing: BTreeMap<EndpointId, Instant>,
    ending: Arc<StoppingContainers>,
    health: LastHealth,
    starting: StartingContainers,
    /// The first process of each running container, by container ID.
    processes: BTreeMap<String, Process>,
    images: ImageLabels,
}

impl Synchronizer {
    /// Synchronizes after every possible change, until the connection to Docker closes.
    async fn follow(&mut self) -> Result<(), bollard::errors::Error> {
        let docker = connect(&self.agent.config.docker.socket).await?;
        self.joined.host.docker_traces.record();
        self.agent.docker.client.send_replace(Some(docker.clone()));
        self.agent
            .docker
            .status
            .send_replace(Arc::new(DockerStatus { answers: true, ..DockerStatus::default() }));
        let types = vec!["network".to_owned(), "container".to_owned(), "daemon".to_owned()];
        let filters = HashMap::from([("type".to_owned(), types)]);
        let options = EventsOptions { filters: Some(filters), ..EventsOptions::default() };
        // Exec events, such as those of health checks, need no sync.
        let mut events = docker.events(Some(options)).filter(|event| {
            let action = event.as_ref().ok().and_then(|event| event.action.as_deref());
            ready(!action.is_some_and(|action| action.starts_with("exec_")))
        });
        let agent = self.agent.clone();
        let joined = self.joined.clone();
        let ending = self.ending.clone();
        let (notify, notified) = watch::channel(());
        let repairs = Repairs {
            agent: agent.clone(),
            joined: joined.clone(),
            docker: docker.clone(),
            sync: notify.clone(),
            names: Arc::default(),
        };
        // Events are read beside the sync, which can wait for Docker for seconds. A container
        // refuses connections from its stop signal until it is drained.
        let reading = async move {
            let dispatching = async {
                let mut compose = ComposeEvents::default();
                while let Some(event) = events.next().await.transpose()? {
                    ending.begin(&agent.docker, &joined, &event).await;
                    notify.send_replace(());
                    if compose.includes(&event) {
                        agent.docker.events.send_replace(());
                    }
                    if let Some(suspect) = Suspect::for_event(&event) {
                        agent.docker.queue_check(suspect);
                    }
                }
                Ok(())
            };
            let learning = async {
                agent.docker.learn_about_daemon(&repairs.docker, &agent.config.docker.socket).await;
                pending().await
            };
            tokio::select! {
                // cancel-safe: the next connection checks every object again
                ended = dispatching => ended,
                failed = Box::pin(repairs.run()) => failed,
                // cancel-safe: it only reads
                never = Box::pin(learning) => never,
            }
        };
        let mut syncing = pin!(self.sync_on_changes(&docker, notified));
        // The end of the events ends the sync too, but only between two rounds.
        tokio::select! {
            // cancel-safe: `syncing` is pinned outside, and a record is written whole or not at all
            read = reading => syncing.await.and(read),
            synced = &mut syncing => synced,
        }
    }

    /// Synchronizes after each of Docker's `events`, and after each change in the cluster.
    async fn sync_on_changes(
        &mut self,
        docker: &Docker,
        mut events: watch::Receiver<()>,
    ) -> Result<(), bollard::errors::Error> {
        let mut states = self.joined.gossip.state();
        let mut own_log = self.joined.gossip.own_log();
        let mut provisional = self.joined.gossip.provisional();
        let mut was_alone = self.joined.is_alone();
        let networks = self.sync_once(docker, true).await?;
        restart::revive(docker, &networks).await?;
        // Events were missed while Docker was disconnected.
        self.agent.docker.events.send_replace(());
        let mut max_wait = SETTLED;
        let mut quiet = false;
        loop {
            events.mark_unchanged();
            let is_alone = self.joined.is_alone();
            let networks = self.sync_once(docker, quiet).await?;
            if was_alone && !is_alone {
                restart::revive(docker, &networks).await?;
            }
            was_alone = is_alone;
            self.ending.undrain_survivors(&self.agent.docker, &self.joined).await;
            let changed = async {
                tokio::select! {
                    // cancel-safe: watches
                    changed = events.changed() => changed,
                    changed = states.changed() => changed,
                    changed = own_log.changed() => changed,
                    changed = provisional.changed() => changed,
                    // cancel-safe: it only reads
                    () = self.health.changed(docker) => Ok(()),
                    // cancel-safe: it only probes
                    () = self.starting.due(&self.agent, &self.joined) => Ok(()),
                }
            };
            let changed = timeout(max_wait, changed).await;
            quiet = changed.is_err() && max_wait == POLL_INTERVAL;
            max_wait = if changed.is_ok() { SETTLED } else { POLL_INTERVAL };
            match changed {
                Err(_) => {}
                // Batches bursts of changes.
                Ok(Ok(())) => sleep(PAUSE).await,
                Ok(Err(_)) => return Ok(()),
            }
        }
    }

    /// Synchronizes once. `quiet` says that Docker has no operation in progress.
    async fn sync_once(
        &mut self,
        docker: &Docker,
        quiet: bool,
    ) -> Result<BTreeMap<String, NetworkId>, bollard::errors::Error> {
        let networks = self.networks(docker, quiet).await?;
        let mut containers = self.containers(docker, &networks).await?;
        self.health.restore(docker, &mut containers).await;
        self.starting.hold(&self.agent, &self.joined.state(), &mut containers).await;
        health::publish_health(&self.agent.docker, &self.joined, &containers).await;
        default_routes::refresh(&self.agent, &self.joined).await;
        multicast::remove_outranked_routes(&self.agent, &self.joined.state()).await;
        disabled_ipv6::release_addresses(&self.agent, &self.joined, &containers).await;
        self.name(&containers).await;
        self.end_what_is_gone(&containers).await;
        Ok(networks)
    }

    /// Gives endpoints the names that Docker has.
    async fn name(&self, containers: &[Container]) {
        let _member = self.agent.membership_lock.read().await;
        let _records = self.agent.endpoint_locks.records.lock().await;
        let drafts = names::drafts(&self.joined.state(), self.joined.id, containers);
        if drafts.is_empty() {
            return;
        }
        debug!(endpoints = drafts.len(), "updating endpoint names from Docker");
        if let Err(error) = self.joined.write(drafts).await {
            warn!(%error, "cannot write endpoint names from Docker");
        }
    }

    /// Synchronizes networks in both directions, and returns the mapping by Docker id.
    async fn networks(
        &self,
        docker: &Docker,
        quiet: bool,
    ) -> Result<BTreeMap<String, NetworkId>, bollard::errors::Error> {
        let adopting = self.agent.docker.adopting.lock().await;
        let listed = docker.list_networks(None::<ListNetworksOptions>).await?;
        // Read the state after listing Docker's networks, so that it reflects any network that a
        // user has removed meanwhile.
        let state = self.joined.state();
        let persisted = self.agent.local.state();
        let mut changes = networks::changes(&state, &persisted.docker_networks, &listed, quiet);
        for (docker_id, request) in changes.adopt {
            let name = request.name.clone();
            let Some(nonce) = protocol::half(&docker_id) else { continue };
            match create(Caller { nonce, ..self.joined.caller() }, request).await {
                Ok(made) => {
                    info!(network = name, "added a network created in Docker to the cluster");
                    changes.known.extend(made.id.parse().map(|id| (docker_id, id)));
                }
                Err(refusal) => {
                    let message =
                        format!("cannot add Docker network {name} to the cluster: {refusal}");
                    let rule = refusal.hint.map(|hint| format!(" ({hint})"));
                    let rule = rule.unwrap_or_default();
                    changes.problems.push(
                        Problem::new(ProblemCode::DockerNetworkApart, message)
                            .hint(format!("docker network rm {name}, then recreate it{rule}"))
                            .subject(format!("network/{name}")),
                    );
                }
            }
        }
        // Save the mapping before removing networks from Docker. For an unmapped network,
        // `DeleteNetwork` leaves the cluster unchanged.
        if changes.known != persisted.docker_networks {
            let update = self
                .agent
                .local
                .update(|persisted| persisted.docker_networks.clone_from(&changes.known));
            if let Err(error) = update {
                warn!(%error, "cannot save the list of Docker networks");
            }
        }
        drop(adopting);
        for (docker_id, why) in &changes.remove {
            self.remove(docker, docker_id, why).await;
        }
        for network in changes.make.iter().filter_map(|id| state.networks.get(id)) {
            let name = &network.settings.name;
            if let Some(problem) = unsupported(network, docker.client_version()) {
                changes.problems.push(problem);
                continue;
            }
            match docker.create_network(create_request(network)).await {
                Ok(made) => {
                    info!(network = name, "created the network in Docker");
                    changes.known.insert(made.id, network.id);
                }
                Err(error) => changes.problems.push(Problem::new(ProblemCode::DockerRefuses, format!(
                        "network {name} is missing from this host's Docker, which refused to create it: {}",
                        Chain(&error)
                    )).hint("see Docker's log: journalctl -u docker").subject(format!("network/{name}"))),
            }
        }
        let status =
            DockerStatus { answers: true, is_unreachable: false, problems: changes.problems };
        self.agent.docker.status.send_if_modified(|current| {
            let changed = **current != status;
            if changed {
                for Problem { message, .. } in &status.problems {
                    warn!("{message}");
                }
                *current = Arc::new(status);
            }
            changed
        });
        self.agent.docker.synced_networks.send_replace(state.networks.keys().copied().collect());
        Ok(changes.known)
    }

    async fn remove(&self, docker: &Docker, docker_id: &str, why: &str) {
        match docker.remove_network(docker_id).await {
            Ok(()) => info!(network = docker_id, why, "removed the network from Docker"),
            // The network probably still has containers. A later sync retries.
            Err(error) => {
                debug!(network = docker_id, error = %Chain(&error), "cannot remove the network from Docker yet")
            }
        }
    }

    /// Lists the containers on overlayd networks. Aliases are fetched once, because inspecting
    /// blocks while a container starts.
    async fn containers(
        &mut self,
        docker: &Docker,
        networks: &BTreeMap<String, NetworkId>,
    ) -> Result<Vec<Container>, bollard::errors::Error> {
        let mut containers = Vec::new();
        for summary in docker.list_containers(None).await? {
            let endpoints = endpoints(&summary, networks).into_iter().map(|id| self.own_id(id));
            let endpoints: BTreeSet<_> = endpoints.collect();
            if endpoints.is_empty() {
                continue;
            }
            let name = summary::name(&summary).to_owned();
            let id = summary.id.unwrap_or_default();
            if endpoints.iter().any(|endpoint| !self.known.contains_key(endpoint)) {
                self.inspect(docker, &id).await;
            }
            let labels = summary.labels.unwrap_or_default().into_iter().collect();
            let image = summary.image_id.unwrap_or_default();
            let inherits_service = self.images.are_inherited(docker, &image, &labels).await;
            let aliases = |endpoint| {
                self.known.get(endpoint).map(|(aliases, _)| aliases.clone()).unwrap_or_default()
            };
            containers.push(Container {
                id,
                name,
                labels,
                inherits_service,
                endpoints: endpoints.iter().map(|id| (*id, aliases(id))).collect(),
                details: endpoints.iter().find_map(|id| Some(self.known.get(id)?.1.clone())),
                health: summary.status.as_deref().and_then(summary::health),
                is_paused: summary.state == Some(ContainerSummaryStateEnum::PAUSED),
            });
        }
        let all: BTreeSet<_> =
            containers.iter().flat_map(|c| c.endpoints.keys()).copied().collect();
        self.known.retain(|id, _| all.contains(id));
        self.processes.retain(|id, _| containers.iter().any(|container| container.id == *id));
        self.ending.retain_signals(&containers);
        Ok(containers)
    }

    /// Fetches a container's aliases, details, process and stop signal.
    async fn inspect(&mut self, docker: &Docker, container: &str) {
        let asked = docker.inspect_container(container, None::<InspectContainerOptions>);
        let Ok(Ok(inspected)) = timeout(ALIASES, asked).await else { return };
        self.ending.learn_signal(container, &inspected);
        let pid = inspected.state.as_ref().and_then(|state| u32::try_from(state.pid?).ok());
        let process = pid.and_then(|pid| Process::from_pid(pid).ok());
        self.processes.extend(process.map(|process| (container.to_owned(), process)));
        let details = Arc::new(details::read(&inspected));
        let aliases = names::aliases(inspected).into_iter();
        let aliases: Vec<_> =
            aliases.map(|(id, aliases)| (self.own_id(id), (aliases, details.clone()))).collect();
        self.known.extend(aliases);
    }

    fn own_id(&self, docker: EndpointId) -> EndpointId {
        own_id(&self.agent, self.joined.id, docker)
    }

    /// Deletes endpoints that Docker no longer lists and whose sandbox is gone. Their deletion was
    /// missed.
    async fn end_what_is_gone(&mut self, containers: &[Container]) {
        let shown: BTreeSet<_> = containers.iter().flat_map(|c| c.endpoints.keys()).collect();
        let persisted = self.agent.local.state();
        let is_gone = |id: &EndpointId, key: &str| {
            !shown.contains(id) && Netns::open(Path::new(key)).is_err()
        };
        let gone = persisted.engines.iter().filter(|(id, engine)| is_gone(id, &engine.key));
        let gone: BTreeSet<_> = gone.map(|(id, _)| *id).collect();
        self.missing.retain(|id, _| gone.contains(id));
        for id in gone {
            // Allow a grace period, because Docker does not list a starting container's endpoint
            // either.
            let since = *self.missing.entry(id).or_insert_with(Instant::now);
            let daemon = persisted.engines.get(&id).and_then(|engine| engine.daemon);
            let is_orphan = daemon.is_some_and(|daemon| !daemon.is_alive());
            if since.elapsed() < STARTS_WITHIN && !is_orphan {
                continue;
            }
            match remove_endpoint(&self.agent, id).await {
                Ok(()) => {
                    info!(endpoint = %id.short(), "removed an endpoint that Docker no longer has")
                }
                Err(error) => warn!(endpoint = %id.short(), %error, "cannot remove the endpoint"),
            }
        }
    }
}

/// The endpoints of a container on our networks.
fn endpoints(
    container: &ContainerSummary,
    networks: &BTreeMap<String, NetworkId>,
) -> BTreeSet<EndpointId> {
    let settings = container.network_settings.as_ref().and_then(|s| s.networks.as_ref());
    let ours = settings.into_iter().flatten().map(|(_, settings)| settings).filter(|settings| {
        settings.network_id.as_ref().is_some_and(|network| networks.contains_key(network))
    });
    ours.filter_map(|settings| protocol::endpoint(settings.endpoint_id.as_deref()?)).collect()
}

/// The delay before reconnecting to Docker.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Batches bursts of events.
const PAUSE: Duration = Duration::from_millis(50);
/// Docker emits some events, such as a pause, before its listing changes. A second sync follows
/// after this delay.
const SETTLED: Duration = Duration::from_secs(1);
/// How often to synchronize without a change.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The timeout for fetching a container's aliases. The next sync retries.
const ALIASES: Duration = Duration::from_secs(3);
/// How long Docker may take to list a new endpoint.
const STARTS_WITHIN: Duration = Duration::from_secs(60);
