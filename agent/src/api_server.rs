//! The HTTP API on `<run-dir>/api.sock`. Each handler is one call into the module that does the
//! work.

use std::io;
use std::os::unix::fs::chown;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use api::route::Handlers;
use api::routes;
use api::types::{ApplyAnswer, ApplyRequest, Event, JoinProgress, JoinRequest};
use axum::extract::{DefaultBodyLimit, Path as UrlPath, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use codes::ErrorCode;
use futures_util::{Stream, StreamExt as _, stream};
use hyper_util::rt::TokioIo;
use keeper::paths::replace_socket;
use tokio::net::UnixListener;
use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;

use crate::cluster::{event_history, nodes, tokens};
use crate::dataplane::tunnel_key;
use crate::diagnostics::{connectivity, metrics, status, why};
use crate::encryption;
use crate::networks::policies::{self, FlowKind};
use crate::ports::{health_check, held, not_held};
use crate::services::traffic;
use crate::state::Agent;
use crate::{
    backup, docker_engine, docker_plugin, endpoints, flow_history, membership, networks, services,
};

/// Binds the API socket with mode 0660, and group `overlayd` if that exists. The run directory must
/// stay private until these permissions are set.
///
/// # Errors
/// The path cannot be used.
pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    let listener = replace_socket(path, 0o660)?;
    if let Ok(Some(group)) = crate::host::nss::group_id("overlayd") {
        chown(path, None, Some(group))?;
        if let Some(run_dir) = path.parent() {
            chown(run_dir, None, Some(group))?;
        }
    }
    Ok(listener)
}

/// Serves until cancelled, and then finishes the requests in progress.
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
    let mut api = Handlers::new(agent.clone());
    for add in [of_this_node, of_members, of_networks, of_endpoints, of_services] {
        add(&mut api);
    }
    Router::new()
        .route("/metrics", get(get_metrics))
        .route("/docker/{method}", post(docker_call))
        .route("/connect/{endpoint}/{port}", post(connect))
        .with_state(agent)
        .merge(api.into_router())
        .fallback(unknown)
        .method_not_allowed_fallback(unknown)
        .layer(DefaultBodyLimit::max(api::types::MAX_REQUEST_BYTES))
}

type Api = Handlers<Arc<Agent>>;
type Shared = State<Arc<Agent>>;

fn of_this_node(api: &mut Api) {
    api.on(routes::status, |agent, ()| async move { Ok(status::local_report(&agent).await) });
    api.on(routes::cluster_status, |agent, ()| async move {
        Ok(status::peers::of_cluster(&agent).await)
    });
    api.on(routes::init, |agent, (request,)| {
        run_to_completion(async move { membership::init(&agent, request).await })
    });
    api.lines(routes::join, join);
    api.on(routes::leave, |agent, ()| {
        run_to_completion(async move { membership::leave(&agent).await })
    });
    api.on(routes::new_identity, |agent, ()| {
        run_to_completion(async move { membership::new_identity(&agent).await })
    });
    api.on(routes::trust_disk, |agent, ()| async move { agent.joined()?.trust_disk().await });
    api.on(routes::pre_shutdown, |agent, ()| async move {
        health_check::announce_shutdown(&agent).await;
        // A host outside a cluster has no backends.
        let Ok(joined) = agent.joined() else { return Ok(Vec::<String>::new()) };
        let unreachable = agent.backends.unreachable.borrow().clone();
        let drained = services::shutdown::drain(&joined, &unreachable).await?;
        if !drained.is_empty() && status::settle::has_swarm_reader(&joined) {
            status::settle::await_proxies(&agent, status::settle::Occasion::Shutdown).await?;
        }
        Ok(drained)
    });
    api.on(routes::backup, |agent, ()| async move {
        backup::create(&agent.data_dir, &*agent.joined()?).await
    });
    api.on(routes::rotate_key, |agent, ()| {
        run_to_completion(async move {
            tunnel_key::rotate(&agent.data_dir, &agent.dataplane.reconcile, &*agent.joined()?).await
        })
    });
    api.on(routes::plan, |agent, ()| async move { status::plan(&agent).await });
    api.on(routes::verify, |agent, (repair,)| async move { status::verify(&agent, repair).await });
    api.on(routes::settle, |agent, ()| async move { status::settle::of_cluster(&agent).await });
    api.on(routes::settle_node, |agent, (node,)| async move {
        status::settle::of_node(&agent, &node).await
    });
    api.on(routes::docker_daemon, |agent, (node,)| async move {
        docker_engine::identify_on(&*agent.joined()?, &node).await
    });
    api.on(routes::reserve_addresses, |agent, (node, request)| async move {
        endpoints::replica_addresses::reserve_on(&agent, &node, request).await
    });
    api.on(routes::wait, |agent, (request,)| async move { status::wait(&agent, &request).await });
    api.lines(routes::events, events);
    api.on(routes::event_history, |agent, (query,)| async move {
        event_history::merged(&agent.events, agent.joined().ok().as_deref(), query).await
    });
}

fn of_members(api: &mut Api) {
    api.on(routes::set, |agent, (request,)| {
        run_to_completion(async move { encryption::set(&agent, &request).await })
    });
    api.on(routes::raise_level, |agent, (request,)| {
        run_to_completion(async move { encryption::raise_level(&agent, &request).await })
    });
    api.on(routes::nodes, |agent, ()| async move { Ok(nodes::list(&*agent.joined()?)) });
    api.on(routes::reachability, |agent, ()| async move {
        Ok(status::reachability::of_cluster(&*agent.joined()?).await)
    });
    api.on(routes::remove_node, |agent, (node, force)| async move {
        nodes::remove(&*agent.joined()?, &node, force).await
    });
    api.on(routes::promote, |agent, (node, request)| async move {
        nodes::promote(&*agent.joined()?, &node, &request).await
    });
    api.on(routes::demote, |agent, (node,)| async move {
        nodes::demote(&*agent.joined()?, &node).await
    });
    api.on(routes::drain_node, |agent, (node, request)| async move {
        services::drain_node(agent.joined()?.caller(), &node, !request.undo).await
    });
    api.on(routes::label_node, |agent, (node, request)| async move {
        nodes::label(&*agent.joined()?, &node, &request).await
    });
    api.on(routes::joins, |agent, ()| async move { nodes::pending(&*agent.joined()?).await });
    api.on(routes::approve, |agent, (code, request)| async move {
        nodes::approve(&*agent.joined()?, &code, &request).await
    });
    api.on(routes::reject, |agent, (code,)| async move {
        nodes::reject(&*agent.joined()?, &code).await
    });
    api.on(routes::tokens, |agent, ()| async move { Ok(tokens::list(&*agent.joined()?)) });
    api.on(routes::create_token, |agent, (request,)| async move {
        tokens::create(&*agent.joined()?, &request).await
    });
    api.on(routes::revoke_token, |agent, (id,)| async move {
        tokens::revoke(&*agent.joined()?, &id).await
    });
    api.on(routes::test, |agent, (request,)| {
        run_to_completion(async move { connectivity::test(&*agent.joined()?, &request).await })
    });
}

fn of_networks(api: &mut Api) {
    api.on(routes::networks, |agent, ()| async move {
        Ok(requests::networks::list(&agent.joined()?.state()))
    });
    api.on(
        routes::network,
        |agent, (name,)| async move { networks::inspect::inspect(&agent, &name) },
    );
    api.on(routes::network_summary, |agent, (name,)| async move {
        networks::inspect::summary(&agent, &name)
    });
    api.on(routes::create_network, |agent, (request,)| async move {
        let joined = agent.joined()?;
        let network = networks::create(joined.caller(), request).await?;
        docker_plugin::wait_for_networks(&agent, &joined).await;
        Ok(network)
    });
    api.on(routes::update_network, |agent, (name, request)| {
        run_to_completion(async move {
            encryption::update_network_and_wait(&agent, &name, request).await
        })
    });
    api.on(routes::remove_network, |agent, (name,)| async move {
        networks::remove(agent.joined()?.caller(), &name).await
    });
    api.on(routes::isolate, |agent, (name, request)| async move {
        let joined = agent.joined()?;
        let isolate = |settings: &mut gossip::NetworkSettings| {
            if request.undo {
                requests::isolation::undo(settings)
            } else {
                requests::isolation::isolate(settings, joined.id)
            }
        };
        policies::set(&joined, &name, isolate).await
    });
    api.on(routes::watch, |agent, (name, request)| async move {
        policies::set(&*agent.joined()?, &name, |settings| settings.watched = !request.undo).await
    });
    api.on(routes::ipam, |agent, ()| async move {
        let joined = agent.joined()?;
        Ok(allocator::ring_status(&joined.state(), &joined.members()))
    });
    api.on(routes::policies, |agent, ()| async move {
        Ok(requests::policies::list(&agent.joined()?.state()))
    });
    api.on(routes::allow, |agent, (request,)| async move {
        policies::add(&*agent.joined()?, |state| requests::policies::allow(state, &request)).await
    });
    api.on(routes::allow_to, |agent, (request,)| async move {
        policies::add(&*agent.joined()?, |state| requests::policies::allow_to(state, &request))
            .await
    });
    api.on(routes::allow_sources, |agent, (request,)| async move {
        policies::add(&*agent.joined()?, |state| requests::policies::allow_sources(state, &request))
            .await
    });
    api.on(routes::remove_policy, |agent, (id,)| async move {
        policies::remove(&*agent.joined()?, &id).await
    });
    api.on(routes::test_policy, |agent, (request,)| async move {
        requests::policies::test(&agent.joined()?.state(), &request)
    });
    api.on(routes::why, |agent, (request,)| async move { why::explain(&agent, &request).await });
    api.on(routes::flows, |agent, (query,)| async move {
        flow_history::merged(agent.flows.as_deref(), &*agent.joined()?, query).await
    });
    api.on(routes::refused, |agent, ()| async move {
        policies::cluster_counters(&*agent.joined()?, agent.run_dir(), FlowKind::Refused).await
    });
    api.on(routes::seen, |agent, ()| async move {
        policies::cluster_counters(&*agent.joined()?, agent.run_dir(), FlowKind::Seen).await
    });
}

fn of_endpoints(api: &mut Api) {
    api.on(routes::endpoints, |agent, (own,)| async move { endpoints::list(&agent, own) });
    api.on(routes::endpoint, |agent, (name,)| async move { endpoints::inspect(&agent, &name) });
    api.on(routes::attach, |agent, (request,)| {
        run_to_completion(async move { endpoints::attach(&agent, request).await })
    });
    api.on(routes::drain_endpoint, |agent, (request,)| async move {
        services::drain_endpoint(&*agent.joined()?, &request.endpoint).await
    });
    api.on(routes::detach, |agent, (name,)| {
        run_to_completion(async move { endpoints::detach(&agent, &name).await })
    });
}

fn of_services(api: &mut Api) {
    api.on(routes::apply, |agent, (request,)| run_to_completion(apply(agent, request)));
    api.on(routes::remove, |agent, (request,)| {
        run_to_completion(async move { services::remove(agent.joined()?.caller(), request).await })
    });
    api.on(routes::project, |agent, (name,)| async move {
        Ok(requests::projects::describe(&agent.joined()?.state(), &name))
    });
    api.on(routes::projects, |agent, ()| async move {
        Ok(requests::projects::list(&agent.joined()?.state()))
    });
    api.on(routes::set_project, |agent, (request,)| async move {
        services::set_project(&*agent.joined()?, &request).await
    });
    api.on(routes::set_runs, |agent, (name, request)| async move {
        services::set_runs(&*agent.joined()?, &name, &request).await
    });
    api.on(routes::set_moves, |agent, (name, request)| async move {
        services::set_moves(&*agent.joined()?, &name, &request).await
    });
    api.on(routes::deployments, |agent, ()| async move {
        Ok(requests::deployments::list(&agent.joined()?.state()))
    });
    api.on(routes::set_deployment, |agent, (request,)| async move {
        services::set_deployment(&*agent.joined()?, &request).await
    });
    api.on(routes::services, |agent, ()| async move {
        Ok(requests::services::list(
            &agent.joined()?.state(),
            &agent.backends.unreachable.borrow().clone(),
        ))
    });
    api.on(routes::service, |agent, (name,)| async move {
        let state = agent.joined()?.state();
        let mut detail = requests::services::inspect(
            &state,
            &agent.backends.unreachable.borrow().clone(),
            &name,
        )?;
        services::show_ends(&state, &agent.backends.draining.borrow(), &name, &mut detail.serving)?;
        detail.not_held = not_held(&detail.service, &agent.keeper.status.borrow().refused);
        Ok(detail)
    });
    api.on(routes::backends, |agent, (name,)| async move {
        let state = agent.joined()?.state();
        let mut backends = requests::services::backends(
            &state,
            &agent.backends.unreachable.borrow().clone(),
            &name,
        )?;
        services::show_ends(&state, &agent.backends.draining.borrow(), &name, &mut backends)?;
        Ok(backends)
    });
    api.on(routes::remove_service, |agent, (name,)| async move {
        services::remove_one(agent.joined()?.caller(), &name).await
    });
    api.on(routes::move_service, |agent, (name, request)| async move {
        services::move_to(agent.joined()?.caller(), &name, &request.node).await
    });
    api.on(routes::drain_backend, |agent, (name, backend, request)| async move {
        services::drain_backend(&*agent.joined()?, &name, &backend, !request.undo).await
    });
    api.on(routes::traffic, |agent, ()| async move {
        traffic::cluster_traffic(&agent.dataplane, &*agent.joined()?).await
    });
}

async fn apply(agent: Arc<Agent>, request: ApplyRequest) -> Result<ApplyAnswer, Failure> {
    let joined = agent.joined()?;
    let answer = encryption::apply_and_wait(&agent, &joined, request).await?;
    if answer.applied && !answer.changes.is_empty() {
        held::settled(&agent, &joined, PUBLISHED).await;
        docker_plugin::wait_for_networks(&agent, &joined).await;
    }
    Ok(answer)
}

fn join(agent: Arc<Agent>, (request,): (JoinRequest,)) -> impl Stream<Item = JoinProgress> {
    let (progress, mut lines) = mpsc::channel(16);
    let closing = agent.lifetime.api_closing.clone().cancelled_owned();
    tokio::spawn(membership::join_reporting(agent, request, progress));
    stream::poll_fn(move |context| lines.poll_recv(context)).take_until(closing)
}

async fn get_metrics(State(agent): Shared, headers: HeaderMap) -> impl IntoResponse {
    metrics::respond(&headers, &metrics::text(&agent).await)
}

/// Handles a Docker plugin request that the keeper forwards. Docker expects errors in the response
/// body.
async fn docker_call(
    State(agent): Shared,
    UrlPath(method): UrlPath<String>,
    body: Bytes,
) -> Json<serde_json::Value> {
    let call = async move { Ok(docker_plugin::answer(&agent, &method, &body).await) };
    Json(run_to_completion(call).await.unwrap_or_else(keeper::docker::failure))
}

/// Upgrades the request's connection to a TCP connection with a local endpoint.
async fn connect(
    State(agent): Shared,
    UrlPath((endpoint, port)): UrlPath<(String, u16)>,
    request: Request,
) -> Result<impl IntoResponse, Failure> {
    let endpoint = endpoints::inspect(&agent, &endpoint)?;
    let mut server = endpoints::connect::open(&endpoint, port).await?;
    tokio::spawn(async move {
        let Ok(client) = hyper::upgrade::on(request).await else { return };
        // An error closes both connections, which is how their peers learn of it.
        let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut server).await;
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "tcp")]))
}

fn events(agent: Arc<Agent>, (): ()) -> impl Stream<Item = Event> {
    let lines = stream::unfold(agent.events.listen(), |mut events| async {
        loop {
            match events.recv().await {
                Ok(event) => return Some((event, events)),
                // A slow reader loses the oldest events.
                Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    });
    lines.take_until(agent.lifetime.api_closing.clone().cancelled_owned())
}

async fn unknown(request: Request) -> Failure {
    Failure::not_found(
        ErrorCode::UnknownRoute,
        format!("unknown API route: {} {}", request.method(), request.uri().path()),
    )
    .hint("check that the CLI and the agent are the same overlayd version")
}

/// Runs a command on its own task, so that a client that disconnects cannot cancel it half-way.
async fn run_to_completion<T: Send + 'static>(
    command: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> Result<T, Failure> {
    tokio::spawn(command).await.map_err(|error| Failure::internal(ErrorCode::Internal, &error))?
}

/// How long `apply` waits for its ports to be published on this host.
const PUBLISHED: Duration = Duration::from_secs(3);
