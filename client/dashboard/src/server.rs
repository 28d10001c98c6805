//! The HTTP server. Each handler reads from the agent, and passes the result to a function in
//! `pages`.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api::client::Client;
use api::error::{Failure, harmless};
use api::types::Status;
use axum::Router;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{self, IntoResponse, Response};
use axum::routing::{get, post};
use codes::ErrorCode;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use maud::Html;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::access::{self, Access};
use crate::graph;
use crate::groups::Map;
use crate::layout::Layouts;
use crate::pages::frame::{self, Page};
use crate::pages::{events, hosts, networks, overview, policies, problems, services, why};
use crate::params::Params;
use crate::probe;
use crate::source::Source;

/// A dashboard that listens, but does not serve yet.
pub struct Dashboard {
    listener: TcpListener,
    address: SocketAddr,
    access: Arc<Access>,
    app: Arc<App>,
}

struct App {
    source: Source,
    layouts: Layouts,
    probes: Arc<Semaphore>,
}

impl Dashboard {
    /// Listens on `listen`. The default is 127.0.0.1:7980, or a free port if that is in use.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn bind(client: Client, listen: Option<SocketAddr>) -> Result<Self, Failure> {
        let wanted = listen.unwrap_or((Ipv4Addr::LOCALHOST, DEFAULT_PORT).into());
        let bound = match TcpListener::bind(wanted).await {
            Err(error) if listen.is_none() && error.kind() == ErrorKind::AddrInUse => {
                TcpListener::bind(SocketAddr::new(wanted.ip(), 0)).await
            }
            bound => bound,
        };
        let (address, listener) =
            bound.and_then(|listener| Ok((listener.local_addr()?, listener))).map_err(|error| {
                Failure::new(format!("cannot listen on {wanted}"))
                    .because(&error)
                    .hint("choose another address with --listen; 127.0.0.1:0 picks a free port")
            })?;
        let probes = Arc::new(Semaphore::new(MAX_PROBES));
        let app =
            Arc::new(App { source: Source::new(client), layouts: Layouts::default(), probes });
        Ok(Self { listener, address, access: Arc::new(Access::new(address.ip())?), app })
    }

    /// The address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The URL to open. It contains the token.
    pub fn url(&self) -> String {
        let mut address = self.address;
        match address.ip() {
            ip if !ip.is_unspecified() => {}
            ip if ip.is_ipv4() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
            _ => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        }
        format!("http://{address}{}?token={}", self.access.prefix, self.access.token)
    }

    /// Serves until the future is dropped, which also closes all connections.
    pub async fn serve(self) -> ! {
        let at = |path: &str| format!("{}{path}", self.access.prefix);
        let mut router = Router::new().route(&at("why"), post(diagnose));
        for page in Page::ALL {
            let handler = move |app, params| show(page, app, params);
            router = router.route(&at(page.path().trim_start_matches("./")), get(handler));
        }
        for (name, kind, text) in ASSETS {
            let handler = move || async move { ([(header::CONTENT_TYPE, kind)], text) };
            router = router.route(&at(name), get(handler));
        }
        let router = router
            .fallback(async || (StatusCode::NOT_FOUND, "There is no such page.\n"))
            .layer(axum::middleware::from_fn_with_state(self.access.clone(), access::guard))
            .with_state(self.app);
        // Any local user can connect, so a client without the token must not keep a connection.
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).keep_alive(false);
        let mut connections = JoinSet::new();
        loop {
            if connections.len() == MAX_CONNECTIONS {
                connections.join_next().await;
            }
            let Ok((stream, _)) = self.listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let service = TowerToHyperService::new(router.clone());
            connections.spawn(http.serve_connection(TokioIo::new(stream), service));
        }
    }
}

async fn show(page: Page, State(app): State<Arc<App>>, Query(params): Query<Params>) -> Response {
    let status = match app.source.status().await {
        Ok(status) => status,
        Err(failure) => return unavailable(page, None, &failure),
    };
    if status.phase != "joined" {
        return unavailable(page, Some(&status), &not_a_member(&status));
    }
    match content(page, &app, &status, &params).await {
        Ok(content) => respond(StatusCode::OK, frame::render(page, Some(&status), None, &content)),
        Err(failure) => unavailable(page, Some(&status), &failure),
    }
}

async fn content(page: Page, app: &App, status: &Status, params: &Params) -> Result<Html, Failure> {
    let source = &app.source;
    Ok(match (page, params.name.as_deref().filter(|name| !name.is_empty())) {
        (Page::Overview, _) => {
            let (services, networks, history) = tokio::join!(
                source.services(),
                source.networks(),
                source.flows(params.flow_query())
            );
            let services = services?;
            let networks = networks?;
            let map =
                Map::new(history.as_ref().map_or(&[], |history| &history.edges), &services, params);
            let mut layouts = Vec::new();
            for group in &map.groups {
                let shape = group.graph.shape(|peer| map.label(group, peer));
                layouts.push(app.layouts.get(shape).await);
            }
            let traffic = overview::Traffic { history: &history, map, layouts };
            overview::render(status, &services, &networks, &traffic, params)
        }
        (Page::Problems, _) => problems::render(status, params),
        (Page::Hosts, _) => {
            let (nodes, reachability) = tokio::join!(source.nodes(), source.reachability());
            hosts::render(&nodes?, &reachability, params)
        }
        (Page::Networks, None) => networks::list(&source.networks().await?, params),
        (Page::Networks, Some(name)) => {
            networks::detail(&*source.network(name.into()).await?, params)
        }
        (Page::Services, None) => services::list(&source.services().await?, params),
        (Page::Services, Some(name)) => {
            let detail = source.service(name.into()).await?;
            let project = match (&detail.service.project, detail.service.replicas) {
                (Some(project), Some(_)) => source.project(project.clone()).await?,
                _ => Arc::default(),
            };
            services::detail(&detail, &project.deployments, params)
        }
        (Page::Policies, _) => policies::render(&source.policies().await?, params),
        (Page::Events, _) => events::render(&*source.events(params.event_minutes()).await?, params),
    })
}

fn not_a_member(status: &Status) -> Failure {
    let failure = Failure::new(format!(
        "the connected host is not a running cluster member (phase {})",
        status.phase
    ));
    let hint = match status.phase.as_str() {
        "unjoined" => Some("run `overlayd init` or `overlayd join`".to_owned()),
        _ => status.problems.iter().find_map(|problem| problem.hint.clone()),
    };
    let causes = status.problems.iter().map(|problem| problem.message.clone()).collect();
    Failure { hint, causes, ..failure }
}

/// A page with only a banner. The script keeps the previous content below it.
fn unavailable(page: Page, status: Option<&Status>, failure: &Failure) -> Response {
    let is_missing =
        failure.code == ErrorCode::UnknownService || failure.code == ErrorCode::UnknownNetwork;
    let code = if is_missing { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE };
    respond(code, frame::render(page, status, Some(failure), &Html::default()))
}

/// Runs `why` for a flow, and responds with the content of the side panel.
async fn diagnose(State(app): State<Arc<App>>, Query(params): Query<Params>) -> Response {
    let Ok(permit) = app.probes.clone().try_acquire_owned() else {
        let busy = Failure::new("too many checks are running").hint("wait a moment, and try again");
        return respond(StatusCode::TOO_MANY_REQUESTS, why::impossible(None, &busy));
    };
    // The agent finishes a probe even if the browser cancels the request, so the permit is held
    // until then.
    let task = tokio::spawn(async move {
        let _permit = permit;
        let history = match app.source.flows(params.flow_query()).await {
            Ok(history) => history,
            Err(failure) => return why::impossible(None, &failure),
        };
        let Some(flow) =
            history.edges.iter().find(|edge| params.flow == Some(graph::flow_id(edge)))
        else {
            return why::impossible(None, &Failure::new("this flow is no longer in the history"));
        };
        let client = &app.source.client;
        let diagnosis = async {
            let probe = probe::prepare(client, flow).await?;
            Ok(why::render(flow, &probe, &client.why(&probe.request).await?))
        };
        diagnosis.await.unwrap_or_else(|failure: Failure| why::impossible(Some(flow), &failure))
    });
    match task.await {
        Ok(markup) => respond(StatusCode::OK, markup),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// Builds an HTML response. It escapes control and bidirectional characters, with which a label
/// could disguise the text around it.
fn respond(code: StatusCode, markup: Html) -> Response {
    (code, response::Html(harmless(&markup.into_string(), &['\n']).into_owned())).into_response()
}

const DEFAULT_PORT: u16 = 7980;
/// The most concurrent connections. Further clients wait in the listener's backlog.
pub(crate) const MAX_CONNECTIONS: usize = 128;
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
pub(crate) const MAX_PROBES: usize = 4;
/// Each file with its media type and content.
const ASSETS: [(&str, &str, &str); 4] = [
    ("dashboard.css", "text/css; charset=utf-8", include_str!("../assets/dashboard.css")),
    ("dashboard.js", "text/javascript; charset=utf-8", include_str!("../assets/dashboard.js")),
    ("map.js", "text/javascript; charset=utf-8", include_str!("../assets/map.js")),
    ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
];
