//! Answers the requests of one connection. Every request that is not listed here gets 403.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use super::catalog::{Catalog, Entry};
use super::documents::{self, API_VERSION, encode};
use super::events::Subscription;
use super::peers::Peer;
use super::query::{BadQuery, CONTAINER_FILTERS, EVENT_FILTERS, NETWORK_FILTERS, Query};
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
}

impl Session {
    pub(super) fn new(catalog: watch::Receiver<Arc<Catalog>>, peer: Peer) -> Self {
        Self {
            catalog,
            peer,
            listed: VecDeque::new(),
            requested_at: Instant::now(),
            unseen_event: None,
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
        let headers = [("api-version", API_VERSION), ("ostype", "linux"), ("swarm", "inactive")];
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
        Ok(match (&request.method, path) {
            (&Method::GET | &Method::HEAD, ["_ping"]) => "OK".into_response(),
            (&Method::GET, ["version"]) => ok(encode(&documents::version())),
            (&Method::GET, ["info"]) => ok(encode(&documents::info(&catalog))),
            (&Method::GET, ["containers", "json"]) => {
                self.list(&catalog, &viewer, Query::parse(query, CONTAINER_FILTERS)?).await
            }
            (&Method::GET, ["containers", key, "json"]) => self.inspect(&catalog, &viewer, key),
            (&Method::GET, ["networks"]) => {
                let matches =
                    Query::parse(query, NETWORK_FILTERS)?.matches_network(&catalog.header);
                let network = matches.then(|| documents::network(&catalog.header));
                ok(encode(&network.into_iter().collect::<Value>()))
            }
            (&Method::GET, ["networks", key]) => {
                if catalog.header.name == *key || catalog.header.settings.id.starts_with(key) {
                    ok(documents::network_details(&catalog).clone())
                } else {
                    error(StatusCode::NOT_FOUND, &format!("network {key} not found"))
                }
            }
            (&Method::GET, ["events"]) => {
                self.subscribe(&catalog, viewer, Query::parse(query, EVENT_FILTERS)?)
            }
            _ => error(StatusCode::FORBIDDEN, FORBIDDEN),
        })
    }

    /// Lists containers. The body refers to the shared documents, so a slow reader holds no copy.
    async fn list(&mut self, catalog: &Catalog, viewer: &Viewer, query: Query) -> Response {
        self.listed.clear();
        let mut parts = vec![Bytes::from_static(b"[")];
        for entries in catalog.newest_first.chunks(CONTAINERS_PER_TURN) {
            self.peer.turn().await;
            for entry in entries.iter().filter_map(|entry| viewer.view(entry)) {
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
                Ok::<_, Infallible>(part)
            }
        });
        ([(CONTENT_LENGTH, length)], ok(Body::from_stream(body))).into_response()
    }

    fn inspect(&mut self, catalog: &Catalog, viewer: &Viewer, key: &str) -> Response {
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
        let (catalog, peer) = (self.catalog.clone(), self.peer.clone());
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

fn ok(json: impl Into<Body>) -> Response {
    let body: Body = json.into();
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}

fn error(status: StatusCode, message: &str) -> Response {
    (status, ok(encode(&json!({"message": message})))).into_response()
}

/// The message of a 403. `docker inspect` tries each kind of object in turn, and continues after an
/// error only if it contains "not supported".
const FORBIDDEN: &str = "this request is not supported: overlayd's discovery socket only lists and \
    inspects containers and networks, and streams events; use Docker's own socket for anything else";
/// How many containers are filtered or sent before other clients get a turn.
const CONTAINERS_PER_TURN: usize = 16;
/// The longest pause after which an inspect is still answered as of the preceding list.
const SEQUENCE_GAP: Duration = Duration::from_secs(5);
