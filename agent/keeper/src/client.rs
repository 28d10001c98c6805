//! The keeper's client: the agent task that reconciles the keeper with its intent, and the CLI's query and stop requests.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dns::Zones;
use dns::server::DomainSettings;
use imbl::OrdMap;
use overlay::kernel::netns::NetnsError;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use words::EndpointId;

mod health;
mod ports;
mod redirect;
mod replace;
mod resolved;
mod sync;

use api::error::Chain;

pub use self::health::{KeeperHealth, health};
use self::ports::Ports;
pub use self::redirect::prepare_redirect;
use self::replace::Attempts;
pub use self::resolved::resolved_names;
use self::sync::SyncState;
use super::ended::Lifetime;
use super::frames::{FrameError, Frames};
use super::launch::{LaunchError, NAME, SOCKET, launch};
use super::message::{ClientHello, KeeperHello, PROTOCOL, Reply, Request, Role};
use super::sockets;
use crate::file_id::FileId;
use crate::ports::{HoldFailure, HostPort};
use crate::process::ProcessExt;
use crate::tunnels::{Tunnels, TunnelsStatus};
use crate::upgrade::{UpgradeLock, step};
use crate::{in_use, process};

/// The desired state of the keeper.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeeperIntent {
    /// The DNS zones that sandboxes query.
    pub zones: Arc<Zones>,
    /// The host's own DNS server, if it has one.
    pub host: Option<Arc<HostNames>>,
    /// The namespace mount of each sandbox that has a DNS server.
    pub sandboxes: OrdMap<String, PathBuf>,
    /// Where the namespace of each network is mounted, by VNI.
    pub networks: BTreeMap<u32, PathBuf>,
    /// The encrypted networks, if there are any.
    pub tunnels: Option<Tunnels>,
    /// What the lifetime of each local endpoint is tied to.
    pub lives: OrdMap<EndpointId, Lifetime>,
    /// The host ports to reserve.
    pub ports: BTreeSet<HostPort>,
    /// Published ports that a container engine binds itself. The keeper does not hold them.
    pub reserved: BTreeSet<HostPort>,
}

/// The configuration and records of the host's DNS server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostNames {
    /// The address that clients query.
    pub listen: SocketAddr,
    /// Whether the default address is known to be redirected. Until then, a keeper that holds port 53 keeps it.
    pub is_redirected: bool,
    /// The records of all networks. The per-sandbox views are ignored.
    pub zones: Zones,
    /// The domain's other settings.
    pub settings: DomainSettings,
}

impl HostNames {
    /// The address of the server's sockets.
    fn bind_address(&self) -> SocketAddr {
        match self.listen {
            sockets::HOST_DNS_ADDRESS => sockets::HOST_DNS_LISTEN_ADDRESS,
            listen => listen,
        }
    }

    /// The addresses whose sockets must stay open if the keeper has them.
    fn kept_addresses(&self) -> BTreeSet<SocketAddr> {
        let direct = (!self.is_redirected).then_some(self.listen);
        direct.into_iter().chain([self.bind_address()]).collect()
    }
}

/// The keeper's state as the agent last saw it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeeperStatus {
    /// Whether the keeper is connected and uses this protocol version.
    pub connected: bool,
    /// The DNS zones that it has acknowledged.
    pub zones: Option<Arc<Zones>>,
    /// The sandboxes that it serves, each with its namespace.
    pub serving: OrdMap<String, FileId>,
    /// Why the host's DNS server is not running, if it is configured.
    pub host_refused: Option<String>,
    /// The ports that it holds.
    pub held: BTreeSet<HostPort>,
    /// The ports that it cannot hold, and why. One whose address is not of this host is in neither.
    pub refused: BTreeMap<HostPort, HoldFailure>,
    /// The encrypted networks that it carries, by VNI.
    pub carried: BTreeSet<u32>,
    /// The overlayd version of a keeper with another protocol version. It keeps serving its last zones.
    pub version_mismatch: Option<String>,
    /// Why a keeper of another build could not be replaced. It keeps running, and the agent tries again.
    pub upgrade_error: Option<String>,
    /// What is wrong, in one line.
    pub error: Option<String>,
    /// The sandboxes that it cannot serve.
    pub failed_sandboxes: BTreeSet<String>,
    /// Whether it cannot set up the encrypted networks.
    pub tunnels_failed: bool,
}

/// Why a request to the keeper failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// It cannot be reached.
    #[error("cannot reach the keeper")]
    Connect(#[source] io::Error),
    /// It cannot be started.
    #[error(transparent)]
    Launch(#[from] LaunchError),
    /// The connection broke. What was asked may be done or not.
    #[error("lost the connection to the keeper")]
    Frame(#[from] FrameError),
    /// It closed the connection. What was asked may be done or not.
    #[error("the keeper closed the connection")]
    Closed,
    /// It did not reply in time.
    #[error("the keeper did not respond in time")]
    Timeout,
    /// The reply does not match the request.
    #[error("the keeper sent an unexpected reply")]
    UnexpectedReply,
    /// The sandbox's namespace is not there.
    #[error(transparent)]
    Namespace(#[from] NetnsError),
    /// The sockets cannot be opened inside the sandbox.
    #[error("cannot open the sockets")]
    Open(#[source] io::Error),
    /// It rejected the request and changed nothing.
    #[error("the keeper rejected the request: {reason}")]
    Refused {
        /// The cause.
        reason: String,
    },
    /// It speaks another version of the protocol.
    #[error("the keeper (overlayd {build}) uses another protocol version")]
    Version {
        /// Its version of overlayd.
        build: String,
    },
    /// It did not exit.
    #[error("the keeper (pid {pid}) did not exit")]
    Stuck {
        /// The keeper's pid.
        pid: i32,
    },
}

/// What the agent's configuration says about the keeper.
#[derive(Clone, Debug)]
pub struct Options {
    /// The program that is started as `PROGRAM keeper --run-dir RUN_DIR`. A keeper of another build is replaced.
    pub program: PathBuf,
    /// The agent's run dir.
    pub run_dir: PathBuf,
    /// The socket of Docker's plugin, if it is served.
    pub plugin: Option<PathBuf>,
    /// Whether the host has a DNS server. The first intent then lacks [`KeeperIntent::host`], and is ignored.
    pub host_dns: bool,
}

impl Options {
    /// For a keeper of this process's own executable.
    pub fn new(run_dir: PathBuf, plugin: Option<PathBuf>, host_dns: bool) -> Self {
        Self { program: "/proc/self/exe".into(), run_dir, plugin, host_dns }
    }

    /// Whether an intent can be applied. One without the host's zones would close the sockets of the host's DNS server.
    /// The empty intent, of a node that has left its cluster, is meant to.
    fn is_complete(&self, intent: &KeeperIntent) -> bool {
        !self.host_dns || intent.host.is_some() || *intent == KeeperIntent::default()
    }
}

/// Reconciles the keeper of a run directory with `intent` until cancelled. The keeper keeps running afterwards.
///
/// It is level-triggered, so the keeper's initial state does not matter. It starts a keeper if none responds, and replaces
/// one of another build. Nothing changes while the intent is `None` (not yet known), so a starting agent does not interrupt
/// DNS.
pub async fn run(
    options: Options,
    intent: watch::Receiver<Option<Arc<KeeperIntent>>>,
    status: watch::Sender<Arc<KeeperStatus>>,
    cancel: CancellationToken,
) {
    let mut client = Client { options, intent, status, upgrade: Attempts::default() };
    tokio::select! {
        () = cancel.cancelled() => {} // drops the connection, which the keeper outlives
        () = client.hold() => {} // ends with the intent's sender: the agent is about to end
    }
}

/// Asks the keeper of a run dir what it serves; `None` if there is none.
///
/// # Errors
/// There is one, but it does not answer.
pub async fn ask(run_dir: &Path) -> Result<Option<KeeperInfo>, ClientError> {
    let Some(hello) = visit(run_dir).await? else { return Ok(None) };
    Ok(Some(KeeperInfo {
        speaks_ours: hello.protocol == PROTOCOL,
        build: hello.build,
        pid: hello.pid,
        serving: hello.serving.into_keys().collect(),
        holding: hello.holding,
        tunnels: hello.tunnels,
    }))
}

/// Exchanges hellos with the keeper of a run dir; `None` if there is none.
pub(crate) async fn visit(run_dir: &Path) -> Result<Option<KeeperHello>, ClientError> {
    let Some(stream) = connect(run_dir).await? else { return Ok(None) };
    Ok(Some(greet(stream, Role::Visitor).await?.1))
}

/// The state that a keeper reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeeperInfo {
    /// Whether it speaks our version of the protocol.
    pub speaks_ours: bool,
    /// Its version of overlayd.
    pub build: String,
    /// The keeper's pid.
    pub pid: u32,
    /// The sandboxes that it serves.
    pub serving: BTreeSet<String>,
    /// The ports that it holds.
    pub holding: BTreeSet<HostPort>,
    /// The state of the tunnels, if there are encrypted networks.
    pub tunnels: Option<TunnelsStatus>,
}

/// Stops the keeper of a run directory and waits for it to exit. Kills it if it does not respond. Returns whether one was
/// running.
///
/// # Errors
/// It cannot be reached, or does not end.
pub async fn stop(run_dir: &Path) -> Result<bool, ClientError> {
    UpgradeLock::wait(run_dir).await;
    let Some(stream) = connect(run_dir).await? else { return Ok(false) };
    let Some(process) = Process::behind(&stream)? else { return Ok(true) };
    let asked = async {
        let (mut frames, _) = greet(stream, Role::Visitor).await?;
        request(&mut frames, &Request::Stop, &[]).await
    };
    match asked.await {
        Ok(()) if process.ended().await => return Ok(true),
        Ok(()) => warn!("keeper did not exit after the stop request; killing it"),
        Err(error) => {
            warn!(error = %Chain(&error), "cannot send the stop request; killing the keeper")
        }
    }
    process.kill().await.map(|()| true)
}

/// Kills the keeper of a run dir, which hangs.
async fn kill(run_dir: &Path) -> Result<(), ClientError> {
    let Some(stream) = connect(run_dir).await? else { return Ok(()) };
    match Process::behind(&stream)? {
        Some(process) => process.kill().await,
        None => Ok(()),
    }
}

/// A keeper's process.
struct Process {
    pid: Pid,
    descriptor: Arc<OwnedFd>,
}

impl Process {
    /// The kernel names the process that listens; the descriptor makes sure that no later one of that pid is meant. `None` if
    /// it has ended.
    fn behind(stream: &UnixStream) -> Result<Option<Self>, ClientError> {
        let pid = socket_peercred(stream).map_err(|errno| ClientError::Connect(errno.into()))?.pid;
        match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(descriptor) => Ok(Some(Self { pid, descriptor: Arc::new(descriptor) })),
            Err(rustix::io::Errno::SRCH) => Ok(None),
            Err(errno) => Err(ClientError::Connect(errno.into())),
        }
    }

    async fn kill(&self) -> Result<(), ClientError> {
        // It may have ended by itself meanwhile.
        let _ = pidfd_send_signal(&self.descriptor, Signal::KILL);
        match self.ended().await {
            true => Ok(()),
            false => Err(ClientError::Stuck { pid: self.pid.as_raw_nonzero().get() }),
        }
    }

    /// Waits until it has ended: its descriptor is readable then (pidfd_open(2)). Says whether it came to that.
    async fn ended(&self) -> bool {
        let process = self.descriptor.clone();
        let wait = move || {
            let within = Timespec::try_from(ANSWER_WITHIN).ok();
            poll(&mut [PollFd::new(&process, PollFlags::IN)], within.as_ref()).is_ok_and(|n| n > 0)
        };
        tokio::task::spawn_blocking(wait).await.unwrap_or(false)
    }
}

/// How a session ended without an error.
enum SessionEnd {
    /// The intent's sender is gone.
    Shutdown,
    /// The keeper is of another build, and is to be replaced by one with this state.
    Upgrade(Arc<KeeperIntent>),
}

struct Client {
    options: Options,
    upgrade: Attempts,
    intent: watch::Receiver<Option<Arc<KeeperIntent>>>,
    status: watch::Sender<Arc<KeeperStatus>>,
}

impl Client {
    /// Connects again and again: at once when it lost a keeper that it had, and never more than once a second.
    async fn hold(&mut self) {
        loop {
            let began = Instant::now();
            let error = match self.session().await {
                Ok(SessionEnd::Shutdown) => return,
                Ok(SessionEnd::Upgrade(_)) => continue,
                Err(error) => error,
            };
            let version_mismatch = match &error {
                ClientError::Version { build } => Some(build.clone()),
                _ => None,
            };
            let refused = match &error {
                ClientError::Launch(_) => self.taken_meanwhile().await,
                _ => BTreeMap::new(),
            };
            let error = Some(Chain(&error).to_string());
            let upgrade_error = version_mismatch.as_ref().and(self.upgrade.error.clone());
            self.publish(KeeperStatus {
                version_mismatch,
                upgrade_error,
                error,
                refused,
                ..Default::default()
            });
            sleep_until(began + RETRY_AFTER).await;
        }
    }

    /// The published ports that other processes took while no keeper was running. Their clients' connections must not be
    /// redirected.
    async fn taken_meanwhile(&self) -> BTreeMap<HostPort, HoldFailure> {
        let wanted = self.intent.borrow().as_ref().map(|intent| intent.ports.clone());
        let taken = in_use::taken(wanted.unwrap_or_default()).await.into_iter();
        // a keeper that is just ending has them for a moment still
        let others = taken.filter(|taken| !taken.by.starts_with(NAME));
        others.map(|taken| (taken.port, HoldFailure::Taken { by: taken.by })).collect()
    }

    /// The current intent, if it is known and complete.
    fn current_intent(&mut self) -> Option<Arc<KeeperIntent>> {
        self.intent.borrow_and_update().clone().filter(|intent| self.options.is_complete(intent))
    }

    /// The state for a successor, if an attempt to replace the keeper is due. While the intent is unknown, only an idle
    /// keeper can be replaced.
    fn upgrade_to(
        &self,
        intent: Option<Arc<KeeperIntent>>,
        is_idle: bool,
    ) -> Option<Arc<KeeperIntent>> {
        intent.or_else(|| is_idle.then(Arc::default)).filter(|_| self.upgrade.is_due())
    }

    /// Connects, and follows the intent until the connection fails or the keeper has had an attempt to replace it.
    async fn session(&mut self) -> Result<SessionEnd, ClientError> {
        let Options { program, run_dir, plugin, .. } = &self.options;
        UpgradeLock::wait(run_dir).await;
        let stream = match connect(run_dir).await? {
            Some(stream) => stream,
            None => launch(program, run_dir, plugin.as_deref()).await?,
        };
        let pid = stream.peer_cred().ok().and_then(|peer| u32::try_from(peer.pid()?).ok());
        let keeper = pid.and_then(|pid| process::Process::of(pid).ok());
        let greeted = greet(stream, Role::Agent).await;
        if matches!(greeted, Err(ClientError::Timeout)) {
            warn!("keeper is unresponsive; killing and restarting it");
            kill(run_dir).await?;
        }
        let (mut frames, hello) = greeted?;
        let is_other_build = self.upgrade.is_needed(&self.options, keeper, &hello).await;
        if hello.protocol != PROTOCOL {
            let (options, is_idle) = (&self.options, hello.is_idle());
            let known = self.intent.wait_for(|intent| {
                is_idle || intent.as_ref().is_some_and(|intent| options.is_complete(intent))
            });
            // Without an intent by then, the status shows the mismatch, and the next session waits again.
            let _ = timeout(RETRY_AFTER, known).await;
            let intent = self.current_intent();
            let intent = self.upgrade_to(intent, is_idle);
            let intent = intent.ok_or(ClientError::Version { build: hello.build })?;
            self.replace(keeper, &intent, None).await;
            return Ok(SessionEnd::Upgrade(intent));
        }
        let end = self.follow(&mut frames, hello, is_other_build, None).await?;
        if let SessionEnd::Upgrade(intent) = &end {
            self.replace(keeper, intent, Some(frames)).await;
        }
        Ok(end)
    }

    /// Makes one attempt to replace a keeper. While that one drains, changes go to the successor, so that a new sandbox
    /// has DNS at once. Only encrypted networks stay with the `old` keeper, if it speaks our protocol.
    async fn replace(
        &mut self,
        keeper: Option<process::Process>,
        intent: &KeeperIntent,
        old: Option<Frames>,
    ) {
        let options = self.options.clone();
        let outcome = async {
            let (ours, theirs) = UnixStream::pair().map_err(step("create a socket pair"))?;
            let meanwhile = async {
                // The outcome explains a failure, and the next session applies what is left.
                if let Ok((mut frames, hello)) = greet(ours, Role::Agent).await {
                    let _ = self.follow(&mut frames, hello, false, old).await;
                }
                pending().await
            };
            tokio::select! {
                outcome = replace::run(&options, keeper, intent, theirs) => outcome,
                never = meanwhile => never, // its connections are dropped with it
            }
        };
        let outcome = outcome.await;
        self.upgrade.record(outcome);
    }

    /// Applies every intent to a keeper, until the connection fails or an attempt to replace the keeper is due.
    async fn follow(
        &mut self,
        frames: &mut Frames,
        hello: KeeperHello,
        is_other_build: bool,
        predecessor: Option<Frames>,
    ) -> Result<SessionEnd, ClientError> {
        let is_idle = hello.is_idle();
        let mut serving = hello.serving;
        if hello.socket != Some(sockets::DNS_LISTEN_ADDRESS) {
            // One of before an upgrade may have them elsewhere: they are opened anew.
            serving.values_mut().for_each(|id| *id = FileId::default());
        }
        let mut held = SyncState {
            told: None,
            look_at: Instant::now(),
            carried: None,
            serving: serving.into(),
            ports: Ports::held(hello.holding),
            host: None,
            predecessor,
        };
        let (serving, holding) = (held.serving.len(), held.ports.held.len());
        info!(pid = hello.pid, serving, holding, "connected to the keeper");
        loop {
            let intent = self.current_intent();
            let failures = match intent.clone() {
                Some(intent) => held.bring_to(frames, intent).await?,
                None => BTreeMap::new(),
            };
            let look_again = match failures.is_empty() {
                false => RETRY_AFTER,
                true if held.ports.refused.is_empty() && held.host.is_none() => LOOK_AGAIN,
                true => PORTS_AGAIN,
            };
            let backoff = self.upgrade.backoff.filter(|_| is_other_build);
            let look_again = backoff.map_or(look_again, |backoff| backoff.min(look_again));
            self.publish(KeeperStatus {
                connected: true,
                zones: held.told.as_ref().map(|intent| intent.zones.clone()),
                serving: held.serving.clone(),
                host_refused: held.host.clone(),
                held: held.ports.held.clone(),
                refused: held.ports.refused.clone(),
                carried: held.carried(),
                version_mismatch: None,
                upgrade_error: self.upgrade.error.clone().filter(|_| is_other_build),
                error: summary(&failures),
                tunnels_failed: failures.contains_key(ENCRYPTED),
                failed_sandboxes: failures.into_keys().filter(|name| name != ENCRYPTED).collect(),
            });
            // After the old keeper is up to date: it stays in use if the attempt fails.
            if is_other_build && let Some(intent) = self.upgrade_to(intent, is_idle) {
                return Ok(SessionEnd::Upgrade(intent));
            }
            tokio::select! {
                changed = self.intent.changed() => if changed.is_err() { // cancel-safe: a change stays to be seen
                    return Ok(SessionEnd::Shutdown);
                },
                received = frames.receive::<Reply>() => return Err(match received { // cancel-safe: see there
                    Ok(None) => ClientError::Closed,
                    Ok(Some(_)) => ClientError::UnexpectedReply,
                    Err(error) => error.into(),
                }),
                () = sleep(look_again) => {} // a namespace may have come, or be another one now; a port may be free
            }
        }
    }

    /// Publishes a status that differs from the last, and logs what became of the error.
    fn publish(&self, new: KeeperStatus) {
        self.status.send_if_modified(|status| {
            if **status == new {
                return false;
            }
            match (&status.error, &new.error) {
                (old, Some(error)) if old.as_ref() != Some(error) => {
                    warn!(error, "keeper is out of sync");
                }
                (Some(_), None) => info!("keeper is in sync"),
                _ => {}
            }
            *status = Arc::new(new);
            true
        });
    }
}

/// One line for any number of failures.
fn summary(failures: &BTreeMap<String, ClientError>) -> Option<String> {
    let (sandbox, error) = failures.first_key_value()?;
    let more = match failures.len() - 1 {
        0 => String::new(),
        more => format!(" (and {more} more)"),
    };
    let what = match sandbox.as_str() {
        ENCRYPTED => "encrypted networks are down".to_owned(),
        sandbox => format!("cannot serve sandbox {sandbox}"),
    };
    Some(format!("{what}: {}{more}", Chain(error)))
}

/// Connects; `None` if no keeper listens.
async fn connect(run_dir: &Path) -> Result<Option<UnixStream>, ClientError> {
    match UnixStream::connect(run_dir.join(SOCKET)).await {
        Ok(stream) => Ok(Some(stream)),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            ) =>
        {
            Ok(None)
        }
        Err(error) => Err(ClientError::Connect(error)),
    }
}

/// Exchanges hellos.
async fn greet(stream: UnixStream, role: Role) -> Result<(Frames, KeeperHello), ClientError> {
    let mut frames = Frames::new(stream);
    let hello = ClientHello::new(role);
    match exchange(&mut frames, &Request::Hello(hello), &[]).await? {
        Reply::Hello(hello) => Ok((frames, hello)),
        Reply::ResolvedNames(_) | Reply::Done | Reply::Refused { .. } => {
            Err(ClientError::UnexpectedReply)
        }
    }
}

/// Asks for something to be done.
async fn request(
    frames: &mut Frames,
    request: &Request,
    descriptors: &[BorrowedFd<'_>],
) -> Result<(), ClientError> {
    match exchange(frames, request, descriptors).await? {
        Reply::Done => Ok(()),
        Reply::Refused { reason } => Err(ClientError::Refused { reason }),
        Reply::Hello(_) | Reply::ResolvedNames(_) => Err(ClientError::UnexpectedReply),
    }
}

async fn exchange(
    frames: &mut Frames,
    request: &Request,
    descriptors: &[BorrowedFd<'_>],
) -> Result<Reply, ClientError> {
    let exchanged = async {
        frames.send(request, descriptors).await?;
        let (reply, _) = frames.receive().await?.ok_or(ClientError::Closed)?;
        Ok(reply)
    };
    timeout(ANSWER_WITHIN, exchanged).await.unwrap_or(Err(ClientError::Timeout))
}

/// Where failures are told apart by the name of what is served: no sandbox has a slash in its own.
const ENCRYPTED: &str = "net/encrypted";
/// How long the keeper may take for an answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How long after an attempt that failed the next one comes.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How often to retry a port that is in use.
const PORTS_AGAIN: Duration = Duration::from_secs(2);
/// How often the namespaces are looked at although nothing changed.
const LOOK_AGAIN: Duration = Duration::from_secs(10);
