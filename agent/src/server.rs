//! Answers the API on `<run-dir>/api.sock`. Each handler is one call into the part that does the work.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use api::types::{
    ApplyAnswer, ApplyRequest, ApproveRequest, AttachRequest, Backend, DrainEndpointRequest,
    DrainRequest, Drained, Endpoint, Event, Flows, InitAnswer, InitRequest, JoinProgress,
    JoinRequest, MintedToken, MoveRequest, Network, NetworkDetail, NetworkRequest, Node, Pair,
    PendingJoin, PlanAnswer, Policy, PolicyRequest, PolicyTest, PolicyVerdict, PromoteRequest,
    RemoveRequest, RemovedNode, RingStatus, Service, ServiceDetail, SettingRequest,
    SettingsRequest, Status, TestRequest, Token, TokenRequest, Traffic, WaitRequest,
};
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, FromRequest, Path as UrlPath, Query, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use bytes::Bytes;
use futures_util::StreamExt as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;

use crate::commands;
use crate::node::Agent;
use crate::ports::{held, not_held};
use crate::{
    docker, endpoints, lifecycle, metrics, networks, nodes, pairs, policies, services, settings,
    status, tokens, traffic, tunnel_key,
};

/// Opens the socket: mode 0660, group `overlayd` where it exists. The run directory is private until then.
///
/// # Errors
/// The path cannot be used.
pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    if let Ok(Some(group)) = nix::unistd::Group::from_name("overlayd") {
        chown(path, None, Some(group.gid.as_raw()))?;
        if let Some(run_dir) = path.parent() {
            chown(run_dir, None, Some(group.gid.as_raw()))?;
        }
    }
    Ok(listener)
}

/// Serves until cancelled; requests under way are finished.
///
/// # Errors
/// The listener fails.
pub(crate) async fn run(
    agent: Arc<Agent>,
    listener: UnixListener,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let router = router(agent);
    axum::serve(listener, router).with_graceful_shutdown(cancel.cancelled_owned()).await?;
    Ok(())
}

fn router(agent: Arc<Agent>) -> Router {
    Router::new()
        .route("/metrics", get(get_metrics))
        .route("/v1/status", get(get_status))
        .route("/v1/init", post(init))
        .route("/v1/join", post(join))
        .route("/v1/leave", post(leave))
        .route("/v1/new-identity", post(new_identity))
        .route("/v1/trust-disk", post(trust_disk))
        .route("/v1/settings", post(set_settings))
        .route("/v1/key/rotate", post(rotate_key))
        .route("/v1/nodes", get(list_nodes))
        .route("/v1/nodes/{node}", delete(remove_node))
        .route("/v1/joins", get(list_joins))
        .route("/v1/joins/{code}/approve", post(approve))
        .route("/v1/joins/{code}/reject", post(reject))
        .route("/v1/tokens", get(list_tokens).post(create_token))
        .route("/v1/tokens/{id}", delete(revoke_token))
        .route("/v1/networks", get(list_networks).post(create_network))
        .route("/v1/networks/{network}", get(inspect_network).delete(remove_network))
        .route("/v1/networks/{network}/isolate", post(isolate))
        .route("/v1/networks/{network}/watch", post(watch))
        .route("/v1/policies", get(list_policies).post(allow))
        .route("/v1/policies/test", post(test_policy))
        .route("/v1/policies/{policy}", delete(remove_policy))
        .route("/v1/flows/refused", get(refused))
        .route("/v1/flows/seen", get(seen))
        .route("/v1/endpoints", get(list_endpoints).post(attach))
        .route("/v1/endpoints/{*endpoint}", get(inspect_endpoint).delete(detach))
        .route("/v1/drain", post(drain_endpoint))
        .route("/v1/apply", post(apply))
        .route("/v1/remove", post(remove))
        .route("/v1/services", get(list_services))
        .route("/v1/services/{service}", get(inspect_service).delete(remove_service))
        .route("/v1/services/{service}/ps", get(list_backends))
        .route("/v1/services/{service}/backends/{backend}/drain", post(drain_backend))
        .route("/v1/services/{service}/move", post(move_service))
        .route("/v1/nodes/{node}/drain", post(drain_node))
        .route("/v1/nodes/{node}/promote", post(promote_node))
        .route("/v1/nodes/{node}/demote", post(demote_node))
        .route("/v1/traffic", get(traffic))
        .route("/v1/test", post(test))
        .route("/v1/ipam", get(ipam))
        .route("/v1/plan", get(plan))
        .route("/v1/verify", post(verify))
        .route("/v1/wait", post(wait))
        .route("/v1/events", get(events))
        .route("/docker/{method}", post(docker_call))
        .fallback(unknown)
        .method_not_allowed_fallback(unknown)
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(agent)
}

type Shared = State<Arc<Agent>>;
type Answer<T> = Result<Json<T>, Failure>;

async fn get_status(State(agent): Shared) -> Json<Status> {
    Json(status::of(&agent).await)
}

async fn get_metrics(State(agent): Shared) -> impl IntoResponse {
    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], metrics::text(&agent).await)
}

async fn init(State(agent): Shared, Input(request): Input<InitRequest>) -> Answer<InitAnswer> {
    whole(async move { lifecycle::init(&agent, request).await }).await.map(Json)
}

async fn join(State(agent): Shared, Input(request): Input<JoinRequest>) -> Response {
    let (progress, lines) = mpsc::channel(16);
    let closing = agent.closing.clone();
    tokio::spawn(lifecycle::join_reporting(agent, request, progress));
    let lines = futures_util::stream::unfold(lines, |mut lines| async {
        lines.recv().await.map(|line: JoinProgress| (ndjson(&line), lines))
    });
    stream(Body::from_stream(lines.take_until(closing.cancelled_owned())))
}

async fn trust_disk(State(agent): Shared) -> Answer<Empty> {
    agent.joined()?.gossip.trust_disk().await;
    Ok(Json(Empty {}))
}

async fn new_identity(State(agent): Shared) -> Answer<Empty> {
    whole(async move { lifecycle::new_identity(&agent).await }).await.map(|()| Json(Empty {}))
}

async fn leave(State(agent): Shared) -> Answer<Empty> {
    whole(async move { lifecycle::leave(&agent).await }).await.map(|()| Json(Empty {}))
}

async fn set_settings(
    State(agent): Shared,
    Input(request): Input<SettingsRequest>,
) -> Answer<Empty> {
    settings::set(&*agent.joined()?, &request).await.map(|()| Json(Empty {}))
}

async fn rotate_key(State(agent): Shared) -> Answer<Empty> {
    whole(async move { tunnel_key::rotate(&agent, &*agent.joined()?).await })
        .await
        .map(|()| Json(Empty {}))
}

async fn promote_node(
    State(agent): Shared,
    UrlPath(node): UrlPath<String>,
    Input(request): Input<PromoteRequest>,
) -> Answer<Node> {
    nodes::promote(&*agent.joined()?, &node, &request).await.map(Json)
}

async fn demote_node(State(agent): Shared, UrlPath(node): UrlPath<String>) -> Answer<Node> {
    nodes::demote(&*agent.joined()?, &node).await.map(Json)
}

async fn list_nodes(State(agent): Shared) -> Answer<Vec<Node>> {
    Ok(Json(nodes::list(&*agent.joined()?)))
}

#[derive(Deserialize)]
struct Force {
    #[serde(default)]
    force: bool,
}

async fn remove_node(
    State(agent): Shared,
    UrlPath(node): UrlPath<String>,
    Query(Force { force }): Query<Force>,
) -> Answer<RemovedNode> {
    nodes::remove(&*agent.joined()?, &node, force).await.map(Json)
}

async fn list_joins(State(agent): Shared) -> Answer<Vec<PendingJoin>> {
    nodes::pending(&*agent.joined()?).await.map(Json)
}

async fn approve(
    State(agent): Shared,
    UrlPath(code): UrlPath<String>,
    Input(request): Input<ApproveRequest>,
) -> Answer<PendingJoin> {
    nodes::approve(&*agent.joined()?, &code, &request).await.map(Json)
}

async fn reject(State(agent): Shared, UrlPath(code): UrlPath<String>) -> Answer<PendingJoin> {
    nodes::reject(&*agent.joined()?, &code).await.map(Json)
}

async fn list_tokens(State(agent): Shared) -> Answer<Vec<Token>> {
    Ok(Json(tokens::list(&*agent.joined()?)))
}

async fn create_token(
    State(agent): Shared,
    Input(request): Input<TokenRequest>,
) -> Answer<MintedToken> {
    tokens::create(&*agent.joined()?, &request).await.map(Json)
}

async fn revoke_token(State(agent): Shared, UrlPath(id): UrlPath<String>) -> Answer<Empty> {
    tokens::revoke(&*agent.joined()?, &id).await.map(|()| Json(Empty {}))
}

async fn list_networks(State(agent): Shared) -> Answer<Vec<Network>> {
    Ok(Json(networks::list(&agent.joined()?.state())))
}

async fn create_network(
    State(agent): Shared,
    Input(request): Input<NetworkRequest>,
) -> Answer<Network> {
    networks::create(&*agent.joined()?, request, rand::random()).await.map(Json)
}

async fn inspect_network(
    State(agent): Shared,
    UrlPath(network): UrlPath<String>,
) -> Answer<NetworkDetail> {
    networks::inspect::inspect(&agent, &network).map(Json)
}

async fn remove_network(State(agent): Shared, UrlPath(network): UrlPath<String>) -> Answer<Empty> {
    networks::remove(&*agent.joined()?, &network).await.map(|()| Json(Empty {}))
}

async fn isolate(
    State(agent): Shared,
    UrlPath(network): UrlPath<String>,
    Input(SettingRequest { undo }): Input<SettingRequest>,
) -> Answer<Empty> {
    let joined = agent.joined()?;
    let by = joined.id;
    let isolate = |settings: &mut gossip::NetworkSettings| {
        settings.isolated = !undo;
        // what a manager isolates is not for a worker to open again
        settings.requested_by = if undo { settings.requested_by } else { by };
    };
    policies::set(&joined, &network, isolate).await?;
    Ok(Json(Empty {}))
}

async fn watch(
    State(agent): Shared,
    UrlPath(network): UrlPath<String>,
    Input(SettingRequest { undo }): Input<SettingRequest>,
) -> Answer<Empty> {
    let joined = agent.joined()?;
    policies::set(&joined, &network, |settings| settings.watched = !undo).await?;
    Ok(Json(Empty {}))
}

async fn list_policies(State(agent): Shared) -> Answer<Vec<Policy>> {
    Ok(Json(policies::list(&agent.joined()?.state())))
}

async fn allow(State(agent): Shared, Input(request): Input<PolicyRequest>) -> Answer<Policy> {
    policies::allow(&*agent.joined()?, &request).await.map(Json)
}

async fn remove_policy(State(agent): Shared, UrlPath(policy): UrlPath<String>) -> Answer<Empty> {
    policies::remove(&*agent.joined()?, &policy).await.map(|()| Json(Empty {}))
}

async fn test_policy(
    State(agent): Shared,
    Input(request): Input<PolicyTest>,
) -> Answer<PolicyVerdict> {
    policies::test(&agent.joined()?.state(), &request).map(Json)
}

async fn refused(State(agent): Shared) -> Answer<Flows> {
    policies::of_all(&*agent.joined()?, commands::Which::Refused).await.map(Json)
}

async fn seen(State(agent): Shared) -> Answer<Flows> {
    policies::of_all(&*agent.joined()?, commands::Which::Seen).await.map(Json)
}

#[derive(Deserialize)]
struct Own {
    #[serde(default)]
    own: bool,
}

async fn list_endpoints(
    State(agent): Shared,
    Query(Own { own }): Query<Own>,
) -> Answer<Vec<Endpoint>> {
    endpoints::list(&agent, own).map(Json)
}

async fn attach(State(agent): Shared, Input(request): Input<AttachRequest>) -> Answer<Endpoint> {
    whole(async move { endpoints::attach(&agent, request).await }).await.map(Json)
}

async fn inspect_endpoint(
    State(agent): Shared,
    UrlPath(endpoint): UrlPath<String>,
) -> Answer<Endpoint> {
    endpoints::inspect(&agent, &endpoint).map(Json)
}

async fn detach(State(agent): Shared, UrlPath(endpoint): UrlPath<String>) -> Answer<Empty> {
    whole(async move { endpoints::detach(&agent, &endpoint).await }).await.map(|()| Json(Empty {}))
}

async fn apply(State(agent): Shared, Input(request): Input<ApplyRequest>) -> Answer<ApplyAnswer> {
    // one that nobody waits for any more must still end whole
    let joined = agent.joined()?;
    let apply = tokio::spawn(async move {
        let answer = services::apply(&joined, request).await?;
        if answer.applied && !answer.changes.is_empty() {
            held::settled(&agent, &joined, PUBLISHED).await;
        }
        Ok(answer)
    });
    apply.await.map_err(|error| Failure::internal("internal", &error))?.map(Json)
}

async fn remove(State(agent): Shared, Input(request): Input<RemoveRequest>) -> Answer<ApplyAnswer> {
    let joined = agent.joined()?;
    let remove = tokio::spawn(async move { services::remove(&joined, request).await });
    remove.await.map_err(|error| Failure::internal("internal", &error))?.map(Json)
}

async fn list_services(State(agent): Shared) -> Answer<Vec<Service>> {
    Ok(Json(services::list(&agent.joined()?.state(), &agent.unreachable.borrow().clone())))
}

async fn inspect_service(
    State(agent): Shared,
    UrlPath(service): UrlPath<String>,
) -> Answer<ServiceDetail> {
    let state = agent.joined()?.state();
    let mut detail = services::inspect(&state, &agent.unreachable.borrow().clone(), &service)?;
    services::show_ends(&state, &agent.draining.borrow(), &service, &mut detail.serving)?;
    detail.not_held = not_held(&detail.service, &agent.keeper.borrow().refused);
    Ok(Json(detail))
}

async fn remove_service(State(agent): Shared, UrlPath(service): UrlPath<String>) -> Answer<Empty> {
    services::remove_one(&*agent.joined()?, &service).await.map(|()| Json(Empty {}))
}

async fn move_service(
    State(agent): Shared,
    UrlPath(service): UrlPath<String>,
    Input(MoveRequest { node }): Input<MoveRequest>,
) -> Answer<Empty> {
    services::move_to(&*agent.joined()?, &service, &node).await.map(|()| Json(Empty {}))
}

async fn list_backends(
    State(agent): Shared,
    UrlPath(service): UrlPath<String>,
) -> Answer<Vec<Backend>> {
    let state = agent.joined()?.state();
    let mut backends = services::backends(&state, &agent.unreachable.borrow().clone(), &service)?;
    services::show_ends(&state, &agent.draining.borrow(), &service, &mut backends)?;
    Ok(Json(backends))
}

async fn drain_backend(
    State(agent): Shared,
    UrlPath((service, backend)): UrlPath<(String, String)>,
    Input(DrainRequest { undo }): Input<DrainRequest>,
) -> Answer<Backend> {
    services::drain_backend(&*agent.joined()?, &service, &backend, !undo).await.map(Json)
}

async fn drain_endpoint(
    State(agent): Shared,
    Input(DrainEndpointRequest { endpoint }): Input<DrainEndpointRequest>,
) -> Answer<Drained> {
    services::drain_endpoint(&*agent.joined()?, &endpoint).await.map(Json)
}

async fn drain_node(
    State(agent): Shared,
    UrlPath(node): UrlPath<String>,
    Input(DrainRequest { undo }): Input<DrainRequest>,
) -> Answer<Empty> {
    services::drain_node(&*agent.joined()?, &node, !undo).await.map(|()| Json(Empty {}))
}

async fn traffic(State(agent): Shared) -> Answer<Traffic> {
    traffic::of_all(&*agent.joined()?).await.map(Json)
}

async fn test(State(agent): Shared, Input(request): Input<TestRequest>) -> Answer<Vec<Pair>> {
    let joined = agent.joined()?;
    whole(async move { pairs::test(&joined, &request).await }).await.map(Json)
}

async fn ipam(State(agent): Shared) -> Answer<Vec<RingStatus>> {
    Ok(Json(status::rings(&*agent.joined()?)))
}

async fn plan(State(agent): Shared) -> Answer<PlanAnswer> {
    status::plan(&agent).await.map(Json)
}

#[derive(Deserialize)]
struct Repair {
    #[serde(default)]
    repair: bool,
}

async fn verify(
    State(agent): Shared,
    Query(Repair { repair }): Query<Repair>,
) -> Answer<PlanAnswer> {
    status::verify(&agent, repair).await.map(Json)
}

async fn wait(State(agent): Shared, Input(request): Input<WaitRequest>) -> Answer<Empty> {
    status::wait(&agent, &request).await.map(|()| Json(Empty {}))
}

/// What the keeper passes on of what Docker says; Docker knows no other failures than those in the answer.
async fn docker_call(
    State(agent): Shared,
    UrlPath(method): UrlPath<String>,
    body: Bytes,
) -> Json<serde_json::Value> {
    let call = async move { Ok(docker::answer(&agent, &method, &body).await) };
    Json(whole(call).await.unwrap_or_else(keeper::docker::failure))
}

async fn events(State(agent): Shared) -> Response {
    let events = agent.events.listen();
    let closing = agent.closing.clone();
    let lines = futures_util::stream::unfold(events, |mut events| async {
        loop {
            match events.recv().await {
                Ok(event) => return Some((event, events)),
                // a slow reader loses the oldest
                Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    });
    let lines = lines.map(|event: Event| ndjson(&event));
    stream(Body::from_stream(lines.take_until(closing.cancelled_owned())))
}

async fn unknown(request: Request) -> Failure {
    Failure::not_found("unknown_route", format!("no {} {}", request.method(), request.uri().path()))
        .hint("is the command of another overlayd version than the agent?")
}

/// Carries out what must not end half-way when whoever asked has gone.
async fn whole<T: Send + 'static>(
    command: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> Result<T, Failure> {
    tokio::spawn(command).await.map_err(|error| Failure::internal("internal", &error))?
}

/// An empty answer: `{}`.
#[derive(Serialize)]
struct Empty {}

/// A JSON body whose faults are answered like all others; nothing at all means the defaults.
struct Input<T>(T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Input<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self, Failure> {
        let malformed = |error: &(dyn std::error::Error + 'static)| {
            Failure::bad_request("bad_request", "the request's body is not what is expected here")
                .because(error)
        };
        let body = Bytes::from_request(request, state).await;
        let body = body.map_err(|error| malformed(&error))?;
        let body = if body.is_empty() { b"{}".as_slice() } else { &body };
        serde_json::from_slice(body).map(Input).map_err(|error| malformed(&error))
    }
}

fn ndjson(line: &impl Serialize) -> io::Result<Bytes> {
    let mut bytes = serde_json::to_vec(line)?;
    bytes.push(b'\n');
    Ok(bytes.into())
}

fn stream(body: Body) -> Response {
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

/// Longest request, in bytes.
const MAX_BODY: usize = 1 << 20;
/// How long an answer may wait until the ports that were asked for are published here.
const PUBLISHED: Duration = Duration::from_secs(3);
