//! Tests the client and the keeper together, with DNS queries in real network namespaces.
#![allow(clippy::unwrap_used, missing_docs)]

use std::io::{self, ErrorKind};
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use dns::{SandboxView, Zone, Zones};
use integration::Namespaces;
use keeper::client::{self, KeeperIntent, KeeperStatus, Options};
use keeper::server;
use keeper_types::discovery::{Network, Snapshot};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The keeper's DNS address. In a real sandbox, a NAT rule redirects queries to it.
const SOCKET: &str = "127.0.0.11:65053";
/// The deadline for a reply or a condition.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A network namespace with `lo` up; removed when dropped.
struct Namespace {
    netns: integration::Namespace,
    _cleanup: Namespaces,
}

impl Namespace {
    fn new(name: &str) -> Self {
        let namespaces = Namespaces::new().unwrap();
        Self { netns: namespaces.add(name).expect("needs root"), _cleanup: namespaces }
    }

    fn bind(&self, address: &str) -> io::Result<UdpSocket> {
        self.netns.within(|| Ok(UdpSocket::bind(address))).unwrap()
    }

    /// Resolves `web` from inside the namespace.
    fn resolve_web(&self) -> io::Result<IpAddr> {
        resolve_web(&self.bind("127.0.0.1:0")?)
    }

    /// Whether the DNS server's port is bound.
    fn is_served(&self) -> bool {
        let bound = self.bind(SOCKET);
        bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    }
}

/// Queries the A record of `web` (RFC 1035, section 4), and returns the last four bytes of the
/// reply.
fn resolve_web(socket: &UdpSocket) -> io::Result<IpAddr> {
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(SOCKET)?;
    socket.send(b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03web\x00\x00\x01\x00\x01")?;
    let mut reply = [0; 512];
    let len = socket.recv(&mut reply)?;
    match &reply[..len] {
        [0x12, 0x34, _, code, .., a, b, c, d] if code & 0x0f == 0 => Ok([*a, *b, *c, *d].into()),
        other => Err(io::Error::other(format!("{other:02x?}"))),
    }
}

/// Sends queries continuously until `finish`, which fails if any got no reply.
struct Asker {
    stop: Arc<AtomicBool>,
    asked: Arc<AtomicUsize>,
    thread: Option<thread::JoinHandle<io::Result<()>>>,
}

impl Asker {
    fn new(namespace: &Namespace) -> Self {
        let (stop, asked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let socket = namespace.bind("127.0.0.1:0").unwrap();
        let (stopped, counter) = (stop.clone(), asked.clone());
        let thread = thread::spawn(move || {
            while !stopped.load(Ordering::SeqCst) {
                resolve_web(&socket)?;
                counter.fetch_add(1, Ordering::SeqCst);
            }
            Ok(())
        });
        Self { stop, asked, thread: Some(thread) }
    }

    /// Waits for `more` answers.
    async fn some(&self, more: usize) {
        let target = self.asked.load(Ordering::SeqCst) + more;
        eventually(|| self.asked.load(Ordering::SeqCst) >= target || self.is_over()).await;
    }

    fn is_over(&self) -> bool {
        self.thread.as_ref().is_none_or(thread::JoinHandle::is_finished)
    }

    fn finish(mut self) {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.take().unwrap().join().unwrap().expect("an answer was lost");
    }
}

async fn eventually(condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, met).await.expect("the condition is met in time");
}

/// A keeper in this process.
struct Keeper {
    cancel: CancellationToken,
    task: JoinHandle<Result<(), server::KeeperError>>,
}

impl Keeper {
    fn start(run_dir: &Path) -> Self {
        let cancel = CancellationToken::new();
        let (run_dir, token) = (run_dir.to_owned(), cancel.clone());
        Self { cancel, task: tokio::spawn(async move { server::serve(&run_dir, token).await }) }
    }

    async fn listens(run_dir: &Path) {
        let socket = run_dir.join("keeper.sock");
        eventually(|| socket.exists()).await;
    }

    async fn end(self) {
        self.cancel.cancel();
        self.task.await.unwrap().unwrap();
    }
}

/// The agent's keeper client.
struct Agent {
    intent: watch::Sender<Option<Arc<KeeperIntent>>>,
    status: watch::Receiver<Arc<KeeperStatus>>,
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

impl Agent {
    /// Starts a client that cannot launch a keeper, because the program does not exist.
    fn start(run_dir: &Path, intent: Option<KeeperIntent>) -> Self {
        let (intent, wanted) = watch::channel(intent.map(Arc::new));
        let (publish, status) = watch::channel(Arc::default());
        let cancel = CancellationToken::new();
        let program = "/nonexistent/overlayd".into();
        let options = Options { program, ..Options::new(run_dir.to_owned(), None, false) };
        let task = tokio::spawn(client::run(options, wanted, publish, cancel.clone()));
        Self { intent, status, cancel, task }
    }

    fn want(&self, intent: KeeperIntent) {
        self.intent.send_replace(Some(Arc::new(intent)));
    }

    async fn until(&mut self, condition: impl FnMut(&Arc<KeeperStatus>) -> bool) {
        let met = self.status.wait_for(condition);
        timeout(TIMEOUT, met).await.expect("in time").unwrap();
    }

    async fn serves(&mut self, sandboxes: &[&str]) {
        self.until(|status| status.connected && status.serving.keys().eq(sandboxes)).await;
    }

    async fn die(self) {
        self.cancel.cancel();
        self.task.await.unwrap();
    }
}

/// An intent that serves the given sandboxes, in which `web` resolves to 10.128.0.`host`.
fn intent(host: u8, sandboxes: &[(&str, &Namespace)]) -> KeeperIntent {
    let mut zone = Zone { name: "app".into(), ..Zone::default() };
    zone.names.insert("web".into(), vec![[10, 128, 0, host].into()]);
    let view = SandboxView { networks: vec!["n".into()], ..SandboxView::default() };
    let zones = Zones {
        networks: [("n".into(), zone)].into(),
        sandboxes: sandboxes.iter().map(|(name, _)| (name.to_string(), view.clone())).collect(),
        ttl: 5,
        ..Zones::default()
    };
    let at = |(name, namespace): &(&str, &Namespace)| {
        (name.to_string(), namespace.netns.path().to_owned())
    };
    let sandboxes = sandboxes.iter().map(at).collect();
    KeeperIntent { zones: Arc::new(zones), sandboxes, ..KeeperIntent::default() }
}

fn web(host: u8) -> IpAddr {
    [10, 128, 0, host].into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn resolved_names_are_reported_per_sandbox() {
    let external = IpAddr::from([198, 51, 100, 7]);
    let upstream = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (first, second) = (Namespace::new("names1"), Namespace::new("names2"));
    let mut intent = intent(2, &[("a", &first), ("b", &second)]);
    // The sandboxes are on no network, so `web` is forwarded.
    let view = SandboxView { forward: true, ..SandboxView::default() };
    let zones = Arc::make_mut(&mut intent.zones);
    zones.sandboxes = vec![("a", view.clone()), ("b", view)].into();
    zones.upstreams.servers = vec![upstream.local_addr().unwrap()];
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((_, from)) = upstream.recv_from(&mut query).await {
            let header = b"\x81\x80\0\x01\0\x01\0\0\0\0";
            let answer = b"\xc0\x0c\0\x01\0\x01\0\0\0\x01\0\x04\xc6\x33\x64\x07";
            let reply = [&query[..2], header, &query[12..21], answer].concat();
            upstream.send_to(&reply, from).await.unwrap();
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let keeper = Keeper::start(dir.path());
    Keeper::listens(dir.path()).await;
    let mut agent = Agent::start(dir.path(), Some(intent));
    agent.serves(&["a", "b"]).await;
    assert_eq!(first.resolve_web().unwrap(), external);

    let addresses = [external, web(2)];
    let names = |sandbox| client::resolved_names(dir.path(), sandbox, &addresses);
    assert_eq!(names("a").await.unwrap(), [(external, "web".to_owned())].into());
    assert!(names("b").await.unwrap().is_empty());
    assert!(names("unknown").await.unwrap().is_empty());
    agent.die().await;
    keeper.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn dns_survives_the_agent_and_follows_the_next_one() {
    let namespace = Namespace::new("gone");
    let dir = tempfile::tempdir().unwrap();
    let keeper = Keeper::start(dir.path());
    Keeper::listens(dir.path()).await;
    let mut first = Agent::start(dir.path(), Some(intent(2, &[("s", &namespace)])));
    first.serves(&["s"]).await;
    assert_eq!(namespace.resolve_web().unwrap(), web(2));

    let asker = Asker::new(&namespace);
    asker.some(50).await;
    first.die().await;
    asker.some(50).await;
    assert_eq!(namespace.resolve_web().unwrap(), web(2), "without an agent");

    // An agent without an intent yet changes nothing.
    let mut second = Agent::start(dir.path(), None);
    second.serves(&["s"]).await;
    asker.some(50).await;
    second.want(intent(9, &[("s", &namespace)]));
    eventually(|| namespace.resolve_web().is_ok_and(|found| found == web(9))).await;
    asker.some(50).await;
    asker.finish();

    second.die().await;
    keeper.end().await;
    assert!(!namespace.is_served(), "a keeper that ended holds nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn sandbox_removed_from_the_intent_is_released() {
    let (one, two) = (Namespace::new("one"), Namespace::new("two"));
    let dir = tempfile::tempdir().unwrap();
    let keeper = Keeper::start(dir.path());
    Keeper::listens(dir.path()).await;
    let mut agent = Agent::start(dir.path(), Some(intent(2, &[("one", &one), ("two", &two)])));
    agent.serves(&["one", "two"]).await;

    agent.want(intent(2, &[("two", &two)]));
    agent.serves(&["two"]).await;
    assert!(!one.is_served() && two.is_served());

    // Sandbox `two` is removed while no agent runs. The next agent updates the keeper.
    agent.die().await;
    let mut agent = Agent::start(dir.path(), Some(intent(2, &[("one", &one)])));
    agent.serves(&["one"]).await;
    assert!(one.is_served() && !two.is_served());
    agent.die().await;
    keeper.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn sandbox_that_came_back_in_another_namespace_is_served_there() {
    let (old, new) = (Namespace::new("old"), Namespace::new("new"));
    let dir = tempfile::tempdir().unwrap();
    let keeper = Keeper::start(dir.path());
    Keeper::listens(dir.path()).await;
    let mut agent = Agent::start(dir.path(), Some(intent(2, &[("s", &old)])));
    agent.serves(&["s"]).await;
    agent.want(intent(3, &[("s", &new)]));
    eventually(|| new.resolve_web().is_ok_and(|found| found == web(3))).await;
    assert!(!old.is_served());
    agent.die().await;
    keeper.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn restarted_keeper_gets_the_full_state() {
    let namespace = Namespace::new("lost");
    let dir = tempfile::tempdir().unwrap();
    let keeper = Keeper::start(dir.path());
    Keeper::listens(dir.path()).await;
    let mut agent = Agent::start(dir.path(), Some(intent(2, &[("s", &namespace)])));
    agent.serves(&["s"]).await;
    keeper.end().await;
    agent.until(|status| !status.connected && status.error.is_some()).await;

    let keeper = Keeper::start(dir.path());
    agent.serves(&["s"]).await;
    assert_eq!(namespace.resolve_web().unwrap(), web(2));
    agent.die().await;
    keeper.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn sockets_open_before_lo_is_up_and_a_taken_port_is_retried() {
    let namespace = Namespace::new("down");
    namespace.netns.ip(&["link", "set", "lo", "down"]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let keeper = Keeper::start(dir.path());
    Keeper::listens(dir.path()).await;
    let mut agent = Agent::start(dir.path(), Some(intent(2, &[("s", &namespace)])));
    agent.serves(&["s"]).await;
    namespace.netns.ip(&["link", "set", "lo", "up"]).unwrap();
    assert_eq!(namespace.resolve_web().unwrap(), web(2));

    let taken = Namespace::new("taken");
    let squatter = taken.bind("0.0.0.0:65053").unwrap();
    agent.want(intent(2, &[("s", &namespace), ("t", &taken)]));
    agent
        .until(|status| status.error.as_ref().is_some_and(|error| error.contains("sandbox t")))
        .await;
    drop(squatter);
    agent.serves(&["s", "t"]).await;
    assert!(agent.status.borrow().error.is_none());
    agent.die().await;
    keeper.end().await;
}

#[tokio::test]
async fn one_keeper_runs_per_run_dir_and_only_its_owner_may_speak_to_it() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("overlayd");
    let keeper = Keeper::start(&dir);
    Keeper::listens(&dir).await;
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o750, "it made the run dir");
    let mode = dir.join("keeper.sock").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let second = server::serve(&dir, CancellationToken::new()).await;
    assert!(matches!(second, Err(server::KeeperError::Running { .. })));
    let answer = client::ask(&dir).await.unwrap().expect("the first still answers");
    assert!(answer.has_same_protocol && answer.serving.is_empty());
    assert_eq!(answer.pid, std::process::id());

    keeper.end().await;
    assert_eq!(client::ask(&dir).await.unwrap(), None);
    assert!(!client::stop(&dir).await.unwrap());
}

#[tokio::test]
async fn discovery_is_served_until_an_agent_knows_that_it_is_off() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("discovery/shop/docker.sock");
    let intent = |names: &[&str]| {
        let networks = names.iter().map(|name| ((*name).to_owned(), Network::default())).collect();
        KeeperIntent { discovery: Some(Arc::new(Snapshot { networks })), ..KeeperIntent::default() }
    };
    let keeper = Keeper::start(dir.path());
    Keeper::listens(dir.path()).await;
    let mut agent = Agent::start(dir.path(), Some(intent(&["..", "shop"])));
    agent.until(|status| status.discovery_failures.keys().eq([".."])).await;
    agent.die().await;
    keeper.end().await;

    let keeper = Keeper::start(dir.path());
    Keeper::listens(dir.path()).await;
    let mut agent = Agent::start(dir.path(), Some(KeeperIntent::default()));
    agent.until(|status| status.connected).await;
    UnixStream::connect(&socket).await.unwrap();
    agent.want(intent(&[]));
    eventually(|| !socket.exists()).await;
    agent.die().await;
    keeper.end().await;
}

#[tokio::test]
async fn keeper_with_another_protocol_is_reported_and_not_updated() {
    let dir = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(dir.path().join("keeper.sock")).unwrap();
    let later = tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let hello = br#"{"hello":{"protocol":99,"build":"9.9.9","pid":1,"serving":{}}}"#;
            stream.write_all(&[0, 0, 0, hello.len() as u8, 0]).await.unwrap();
            stream.write_all(hello).await.unwrap();
            let mut said = Vec::new();
            stream.read_to_end(&mut said).await.unwrap();
            let said = String::from_utf8_lossy(&said);
            assert!(said.contains("hello") && !said.contains("zones"), "{said}");
        }
    });
    let mut agent = Agent::start(dir.path(), Some(KeeperIntent::default()));
    agent.until(|status| status.version_mismatch.as_deref() == Some("9.9.9")).await;
    assert!(!agent.status.borrow().connected);
    agent.die().await;
    assert!(!later.is_finished(), "it heard nothing but hello");
    later.abort();
}

#[tokio::test]
async fn invalid_input_closes_only_its_connection() {
    let dir = tempfile::tempdir().unwrap();
    let keeper = Keeper::start(dir.path());
    Keeper::listens(dir.path()).await;
    let frame =
        |json: &str| [&(json.len() as u32).to_be_bytes()[..], &[0], json.as_bytes()].concat();
    let hello =
        |role: &str| frame(&format!(r#"{{"hello":{{"protocol":2,"build":"x","role":"{role}"}}}}"#));
    let zones = frame(r#"{"zones":{"whole":true}}"#);
    let serve = frame(r#"{"serve":{"sandbox":"s","netns":"/x","id":{"dev":1,"ino":1}}}"#);
    let closed = [
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        vec![0xff; 64],
        frame("[]"),
        zones.clone(),
        [hello("agent"), frame(r#""dance""#)].concat(),
        [hello("agent"), vec![0, 0, 0, 1, 2, b'1']].concat(),
    ];
    for bytes in closed {
        let mut stream = UnixStream::connect(dir.path().join("keeper.sock")).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        let mut rest = Vec::new();
        let read = timeout(TIMEOUT, stream.read_to_end(&mut rest)).await.unwrap();
        assert!(!String::from_utf8_lossy(&rest).contains("done"), "{rest:?} {read:?}");
    }
    // Well-formed but invalid requests: zones from a visitor, `serve` without sockets, and a second
    // hello.
    for (role, said) in [("visitor", &zones), ("agent", &serve), ("agent", &hello("agent"))] {
        let mut stream = UnixStream::connect(dir.path().join("keeper.sock")).await.unwrap();
        stream.write_all(&[hello(role), said.clone()].concat()).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut rest = Vec::new();
        timeout(TIMEOUT, stream.read_to_end(&mut rest)).await.unwrap().unwrap();
        let text = String::from_utf8_lossy(&rest);
        assert!(text.contains("hello") && text.contains("refused"), "{text}");
    }
    assert!(client::ask(dir.path()).await.unwrap().is_some());
    keeper.end().await;
}
