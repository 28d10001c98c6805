//! Feeds Docker's events into the logs of exits and crashes, starting with those that Docker still
//! has from before this agent's start.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use api::compose::PROJECT;
use api::error::Chain;
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::EventMessage;
use bollard::query_parameters::EventsOptions;
use failover::{Event, ExitLog};
use futures_util::TryStreamExt as _;
use requests::crashes::services_on;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use super::crashes::{CrashRecorder, attribute, container_id};
use crate::cluster::joined::Joined;
use crate::state::Agent;

/// Keeps `log` current, from the moment that this host first has a deployed container.
pub(super) async fn run(
    agent: Arc<Agent>,
    joined: Arc<Joined>,
    log: watch::Sender<ExitLog>,
) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut crashes = CrashRecorder::new(&agent, &joined);
    states.wait_for(|state| !services_on(state, joined.id).is_empty()).await?;
    let mut clients = agent.docker.client.subscribe();
    loop {
        let client = clients.wait_for(Option::is_some).await?.clone();
        if let Some(docker) = client
            && let Err(error) = follow(&docker, &log, &mut crashes).await
        {
            debug!(error = %Chain(&error), "cannot follow the exits of containers");
        }
        log.send_modify(|log| log.is_gapless = false);
        sleep(RETRY).await;
    }
}

/// Returns when the connection closes.
async fn follow(
    docker: &Docker,
    log: &watch::Sender<ExitLog>,
    crashes: &mut CrashRecorder<'_>,
) -> Result<(), Error> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let now = format!("{}.{:09}", now.as_secs(), now.subsec_nanos());
    // Only an unfiltered list shows whether Docker has dropped events.
    let past = EventsOptions { since: Some("1".into()), until: Some(now.clone()), filters: None };
    let past: Vec<_> = docker.events(Some(past)).try_collect().await?;
    log.send_modify(|log| {
        for message in &past[crashes.count_recorded(&past)..] {
            add(log, crashes, message);
        }
        log.is_gapless = past.len() < FULL_BUFFER;
    });

    let actions = ["start", "kill", "oom", "die", "stop", "destroy"].map(str::to_owned).to_vec();
    let filters = [("event".to_owned(), actions), ("label".to_owned(), vec![PROJECT.to_owned()])];
    let live = EventsOptions { since: Some(now), until: None, filters: Some(filters.into()) };
    let mut live = pin!(docker.events(Some(live)));
    while let Some(message) = live.try_next().await? {
        log.send_modify(|log| add(log, crashes, &message));
    }
    Ok(())
}

fn add(log: &mut ExitLog, crashes: &mut CrashRecorder<'_>, message: &EventMessage) {
    crashes.record(message, log);
    if let Some((container, event)) = parse(message) {
        log.handle(container, event, message.time.unwrap_or_default());
    }
}

fn parse(message: &EventMessage) -> Option<(&str, Event)> {
    let event = match message.action.as_deref()? {
        "start" => Event::Start,
        // A container's labels overwrite the attributes, so a signal may be unreadable.
        "kill" => Event::Kill(attribute(message, "signal")?.parse().unwrap_or_default()),
        "die" => Event::Die(attribute(message, "exitCode")?.parse().ok()?),
        "stop" => Event::Stop,
        _ => return None,
    };
    Some((container_id(message)?, event))
}

/// Docker keeps its last 256 events. A few of them may be newer than the request.
const FULL_BUFFER: usize = 240;
const RETRY: Duration = Duration::from_secs(1);
