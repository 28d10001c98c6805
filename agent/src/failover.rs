//! The task that starts and stops standbys, stops replaced containers, restarts unhealthy ones,
//! retries failed starts, recreates pruned containers, and reports crashes and completed jobs. It
//! observes Docker and the cluster, and the `failover` crate decides.

mod actions;
pub(crate) mod addresses;
mod confirmation;
mod crashes;
mod events;
mod exits;
mod listing;
mod processes;
mod recreation;
mod reservations;
mod shutdowns;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::Chain;
use failover::{Container, Controller, ExitLog, Inputs, Inventory};
use gossip::{Body as _, FailoverReport};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::cluster::joined::Joined;
use crate::runtime::watches::publish;
use crate::state::Agent;
use crate::storage::shared_directory;
use actions::Executor;
use addresses::HasAddresses;
use listing::Listing;
use shutdowns::RunningMarks;

/// Runs for the life of a membership.
pub(crate) async fn run(
    agent: Arc<Agent>,
    joined: Arc<Joined>,
    has_addresses: watch::Receiver<HasAddresses>,
) -> anyhow::Result<()> {
    let (log, exits) = watch::channel(ExitLog::default());
    let following = exits::run(agent.clone(), joined.clone(), log);
    let listings = watch::Sender::new(None);
    let (settled, saved) = watch::channel(BTreeSet::new());
    let recreating = Box::pin(recreation::run(&agent, &joined, listings.subscribe(), settled));
    let releasing = reservations::run(&joined, listings.subscribe());
    let controlling = control(agent.clone(), joined.clone(), has_addresses, exits, listings, saved);
    let emptying = shared_directory::keep_trash_empty(&joined.host.shared_directory);
    tokio::try_join!(following, recreating, releasing, controlling, emptying).map(drop)
}

async fn control(
    agent: Arc<Agent>,
    joined: Arc<Joined>,
    mut has_addresses: watch::Receiver<HasAddresses>,
    mut exits: watch::Receiver<ExitLog>,
    listings: watch::Sender<Option<Vec<Container>>>,
    mut saved: watch::Receiver<BTreeSet<String>>,
) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut own_log = joined.gossip.own_log();
    let mut provisional = joined.gossip.provisional();
    let mut unreachable = agent.backends.unreachable.subscribe();
    let mut statuses = agent.docker.status.subscribe();
    statuses.wait_for(|status| status.answers || status.is_unreachable).await?;

    let events = agent.docker.events.subscribe();
    let marks = RunningMarks::new(&agent.config.data_dir);
    let mut listing = Listing::new(joined.id, events, joined.host.pending.clone(), marks);
    let mut controller = Controller::new(joined.id);
    let mut running = JoinSet::new();
    let mut deployments = joined.state().deployments.clone();
    loop {
        let is_down = statuses.borrow_and_update().is_unreachable;
        let docker = agent.docker.client.borrow().clone().filter(|_| !is_down);
        let state = states.borrow_and_update().clone();
        // A record can arrive before Docker's event, and a new standby must not seem to be missing.
        if std::mem::replace(&mut deployments, state.deployments.clone()) != deployments {
            listing.invalidate();
        }
        let listed = listing.read(docker.as_ref(), &agent.docker, &state).await;
        let is_listed = listed.is_ok();
        // A daemon that accepts connections but cannot list its containers counts as down.
        let mut containers = listed.unwrap_or_else(|error| {
            debug!(error = %Chain(&error), "cannot list containers");
            None
        });
        publish(&listings, containers.clone());
        let records = Inventory { state: &state, node: joined.id, containers: None };
        for container in containers.iter_mut().flatten() {
            container.is_being_saved =
                records.should_save(container) && !saved.borrow().contains(&container.id);
        }
        let lost = unreachable.borrow_and_update().clone();
        let addresses = has_addresses.borrow_and_update().clone();
        let exit_log = exits.borrow_and_update().clone();
        let inputs = Inputs {
            state: &state,
            unreachable: &lost,
            is_alone: joined.is_alone(),
            containers: containers.as_deref(),
            exits: &exit_log,
            has_addresses: &addresses,
        };
        let decision = controller.step(Instant::now(), &inputs);
        for ((container, action), docker) in decision.actions.into_iter().zip(docker.iter().cycle())
        {
            let executor = Executor {
                agent: agent.clone(),
                joined: joined.clone(),
                docker: docker.clone(),
                container: container.clone(),
            };
            running.spawn(executor.perform(action));
        }
        let is_reported = inputs.is_alone || write_report(&joined, &decision.report).await;
        sleep(PAUSE).await;
        tokio::select! {
            // cancel-safe: watches
            changed = states.changed() => changed?,
            changed = unreachable.changed() => changed?,
            changed = statuses.changed() => changed?,
            changed = has_addresses.changed() => changed?,
            changed = exits.changed() => changed?,
            changed = saved.changed() => changed?,
            changed = own_log.changed() => changed?,
            changed = provisional.changed() => changed?,
            // cancel-safe: see its documentation
            changed = listing.changed() => changed?,
            // cancel-safe: a finished task stays in the set
            Some(ended) = running.join_next() => {
                let (container, result) = ended?;
                if result.as_ref().is_err_and(actions::is_due_to_full_disk) {
                    controller.note_full_disk(&container);
                }
                controller.finish(&container, result.is_ok());
                listing.invalidate();
            }
            // cancel-safe: timers
            () = sleep(TICK), if decision.is_waiting => {}
            () = sleep(RETRY), if !is_listed || !is_reported => {}
        }
    }
}

/// Writes the report if it has changed. Returns whether this node's record matches it.
async fn write_report(joined: &Joined, report: &FailoverReport) -> bool {
    let state = joined.state();
    if state.nodes.get(&joined.id).is_none_or(|own| *own.reports.failover == *report) {
        return true;
    }
    let is_empty = *report == FailoverReport::default();
    let draft = if is_empty { report.tombstone() } else { report.draft() };
    let written = joined.write(vec![draft]).await;
    written
        .inspect_err(|error| warn!(%error, "cannot report this host's standbys and jobs"))
        .is_ok()
}

/// Batches bursts of changes.
const PAUSE: Duration = Duration::from_millis(100);
/// The time between two steps while a timer runs.
const TICK: Duration = Duration::from_millis(400);
const RETRY: Duration = Duration::from_secs(2);
