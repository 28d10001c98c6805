//! Tests the Docker API on a session, and the files and limits on real sockets.

use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use axum::response::Response;
use keeper_types::discovery::Container;
use serde_json::{Value, json};
use tokio::time::Instant;
use types::spec::Protocol;

use super::connections::MAX_CONNECTIONS;
use super::peers::Peer;
use super::routes::Session;
use super::*;

/// A network with containers given as the digit of the ID, the label `rule`, and whether it runs.
fn network(containers: &[(&str, &str, bool)]) -> Network {
    let containers = containers.iter().map(|&(digit, rule, running)| {
        let container = Container {
            name: format!("web-{digit}"),
            started_ms: u64::MAX,
            running,
            labels: [("rule".into(), rule.into())].into(),
            ports: [(80, Protocol::Tcp)].into(),
            addresses: vec![[10, 0, 0, 2].into()],
            ..Container::default()
        };
        (digit.repeat(64), Arc::new(container))
    });
    let subnets = vec!["10.0.0.0/24".parse().expect("a subnet")];
    Network { id: "f00d".into(), subnets, containers: containers.collect(), ..Network::default() }
}

/// One connection to the API of the network `shop`.
struct Client {
    catalog: watch::Sender<Arc<Catalog>>,
    session: Session,
    now: Instant,
}

impl Client {
    fn new(containers: &[(&str, &str, bool)]) -> Self {
        let first = Catalog::new("shop", network(containers), None);
        let (catalog, current) = watch::channel(Arc::new(first));
        Self { catalog, session: Session::new(current, Peer::default()), now: Instant::now() }
    }

    fn change(&self, containers: &[(&str, &str, bool)]) {
        let next = Catalog::new("shop", network(containers), Some(&self.catalog.borrow()));
        self.catalog.send_replace(Arc::new(next));
    }

    async fn send(&mut self, method: &str, uri: &str, program: &str) -> Response {
        let request = Request::builder().method(method).uri(uri).header("user-agent", program);
        self.session.respond(&request.body(()).expect("a request").into_parts().0, self.now).await
    }

    async fn get(&mut self, uri: &str) -> Value {
        values(self.send("GET", uri, "").await.into_body()).await.remove(0)
    }
}

pub(super) async fn values(body: Body) -> Vec<Value> {
    let bytes = to_bytes(body, usize::MAX).await.expect("a body");
    serde_json::Deserializer::from_slice(&bytes)
        .into_iter()
        .map(|event| event.expect("JSON"))
        .collect()
}

/// Reads an event stream to its end, as actions with the digit of each container.
async fn actions(response: Response) -> Vec<String> {
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let events = values(response.into_body()).await;
    events
        .iter()
        .map(|event| format!("{} {:.1}", text(&event["Action"]), text(&event["id"])))
        .collect()
}

pub(super) fn filtered(path: &str, filters: &str) -> String {
    format!("{path}?{}", serde_urlencoded::to_string([("filters", filters)]).expect("a query"))
}

#[tokio::test]
async fn a_subscribed_traefik_is_stale_until_it_lists_again() {
    let mut client = Client::new(&[("a", "x", true)]);
    let is_stale = |client: &Client| client.catalog.borrow().has_stale_proxy();
    let _other = client.send("GET", "/events", "docker").await;
    let events = client.send("GET", "/events", "Traefik 3").await;
    client.change(&[("a", "x", true), ("b", "x", false)]);
    assert!(!is_stale(&client), "a container that does not run changes no route");
    client.change(&[("a", "x", true), ("b", "x", true)]);
    assert!(is_stale(&client));
    client.get("/containers/json").await;
    assert!(!is_stale(&client));
    client.change(&[("b", "x", true)]);
    drop(events);
    assert!(!is_stale(&client));
}

#[tokio::test]
async fn client_sees_its_own_container_as_running() {
    let mut client = Client::new(&[]);
    let mut peer = Peer::default();
    peer.container_id = Some("a".repeat(64).into());
    client.session = Session::new(client.catalog.subscribe(), peer);
    let events = client.send("GET", "/events", "docker-gen").await;
    for is_running in [false, true, false] {
        client.change(&[("a", "x", is_running), ("b", "x", false)]);
        let list = client.get(&filtered("/containers/json", r#"{"status":["running"]}"#)).await;
        assert_eq!((&list[0]["Names"], &list[1]), (&json!(["/web-a"]), &Value::Null));
        let own = client.get("/containers/web-a/json").await;
        assert_eq!(own["NetworkSettings"]["Networks"]["shop"]["IPAddress"], "10.0.0.2");
    }
    let traefik = client.send("GET", "/containers/json", "Traefik 3").await;
    assert_eq!(values(traefik.into_body()).await, [json!([])]);
    drop(client);
    assert_eq!(actions(events).await, ["create a", "start a", "create b"]);
}

#[tokio::test]
async fn a_client_that_has_just_started_waits_for_its_own_container() {
    let own = "a".repeat(64);
    let mut client = Client::new(&[]);
    let mut peer = Peer::default();
    peer.container_id = Some(own.as_str().into());
    client.session = Session::new(client.catalog.subscribe(), peer);
    let catalog = client.catalog.clone();
    let list_later = async {
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        catalog.send_replace(Arc::new(Catalog::new("shop", network(&[("a", "x", true)]), None)));
    };
    let path = format!("/containers/{own}/json");
    let (response, ()) = tokio::join!(client.send("GET", &path, "Go-http-client"), list_later);
    assert_eq!(response.status(), 200);
}

#[tokio::test]
async fn stand_ins_are_for_traefik_and_the_labelled_nginx_for_other_clients() {
    let mut client = Client::new(&[]);
    let traefik = client.send("GET", "/events", "Traefik 3").await;
    let other = client.send("GET", "/events", "docker").await;
    let mut next = network(&[("a", "x", false), ("b", "x", false)]);
    let mut containers = next.containers.values_mut().map(Arc::make_mut);
    containers.next().expect("a").is_stand_in = true;
    let labels = &mut containers.next().expect("b").labels;
    labels.insert("com.github.nginx-proxy.nginx-proxy.nginx".into(), String::new());
    let next = Catalog::new("shop", next, Some(&client.catalog.borrow()));
    assert!(next.has_stale_proxy());
    client.catalog.send_replace(Arc::new(next));
    for (program, expected) in [("Traefik 3", ["running", "exited"]), ("docker", ["running", ""])] {
        let list = values(client.send("GET", "/containers/json?all=1", program).await.into_body());
        let list = &list.await[0];
        assert_eq!([0, 1].map(|at| list[at]["State"].as_str().unwrap_or_default()), expected);
    }
    assert_eq!(client.send("GET", "/containers/web-a/json", "docker").await.status(), 404);
    drop(client);
    assert_eq!(actions(traefik).await, ["start a"]);
    assert_eq!(actions(other).await, ["create b", "start b"]);
}

#[tokio::test]
async fn only_valid_reads_are_served() {
    let mut client = Client::new(&[("a", "x", true)]);
    for (method, uri, status) in [
        ("HEAD", "/_ping", 200),
        ("GET", "/v1.24/version", 200),
        ("GET", "/v1.52/containers/aaa/json", 200),
        ("GET", "/networks/shop", 200),
        ("GET", "/networks/other", 404),
        ("GET", "/containers/b/json", 404),
        ("GET", "/containers/web-a/logs", 403),
        ("POST", "/containers/json", 403),
        ("DELETE", "/networks/shop", 403),
        ("GET", "/events?since=yesterday", 400),
        ("GET", "/events?since=1.5&until=1.25", 400),
    ] {
        assert_eq!(client.send(method, uri, "").await.status(), status, "{method} {uri}");
    }
    for filters in ["{", r#"{"volume":["v"]}"#, r#"{"status":["up"]}"#, r#"{"name":["a{9999}"]}"#] {
        let response = client.send("GET", &filtered("/containers/json", filters), "").await;
        assert_eq!(response.status(), 400, "{filters}");
    }
}

#[tokio::test]
async fn filters_select_containers() {
    let mut client = Client::new(&[("a", "x", true), ("b", "y", true), ("c", "x", false)]);
    for (filters, expected) in [
        ("", "ab"),
        (r#"{"status":{"exited":true}}"#, "c"),
        (r#"{"label":["rule","rule=y"]}"#, "b"),
        (r#"{"name":["^/web-a$","^w.*b$"]}"#, "ab"),
        (r#"{"name":["b-b"],"health":["none"]}"#, "b"),
        (r#"{"id":["aa"],"network":["shop"]}"#, "a"),
        (r#"{"network":["other"]}"#, ""),
    ] {
        let list = client.get(&filtered("/containers/json", filters)).await;
        let list = list.as_array().expect("a list").iter();
        let found: String =
            list.map(|container| &container["Id"].as_str().expect("an ID")[..1]).collect();
        assert_eq!(found, expected, "{filters}");
    }
    for (name, address) in [("web-a", "10.0.0.2"), ("web-c", "")] {
        let details = client.get(&format!("/containers/{name}/json")).await;
        assert_eq!(details["NetworkSettings"]["Networks"]["shop"]["IPAddress"], address);
        assert_eq!(details["NetworkSettings"]["Ports"], json!({"80/tcp": null}));
    }
}

#[tokio::test]
async fn inspects_and_events_continue_from_the_list() {
    let all = ["die a", "destroy a", "die b", "start b", "create c", "start c"];
    for (program, expected) in [("Docker-Client", &all[..]), ("Traefik 3", &all[..1])] {
        let mut client = Client::new(&[("a", "old", true), ("b", "old", true)]);
        client.get("/containers/json").await;
        client.change(&[("b", "new", true), ("c", "new", true)]);
        for (digit, rule) in [("a", "old"), ("b", "old"), ("b", "new")] {
            let details = client.get(&format!("/containers/{}/json", digit.repeat(64))).await;
            assert_eq!(details["Config"]["Labels"]["rule"], rule);
        }
        let events = client.send("GET", "/events", program).await;
        drop(client);
        assert_eq!(actions(events).await, expected);
    }
}

#[tokio::test]
async fn an_inspect_long_after_the_list_is_current() {
    let mut client = Client::new(&[("a", "x", true)]);
    client.get("/containers/json").await;
    client.change(&[("a", "x", false)]);
    client.now += Duration::from_secs(6);
    let details = client.get(&format!("/containers/{}/json", "a".repeat(64))).await;
    assert_eq!(details["State"]["Status"], "exited");
}

#[tokio::test]
async fn events_are_replayed_until_they_expire() {
    let mut client = Client::new(&[("a", "x", true)]);
    let unread = client.send("GET", "/events", "").await;
    client.change(&[("a", "x", false)]);
    client.change(&[("a", "x", true)]);
    let now = std::time::UNIX_EPOCH.elapsed().expect("after 1970");
    let starts = filtered("/events", r#"{"event":["start"],"type":["container"]}"#);
    let uri = format!("{starts}&since=1&until={}.{:09}", now.as_secs(), now.subsec_nanos());
    assert_eq!(actions(client.send("GET", &uri, "").await).await, ["start a"]);
    assert!(actions(client.send("GET", "/events?until=1", "").await).await.is_empty());
    for round in 0..600 {
        client.change(&[("a", &round.to_string(), true)]);
    }
    assert!(actions(unread).await.is_empty());
}

fn sockets(run_dir: &Path) -> Sockets {
    Sockets { run_dir: run_dir.into(), open: BTreeMap::new(), thread: None }
}

fn whole() -> DiscoveryChange {
    DiscoveryChange::Whole(network(&[("a", "x", true)]))
}

/// Creates and opens a network's directory, as Docker does for a bind mount.
fn mount(run_dir: &Path, name: &str) -> fs::File {
    let path = run_dir.join("discovery").join(name);
    fs::create_dir_all(&path).expect("a directory");
    fs::File::open(path).expect("a directory")
}

fn connect(mount: &fs::File) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(format!("/proc/self/fd/{}/docker.sock", mount.as_raw_fd()))?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    Ok(stream)
}

fn list(mount: &fs::File) -> String {
    let (mut stream, mut response) = (connect(mount).expect("it listens"), String::new());
    stream.write_all(b"GET /containers/json HTTP/1.0\r\n\r\n").expect("a request");
    stream.shutdown(std::net::Shutdown::Write).expect("a half-close");
    stream.read_to_string(&mut response).expect("a response");
    response
}

#[test]
fn a_mount_outlives_the_keeper_and_the_socket() {
    let (dir, name) = (tempfile::tempdir().expect("a directory"), "n".repeat(200));
    let mount = mount(dir.path(), &name);
    let mut first = sockets(dir.path());
    first.apply(&name, DiscoveryChange::Containers(BTreeMap::new())).expect_err("no state");
    connect(&mount).expect_err("an unknown state is not served");
    first.apply(&name, whole()).expect("it is served");
    let [old, new] = ["a", "b"].map(|digit| network(&[(digit, "x", true)]));
    let change = DiscoveryChange::between(Some(&old), Some(&new)).expect("they differ");
    first.apply(&name, change).expect("it is applied");
    drop(first);

    let mut second = sockets(dir.path());
    second.restore();
    assert!(list(&mount).contains("web-b") && !list(&mount).contains("web-a"));
    second.apply(&name, DiscoveryChange::Close).expect("it is closed");
    second.restore();
    connect(&mount).expect_err("discovery is off");
    second.apply(&name, whole()).expect("it is served");
    assert!(list(&mount).contains("web-a"));
    second.apply("..", whole()).expect_err("it names the run directory");

    remove_files(dir.path()).expect("they are ours");
    fs::remove_dir(dir.path()).expect("nothing is left");
}

#[test]
fn planted_files_are_replaced_and_never_followed() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mount, mut sockets) = (mount(dir.path(), "shop"), sockets(dir.path()));
    sockets.apply("shop", whole()).expect("it is served");
    let (directory, target) = (dir.path().join("discovery/shop"), dir.path().join("target"));
    let socket = directory.join("docker.sock");
    let restrict = |path: &Path| fs::set_permissions(path, Permissions::from_mode(0o700));
    let mode = |path: &Path| path.metadata().expect("it exists").permissions().mode() & 0o777;
    fs::write(&target, "").and_then(|()| restrict(&target)).expect("a file");
    let plants: [&dyn Fn() -> io::Result<()>; 4] = [
        &|| fs::remove_file(&socket).and_then(|()| symlink(&target, &socket)),
        &|| fs::remove_file(&socket).and_then(|()| fs::create_dir_all(socket.join("full"))),
        &|| restrict(&socket),
        &|| restrict(&directory),
    ];
    for plant in plants {
        plant().expect("the directory is writable");
        sockets.repair();
        assert!(list(&mount).contains("web-a"));
        assert_eq!([mode(&directory), mode(&socket), mode(&target)], [0o755, 0o666, 0o700]);
    }
}

#[test]
fn a_full_socket_closes_an_old_connection_for_a_new_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let (mount, mut sockets) = (mount(dir.path(), "shop"), sockets(dir.path()));
    sockets.apply("shop", whole()).expect("it is served");
    let subscribe = |_| {
        let mut stream = connect(&mount).expect("it listens");
        stream.write_all(b"GET /events HTTP/1.1\r\n\r\n").expect("a request");
        stream.read_exact(&mut [0]).expect("the headers precede the first event");
        stream
    };
    let mut streams: Vec<_> = (0..MAX_CONNECTIONS).map(subscribe).collect();
    assert!(list(&mount).contains("web-a"));
    streams[0].read_to_end(&mut Vec::new()).expect("it is closed");
}
