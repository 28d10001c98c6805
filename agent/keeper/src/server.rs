//! The keeper process: takes the lock, listens on the control socket, and handles requests.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use overlay::kernel::netns::Mounts;
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, setsid};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

mod learning;
mod liveness;
mod namespaces;
mod plugin;
mod ports;
mod roaming;
mod successor;
mod tunnels;

use api::error::Chain;

pub use self::learning::remove_learned_addresses;
use self::namespaces::NamespaceServers;
use self::ports::HeldPorts;
use self::tunnels::{Tunnels, with_running_tunnels, with_tunnels};
use super::frames::{FrameError, Frames};
use super::launch::{NAME, SOCKET};
use super::message::{BUILD, KeeperHello, PROTOCOL, Reply, Request, Role};
use super::sockets::DNS_LISTEN_ADDRESS;
use crate::discovery::{Discovery, Sockets};
use crate::file_id::FileId;
use crate::paths::replace_socket;
use crate::upgrade::{DETACH, STAGE, TAKE_OVER, UpgradeError};

/// Why the keeper could not start. A keeper that is already running is not affected.
#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    /// Another keeper is running.
    #[error("a keeper is already running in {}", run_dir.display())]
    Running {
        /// The run dir.
        run_dir: PathBuf,
    },
    /// A file in the run dir cannot be made.
    #[error("cannot use {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The process cannot be set up.
    #[error("cannot set up the keeper's process")]
    Process(#[source] io::Error),
    /// This process was started to replace a keeper, and the upgrade failed.
    #[error("cannot replace the running keeper")]
    Upgrade(#[from] UpgradeError),
}

/// The main function of `overlayd keeper`. Runs until a `stop` request, SIGTERM or SIGINT, and
/// serves Docker's plugin if its socket is given.
///
/// # Errors
/// Another keeper is running, or the run directory cannot be used.
pub async fn run(run_dir: &Path, plugin: Option<PathBuf>) -> Result<(), KeeperError> {
    let stage = std::env::var(STAGE).unwrap_or_default();
    if stage == DETACH {
        return successor::detach().map_err(KeeperError::Process);
    }
    let run_dir = std::path::absolute(run_dir).map_err(KeeperError::Process)?;
    // `setsid` fails if this process already leads a process group, as it does when a shell or
    // systemd started it. Such a process needs no new session.
    let _ = setsid();
    std::env::set_current_dir("/").map_err(KeeperError::Process)?;
    raise_descriptor_limit().map_err(KeeperError::Process)?;
    // Set the process name. The keeper is started as `/proc/self/exe`, so `ss` and `ps` would show
    // it as `exe`.
    let _ = fs::write("/proc/self/comm", NAME);

    let cancel = CancellationToken::new();
    let mut terminate = signal(SignalKind::terminate()).map_err(KeeperError::Process)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(KeeperError::Process)?;
    let scope = cancel.child_token();
    // The plugin runs in its own task, so that DNS and ports do not depend on it.
    let mut docker = None;
    let mut serve_plugin = |inherited| {
        let run_dir = run_dir.clone();
        let scope = scope.clone();
        docker = plugin.clone().map(|socket| {
            tokio::spawn(async move { plugin::run(&socket, inherited, &run_dir, scope).await })
        });
    };
    // An error in this block leaves the plugin's socket in place, because the socket belongs to the
    // keeper that is already running.
    let (keeper, lock, listener) = if stage == TAKE_OVER {
        let keeper = Keeper::new(&run_dir, &cancel)?;
        let taken = successor::take_over(&keeper, &run_dir, plugin.as_deref(), serve_plugin);
        let (lock, listener) = taken.await?;
        (keeper, lock, listener)
    } else {
        let lock = lock(&run_dir)?;
        // Start the plugin first: systemd starts Docker as soon as the keeper is ready.
        serve_plugin(None);
        yield_now().await;
        let keeper = Keeper::new(&run_dir, &cancel)?;
        keeper.discovery.with(Sockets::restore).await;
        (keeper, lock, Listener::bind(&run_dir.join(SOCKET))?)
    };
    let served = async {
        accept(keeper, &run_dir, &lock, listener).await;
        scope.cancel();
        if let Some(docker) = docker {
            // Ignore the result: if the task panicked, the panic has been printed already.
            let _ = docker.await;
        }
    };
    tokio::pin!(served);
    tokio::select! {
        () = &mut served => return Ok(()), // `served` is not polled again
        _ = terminate.recv() => {} // shuts down below
        _ = interrupt.recv() => {} // likewise
    }
    cancel.cancel();
    served.await;
    Ok(())
}

/// Runs `work`, which makes Docker call the plugin. If no keeper serves the plugin, this function
/// serves it until `work` completes, because Docker would otherwise wait on each call.
pub async fn with_plugin<T>(socket: &Path, run_dir: &Path, work: impl Future<Output = T>) -> T {
    if UnixStream::connect(socket).await.is_ok() {
        return work.await;
    }
    let cancel = CancellationToken::new();
    let work = async {
        let done = work.await;
        cancel.cancel();
        done
    };
    tokio::join!(plugin::run(socket, None, run_dir, cancel.clone()), work).1
}

/// Serves a run directory until cancelled or asked to stop.
///
/// # Errors
/// Another keeper is running, or the run directory cannot be used.
pub async fn serve(run_dir: &Path, cancel: CancellationToken) -> Result<(), KeeperError> {
    let lock = lock(run_dir)?;
    let keeper = Keeper::new(run_dir, &cancel)?;
    keeper.discovery.with(Sockets::restore).await;
    accept(keeper, run_dir, &lock, Listener::bind(&run_dir.join(SOCKET))?).await;
    Ok(())
}

/// Serves clients until the keeper is stopped, then closes its sockets.
async fn accept(keeper: Arc<Keeper>, run_dir: &Path, lock: &File, mut listener: Listener) {
    let path = run_dir.join(SOCKET);
    info!(socket = %path.display(), build = BUILD, "keeper is ready");
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        warn!(%error, "cannot tell systemd that the keeper is ready");
    }

    let mut connections = JoinSet::new();
    let mut check = interval(CHECK_EVERY);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut repair = interval(REPAIR_INTERVAL);
    repair.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in 1.. {
        let stream = loop {
            tokio::select! {
                () = keeper.stop.cancelled() => break None, // cancel-safe: a token stays cancelled
                _ = check.tick() => { // cancel-safe: no tick is consumed
                    keeper.served.drop_unmounted(|| keeper.has_agent()).await;
                    if !is_ours(lock, run_dir) {
                        warn!("the lock file in the run directory was removed or replaced; exiting");
                        break None;
                    }
                    if !listener.is_at(&path) {
                        warn!("the control socket was removed; recreating it");
                        match Listener::bind(&path) {
                            Ok(fresh) => listener = fresh,
                            Err(error) => warn!(error = %Chain(&error), "cannot recreate the control socket"),
                        }
                    }
                }
                // cancel-safe: no tick is consumed
                _ = repair.tick() => {
                    with_running_tunnels(&keeper.tunnels, Tunnels::repair).await;
                    with_running_tunnels(&keeper.hub, Tunnels::repair).await;
                    keeper.discovery.with(Sockets::repair).await;
                }
                // cancel-safe: a result stays until it is taken
                Some(_) = connections.join_next() => {}
                // cancel-safe: a connection stays in the backlog
                accepted = listener.socket.accept() => match accepted {
                    Ok((stream, _)) => break Some(stream),
                    Err(error) => {
                        warn!(%error, "cannot accept a connection");
                        sleep(PAUSE).await;
                    }
                },
            }
        };
        let Some(stream) = stream else { break };
        if connections.len() < CONNECTION_LIMIT {
            connections.spawn(keeper.clone().serve_connection(stream, number));
        } else {
            warn!("too many connections");
        }
    }
    // Refuse new connections, and give open ones time to send their last reply.
    if listener.is_at(&path) {
        let _ = fs::remove_file(&path);
    }
    let _ = timeout(LAST_WORDS, async { while connections.join_next().await.is_some() {} }).await;
    keeper.served.drop_all().await;
    keeper.held.release_all();
    info!("keeper stopped");
}

/// What all connections share.
struct Keeper {
    served: NamespaceServers,
    held: HeldPorts,
    tunnels: Arc<Tunnels>,
    hub: Arc<Tunnels>,
    discovery: Discovery,
    /// Number of the connection of the latest agent.
    agent: AtomicU64,
    /// How many agents are connected.
    agents: AtomicUsize,
    stop: CancellationToken,
}

impl Keeper {
    fn new(run_dir: &Path, cancel: &CancellationToken) -> Result<Arc<Self>, KeeperError> {
        let mounts = Mounts::new(run_dir)
            .map_err(|source| KeeperError::File { path: run_dir.to_owned(), source })?;
        Ok(Arc::new(Self {
            served: NamespaceServers::new(run_dir),
            held: HeldPorts::default(),
            tunnels: Arc::new(Tunnels::new(mounts.clone(), run_dir.join("tunnel-endpoints"))),
            hub: Arc::new(Tunnels::new(mounts, run_dir.join("hub-endpoints"))),
            discovery: Discovery::new(run_dir),
            agent: AtomicU64::new(0),
            agents: AtomicUsize::new(0),
            stop: cancel.child_token(),
        }))
    }

    /// Serves one client until it disconnects or violates the protocol.
    async fn serve_connection(self: Arc<Self>, stream: UnixStream, number: u64) {
        match self.listen(Frames::new(stream), number).await {
            Ok(()) => debug!(number, "client disconnected"),
            Err(error) => warn!(number, error = %Chain(&error), "client connection failed"),
        }
    }

    async fn listen(&self, mut frames: Frames, number: u64) -> Result<(), FrameError> {
        let first = timeout(FIRST_WORDS, frames.receive()).await.map_err(io::Error::from)??;
        let Some((Request::Hello(hello), _)) = first else { return Ok(()) };
        if let Some(query) = &hello.resolved_names {
            let names = self.served.resolved_names(&query.sandbox).await;
            let reply = match query {
                query if query.denied => Reply::DeniedNames(names.denied()),
                query if query.lookups => Reply::Lookups(names.lookups()),
                query => Reply::ResolvedNames(names.lookup(&query.addresses)),
            };
            return frames.send(&reply, &[]).await;
        }
        let speaks = hello.protocol == PROTOCOL;
        // Register the agent before reporting the served sandboxes. From then on, only this agent's
        // requests change the set of served sandboxes.
        let _present = (hello.role == Role::Agent && speaks).then(|| {
            self.agent.fetch_max(number, Ordering::SeqCst);
            AgentGuard::new(&self.agents)
        });
        let serving = self.served.ids().await;
        let learner = self.served.learner_health();
        let ours = KeeperHello {
            protocol: PROTOCOL,
            build: BUILD.to_owned(),
            pid: std::process::id(),
            serving,
            socket: Some(DNS_LISTEN_ADDRESS),
            holding: self.held.ports(),
            tunnels: with_running_tunnels(&self.tunnels, Tunnels::status).await,
            hub: with_running_tunnels(&self.hub, Tunnels::status).await.unwrap_or_default(),
            upstream_failures: match hello.role {
                Role::Visitor => self.served.upstream_failures().await,
                Role::Agent => Vec::new(),
            },
            discovery: match hello.role {
                Role::Visitor => BTreeSet::new(),
                Role::Agent => self.discovery.with(|sockets| sockets.networks()).await,
            },
            admission_failure: learner.failure,
            full_sandboxes: learner.full_sandboxes,
            has_stale_proxy: !hello.ignores_proxies && self.discovery.has_stale_proxy().await,
        };
        let serving = ours.serving.len();
        let holding = ours.holding.len();
        // Do not log visitors: every `overlayd status` connects as one.
        if hello.role == Role::Agent {
            info!(role = ?hello.role, build = hello.build, serving, holding, "client connected");
        }
        frames.send(&Reply::Hello(Box::new(ours)), &[]).await?;
        loop {
            let received = tokio::select! {
                () = self.stop.cancelled() => return Ok(()), // cancel-safe: a token stays cancelled
                // cancel-safe: partial frames stay buffered
                received = frames.receive() => received?,
            };
            let Some((request, descriptors)) = received else { return Ok(()) };
            let is_agent = speaks && self.agent.load(Ordering::SeqCst) == number;
            let reply = match request {
                Request::Stop => {
                    info!("received a stop request");
                    frames.send(&Reply::Done, &[]).await?;
                    self.stop.cancel();
                    return Ok(());
                }
                request if is_agent => self.handle_request(request, descriptors).await,
                _ => Reply::Refused {
                    reason: "only the most recently connected agent may send this request".into(),
                },
            };
            frames.send(&reply, &[]).await?;
        }
    }

    fn has_agent(&self) -> bool {
        self.agents.load(Ordering::SeqCst) > 0
    }

    /// Executes a request from the agent.
    async fn handle_request(&self, request: Request, descriptors: Vec<OwnedFd>) -> Reply {
        match request {
            Request::Zones(change) => {
                debug!(
                    networks = change.networks.len(),
                    whole = change.whole,
                    "updating DNS zones"
                );
                self.served.apply_zones(change);
            }
            Request::Domain { zones, settings } => self.served.domain().apply(zones, settings),
            Request::Serve { sandbox, netns, id } => {
                if let Err(error) = self.served.serve(sandbox, netns, id, descriptors).await {
                    return Reply::Refused { reason: error.to_string() };
                }
            }
            Request::Lifetimes(change) => self.served.lifetimes().apply(change),
            Request::Drop { sandbox } => self.served.drop(&sandbox).await,
            Request::Hold { ports } => {
                if let Err(error) = self.held.hold(&ports, descriptors) {
                    return Reply::Refused { reason: error.to_string() };
                }
            }
            Request::Tunnels(wanted) => {
                let applied = with_tunnels(&self.tunnels, |tunnels| tunnels.apply(wanted)).await;
                if let Err(error) = applied {
                    return Reply::Refused { reason: Chain(&error).to_string() };
                }
            }
            Request::Hub(wanted) => {
                if let Err(error) = with_tunnels(&self.hub, |link| link.apply(wanted)).await {
                    return Reply::Refused { reason: Chain(&error).to_string() };
                }
            }
            Request::Discovery { network, change } => {
                let applied = self.discovery.with(move |sockets| sockets.apply(&network, change));
                if let Err(error) = applied.await {
                    return Reply::Refused { reason: Chain(&error).to_string() };
                }
            }
            Request::Release { ports } => self.held.release(&ports),
            Request::Hello(_) | Request::Stop => {
                return Reply::Refused {
                    reason: "unexpected request at this point in the session".into(),
                };
            }
        }
        Reply::Done
    }
}

/// Counts an agent while it is connected.
struct AgentGuard<'a>(&'a AtomicUsize);

impl<'a> AgentGuard<'a> {
    fn new(agents: &'a AtomicUsize) -> Self {
        agents.fetch_add(1, Ordering::SeqCst);
        Self(agents)
    }
}

impl Drop for AgentGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Raises the descriptor limit to cover all host ports and sandboxes, or as far as permitted.
fn raise_descriptor_limit() -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile).maximum;
    let wanted = limit.map(|limit| limit.max(DESCRIPTORS));
    let raised = setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum: wanted });
    let as_it_is = || setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit });
    Ok(raised.or_else(|_| as_it_is())?)
}

/// Takes the run directory's keeper lock, which the kernel releases on exit. Creates the directory
/// if necessary, because under systemd the keeper starts before the agent.
fn lock(run_dir: &Path) -> Result<File, KeeperError> {
    let made = DirBuilder::new().recursive(true).mode(0o750).create(run_dir);
    made.map_err(|source| KeeperError::File { path: run_dir.to_owned(), source })?;
    let path = run_dir.join(LOCK);
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
    let file = file.map_err(|source| KeeperError::File { path: path.clone(), source })?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            Err(KeeperError::Running { run_dir: run_dir.to_owned() })
        }
        Err(errno) => Err(KeeperError::File { path, source: errno.into() }),
    }
}

/// Whether the locked file is still the one at the lock's path.
fn is_ours(lock: &File, run_dir: &Path) -> bool {
    FileId::of_open(lock).is_ok_and(|ours| FileId::of(&run_dir.join(LOCK)).ok() == Some(ours))
}

/// The keeper's own socket.
struct Listener {
    socket: UnixListener,
    id: FileId,
}

impl Listener {
    fn bind(path: &Path) -> Result<Self, KeeperError> {
        let bound = Self::stage(path).and_then(|staged| Self::publish(path).map(|()| staged));
        bound.map_err(|source| KeeperError::File { path: path.to_owned(), source })
    }

    /// Binds under a temporary name, so that no client connects before the socket's mode is set.
    fn stage(path: &Path) -> io::Result<Self> {
        let staged = path.with_extension(STAGED);
        let socket = replace_socket(&staged, 0o600)?;
        Ok(Self { socket, id: FileId::of(&staged)? })
    }

    /// Moves the staged socket to its final name.
    fn publish(path: &Path) -> io::Result<()> {
        fs::rename(path.with_extension(STAGED), path)
    }

    /// Whether `path` still refers to this socket.
    fn is_at(&self, path: &Path) -> bool {
        FileId::of(path).is_ok_and(|found| found == self.id)
    }
}

/// Extension of the keeper's socket until it is published.
const STAGED: &str = "new";
/// Name of the lock in the run dir.
pub(crate) const LOCK: &str = "keeper.lock";
/// The limit on concurrent connections: an agent, its replacement, and status queries.
const CONNECTION_LIMIT: usize = 16;
/// The descriptor limit. It covers 65,535 ports in two protocols and two families, and as many
/// descriptors again for the sandboxes.
const DESCRIPTORS: u64 = 1 << 19;
/// How often the sandboxes' mounts are checked.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// How often lost TAPs and discovery sockets are reopened, and the peers' addresses are saved. An
/// encrypted network forwards nothing without its TAP.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client may take for its hello.
const FIRST_WORDS: Duration = Duration::from_secs(5);
/// The grace period for open connections at shutdown.
const LAST_WORDS: Duration = Duration::from_millis(500);
/// The delay after a failed `accept`.
const PAUSE: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};
    use std::os::fd::{AsFd, BorrowedFd};

    use proptest::prelude::*;

    use super::*;
    use crate::message::ClientHello;

    fn keeper() -> Arc<Keeper> {
        let dir = tempfile::tempdir().expect("a directory");
        Keeper::new(dir.path(), &CancellationToken::new()).expect("it is ours")
    }

    fn hello(role: Role) -> Request {
        Request::Hello(ClientHello::new(role))
    }

    /// Connects as the `number`th client, and runs the server side in a task.
    fn connect(keeper: &Arc<Keeper>, number: u64) -> Frames {
        let (here, there) = UnixStream::pair().expect("a socket pair");
        tokio::spawn(keeper.clone().serve_connection(there, number));
        Frames::new(here)
    }

    async fn ask(frames: &mut Frames, request: &Request) -> Option<Reply> {
        frames.send(request, &[]).await.ok()?;
        frames.receive().await.ok()?.map(|(reply, _)| reply)
    }

    #[tokio::test]
    async fn only_the_latest_agent_may_send_changes() {
        let keeper = keeper();
        let (mut first, mut second) = (connect(&keeper, 1), connect(&keeper, 2));
        ask(&mut first, &hello(Role::Agent)).await.expect("a hello");
        let zones = Request::Zones(Default::default());
        assert_eq!(ask(&mut first, &zones).await, Some(Reply::Done));
        ask(&mut second, &hello(Role::Agent)).await.expect("a hello");
        assert!(keeper.has_agent());
        assert!(matches!(ask(&mut first, &zones).await, Some(Reply::Refused { .. })));
        assert_eq!(ask(&mut second, &zones).await, Some(Reply::Done));
    }

    #[tokio::test]
    async fn proxies_are_checked_only_for_a_client_that_reads_the_result() {
        let keeper = keeper();
        let reading: Request =
            serde_json::from_str(&hello_text(PROTOCOL, "visitor")).expect("a hello");
        // A change that is being applied makes every proxy stale.
        let (begin, begun) = tokio::sync::oneshot::channel();
        let (finish, finished) = tokio::sync::oneshot::channel();
        let change = keeper.discovery.with(move |_| {
            begin.send(()).expect("the test waits");
            finished.blocking_recv().expect("the test ends the change");
        });
        let visits = async {
            begun.await.expect("the change begins");
            for (request, is_stale) in [(hello(Role::Visitor), false), (reading, true)] {
                let reply = ask(&mut connect(&keeper, 1), &request).await;
                let Some(Reply::Hello(reply)) = reply else { panic!("a hello") };
                assert_eq!(reply.has_stale_proxy, is_stale);
            }
            finish.send(()).expect("the change waits");
        };
        tokio::join!(change, visits);
    }

    #[tokio::test]
    async fn agent_of_another_protocol_changes_nothing_but_may_stop() {
        let keeper = keeper();
        let mut later = connect(&keeper, 1);
        let hello =
            ClientHello { protocol: 99, build: "9".into(), ..ClientHello::new(Role::Agent) };
        ask(&mut later, &Request::Hello(hello)).await.expect("a hello");
        let zones = Request::Zones(Default::default());
        assert!(matches!(ask(&mut later, &zones).await, Some(Reply::Refused { .. })));
        assert_eq!(ask(&mut later, &Request::Stop).await, Some(Reply::Done));
        keeper.stop.cancelled().await;
    }

    #[tokio::test]
    async fn keeper_detects_a_replaced_socket_or_lock_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join(SOCKET);
        let held = lock(dir.path()).expect("the lock is free");
        let listener = Listener::bind(&path).expect("nothing is in the way");
        assert!(is_ours(&held, dir.path()) && listener.is_at(&path));

        fs::remove_file(&path).expect("it was there");
        assert!(!listener.is_at(&path));
        let again = Listener::bind(&path).expect("nothing is in the way");
        assert!(again.is_at(&path) && !listener.is_at(&path));

        fs::remove_file(dir.path().join(LOCK)).expect("it was there");
        let _another = lock(dir.path()).expect("the old lock is on a file without a name");
        assert!(!is_ours(&held, dir.path()));
    }

    /// A frame's text: a valid message, an almost valid one, or garbage.
    fn text() -> impl Strategy<Value = String> {
        prop_oneof![
            4 => Just(hello_text(PROTOCOL, "agent")),
            1 => Just(hello_text(PROTOCOL - 1, "agent")),
            2 => Just(hello_text(PROTOCOL, "visitor")),
            1 => Just(r#"{"hello":{"protocol":6,"build":"x","role":"visitor","resolved_names":{"sandbox":"s","addresses":["::1"]}}}"#.to_owned()),
            4 => Just(r#"{"serve":{"sandbox":"s","netns":"/x","id":{"dev":1,"ino":1}}}"#.to_owned()),
            2 => Just(r#"{"drop":{"sandbox":"s"}}"#.to_owned()),
            1 => Just(r#"{"lives":{"whole":true,"new":[[[1,2],{}]]}}"#.to_owned()),
            3 => Just(hold("tcp", 1)),
            1 => Just(hold("udp", 2)),
            1 => Just(hold("sctp", 255)),
            1 => Just(hold("tcp", 0)),
            1 => Just(r#"{"release":{"ports":[{"protocol":"tcp","port":80,"address":null}]}}"#.to_owned()),
            2 => Just(r#"{"zones":{"whole":true,"ttl":4294967295}}"#.to_owned()),
            1 => Just(r#"{"zones":{"networks":{"n":{"names":{"a":["no address"]}}}}}"#.to_owned()),
            1 => Just("[".repeat(200) + &"]".repeat(200)),
            1 => any::<i64>().prop_map(|number| number.to_string()),
        ]
    }

    fn hello_text(protocol: u32, role: &str) -> String {
        format!(r#"{{"hello":{{"protocol":{protocol},"build":"x","role":"{role}"}}}}"#)
    }

    /// A `hold` request for a port that the attached sockets are not bound to.
    fn hold(protocol: &str, count: u8) -> String {
        let port = format!(r#"{{"protocol":"{protocol}","port":80,"address":null}}"#);
        format!(r#"{{"hold":{{"ports":[{{"port":{port},"count":{count}}}]}}}}"#)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// After arbitrary messages and descriptors, the keeper still responds to other clients,
        /// and has accepted only suitable sockets.
        #[test]
        fn any_conversation_is_survived(
            is_agent in prop::bool::weighted(0.75),
            said in prop::collection::vec((text(), prop::collection::vec(0usize..4, 0..3)), 1..12),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                let udp = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
                let tcp = TcpListener::bind("127.0.0.1:0").expect("a port is free");
                let file = File::open("/dev/null").expect("it is there");
                let (pipe, _) = io::pipe().expect("a pipe");
                let all: [BorrowedFd<'_>; 4] = [udp.as_fd(), tcp.as_fd(), file.as_fd(), pipe.as_fd()];

                let keeper = keeper();
                let mut frames = connect(&keeper, 1);
                // Only an agent's requests are executed, so most conversations start as one.
                if is_agent {
                    ask(&mut frames, &hello(Role::Agent)).await.expect("a hello");
                    assert!(keeper.has_agent());
                }
                let mut is_served = false;
                for (text, which) in &said {
                    let descriptors: Vec<_> = which.iter().map(|at| all[*at]).collect();
                    if frames.send_bytes(text.as_bytes(), &descriptors).await.is_err() {
                        break;
                    }
                    let Ok(Some((reply, _))) = frames.receive::<Reply>().await else { break };
                    if reply == Reply::Done && text.contains("serve") {
                        let fits = [&[0, 1][..], &[0]].contains(&which.as_slice());
                        assert!(fits, "only a UDP socket is served, alone or with a listening TCP socket");
                        is_served = true;
                    } else if reply == Reply::Done && text.contains("drop") {
                        is_served = false;
                    }
                }
                assert_eq!(keeper.served.ids().await.len(), usize::from(is_served));
                assert!(keeper.held.ports().is_empty(), "none of the sockets is one of port 80");
                let mut other = connect(&keeper, 2);
                let reply = ask(&mut other, &hello(Role::Visitor)).await;
                assert!(matches!(reply, Some(Reply::Hello(_))));
            });
        }
    }
}
