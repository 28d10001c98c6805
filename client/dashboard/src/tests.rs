//! Tests the server over HTTP on loopback, against a mock agent.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::client::Client;
use api::testing::{Served, serve};
use axum::Router;
use axum::routing::post;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use crate::fixtures::{self, agent, flow};
use crate::server::{MAX_CONNECTIONS, MAX_PROBES};
use crate::{Dashboard, graph};

#[derive(Clone)]
struct Browser {
    address: SocketAddr,
    prefix: String,
    token: String,
    _agent: Arc<Served>,
}

impl Browser {
    async fn open(agent: Router) -> Self {
        let agent = serve(agent);
        let listen = Some(([127, 0, 0, 1], 0).into());
        let dashboard = Dashboard::bind(Client::new(&agent.socket), listen).await.expect("a port");
        let (address, url) = (dashboard.address(), dashboard.url());
        let rest = url.strip_prefix(&format!("http://{address}")).expect("its address");
        let (prefix, token) = rest.split_once("?token=").expect("a token");
        tokio::spawn(dashboard.serve());
        Self { address, prefix: prefix.into(), token: token.into(), _agent: Arc::new(agent) }
    }

    /// Returns the status, and the whole response.
    async fn send(&self, method: &str, page: &str, headers: &[&str]) -> (u16, String) {
        let mut stream = TcpStream::connect(self.address).await.expect("it listens");
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        let request = format!("{method} {}{page} HTTP/1.0\r\n{headers}\r\n", self.prefix);
        stream.write_all(request.as_bytes()).await.expect("a request");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("a response");
        (response[9..12].parse().expect("a status"), response)
    }

    fn cookie(&self) -> String {
        format!("Cookie: other=1; overlayd-dashboard={}", self.token)
    }

    async fn get(&self, page: &str) -> String {
        let (status, response) = self.send("GET", page, &[HOST, &self.cookie()]).await;
        assert_eq!(status, 200, "{response}");
        response
    }

    async fn why(&self, id: &str) -> (u16, String) {
        let headers = [HOST, &self.cookie(), "Origin: http://localhost:9"];
        self.send("POST", &format!("why?flow={id}"), &headers).await
    }
}

/// A `Host` header whose port differs from the server's, as it can with `ssh -L`.
const HOST: &str = "Host: localhost:9";
const PAGES: [&str; 9] = [
    "",
    "problems",
    "hosts",
    "networks",
    "networks?name=app",
    "services",
    "services?name=db",
    "policies",
    "events",
];

#[tokio::test]
async fn every_request_needs_the_token() {
    let browser = Browser::open(agent(2, 10)).await;
    let Browser { token, prefix, .. } = &browser;
    for page in ["", "hosts", "why", "dashboard.js", "icon.svg", "v1/status"] {
        for wrong in ["", &token[1..], &format!("{token}0"), &"0".repeat(32)] {
            let cookie = format!("Cookie: overlayd-dashboard={wrong}");
            let page = format!("{page}?token={wrong}");
            let (status, response) = browser.send("GET", &page, &[HOST, &cookie]).await;
            assert_eq!(status, 401, "{page}");
            assert!(
                response.contains("frame-ancestors 'none'") && !response.contains("set-cookie")
            );
        }
    }
    let (status, response) = browser.send("GET", &format!("?token={token}"), &[HOST]).await;
    assert_eq!(status, 200);
    assert!(response.contains(&format!("={token}; Path={prefix}; HttpOnly")), "{response}");
    assert_eq!(response.matches(token).count(), 1, "the page repeats the token");
    assert_eq!(browser.send("GET", "v1/nodes", &[HOST, &browser.cookie()]).await.0, 404);
}

#[tokio::test]
async fn foreign_hosts_and_origins_are_refused() {
    let browser = Browser::open(agent(2, 10)).await;
    let cookie = browser.cookie();
    for (host, expected) in [
        ("127.0.0.1:1", 200),
        ("[::1]:1", 200),
        ("LOCALHOST", 200),
        ("evil.example", 403),
        ("localhost.evil.example:1", 403),
        ("127.0.0.1.evil.example", 403),
        ("evil.example@localhost", 403),
        ("192.0.2.1", 403),
        ("", 403),
    ] {
        let (status, _) =
            browser.send("GET", "icon.svg", &[&format!("Host: {host}"), &cookie]).await;
        assert_eq!(status, expected, "{host}");
    }
    for origin in ["Accept: */*", "Origin: null", "Origin: http://localhost:10"] {
        assert_eq!(browser.send("POST", "why", &[HOST, &cookie, origin]).await.0, 403, "{origin}");
    }
    assert_eq!(browser.send("GET", "why", &[HOST, &cookie]).await.0, 405);
}

#[tokio::test]
async fn stalled_clients_are_disconnected() {
    let browser = Browser::open(agent(2, 10)).await;
    let mut stalled = Vec::new();
    for n in 0..MAX_CONNECTIONS {
        let requests = ["", "GET / HTTP/1.1\r\nHo", "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"];
        let mut stream = TcpStream::connect(browser.address).await.expect("it listens");
        stream.write_all(requests[n % requests.len()].as_bytes()).await.expect("a request");
        stalled.push(stream);
    }
    browser.get("icon.svg").await;
    for mut stream in stalled {
        let closed = tokio::time::timeout(Duration::from_secs(120), async {
            stream.read_to_end(&mut Vec::new()).await
        });
        assert!(closed.await.is_ok(), "a connection stays open");
    }
}

#[tokio::test]
async fn a_flow_from_an_abbreviated_service_name_is_not_probed() {
    let browser =
        Browser::open(agent(2, 10).route("/v1/why", post(async || fixtures::denial()))).await;
    let panel = browser.why(&graph::flow_id(&flow("s0", "p0_s1", 80))).await.1;
    assert!(panel.contains("no service is named s0"), "{panel}");
}

#[tokio::test]
async fn hostile_text_is_escaped_and_secrets_are_masked() {
    let browser =
        Browser::open(agent(2, 10).route("/v1/why", post(async || fixtures::denial()))).await;
    let mut pages = vec![browser.why(&graph::flow_id(&flow("p0_s0", "p0_s1", 80))).await.1];
    for page in PAGES.into_iter().chain(["?q=%22%3E%3Cimg+src%3Dx&name=%3Cimg+src%3Dx"]) {
        pages.push(browser.get(page).await);
    }
    for page in &pages {
        assert!(page.contains("&lt;img src=x") && !page.contains("<img src=x"), "{page}");
        assert!(!page.contains('\u{202e}') && !page.contains("s3cret"), "{page}");
    }
    assert!(pages[0].contains("Fails at the policy stage"));
    assert!(pages.iter().any(|page| page.contains("exec redis-cli ***")));
}

#[tokio::test]
async fn a_large_cluster_gives_bounded_pages_with_its_faults_first() {
    let browser = Browser::open(agent(100, 1000)).await;
    for (page, expected) in [
        (
            "",
            &["✕ denied 5432/tcp", "of 3003 flows", "1–50 of 3003", "data-refresh-seconds=\"10\""]
                [..],
        ),
        ("?project=p42", &["Focused on", "p42_s0 to p42_s1", ">s9</text>"]),
        ("?q=P42_", &["p42_s9"]),
        ("?name=p0_s0", &["Focused on", "7000/tcp"]),
        ("problems", &["Show all 99", "clocks_differ"]),
        ("problems?q=service_down", &["1–50 of 99"]),
        ("hosts", &["h0 → h99: VXLAN down, agent up", "and 90 more"]),
        ("hosts?q=h99", &["h0 → h99: VXLAN down, agent up", "and 89 more"]),
        ("hosts?q=nothing", &["No host matches"]),
        ("services", &["<tbody><tr id=\"service-id-p99_s9\"", "1–50 of 1000"]),
        ("services?q=p0_", &["at risk"]),
        ("services?name=p0_db", &["Standbys"]),
        ("services?page=99", &["951–1000 of 1000"]),
        ("services?q=nothing", &["Nothing matches"]),
    ] {
        let response = browser.get(page).await;
        if let Some(directory) = std::env::var_os("OVERLAYD_SCREENSHOTS") {
            let name = format!("large-{}.html", page.replace(['?', '='], "-"));
            let html = response.split_once("\r\n\r\n").expect("a body").1;
            std::fs::write(std::path::Path::new(&directory).join(name), html).expect("a file");
        }
        assert!(expected.iter().all(|text| response.contains(text)), "{page}: {response}");
        assert!(response.len() < 300_000, "{page} has {} bytes", response.len());
        assert_eq!(response.contains("The map shows"), page.is_empty(), "{page}");
    }
}

#[tokio::test]
async fn the_map_names_each_of_200_services_in_its_project() {
    let page = Browser::open(agent(2, 200)).await.get("").await;
    for project in 0..20 {
        let rest = page.split_once(&format!("id=\"project-p{project}\"")).expect("a group").1;
        let group = rest.split_once("</section>").expect("its end").0;
        assert!((0..10).all(|n| group.contains(&format!(">s{n}<"))), "{group}");
    }
}

#[tokio::test]
async fn pages_show_what_is_missing_lost_or_refused() {
    let browser = Browser::open(agent(3, 10)).await;
    for (page, expected) in [
        ("", &["2 of 3", "1 missing", "2/3 ready", "! refused 7000/tcp", "5 refused"][..]),
        ("services?name=p0_db", &["1 missing", "h1: 0/3 ready"]),
        ("", &["1 standby running", "1 standby failed", "at risk"]),
        ("services?name=p0_db", &["0123456789ab</code> on h1", "cover a failure of h1"]),
        ("services?name=p0_db&output=true", &["s3cret"]),
        ("hosts", &["class=\"warn\" title=\"h1 → h0: VXLAN up (30 % loss"]),
        ("problems", &["Not asked before the deadline: h8"]),
        ("events", &["left out on: h1", "h0, h1"]),
    ] {
        let response = browser.get(page).await;
        assert!(expected.iter().all(|text| response.contains(text)), "{page}: {response}");
    }
}

#[tokio::test]
async fn an_unchecked_server_is_not_said_to_work() {
    let answer =
        r#"{"ok": true, "stages": [{"stage": "server", "result": "not_checked", "message": ""}]}"#;
    let browser = Browser::open(agent(2, 10).route("/v1/why", post(answer))).await;
    let panel = browser.why(&graph::flow_id(&flow("p0_s0", "p0_s1", 80))).await.1;
    assert!(panel.contains("The port responds, but"), "{panel}");
}

#[tokio::test]
async fn only_known_flows_are_probed_and_only_a_few_at_once() {
    let [started, finish] = [0, 0].map(|permits| Arc::new(Semaphore::new(permits)));
    let gates = (started.clone(), finish.clone());
    let slow_why = post(move || async move {
        gates.0.add_permits(1);
        drop(gates.1.acquire().await);
        fixtures::denial()
    });
    let browser = Browser::open(agent(2, 10).route("/v1/why", slow_why)).await;
    let unknown = browser.why(&graph::flow_id(&flow("p0_s0", "p0_s1", 22))).await.1;
    assert!(unknown.contains("no longer in the history"), "{unknown}");

    let id = graph::flow_id(&flow("p0_s0", "p0_s1", 80));
    let mut running = tokio::task::JoinSet::new();
    for (browser, id) in vec![(browser.clone(), id.clone()); MAX_PROBES] {
        running.spawn(async move { browser.why(&id).await.0 });
    }
    drop(started.acquire_many(MAX_PROBES as u32).await);
    assert_eq!(browser.why(&id).await.0, 429);
    finish.add_permits(1);
    assert_eq!(running.join_all().await, [200; MAX_PROBES]);
    assert_eq!(browser.why(&id).await.0, 200);
}
