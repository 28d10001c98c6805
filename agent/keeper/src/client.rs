//! The keeper's client: the types that the agent and the CLI use, and the exchange of requests.

mod discovery;
mod early_sockets;
mod failures;
mod health;
mod ports;
mod replace;
mod resolved;
mod session;
mod sync;
mod termination;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dns::Zones;
use dns::server::DomainSettings;
use imbl::OrdMap;
use keeper_types::discovery::Snapshot;
use overlay::kernel::netns::NetnsError;
use tokio::net::UnixStream;
use tokio::time::timeout;
use types::EndpointId;

pub use self::early_sockets::EarlySockets;
pub use self::health::{KeeperHealth, health};
pub use self::resolved::{denied_names, looked_up_names, resolved_names};
pub use self::session::run;
pub use self::termination::stop;
use super::ended::Lifetime;
use super::frames::{FrameError, Frames};
use super::launch::{LaunchError, SOCKET};
use super::message::{ClientHello, KeeperHello, PROTOCOL, Reply, Request, Role};
use super::sockets;
use crate::file_id::FileId;
use crate::ports::{HoldFailure, HostPort};
use crate::tunnels::{Tunnels, TunnelsStatus};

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
    /// The link to the hub, unless there is none or the kernel runs it.
    pub hub: Option<Tunnels>,
    /// What the lifetime of each local endpoint is tied to.
    pub lifetimes: OrdMap<EndpointId, Lifetime>,
    /// The host ports that the keeper must hold.
    pub ports: BTreeSet<HostPort>,
    /// Published ports that a container engine binds itself. The keeper does not hold them.
    pub reserved: BTreeSet<HostPort>,
    /// What the discovery sockets show. While it is unknown, the keeper serves its last snapshot.
    /// An empty snapshot closes all sockets.
    pub discovery: Option<Arc<Snapshot>>,
}

/// The configuration and records of the host's DNS server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostNames {
    /// The address that clients query.
    pub listen: SocketAddr,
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
    /// The last content that it was sent for the discovery sockets.
    pub discovery: Arc<Snapshot>,
    /// The networks whose discovery socket is not served or is out of date, each with the reason.
    pub discovery_failures: BTreeMap<String, String>,
    /// The ports that it holds.
    pub held: BTreeSet<HostPort>,
    /// The ports that it cannot hold, and why. A port on another host's address is neither held nor
    /// refused.
    pub refused: BTreeMap<HostPort, HoldFailure>,
    /// The encrypted networks that it forwards, by VNI.
    pub carried: BTreeSet<u32>,
    /// The keeper's overlayd version, if it uses another protocol version. Such a keeper keeps
    /// serving its last zones.
    pub version_mismatch: Option<String>,
    /// Why a keeper of another build could not be replaced. It keeps running, and the agent tries
    /// again.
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
    /// The keeper cannot be reached.
    #[error("cannot reach the keeper")]
    Connect(#[source] io::Error),
    /// The keeper cannot be started.
    #[error(transparent)]
    Launch(#[from] LaunchError),
    /// The connection broke. The request may or may not have been applied.
    #[error("lost the connection to the keeper")]
    Frame(#[from] FrameError),
    /// The keeper closed the connection. The request may or may not have been applied.
    #[error("the keeper closed the connection")]
    Closed,
    /// The keeper did not reply in time.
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
    /// The keeper rejected the request and changed nothing.
    #[error("the keeper rejected the request: {reason}")]
    Refused {
        /// The cause.
        reason: String,
    },
    /// The keeper uses another protocol version.
    #[error("the keeper (overlayd {build}) uses another protocol version")]
    Version {
        /// Its version of overlayd.
        build: String,
    },
    /// The keeper did not exit.
    #[error("the keeper (pid {pid}) did not exit")]
    Stuck {
        /// The keeper's pid.
        pid: i32,
    },
}

/// The keeper settings from the agent's configuration.
#[derive(Clone, Debug)]
pub struct Options {
    /// The program that is started as `PROGRAM keeper --run-dir RUN_DIR`. A keeper of another build
    /// is replaced.
    pub program: PathBuf,
    /// The agent's run dir.
    pub run_dir: PathBuf,
    /// The socket of Docker's plugin, if it is served.
    pub plugin: Option<PathBuf>,
    /// Whether the host has a DNS server. If it does, intents that lack [`KeeperIntent::host`],
    /// such as the first one, are ignored unless they are empty.
    pub host_dns: bool,
    /// The DNS sockets of starting containers.
    pub early_sockets: EarlySockets,
}

impl Options {
    /// Options that run the keeper from this process's executable.
    pub fn new(run_dir: PathBuf, plugin: Option<PathBuf>, host_dns: bool) -> Self {
        let early_sockets = EarlySockets::default();
        Self { program: "/proc/self/exe".into(), run_dir, plugin, host_dns, early_sockets }
    }

    /// Whether an intent can be applied. An intent without the host's zones would close the host's
    /// DNS sockets. That is correct only for the empty intent, after the node has left its cluster.
    fn is_complete(&self, intent: &KeeperIntent) -> bool {
        let empty = || KeeperIntent { discovery: intent.discovery.clone(), ..Default::default() };
        !self.host_dns || intent.host.is_some() || *intent == empty()
    }
}

/// Asks the keeper of a run dir what it serves; `None` if there is none.
///
/// # Errors
/// A keeper is running, but does not respond.
pub async fn ask(run_dir: &Path) -> Result<Option<KeeperInfo>, ClientError> {
    let Some(hello) = visit(run_dir).await? else { return Ok(None) };
    Ok(Some(KeeperInfo {
        has_same_protocol: hello.protocol == PROTOCOL,
        build: hello.build,
        pid: hello.pid,
        serving: hello.serving.into_keys().collect(),
        holding: hello.holding,
        tunnels: hello.tunnels,
        hub: hello.hub,
    }))
}

/// Whether a proxy may have yet to read a change from a discovery socket of this run dir.
pub async fn has_stale_proxy(run_dir: &Path) -> bool {
    let Ok(stream) = connect(run_dir).await else { return true };
    let Some(stream) = stream else { return false };
    let hello = ClientHello { ignores_proxies: false, ..ClientHello::new(Role::Visitor) };
    match exchange(&mut Frames::new(stream), &Request::Hello(hello), &[]).await {
        Ok(Reply::Hello(hello)) => hello.has_stale_proxy,
        _ => true,
    }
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
    pub has_same_protocol: bool,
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
    /// The state of the link to the hub.
    pub hub: TunnelsStatus,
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
        Reply::Hello(hello) => Ok((frames, *hello)),
        Reply::ResolvedNames(_)
        | Reply::DeniedNames(_)
        | Reply::Lookups(_)
        | Reply::Done
        | Reply::Refused { .. } => Err(ClientError::UnexpectedReply),
    }
}

/// Sends a request and waits for its acknowledgement.
async fn request(
    frames: &mut Frames,
    request: &Request,
    descriptors: &[BorrowedFd<'_>],
) -> Result<(), ClientError> {
    match exchange(frames, request, descriptors).await? {
        Reply::Done => Ok(()),
        Reply::Refused { reason } => Err(ClientError::Refused { reason }),
        Reply::Hello(_) | Reply::ResolvedNames(_) | Reply::DeniedNames(_) | Reply::Lookups(_) => {
            Err(ClientError::UnexpectedReply)
        }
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

/// The key for tunnel failures in the map of failures by sandbox. Sandbox names cannot contain a
/// slash.
const ENCRYPTED: &str = "net/encrypted";
/// The same for the link to the hub.
const HUB: &str = "net/hub";
/// The timeout for a reply from the keeper.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How often the namespaces are rechecked while the intent is unchanged.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
