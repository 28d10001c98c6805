//! Finds the container that Docker requests an address for. The IPAM protocol does not name it.
//!
//! Docker locks a container while it connects it to a network, and inspecting a locked container
//! blocks. Listing containers and inspecting a network do not block. So every container that could
//! be connecting is inspected, and the requester is the one that remains when all others have
//! responded. A slow daemon can make this inconclusive, but not wrong.
//!
//! The search is also inconclusive while several containers start on the network at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as State, NetworkInspect};
use bollard::query_parameters::{InspectContainerOptions, ListContainersOptions};
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::time::{Instant, timeout};

use super::summary::name;

/// What the last address request on a network has revealed. Docker creates a network's endpoints
/// one at a time.
#[derive(Debug, Default)]
pub(crate) struct Requesters {
    /// The result for an IPv4 request. The IPv6 request that follows is for the same container.
    pub(crate) of_ipv4: Option<Option<String>>,
    /// The IDs of the containers that had not responded when the last search gave up.
    blocked: BTreeSet<String>,
}

/// Container names by ID.
type Candidates = BTreeMap<String, String>;

impl Requesters {
    /// The name of the container that is connecting to a Docker network, if that is certain and
    /// `is_wanted` selects it.
    ///
    /// # Errors
    /// Docker does not respond.
    pub(crate) async fn find(
        &mut self,
        docker: &Docker,
        network: &str,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Option<String>, Error> {
        let begun = Instant::now();
        let all = ListContainersOptions { all: true, ..ListContainersOptions::default() };
        let containers = docker.list_containers(Some(all)).await?;
        if !containers.iter().any(|container| is_wanted(name(container))) {
            return Ok(None);
        }
        let candidates = candidates(&containers, &docker.inspect_network(network, None).await?);
        let max_silence = max_silence(begun.elapsed());
        // Inspect the wanted containers first, because the search ends once all of them have
        // responded.
        let mut ids: Vec<_> = candidates.keys().cloned().collect();
        ids.sort_by_key(|id| !is_wanted(&candidates[id]));
        let docker = docker.clone();
        let probes = stream::iter(ids).map(move |id| responds(docker.clone(), id));
        let responses = probes.buffer_unordered(PARALLEL_PROBES);
        Ok(self.eliminate(candidates, responses, is_wanted, max_silence).await)
    }

    /// Removes the candidates that respond until one is left. Gives up when none has responded for
    /// `max_silence`.
    async fn eliminate(
        &mut self,
        mut candidates: Candidates,
        responses: impl Stream<Item = Option<String>>,
        is_wanted: impl Fn(&str) -> bool,
        max_silence: Duration,
    ) -> Option<String> {
        let blocked = std::mem::take(&mut self.blocked);
        let mut responses = pin!(responses);
        while candidates.values().any(|name| is_wanted(name)) {
            if candidates.len() == 1 {
                return candidates.into_values().next();
            }
            // Use a shorter timeout if all remaining candidates were also blocked in the last
            // search. Containers that start together would otherwise each wait for the full
            // timeout.
            let is_same_queue = candidates.keys().all(|id| blocked.contains(id));
            let max_wait = if is_same_queue { max_silence / 10 } else { max_silence };
            let Ok(Some(Some(id))) = timeout(max_wait, responses.next()).await else {
                self.blocked = candidates.into_keys().collect();
                return None;
            };
            candidates.remove(&id);
        }
        None
    }
}

/// Whether the requester is certainly none of the containers that have all of `labels`, each given
/// as `KEY=VALUE`. That is so if none of them is about to start, and all of them respond.
pub(crate) async fn is_ruled_out(docker: &Docker, labels: Vec<String>) -> bool {
    let begun = Instant::now();
    let filters = Some([("label".to_owned(), labels)].into());
    let options = ListContainersOptions { all: true, filters, ..Default::default() };
    let Ok(containers) = docker.list_containers(Some(options)).await else { return false };
    // A locked container shows only as a timeout, which would delay each deployment and recovery.
    let is_about_to_start = |container: &ContainerSummary| {
        matches!(container.state, Some(State::CREATED | State::RESTARTING))
    };
    if containers.iter().any(is_about_to_start) {
        return false;
    }
    let max_silence = max_silence(begun.elapsed());
    let mut probes = FuturesUnordered::new();
    for container in containers {
        probes.push(responds(docker.clone(), container.id.unwrap_or_default()));
    }
    while !probes.is_empty() {
        let Ok(Some(Some(_))) = timeout(max_silence, probes.next()).await else { return false };
    }
    true
}

/// How long to wait for the next response, if Docker has just responded within `latency`.
fn max_silence(latency: Duration) -> Duration {
    (latency * 10).clamp(MIN_SILENCE, MAX_SILENCE)
}

/// Returns `id` when Docker has shown that the container is not locked, and `None` if the request
/// fails.
async fn responds(docker: Docker, id: String) -> Option<String> {
    // Run the request on its own task, so that it finishes even if the search ends. Docker logs an
    // error for an abandoned request.
    let probe = tokio::spawn(async move {
        match docker.inspect_container(&id, None::<InspectContainerOptions>).await {
            Ok(_) | Err(Error::DockerResponseServerError { status_code: 404, .. }) => Some(id),
            Err(_) => None,
        }
    });
    probe.await.ok().flatten()
}

/// The containers without an endpoint on `network` that could be getting one: those that are
/// configured for it, and running ones, for `docker network connect`.
fn candidates(containers: &[ContainerSummary], network: &NetworkInspect) -> Candidates {
    let endpoints = network.containers.iter().flatten();
    let connected: BTreeSet<_> = endpoints.filter_map(|(_, one)| one.name.as_deref()).collect();
    let network_id = network.id.as_deref().unwrap_or_default();
    let could_connect = |container: &&ContainerSummary| {
        let settings = container.network_settings.as_ref().and_then(|s| s.networks.as_ref());
        // Before its first start, a container has only the name or ID prefix that the user gave.
        let is_configured = settings.into_iter().flatten().any(|(given, settings)| {
            settings.network_id == network.id
                || Some(given) == network.name.as_ref()
                || network_id.starts_with(given.as_str())
        });
        // A restarting container does not count as running. A crash loop on another network would
        // otherwise make every search inconclusive.
        let is_running = matches!(container.state, Some(State::RUNNING | State::PAUSED) | None);
        (is_configured || is_running) && !connected.contains(name(container))
    };
    let found = containers.iter().filter(could_connect);
    found.map(|one| (one.id.clone().unwrap_or_default(), name(one).to_owned())).collect()
}

const PARALLEL_PROBES: usize = 16;
/// The bounds of the wait for the next response. Within them, the wait scales with Docker's current
/// latency.
const MIN_SILENCE: Duration = Duration::from_millis(300);
const MAX_SILENCE: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn candidates_are_the_containers_that_could_be_connecting() {
        let container = |name: &str, state: &str, networks: Value| {
            json!({
                "Id": name, "Names": [format!("/parent/{name}"), format!("/{name}")], "State": state,
                "NetworkSettings": {"Networks": networks},
            })
        };
        let containers = json!([
            container("stopped", "exited", json!({"old-name": {"NetworkID": "abc123"}})),
            container("new", "created", json!({"app": {"NetworkID": ""}})),
            container("new-by-id", "created", json!({"abc": {"NetworkID": ""}})),
            container("running", "running", json!({"bridge": {"NetworkID": "def"}})),
            container("connected", "exited", json!({"app": {"NetworkID": "abc123"}})),
            container("elsewhere", "exited", json!({"bridge": {"NetworkID": "def"}})),
            container("crashing", "restarting", json!({"bridge": {"NetworkID": "def"}})),
            container("sidecar", "exited", json!({})),
        ]);
        let network =
            json!({"Id": "abc123", "Name": "app", "Containers": {"ep-1": {"Name": "connected"}}});
        let containers: Vec<_> = serde_json::from_value(containers).expect("a list");
        let found = candidates(&containers, &serde_json::from_value(network).expect("a network"));
        assert_eq!(Vec::from_iter(found.into_values()), ["new", "new-by-id", "running", "stopped"]);
    }

    #[tokio::test]
    async fn requester_is_the_only_candidate_that_does_not_respond() {
        let find = async |responses: &[Option<&str>]| {
            let candidates = ["web", "db", "new"].map(|name| (name.to_owned(), name.to_owned()));
            let responses = stream::iter(responses.iter().map(|id| id.map(str::to_owned)));
            let responses = responses.chain(stream::pending());
            let (is_wanted, max_silence) = (|name: &str| name != "new", Duration::from_millis(1));
            Requesters::default()
                .eliminate(candidates.into(), responses, is_wanted, max_silence)
                .await
        };
        assert_eq!(find(&[Some("new"), Some("db")]).await.as_deref(), Some("web"));
        assert_eq!(find(&[Some("web"), Some("db")]).await, None, "it is not wanted");
        assert_eq!(find(&[Some("db")]).await, None, "a new container may be the requester");
        assert_eq!(find(&[Some("new")]).await, None, "two restart together");
        assert_eq!(find(&[Some("new"), None]).await, None, "a failure proves nothing");
    }
}
