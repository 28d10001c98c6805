//! Answers the requests of one connection. Every request that is not listed here gets 403.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use keeper_types::discovery::swarm::Swarm;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::catalog::{Catalog, Entry, NetworkHeader};
use super::documents::{self, API_VERSION, SCOPE, encode};
use super::events::Subscription;
use super::peers::Peer;
use super::query::{BadQuery, CONTAINER_FILTERS, EVENT_FILTERS, NETWORK_FILTERS, Query};
use super::swarm::{Collection, SwarmApi, hold_poll};
use super::viewer::Viewer;

/// The state of one connection.
///
/// Traefik lists the containers, inspects each in order, and then subscribes to events. If a change
/// fell between these requests, it could see two versions of a router, see neither the old nor the
/// new backend, or miss the change. The whole sequence is therefore answered as of the list.
pub(super) struct Session {
    catalog: watch::Receiver<Arc<Catalog>>,
    peer: Peer,
    /// The containers of the last list that have not been inspected yet.
    listed: VecDeque<Arc<Entry>>,
    /// When the client sent its last request.
    requested_at: Instant,
    /// The number of the first event after the last list.
    unseen_event: Option<usize>,
    /// Whether Traefik has listed the services.
    has_polled: bool,
    /// Whether the client has waited for its own container, which may never be listed.
    has_awaited_own: bool,
}

impl Session {
    pub(super) fn new(catalog: watch::Receiver<Arc<Catalog>>, peer: Peer) -> Self {
        Self {
            catalog,
            peer,
            listed: VecDeque::new(),
            requested_at: Instant::now(),
            unseen_event: None,
            has_polled: false,
            has_awaited_own: false,
        }
    }

    pub(super) async fn respond(&mut self, request: &Parts, now: Instant) -> Response {
        if now - std::mem::replace(&mut self.requested_at, now) > SEQUENCE_GAP {
            self.listed.clear();
        }
        self.peer.turn().await;
        let response = match self.route(request).await {
            Ok(response) => response,
            Err(BadQuery(message)) => error(StatusCode::BAD_REQUEST, &message),
        };
        let swarm = if self.catalog.borrow().has_swarm() { "active/manager" } else { "inactive" };
        let headers = [("api-version", API_VERSION), ("ostype", "linux"), ("swarm", swarm)];
        (headers, response).into_response()
    }

    async fn route(&mut self, request: &Parts) -> Result<Response, BadQuery> {
        let catalog = self.catalog.borrow().clone();
        let viewer = Viewer::new(request, &self.peer);
        let query = request.uri.query().unwrap_or_default();
        let path: Vec<_> = request.uri.path().split('/').filter(|part| !part.is_empty()).collect();
        let path = match path.as_slice() {
            [first, rest @ ..] if is_version(first) => rest,
            path => path,
        };
        let response = match (&request.method, path) {
            (&Method::GET | &Method::HEAD, ["_ping"]) => "OK".into_response(),
            (&Method::GET, ["version"]) => ok(encode(&documents::version())),
            (&Method::GET, ["info"]) => {
                // Caddy skips the services until a later answer reports an active Swarm.
                if !catalog.has_swarm() {
                    self.peer.reads_services.store(false, Ordering::Relaxed);
                }
                ok(encode(&documents::info(&catalog)))
            }
            (&Method::GET, ["containers", "json"]) => {
                self.list(&catalog, &viewer, Query::parse(query, CONTAINER_FILTERS)?).await
            }
            (&Method::GET, ["containers", key, "json"]) => self.inspect(&viewer, key).await,
            (&Method::GET, ["networks"]) => {
                let query = Query::parse(query, NETWORK_FILTERS)?;
                let matching = self.networks(&catalog, |network| query.matches_network(network));
                ok(encode(&matching.into()))
            }
            (&Method::GET, ["networks", key]) => self.inspect_network(&catalog, key),
            (&Method::GET, ["events"]) => {
                self.subscribe(&catalog, viewer, Query::parse(query, EVENT_FILTERS)?)
            }
            (&Method::GET, ["configs"]) => {
                self.peer.reads_services.store(true, Ordering::Relaxed);
                ok("[]\n")
            }
            (&Method::GET, [segment] | [segment, _]) => match Collection::from_segment(segment) {
                Some(kind) => self.read_swarm(&viewer, kind, path.get(1).copied(), query).await?,
                None => error(StatusCode::FORBIDDEN, FORBIDDEN),
            },
            _ => error(StatusCode::FORBIDDEN, FORBIDDEN),
        };
        // Traefik's Docker provider reads the containers only after a change.
        if let Some(pid) = self.peer.traefik_pid
            && (path.first() == Some(&"containers") || catalog.pollers.has_found_change(pid))
        {
            catalog.reloads.note_read(pid);
        }
        Ok(response)
    }

    async fn read_swarm(
        &mut self,
        viewer: &Viewer,
        kind: Collection,
        key: Option<&str>,
        query: &str,
    ) -> Result<Response, BadQuery> {
        if let (Viewer::Traefik, Collection::Services, None) = (viewer, kind, key) {
            // A new connection may follow a poll that failed halfway.
            if let Some(pid) = self.peer.traefik_pid.filter(|_| self.has_polled) {
                hold_poll(&mut self.catalog, pid).await;
            }
            self.has_polled = true;
            let catalog = self.catalog.borrow();
            catalog.pollers.note_poll(
                self.peer.traefik_pid,
                &catalog.swarm,
                catalog.routes_version,
            );
        }
        let api = SwarmApi { swarm: &self.swarm(), viewer, peer: &self.peer };
        match key {
            Some(key) => Ok(api.inspect(kind, key)),
            None => api.list(kind, query).await,
        }
    }

    /// The services, tasks and nodes that this client sees.
    fn swarm(&self) -> Arc<Swarm> {
        let catalog = self.catalog.borrow();
        let polled = self.peer.traefik_pid.and_then(|pid| catalog.pollers.state_for(pid));
        polled.unwrap_or_else(|| catalog.swarm.clone())
    }

    fn networks(&self, catalog: &Catalog, matches: impl Fn(&NetworkHeader) -> bool) -> Vec<Value> {
        if !catalog.is_swarm_socket() {
            let own = matches(&catalog.header).then(|| documents::network(&catalog.header, SCOPE));
            return Vec::from_iter(own);
        }
        let networks = self.swarm().networks.clone().into_iter();
        let headers = networks.map(|(name, settings)| NetworkHeader { name, settings });
        headers.filter(matches).map(|header| documents::network(&header, "swarm")).collect()
    }

    fn inspect_network(&self, catalog: &Catalog, key: &str) -> Response {
        let named = self.networks(catalog, |network| network.name == key).pop();
        let by_id = || self.networks(catalog, |network| network.settings.id.starts_with(key)).pop();
        match named.or_else(by_id) {
            Some(network) if catalog.is_swarm_socket() => ok(encode(&network)),
            Some(_) => ok(documents::network_details(catalog).clone()),
            None => error(StatusCode::NOT_FOUND, &format!("network {key} not found")),
        }
    }

    /// Lists containers. The body refers to the shared documents, so a slow reader holds no copy.
    async fn list(&mut self, catalog: &Catalog, viewer: &Viewer, query: Query) -> Response {
        self.listed.clear();
        let mut parts = vec![Bytes::from_static(b"[")];
        let reads_services = self.peer.reads_services.load(Ordering::Relaxed);
        for entries in catalog.newest_first.chunks(CONTAINERS_PER_TURN) {
            self.peer.turn().await;
            for entry in entries.iter().filter_map(|entry| viewer.view(entry)) {
                let entry = if reads_services { entry.task_version() } else { entry };
                if (query.all || entry.container.running)
                    && query.limit != Some(self.listed.len())
                    && query.matches_container(entry)
                {
                    let skipped_comma = usize::from(self.listed.is_empty());
                    parts.push(documents::list_item(entry).slice(skipped_comma..));
                    self.listed.push_back(entry.clone());
                }
            }
        }
        parts.push(Bytes::from_static(b"]\n"));
        self.unseen_event = Some(catalog.next_event());
        self.peer.position.advance(catalog.next_event());

        let length: usize = parts.iter().map(Bytes::len).sum();
        let peer = self.peer.clone();
        let body = stream::iter(parts).enumerate().then(move |(index, part)| {
            let peer = index.is_multiple_of(CONTAINERS_PER_TURN).then(|| peer.clone());
            async move {
                if let Some(peer) = peer {
                    peer.turn().await;
                }
                Ok::<_, !>(part)
            }
        });
        ([(CONTENT_LENGTH, length)], ok(Body::from_stream(body))).into_response()
    }

    async fn inspect(&mut self, viewer: &Viewer, key: &str) -> Response {
        // Caddy reads its own networks as it starts, and without them finds no upstreams.
        if self.peer.container_id.as_deref() == Some(key) && !self.has_awaited_own {
            self.has_awaited_own = true;
            let is_listed = |catalog: &Arc<Catalog>| catalog.find(key).is_some();
            let _ = timeout(LISTING_TIMEOUT, self.catalog.wait_for(is_listed)).await;
        }
        let catalog = self.catalog.borrow().clone();
        let listed = self.listed.pop_front().filter(|next| next.id == key);
        if listed.is_none() {
            self.listed.clear();
        }
        match listed.as_ref().or_else(|| viewer.view(catalog.find(key)?)) {
            Some(entry) => ok(documents::container_details(entry).clone()),
            None => error(StatusCode::NOT_FOUND, &format!("No such container: {key}")),
        }
    }

    fn subscribe(&mut self, catalog: &Catalog, viewer: Viewer, query: Query) -> Response {
        self.listed.clear();
        let position = match query.since.or(query.until) {
            Some(_) => catalog.first_event,
            None => self.unseen_event.take().unwrap_or(catalog.next_event()),
        };
        let is_traefik = matches!(viewer, Viewer::Traefik);
        let tracked = is_traefik.then(|| catalog.followers.add(&self.peer.position));
        let catalog = self.catalog.clone();
        let peer = self.peer.clone();
        let next_batch = is_traefik.then(Instant::now);
        ok(Subscription { catalog, peer, viewer, query, position, next_batch, _tracked: tracked }
            .into_body())
    }
}

/// Whether a path segment is an API version, such as `v1.24`.
fn is_version(segment: &str) -> bool {
    let number = segment.strip_prefix('v');
    number.is_some_and(|number| number.bytes().all(|byte| byte == b'.' || byte.is_ascii_digit()))
}

pub(super) fn ok(json: impl Into<Body>) -> Response {
    let body: Body = json.into();
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}

pub(super) fn error(status: StatusCode, message: &str) -> Response {
    (status, ok(encode(&json!({"message": message})))).into_response()
}

/// The message of a 403. `docker inspect` tries each kind of object in turn, and continues after an
/// error only if it contains "not supported".
const FORBIDDEN: &str = "this request is not supported: overlayd's discovery socket only lists and \
    inspects containers, networks, services, tasks and nodes, and streams events; use Docker's own \
    socket for anything else";
/// How many containers are filtered or sent before other clients get a turn.
const CONTAINERS_PER_TURN: usize = 16;
/// How long a client waits for its own container, which is listed only after it has started.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest pause after which an inspect is still answered as of the preceding list.
const SEQUENCE_GAP: Duration = Duration::from_secs(5);
