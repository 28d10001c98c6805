//! Probes and checks in a real network namespace. They need root.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use desired::testing::Cluster;
use gossip::EndpointId;
use gossip::service::{Health, HealthCheck, Probe};
use overlay::kernel::netns::Netns;
use tokio::sync::watch;
use tokio::time::Instant;

use super::checks::Checks;
use super::exec::{ExecContext, Executors};
use super::probe::{Target, probe};
use super::selection::CheckedEndpoint;
use super::state::Verdict;

const TIMEOUT: Duration = Duration::from_secs(60);
const HERE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 8, 7));

/// A network namespace with an address on its loopback device; removed when dropped.
struct Sandbox(String);

impl Sandbox {
    fn new(name: &str) -> Self {
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let sandbox = Self(format!("ovt-{name}-{}", std::process::id()));
        ip(&["netns", "add", &sandbox.0]);
        ip(&["-n", &sandbox.0, "link", "set", "lo", "up"]);
        ip(&["-n", &sandbox.0, "address", "add", "10.9.8.7/32", "dev", "lo"]);
        sandbox
    }

    fn path(&self) -> PathBuf {
        Path::new("/run/netns").join(&self.0)
    }

    fn target(&self) -> Target {
        Target { netns: self.path(), address: Some(HERE), inside: ExecContext::Unknown }
    }

    fn listen(&self) -> TcpListener {
        let netns = Netns::open(&self.path()).expect("just made");
        netns.run(|| TcpListener::bind((HERE, 0))).expect("entered").expect("a free port")
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        ip(&["netns", "del", &self.0]);
    }
}

fn ip(args: &[&str]) {
    let output = Command::new("ip").args(args).output().expect("iproute2 is there");
    assert!(output.status.success(), "ip {args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// The executors of an agent without Docker.
fn executors() -> Executors {
    let (_, containers) = watch::channel(None);
    Executors { run_dir: "/nowhere".into(), docker: "/nowhere/docker.sock".into(), containers }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_tcp_probe_passes_where_the_endpoint_accepts_and_only_inside_its_sandbox() {
    let sandbox = Sandbox::new("probe-tcp");
    let listener = sandbox.listen();
    let port = listener.local_addr().expect("bound").port();
    let check = Probe::Tcp { port };
    probe(&sandbox.target(), None, &check, TIMEOUT).await.expect("it listens");
    drop(listener);
    let refused = probe(&sandbox.target(), None, &check, TIMEOUT).await.expect_err("it does not");
    assert!(refused.contains("refused") && refused.contains("10.9.8.7"), "{refused}");
    let nowhere = Target { address: None, ..sandbox.target() };
    let none = probe(&nowhere, None, &check, TIMEOUT).await.expect_err("no address");
    assert_eq!(none, "the endpoint has no address");
    let gone = Target { netns: "/run/netns/ovt-never".into(), ..sandbox.target() };
    probe(&gone, None, &check, TIMEOUT).await.expect_err("no namespace");
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_http_probe_goes_by_the_status_and_names_the_host() {
    let sandbox = Sandbox::new("probe-http");
    let listener = sandbox.listen();
    let port = listener.local_addr().expect("bound").port();
    // Responds to `/STATUS` with that status, and never to `/silent`. Returns the request headers.
    let server = thread::spawn(move || {
        let mut heads = Vec::new();
        let mut silent = Vec::new();
        for stream in listener.incoming() {
            let mut stream = stream.expect("accepted");
            let mut head = Vec::new();
            let mut byte = [0];
            while !head.ends_with(b"\r\n\r\n") && stream.read(&mut byte).expect("read") > 0 {
                head.push(byte[0]);
            }
            let head = String::from_utf8(head).expect("text");
            let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
            heads.push(head);
            match path.as_str() {
                "/end" => break,
                "/silent" => silent.push(stream),
                "/nonsense" => stream.write_all(b"220 mail\r\n\r\n").expect("written"),
                path => {
                    let status = path.trim_start_matches('/');
                    let answer = format!("HTTP/1.1 {status} X\r\ncontent-length: 5\r\n\r\nhello");
                    stream.write_all(answer.as_bytes()).expect("written");
                }
            }
        }
        heads
    });
    let get = async |path: &str, host: Option<&str>, max_wait| {
        let check = Probe::Http { port, path: path.into(), host: host.map(String::from) };
        probe(&sandbox.target(), None, &check, max_wait).await
    };
    get("/200", None, TIMEOUT).await.expect("passes");
    get("/399", Some("shop.example"), TIMEOUT).await.expect("passes");
    for path in ["/400", "/503", "/nonsense"] {
        get(path, None, TIMEOUT).await.expect_err(path);
    }
    let output = get("/503?token=x", None, TIMEOUT).await.expect_err("not a pass");
    assert!(output.starts_with("GET /503?***: "), "{output}");
    let output = get("/503", None, TIMEOUT).await.expect_err("not a pass");
    assert_eq!(output, "GET /503: 503 Service Unavailable");
    let late = get("/silent", None, Duration::from_millis(200)).await.expect_err("no answer");
    assert_eq!(late, "timed out after 0.2 s");
    get("/end", None, TIMEOUT).await.expect_err("closed without an answer");
    let heads = server.join().expect("no panic");
    assert!(heads[0].contains(&format!("host: 10.9.8.7:{port}\r\n")), "{}", heads[0]);
    assert!(heads[1].contains("host: shop.example\r\n"), "{}", heads[1]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn checks_follow_what_listens_and_what_is_wanted() {
    let sandbox = Sandbox::new("checks");
    let state = Cluster::new(1).state;
    let id = EndpointId::from_bytes([7; 16]);
    let listener = sandbox.listen();
    let address = listener.local_addr().expect("bound");
    let check = HealthCheck {
        probe: Probe::Tcp { port: address.port() },
        interval_ms: 100,
        timeout_ms: 5_000,
        retries: 2,
        start_period_ms: 0,
        start_interval_ms: 100,
    };
    let wanted = |started_unix_ms, checks: &[HealthCheck]| {
        let wanted = CheckedEndpoint {
            target: sandbox.target(),
            started_unix_ms,
            serves: false,
            checks: checks.to_vec(),
        };
        BTreeMap::from([(id, wanted)])
    };
    let mut checks = Checks::new(executors());

    // A new endpoint is `Starting` at once, and then becomes healthy.
    checks.follow(wanted(1_000, std::slice::from_ref(&check)), &state, 1_000);
    assert_eq!(health(&checks, id), Some(Health::Starting));
    until(&checks, id, Health::Healthy).await;
    drop(listener);
    let verdict = until(&checks, id, Health::Unhealthy).await;
    assert!(verdict.output.contains("refused"), "{}", verdict.output);

    // The worse of two verdicts applies until its check is removed.
    let other = sandbox.listen();
    let port = other.local_addr().expect("bound").port();
    let passing = HealthCheck { probe: Probe::Tcp { port }, ..check.clone() };
    checks.follow(wanted(1_000, &[check.clone(), passing.clone()]), &state, 1_000);
    checks.follow(wanted(1_000, &[passing]), &state, 1_000);
    until(&checks, id, Health::Healthy).await;

    // A command without an executor is reported at once, without retries.
    let command = Probe::Exec { command: vec!["true".into()] };
    let command = HealthCheck { probe: command, interval_ms: 60_000, ..check.clone() };
    checks.follow(wanted(1_000, &[command]), &state, 1_000);
    let verdict = until(&checks, id, Health::Unhealthy).await;
    assert!(verdict.output.contains("{tcp: PORT}"), "{}", verdict.output);

    // An old endpoint without a health record has no verdict until it is probed.
    let netns = Netns::open(&sandbox.path()).expect("it is there");
    let again =
        netns.run(move || TcpListener::bind(address)).expect("entered").expect("free again");
    checks.follow(BTreeMap::new(), &state, 1_000);
    assert_eq!(checks.verdicts(), BTreeMap::new());
    checks.follow(wanted(1_000, &[check]), &state, 1_000_000);
    assert_eq!(checks.verdicts(), BTreeMap::from([(id, None)]));
    until(&checks, id, Health::Healthy).await;
    drop(again);
}

fn health(checks: &Checks, id: EndpointId) -> Option<Health> {
    checks.verdicts().get(&id)?.as_ref().map(|verdict| verdict.health)
}

async fn until(checks: &Checks, id: EndpointId, health: Health) -> Verdict {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(Some(verdict)) = checks.verdicts().get(&id)
            && verdict.health == health
        {
            return verdict.clone();
        }
        let changed = tokio::time::timeout_at(deadline, checks.changed()).await;
        changed.unwrap_or_else(|_| panic!("not {health:?}: {:?}", checks.verdicts()));
    }
}
