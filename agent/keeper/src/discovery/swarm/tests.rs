//! Tests Swarm's routes and the held polls on a session.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::to_bytes;
use axum::http::Request;
use keeper_types::discovery::{Container, Network};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use types::swarm_api::{SWARM_SOCKET, TRAEFIK_POLL_INTERVAL};

use super::*;
use crate::discovery::catalog::Catalog;
use crate::discovery::pollers::{EXPIRY, MAX_HOLD};
use crate::discovery::reloads::MAX_RELOAD;
use crate::discovery::routes::Session;
use crate::discovery::tests::{filtered, values};

const MINUTE: Duration = Duration::from_secs(60);

/// The routed service `web` and the service `db`, each with two tasks, of which so many run.
fn state(web: u8, db: u8) -> Swarm {
    let service = |name: &str, label: &str, running| {
        let task = |slot: u8| Task {
            id: format!("{name}{slot}"),
            node: format!("n{slot}"),
            slot: slot.into(),
            is_running: slot <= running,
            attachments: vec![Attachment {
                network: "proxy".into(),
                network_id: "f00d".into(),
                address: IpAddr::from([10, 0, 0, slot]).into(),
            }],
            ..Task::default()
        };
        let service = Service {
            name: format!("shop_{name}"),
            labels: [(label.into(), "true".into())].into(),
            replicas: 2,
            tasks: vec![task(1), task(2)],
            ..Service::default()
        };
        (name.to_owned(), service)
    };
    let node = |number: u8| Node {
        name: format!("h{number}"),
        address: ([192, 0, 2, number], 7946).into(),
        labels: [("zone".into(), number.to_string())].into(),
        is_manager: number == 1,
        is_drained: false,
        is_down: false,
    };
    Swarm {
        services: [service("web", "traefik.enable", web), service("db", "backup", db)].into(),
        nodes: [("n1".into(), node(1)), ("n2".into(), node(2))].into(),
        networks: [("proxy".into(), Network { id: "f00d".into(), ..Network::default() })].into(),
    }
}

struct Socket(watch::Sender<Arc<Catalog>>);

impl Socket {
    fn new(swarm: Swarm) -> Self {
        let empty = Catalog::new(SWARM_SOCKET, Network::default(), None);
        let socket = Self(watch::Sender::new(Arc::new(empty)));
        socket.change(swarm);
        socket
    }

    fn change(&self, swarm: Swarm) {
        let network = Network { swarm: Arc::new(swarm), ..Network::default() };
        let next = Catalog::new(SWARM_SOCKET, network, Some(&self.0.borrow()));
        self.0.send_replace(Arc::new(next));
    }

    fn connect(&self, program: &'static str, pid: Option<i32>) -> Client {
        let mut peer = Peer::default();
        peer.traefik_pid = pid;
        Client { session: Session::new(self.0.subscribe(), peer), program }
    }

    fn connect_traefik(&self) -> Client {
        self.connect("Traefik 3", Some(std::process::id().cast_signed()))
    }

    fn is_stale(&self) -> bool {
        self.0.borrow().has_stale_proxy()
    }
}

struct Client {
    session: Session,
    program: &'static str,
}

impl Client {
    async fn send(&mut self, method: &str, uri: &str) -> Response {
        let request = Request::builder().method(method).uri(uri).header("user-agent", self.program);
        let (head, ()) = request.body(()).expect("a request").into_parts();
        self.session.respond(&head, Instant::now()).await
    }

    async fn get(&mut self, uri: &str) -> Value {
        let body = to_bytes(self.send("GET", uri).await.into_body(), usize::MAX).await;
        serde_json::from_slice(&body.expect("a body")).expect("JSON")
    }

    async fn ids(&mut self, path: &str, filters: &str) -> String {
        let list = self.get(&filtered(path, filters)).await;
        let ids = list.as_array().expect("a list").iter().filter_map(|item| item["ID"].as_str());
        Vec::from_iter(ids).join(" ")
    }

    async fn running_web(&mut self) -> String {
        self.ids("/tasks", r#"{"service":{"web":true},"desired-state":{"running":true}}"#).await
    }

    /// Lists the services, and returns how long that took.
    async fn poll(&mut self) -> Duration {
        let began = Instant::now();
        self.get("/v1.24/services").await;
        began.elapsed()
    }
}

#[tokio::test]
async fn lists_are_filtered_as_in_swarm() {
    let socket = Socket::new(state(1, 2));
    let mut client = socket.connect("Prometheus", None);
    for (path, filters, expected) in [
        ("/services", r#"{"name":["shop_w"]}"#, "web"),
        ("/services", r#"{"name":["web"]}"#, ""),
        ("/services", r#"{"label":["backup=true"],"mode":["replicated"]}"#, "db"),
        ("/tasks", r#"{"service":["shop_web"]}"#, "web1 web2"),
        ("/tasks", r#"{"desired-state":["shutdown"]}"#, "web2"),
        ("/tasks", r#"{"label":["backup"],"node":["h2"]}"#, "db2"),
        ("/tasks", r#"{"name":["shop_db.1"]}"#, "db1"),
        ("/nodes", r#"{"role":["manager"]}"#, "n1"),
        ("/nodes", r#"{"node.label":["zone=2"]}"#, "n2"),
    ] {
        assert_eq!(client.ids(path, filters).await, expected, "{path} {filters}");
    }
    assert_eq!(client.get("/tasks/web2").await["NetworksAttachments"], json!([]));
    assert_eq!(client.get("/nodes/h2").await["Status"]["Addr"], "192.0.2.2");
    assert_eq!(client.get(&filtered("/networks", r#"{"scope":["swarm"]}"#)).await[0]["Id"], "f00d");
}

#[tokio::test]
async fn only_reads_of_known_objects_succeed() {
    let socket = Socket::new(state(1, 2));
    let mut client = socket.connect("docker", None);
    for (method, uri, status) in [
        ("GET", "/services/shop_web", 200),
        ("GET", "/services/other", 404),
        ("GET", &filtered("/tasks", r#"{"secret":["x"]}"#), 400),
        ("GET", "/services/web/logs", 403),
        ("GET", "/secrets", 403),
        ("GET", "/swarm", 403),
        ("POST", "/services/create", 403),
        ("DELETE", "/nodes/n1", 403),
    ] {
        assert_eq!(client.send(method, uri).await.status(), status, "{method} {uri}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_poll_is_held_until_the_routes_change() {
    let socket = Socket::new(state(2, 2));
    let mut traefik = socket.connect_traefik();
    assert_eq!(traefik.poll().await, Duration::ZERO);
    assert!(traefik.poll().await >= MAX_HOLD);
    let mut held = pin!(traefik.poll());
    socket.change(state(2, 1));
    assert!(timeout(2 * MINUTE, &mut held).await.is_err() && !socket.is_stale());
    socket.change(state(1, 1));
    assert!(socket.is_stale());
    assert!(timeout(Duration::from_secs(1), held).await.is_ok());
    sleep(MAX_RELOAD).await;
    assert!(!socket.is_stale());
}

#[tokio::test(start_paused = true)]
async fn a_busy_traefik_is_awaited_only_after_it_has_read_a_change() {
    let socket = Socket::new(state(2, 2));
    let mut traefik = socket.connect_traefik();
    traefik.poll().await;
    assert!(!socket.is_stale());
    socket.change(state(1, 2));
    traefik.poll().await;
    sleep(MAX_RELOAD / 2).await;
    assert!(socket.is_stale());
    traefik.poll().await;
    assert!(!socket.is_stale());
    traefik.get("/containers/json").await;
    assert!(socket.is_stale());
}

#[tokio::test(start_paused = true)]
async fn a_whole_poll_is_answered_from_one_state() {
    let socket = Socket::new(state(2, 2));
    let mut traefik = socket.connect_traefik();
    traefik.poll().await;
    socket.change(state(1, 2));
    assert_eq!(traefik.running_web().await, "web1 web2");
    assert!(socket.is_stale());
    assert_eq!(traefik.poll().await, Duration::ZERO);
    assert_eq!(traefik.running_web().await, "web1");
}

#[tokio::test(start_paused = true)]
async fn a_traefik_with_a_timeout_is_held_only_once() {
    let socket = Socket::new(state(2, 2));
    let mut traefik = socket.connect_traefik();
    traefik.poll().await;
    assert!(timeout(MINUTE, traefik.poll()).await.is_err());
    let mut traefik = socket.connect_traefik();
    assert_eq!(traefik.poll().await + traefik.poll().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_traefik_that_has_exited_or_stopped_polling_is_not_awaited() {
    let socket = Socket::new(state(2, 2));
    socket.connect("Traefik 3", Some(i32::MAX)).poll().await;
    socket.change(state(1, 2));
    assert!(!socket.is_stale());
    socket.connect_traefik().poll().await;
    socket.change(state(2, 2));
    sleep(EXPIRY).await;
    assert!(!socket.is_stale());
}

#[tokio::test(start_paused = true)]
async fn relayed_polls_are_not_held_and_are_awaited_for_an_interval() {
    let socket = Socket::new(state(2, 2));
    let mut relay = socket.connect("Traefik 3", None);
    assert_eq!(relay.poll().await + relay.poll().await, Duration::ZERO);
    sleep(MINUTE).await;
    socket.change(state(1, 2));
    relay.poll().await;
    assert!(socket.is_stale(), "another instance may use the same relay");
    sleep(TRAEFIK_POLL_INTERVAL + Duration::from_secs(1)).await;
    assert!(!socket.is_stale());
}

#[tokio::test(start_paused = true)]
async fn a_restarted_keeper_awaits_unknown_pollers_for_an_interval() {
    let socket = Socket::new(state(2, 2));
    socket.0.borrow().pollers.note_restart();
    assert!(socket.is_stale());
    sleep(TRAEFIK_POLL_INTERVAL + Duration::from_secs(1)).await;
    assert!(!socket.is_stale());
}

#[tokio::test]
async fn only_traefik_sees_a_stand_in() {
    let mut swarm = state(0, 2);
    let labels = [("shared".into(), "yes".into())].into();
    swarm.services.get_mut("web").expect("it exists").stand_in = Some(labels);
    let socket = Socket::new(swarm);
    for (program, label, tasks) in
        [("Traefik 2", "shared", "web"), ("docker", "traefik.enable", "")]
    {
        let mut client = socket.connect(program, None);
        assert!(client.get("/services/web").await["Spec"]["Labels"][label].is_string());
        assert_eq!(client.running_web().await, tasks);
    }
}

/// The events that caddy-docker-proxy subscribes to.
const CADDYS_EVENTS: &str =
    r#"{"scope":["swarm","local"],"type":["service","container","config","network"]}"#;

#[tokio::test]
async fn a_client_that_asks_for_services_is_told_of_their_tasks() {
    let socket = Socket::new(state(2, 2));
    let mut client = socket.connect("Go-http-client", None);
    let asked = client.send("GET", &filtered("/events", CADDYS_EVENTS)).await;
    let unfiltered = client.send("GET", "/events").await;
    socket.change(state(1, 2));
    socket.change(Swarm::default());
    drop(socket);
    let events = values(asked.into_body()).await;
    let events = events.iter().map(|event| json!([event["Action"], event["Actor"]["ID"]]));
    let expected = json!([["update", "web"], ["remove", "db"], ["remove", "web"]]);
    assert_eq!(Value::from_iter(events), expected);
    assert!(values(unfiltered.into_body()).await.is_empty());
}

#[tokio::test]
async fn a_server_that_awaits_its_configuration_has_an_address_and_runs_only_for_caddy() {
    let mut swarm = state(0, 2);
    swarm.services.get_mut("web").expect("it exists").tasks[0].awaits_configuration = true;
    let mut client = Socket::new(swarm).connect("Go-http-client", None);
    assert_eq!(client.running_web().await, "web1");
    let task = client.get("/tasks/web1").await;
    assert_eq!(task["Status"]["State"], "starting");
    assert_eq!(task["NetworksAttachments"][0]["Addresses"][0], "10.0.0.1/32");

    // Only Caddy reads the configs.
    client.get("/configs").await;
    assert_eq!(client.get("/tasks/web1").await["Status"]["State"], "running");
}

/// A client in the container `own`, of a socket that has `container` under the ID `aaa…`.
fn client_beside(socket: &str, container: Container, own: &str) -> Client {
    let containers = [("a".repeat(64), Arc::new(container))].into();
    let network = Network { containers, swarm: Arc::new(state(2, 2)), ..Network::default() };
    let (_, catalog) = watch::channel(Arc::new(Catalog::new(socket, network, None)));
    let mut peer = Peer::default();
    peer.container_id = Some(own.into());
    Client { session: Session::new(catalog, peer), program: "Go-http-client" }
}

#[tokio::test]
async fn a_client_finds_its_container_although_the_swarm_socket_has_only_the_short_id() {
    let own = format!("{:b<64}", "a".repeat(12));
    let path = format!("/containers/{own}/json");
    let mut client = client_beside(SWARM_SOCKET, Container::default(), &own);
    assert_eq!(client.get(&path).await["State"]["Running"], true);
    let mut client = client_beside("proxy", Container::default(), &own);
    assert_eq!(client.send("GET", &path).await.status(), 404);
}

#[tokio::test]
async fn containers_keep_their_services_labels_until_the_client_reads_the_swarm() {
    let container = Container {
        running: true,
        labels: [("caddy".into(), "shop.example".into())].into(),
        task_labels: Some([].into()),
        ..Container::default()
    };
    let mut caddy = client_beside("proxy", container, "");
    assert_eq!(caddy.get("/info").await["Swarm"]["LocalNodeState"], "active");
    assert_eq!(caddy.get("/containers/json").await[0]["Labels"]["caddy"], "shop.example");
    assert_eq!(caddy.get("/configs").await, json!([]));
    assert_eq!(caddy.get("/containers/json").await[0]["Labels"], json!({}));
}

/// A network with one running container, whose only label is its service's.
fn with_site(swarm: Swarm) -> Network {
    let container = Container {
        running: true,
        labels: [("caddy".into(), "shop.example".into())].into(),
        task_labels: Some([].into()),
        ..Container::default()
    };
    let containers = [("a".repeat(64), Arc::new(container))].into();
    Network { containers, swarm: Arc::new(swarm), ..Network::default() }
}

#[tokio::test]
async fn containers_regain_their_services_labels_once_the_client_finds_no_swarm() {
    let catalog = |swarm| Arc::new(Catalog::new("proxy", with_site(swarm), None));
    let socket = Socket(watch::Sender::new(catalog(state(2, 2))));
    let mut caddy = socket.connect("Go-http-client", None);
    caddy.get("/configs").await;
    caddy.get("/info").await;
    assert_eq!(caddy.get("/containers/json").await[0]["Labels"], json!({}));
    socket.0.send_replace(catalog(Swarm::default()));
    assert_eq!(caddy.get("/info").await["Swarm"]["LocalNodeState"], "inactive");
    socket.0.send_replace(catalog(state(2, 2)));
    assert_eq!(caddy.get("/containers/json").await[0]["Labels"]["caddy"], "shop.example");
}

#[tokio::test]
async fn events_of_services_neither_make_traefik_stale_nor_hide_a_containers_event() {
    let socket = Socket::new(state(2, 2));
    let mut traefik = socket.connect("Traefik 3", None);
    let _events = traefik.send("GET", "/events").await;
    // These are more events than the history holds.
    for _ in 0..600 {
        socket.change(state(2, 1));
        socket.change(state(2, 2));
    }
    assert!(!socket.is_stale());
    let next = Catalog::new(SWARM_SOCKET, with_site(state(2, 2)), Some(&socket.0.borrow()));
    assert!(next.has_stale_proxy());
}
