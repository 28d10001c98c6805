//! `overlayd agent`: builds the shared state, starts the permanent tasks, resumes or awaits a
//! membership, and shuts down in order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use api::error::{Chain, Failure, Hint as _};
use api::types::{InitRequest, JoinProgress, JoinRequest};
use codes::ErrorCode;
use config::{Config, Wireguard};
use gossip::AdmissionChain;

use overlay::NetnsKey;
use overlay::kernel::{Kernel, ProbeError, has_wireguard, heap};
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinHandle;
use tracing::{debug, error, info, warn};

use crate::cluster::events::Events;
use crate::cluster::reachability;
use crate::dataplane::fast_path::FastPathState;
use crate::dataplane::state::{BackendState, DataPlaneState, KeeperState};
use crate::dataplane::{firewalls, forwarding};
use crate::diagnostics::{metrics, status};
use crate::docker_engine::DockerState;
use crate::flow_history::FlowCollector;
use crate::host::netns;
use crate::membership::join_backoff::JoinBackoff;
use crate::membership::late_address::{self, AddressWait};
use crate::membership::{address_change, underlay};
use crate::ports::health_check;
use crate::runtime::lifetime::AgentLifetime;
use crate::runtime::supervisor::Supervisor;
use crate::state::{Agent, DeploymentAges, Phase, ProblemOnsets};
use crate::storage::data_dir::{DataDir, lock_dir};
use crate::storage::last_addresses::LastAddresses;
use crate::storage::local::LocalStore;
use crate::storage::space;
use crate::{api_server, membership};

/// Configures the memory allocator for the agent. Call it before the runtime starts its threads.
pub fn configure_heap() {
    heap::fix_thresholds();
}

/// Runs the agent until SIGTERM, SIGINT or a fatal error. The data plane and the keeper keep
/// running.
///
/// # Errors
/// The host lacks a requirement, a directory is unusable or locked, the membership cannot be
/// resumed, or a task exits unexpectedly.
pub async fn run(config: Config) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(anyhow::anyhow!(
            "the agent needs root to create network namespaces and devices"
        ))
        .hint("run it as root: sudo overlayd agent, or systemctl start overlayd");
    }
    // Install the signal handlers first, so that no signal is lost during startup.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let _run_dir_lock = lock_dir(&config.run_dir, 0o750)
        .hint("stop the other agent, or give this one another --run-dir")?;
    let data_dir = DataDir::open(&config.data_dir)
        .hint("stop the other agent, or give this one another --data-dir that root can write")?;
    let kernel = Kernel::new(&config.run_dir)
        .with_context(|| format!("cannot use {} for namespace mounts", config.run_dir.display()))?;
    let local = LocalStore::open(&data_dir.local(), &netns::mounted_sandboxes(&kernel)?)?;
    probe(&kernel, &config).await?;
    let wireguard_in_kernel = match config.wireguard {
        Wireguard::Auto => has_wireguard(),
        Wireguard::Kernel => true,
        Wireguard::Userspace => false,
    };
    let fast_path = FastPathState::start(&kernel, &config).await;
    let admission_chain = data_dir.repair()?;
    let listener = api_server::listen(&config.api_socket())
        .with_context(|| format!("cannot listen on {}", config.api_socket().display()))?;

    let phase = if admission_chain.is_some() { Phase::Starting } else { Phase::Unjoined };
    let (supervisor, mut ended) = Supervisor::new();
    let backends = BackendState::new(reachability::recall(&config.run_dir));
    let events = Events::open(data_dir.events());
    let last_addresses = Arc::new(LastAddresses::open(&config.run_dir));
    let collector = || {
        Arc::new(FlowCollector::new(kernel.clone(), config.run_dir.clone(), last_addresses.clone()))
    };
    let agent = Arc::new(Agent {
        flows: config.flows.enabled.then(collector),
        last_addresses,
        config,
        data_dir: Arc::new(data_dir),
        local: Arc::new(local),
        lost_endpoints: watch::Sender::default(),
        dataplane: DataPlaneState::new(kernel, wireguard_in_kernel, fast_path),
        keeper: KeeperState::default(),
        backends,
        docker: DockerState::default(),
        status_cache: Default::default(),
        health: Default::default(),
        metrics_error: watch::Sender::default(),
        address_error: watch::Sender::default(),
        join_error: watch::Sender::default(),
        problem_onsets: ProblemOnsets::new(events.clone()),
        deployment_ages: DeploymentAges::default(),
        events,
        lifetime: AgentLifetime::new(supervisor.clone()),
        phase: watch::Sender::new(phase),
        socket: Mutex::new(None),
        membership_lock: Default::default(),
        endpoint_locks: Default::default(),
    });
    match underlay::hold(&agent).await {
        Err(error) if late_address::is_cause_of(&agent, &error) => {
            warn!(%error, "the gossip port will be bound when a membership starts");
        }
        held => held?,
    }
    let version = format!("version {}", env!("CARGO_PKG_VERSION"));
    agent.events.announce("agent", membership::node_name(&agent), "started", Some(version));
    supervisor.follow("event-log", agent.events.clone().persist());
    let closing = agent.lifetime.api_closing.clone();
    let serving = api_server::run(agent.clone(), listener, closing.clone());
    let api = supervisor.spawn("api", closing, serving);
    let scope = supervisor.cancel().child_token();
    supervisor.spawn("keeper", scope.clone(), {
        let run_dir = agent.run_dir().to_owned();
        let intent = agent.keeper.intent.subscribe();
        let plugin = agent.config.docker_plugin();
        let options = keeper::client::Options {
            early_sockets: agent.keeper.early_sockets.clone(),
            ..keeper::client::Options::new(run_dir, plugin, agent.config.dns.listen.is_some())
        };
        let client = keeper::client::run(options, intent, agent.keeper.status.clone(), scope);
        async move {
            client.await;
            Ok(())
        }
    });
    let kernel = agent.dataplane.kernel.clone();
    let config = agent.config.clone();
    let persisted = agent.local.watch();
    let status_sender = agent.dataplane.firewall.clone();
    let scope = supervisor.cancel().child_token();
    supervisor.spawn(
        "firewall",
        scope.clone(),
        firewalls::run(kernel, config, persisted, status_sender, scope),
    );
    let settings = agent.dataplane.forwarding.clone();
    let reconcile = agent.dataplane.reconcile.clone();
    supervisor.follow("forwarding", forwarding::follow(settings, reconcile));
    supervisor.follow("address", address_change::run(agent.clone()));
    supervisor.follow("heap", release_free_memory());
    supervisor.follow("problems", status::track_problems(agent.clone()));
    if let Some(at) = agent.config.metrics_listen {
        supervisor.follow("metrics", metrics::run(agent.clone(), at));
    }
    if let Some(at) = agent.config.health_listen {
        supervisor.follow("health-check", health_check::run(agent.clone(), at));
    }
    let running = async {
        begin(&agent, admission_chain).await?;
        info!(run_dir = %agent.run_dir().display(), "agent is ready");
        // This fails harmlessly without a service manager.
        let _ = sd_notify::notify(&[NotifyState::Ready]);
        feed_watchdog().await
    };
    let outcome: anyhow::Result<()> = tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        Some(ended) = ended.recv() => Err(ended.error.context(format!("{} failed", ended.task))),
        outcome = running => outcome,
    };
    let _ = sd_notify::notify(&[NotifyState::Stopping]);
    if let Err(error) = &outcome {
        error!(error = %Chain(error.as_ref()), "the agent is stopping after a fatal error");
    }
    end(&agent, api).await;
    let cause = outcome.as_ref().err().map(ToString::to_string);
    agent.events.announce("agent", membership::node_name(&agent), "stopped", cause);
    stage("events", async { drop(agent.events.flush().await) }).await;
    info!("agent stopped; networks, endpoints and DNS keep working");
    outcome
}

/// Periodically returns free heap memory to the OS, such as that left by a sync, a resync or a long
/// listing.
async fn release_free_memory() -> anyhow::Result<()> {
    const INTERVAL: Duration = Duration::from_secs(10);
    loop {
        tokio::time::sleep(INTERVAL).await;
        tokio::task::spawn_blocking(heap::release_free).await?;
    }
}

/// Feeds systemd's watchdog, if the unit sets `WatchdogSec`. An agent whose worker threads all hang
/// is then restarted.
async fn feed_watchdog<Never>() -> Never {
    let Some(expected) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    loop {
        // Notify from a spawned task, which needs a live worker thread. This future runs on the
        // main thread.
        let _ = tokio::spawn(async { sd_notify::notify(&[NotifyState::Watchdog]) }).await;
        tokio::time::sleep(expected / 3).await;
    }
}

/// Resumes this host's membership, or joins or creates a cluster if the configuration says so. It
/// does not wait for an address or for disk space, because the service manager would time out and
/// hold back the units that are ordered after this one.
async fn begin(agent: &Arc<Agent>, admission_chain: Option<AdmissionChain>) -> anyhow::Result<()> {
    if let Some(admission_chain) = &admission_chain {
        check_token_matches(agent, admission_chain)?;
    } else if !agent.config.join.is_empty() {
        agent.lifetime.supervisor.follow("join", keep_joining(agent.clone()));
        return Ok(());
    } else if !agent.config.init_if_alone {
        return Ok(());
    }
    match resume_or_init(agent, admission_chain.clone()).await {
        Err(error) if missing_address(agent, &error).is_some() || lacks_space(agent, &error) => {
            agent
                .lifetime
                .supervisor
                .follow("start", keep_starting(agent.clone(), admission_chain));
            Ok(())
        }
        started => started,
    }
}

async fn resume_or_init(
    agent: &Arc<Agent>,
    admission_chain: Option<AdmissionChain>,
) -> anyhow::Result<()> {
    let Some(admission_chain) = admission_chain else { return init_alone(agent).await };
    let resumed = membership::resume(agent, admission_chain, None).await;
    resumed.map(drop).context("cannot resume cluster membership")
}

fn missing_address<'a>(agent: &Agent, error: &'a anyhow::Error) -> Option<&'a Failure> {
    error.downcast_ref().filter(|failure| late_address::is_cause_of(agent, failure))
}

fn lacks_space(agent: &Agent, error: &anyhow::Error) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| {
        failure.code == ErrorCode::Disk.as_str()
            && (failure.is_temporary() || space::is_full(&agent.config.data_dir))
    })
}

/// Retries [`resume_or_init`] until this host has its address and disk space. Any other failure
/// stops the agent.
async fn keep_starting(
    agent: Arc<Agent>,
    admission_chain: Option<AdmissionChain>,
) -> anyhow::Result<()> {
    let mut wait = AddressWait::new(&agent).await;
    while let Err(error) = resume_or_init(&agent, admission_chain.clone()).await {
        match missing_address(&agent, &error) {
            Some(failure) => wait.after(failure).await,
            // An init or join through the API has started in the meantime.
            None if !matches!(&*agent.phase.borrow(), Phase::Starting | Phase::Unjoined) => break,
            None if lacks_space(&agent, &error) => {
                wait.clear();
                warn!(error = %Chain(error.as_ref()), "waiting for disk space");
                tokio::time::sleep(DISK_RETRY).await;
            }
            None => return Err(error),
        }
    }
    drop(wait);
    std::future::pending().await
}

/// Shuts down in dependency order: first the API requests, then gossip, which handles their writes,
/// then the running reconcile pass. Every change is already on disk.
async fn end(agent: &Agent, api: JoinHandle<()>) {
    agent.lifetime.api_closing.cancel();
    stage("api", async {
        // The API task reports its own errors.
        let _ = api.await;
    })
    .await;
    let joined = match &*agent.phase.borrow() {
        Phase::Joined(joined) => Some(joined.clone()),
        _ => None,
    };
    if let Some(joined) = joined {
        joined.lifetime.gossip_cancel.cancel();
        stage("gossip", joined.gossip.stopped()).await;
        joined.lifetime.cancel.cancel();
        joined.lifetime.tasks.close();
        stage("reconcile", joined.lifetime.tasks.wait()).await;
    }
    stage("fast-path", agent.dataplane.fast_path.shut_down()).await;
    stage("rest", agent.lifetime.supervisor.shut_down()).await;
}

async fn stage(name: &str, ends: impl Future<Output = ()>) {
    let begun = Instant::now();
    let in_time = tokio::time::timeout(STAGE, ends).await.is_ok();
    let took_ms = begun.elapsed().as_millis();
    if in_time {
        debug!(stage = name, took_ms, "shutdown stage finished");
    } else {
        warn!(stage = name, took_ms, "shutdown stage timed out");
    }
}

/// Whether systemd runs the agent. The unit restarts it every second, so an exit would only repeat
/// a rejected join, and make the API unavailable for correcting it.
fn is_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Joins the configured peers, retrying indefinitely. A rejection stops the agent, unless it
/// [is a service](is_service).
async fn keep_joining(agent: Arc<Agent>) -> anyhow::Result<()> {
    let (progress, mut lines) = mpsc::channel(8);
    let logged = async {
        let mut last_errors = BTreeMap::new();
        while let Some(line) = lines.recv().await {
            match line {
                JoinProgress::PeerFailed { peer, error }
                    if last_errors.insert(peer.clone(), error.clone()).as_ref() != Some(&error) =>
                {
                    warn!(%peer, %error, "join attempt failed; retrying");
                }
                JoinProgress::Waiting { code, manager } => {
                    info!(%manager, "waiting for approval: overlayd node approve {code}");
                }
                _ => {}
            }
        }
        std::future::pending::<()>().await;
    };
    let mut phases = agent.phase.subscribe();
    let joining = async {
        let mut wait = AddressWait::new(&agent).await;
        let mut backoff = JoinBackoff::new(&agent);
        loop {
            // A join through the API may be in progress, or may have succeeded already.
            let phase = phases.wait_for(|phase| !matches!(phase, Phase::Joining)).await?.clone();
            if !matches!(phase, Phase::Unjoined) {
                return Ok(());
            }
            if let Err(missing) = late_address::check_configured(&agent) {
                wait.after(&missing).await;
                continue;
            }
            wait.clear();
            let token = match agent.config.read_token() {
                Err(error) if is_service() => {
                    let failure = Failure::new(Chain(&error).to_string());
                    backoff.after(failure, None).await;
                    continue;
                }
                token => token?,
            };
            let request = JoinRequest {
                peers: agent.config.join.clone(),
                token,
                advertise: None,
                timeout_seconds: None,
                ephemeral_seconds: None,
            };
            match membership::join(&agent, &request, &progress).await {
                Ok(_joined) => return Ok(()),
                Err(refusal) if late_address::is_cause_of(&agent, &refusal) => {
                    wait.after(&refusal).await;
                }
                Err(refusal) if refusal.is_temporary() => tokio::time::sleep(JOIN_AGAIN).await,
                Err(_) if !matches!(&*agent.phase.borrow(), Phase::Unjoined) => {}
                Err(refusal) if is_service() => {
                    backoff.after(refusal, request.token.as_deref()).await;
                }
                Err(refusal) => return Err(anyhow::Error::from(refusal)),
            }
        }
    };
    tokio::select! {
        outcome = joining => outcome?,
        () = logged => {}
    }
    std::future::pending().await
}

/// Rejects a configured join token that belongs to a different cluster than this node. A
/// [service](is_service) only warns.
fn check_token_matches(agent: &Agent, admission_chain: &AdmissionChain) -> anyhow::Result<()> {
    let token = match agent.config.read_token() {
        Ok(Some(token)) => token,
        Ok(None) => return Ok(()),
        Err(error) => {
            // A member no longer needs the token, so this is not an error.
            debug!(error = %Chain(&error), "cannot read the join token; it is no longer needed");
            return Ok(());
        }
    };
    let Ok(token) = token.parse::<gossip::JoinToken>() else { return Ok(()) };
    let own = admission_chain.verify().context("this node's admission chain is invalid")?.cluster;
    if token.cluster() == own {
        return Ok(());
    }
    if is_service() {
        warn!(
            "ignoring the join token of another cluster; to use it, run `overlayd node leave` and restart the agent"
        );
        return Ok(());
    }
    Err(anyhow::anyhow!(
        "the token is for another cluster, {}; this node belongs to {}",
        token.cluster().short(),
        own.short()
    ))
    .hint("run overlayd node leave first to leave the old cluster")
}

/// Checks the kernel features that the data plane needs, and reports all missing ones.
async fn probe(kernel: &Kernel, config: &Config) -> anyhow::Result<()> {
    let mounted = kernel.mounts().list().context("cannot list mounted namespaces")?;
    let running = mounted.iter().any(|key| matches!(key, NetnsKey::Network(_)));
    let mut lacks = kernel.probe(config.ports.vxlan).await;
    // Our own VXLAN devices hold the port while networks are programmed.
    lacks.retain(|lack| !(running && matches!(lack, ProbeError::PortTaken { .. })));
    if lacks.is_empty() {
        return Ok(());
    }
    let lacks: Vec<_> = lacks.iter().map(|lack| Chain(lack).to_string()).collect();
    Err(anyhow::anyhow!(
        "this host does not meet the data plane's requirements: {}",
        lacks.join("; ")
    ))
    .hint("overlayd doctor checks all requirements")
}

async fn init_alone(agent: &Arc<Agent>) -> anyhow::Result<()> {
    let recovery = agent.data_dir.own_recovery()?;
    let request = InitRequest {
        recovery: gossip::Hash::from_bytes(recovery.public().0).to_string(),
        ..InitRequest::default()
    };
    let made = membership::init(agent, request).await;
    made.context("cannot create a single-node cluster")?;
    let path = agent.data_dir.recovery_key();
    warn!(path = %path.display(), "the recovery key overrides every manager: move it offline");
    Ok(())
}

const DISK_RETRY: Duration = Duration::from_secs(3);
/// The timeout of each shutdown stage.
const STAGE: Duration = Duration::from_secs(5);
const JOIN_AGAIN: Duration = Duration::from_secs(5);
