//! Tests Swarm's routes and the held polls on a session.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::to_bytes;
use axum::http::Request;
use keeper_types::discovery::Network;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use types::swarm_api::{SWARM_SOCKET, TRAEFIK_POLL_INTERVAL};

use super::*;
use crate::discovery::catalog::Catalog;
use crate::discovery::pollers::{EXPIRY, MAX_HOLD};
use crate::discovery::reloads::MAX_RELOAD;
use crate::discovery::routes::Session;
use crate::discovery::tests::filtered;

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
