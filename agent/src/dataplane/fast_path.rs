//! Keeps the eBPF fast path in step with the reconciler and with the usable peers.
//! `docs/concepts/fast-path.md` describes the feature.
//!
//! The programs bypass the bridge and its rules, so an entry must never outlive the state that
//! allows it. Entries are therefore removed before a reconcile pass and added only after it. While
//! the agent runs without a reconciler, nothing checks the peers, and so there are no entries.

mod peers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::error::{Chain, escape_untrusted};
use api::types::FastPathStatus;
use config::{Config, FastPath as Mode};
use desired::Desired;
use fastpath::{BackendTraffic, Error, FastPath, Peers};
use gossip::NodeId;
use overlay::kernel::Kernel;
use overlay::plan::{Object, Plan, Step};
use overlay::{Family, Intent, MacAddr, NetnsKey, port_mac};
use tokio::sync::{Mutex, mpsc, watch};
use tracing::{debug, info, warn};

use crate::cluster::joined::Joined;
use peers::UsablePeers;

/// The fast path of this host. While no programs are loaded, its methods do nothing.
#[derive(Debug, Default)]
pub(crate) struct FastPathState {
    mode: Mode,
    driver: Option<Mutex<Driver>>,
    report: watch::Sender<Report>,
}

/// The loaded eBPF programs, and their most recent inputs.
#[derive(Debug)]
struct Driver {
    kernel: Kernel,
    programs: FastPath,
    peers: Peers,
    phase: Phase,
    /// When the last sync failed, if it did.
    failed_at: Option<Instant>,
}

/// How far the reconciler is with a desired state.
#[derive(Debug)]
enum Phase {
    /// No reconciler runs, so there are no entries.
    Suspended,
    /// A pass is changing the kernel, so entries are only removed.
    Applying(Arc<Desired>),
    /// The pass has finished, so entries are added too.
    Applied(Arc<Desired>),
}

impl Phase {
    fn desired(&self) -> Option<&Arc<Desired>> {
        match self {
            Self::Suspended => None,
            Self::Applying(desired) | Self::Applied(desired) => Some(desired),
        }
    }
}

/// Proof that the fast path forwards nothing that a desired state forbids. The reconciler borrows
/// it to change the kernel, and gives it up to add entries.
#[must_use]
pub(crate) struct Withdrawn<'a> {
    state: &'a FastPathState,
    desired: &'a Arc<Desired>,
    result: Result<(), Error>,
}

impl Withdrawn<'_> {
    /// The state that may be applied.
    pub(crate) fn desired(&self) -> &Arc<Desired> {
        self.desired
    }

    /// Adds the missing entries and filters. A failure to do so only leaves traffic on the bridge.
    ///
    /// # Errors
    /// The withdrawal failed, and has detached the filters instead, as far as possible.
    pub(crate) async fn sync(self) -> Result<(), Error> {
        if let (Ok(()), Some(driver)) = (&self.result, &self.state.driver) {
            let driver = &mut *driver.lock().await;
            driver.phase = Phase::Applied(self.desired.clone());
            self.state.sync_locked(driver).await;
        }
        self.result
    }
}

/// What `status` shows. It is separate from the driver, so that `status` never waits for a sync.
#[derive(Debug, Default)]
struct Report {
    /// Whether the loaded programs wait for a reconcile pass.
    is_suspended: bool,
    /// Why the programs are not loaded or not up to date.
    error: Option<String>,
    /// Why some reachable peers are not usable.
    restriction: Option<String>,
    /// The numbers of local and remote entries.
    endpoints: (usize, usize),
    limits: Vec<String>,
}

impl Report {
    fn describe(&mut self, programs: &FastPath) {
        self.endpoints = programs.endpoints();
        self.limits = programs.limits();
    }
}

impl FastPathState {
    /// Loads the programs if the configuration asks for them. They replace those of an earlier
    /// run, and start suspended. Without programs, this removes the filters of an earlier run.
    pub(crate) async fn start(kernel: &Kernel, config: &Config) -> Self {
        let mut state = Self { mode: config.fast_path, ..Self::default() };
        if state.mode != Mode::Off {
            match load(kernel, config).await {
                Ok(Some(programs)) => {
                    info!("loaded the fast path");
                    state.driver = Some(Mutex::new(Driver {
                        kernel: kernel.clone(),
                        programs,
                        peers: Peers::new(),
                        phase: Phase::Suspended,
                        failed_at: None,
                    }));
                    state.suspend().await;
                    return state;
                }
                // Leave any filters attached. They do nothing without their handoff links, and
                // removing them would drop packets.
                Ok(None) => {
                    info!("the fast path is not active: {POSTPONED}");
                    state.report.send_modify(|report| report.error = Some(POSTPONED.into()));
                    return state;
                }
                Err(error) => state.set_error(Some(&error)),
            }
        }
        remove_filters(kernel).await;
        state
    }

    /// Whether the programs are loaded.
    pub(crate) fn is_loaded(&self) -> bool {
        self.driver.is_some()
    }

    /// Whether TCP and UDP between two endpoints or remote routers take the fast path on this host.
    pub(crate) async fn forwards(&self, vni: u32, ends: [MacAddr; 2]) -> bool {
        let Some(driver) = &self.driver else { return false };
        let driver = driver.lock().await;
        // A failed withdrawal leaves entries behind, but detaches the filters.
        driver.failed_at.is_none() && driver.programs.has_entries(vni, ends).await
    }

    /// See [`FastPath::forget_flows`].
    pub(crate) async fn forget_flows(&self, vni: u32, flows: &[(u8, [SocketAddr; 2])]) {
        if let Some(driver) = self.driver.as_ref().filter(|_| !flows.is_empty()) {
            driver.lock().await.programs.forget_flows(vni, flows).await;
        }
    }

    /// Resets the counters of the networks whose routers lose theirs in `plan`. After a partial
    /// decrease of the sum, Prometheus would count the rest again.
    pub(crate) async fn reset_counters(&self, plan: &Plan, intent: &Intent) {
        let Some(driver) = &self.driver else { return };
        for step in &plan.steps {
            if let Step::WriteTable { ns: NetnsKey::Network(vni), family: Family::Inet, .. } = step
                && let Some(network) = intent.networks.get(vni)
            {
                driver.lock().await.programs.reset_counters(&network.gateways).await;
            }
        }
    }

    /// The traffic of published ports that the routers have not counted.
    pub(crate) async fn backend_traffic(&self) -> Vec<BackendTraffic> {
        let Some(driver) = &self.driver else { return Vec::new() };
        driver.lock().await.programs.backend_traffic().await
    }

    /// Sends all traffic over the bridge until the next pass.
    pub(crate) async fn suspend(&self) {
        let Some(driver) = &self.driver else { return };
        let driver = &mut *driver.lock().await;
        driver.phase = Phase::Suspended;
        driver.peers = Peers::new();
        self.report.send_replace(Report { is_suspended: true, ..Report::default() });
        // A failure detaches the filters, which has the same effect.
        let _ = self.withdraw_locked(driver).await;
    }

    /// Prepares the programs to run without an agent.
    pub(crate) async fn shut_down(&self) {
        if let Some(driver) = &self.driver
            && let Err(error) = driver.lock().await.programs.end_lease().await
        {
            warn!(%error, "the routers may not know the newest connections");
        }
    }

    /// Whether the fast path is [suspended](Self::suspend).
    pub(crate) fn is_suspended(&self) -> bool {
        self.report.borrow().is_suspended
    }

    /// Removes the entries that `desired` no longer allows.
    pub(crate) async fn withdraw<'a>(&'a self, desired: &'a Arc<Desired>) -> Withdrawn<'a> {
        let mut result = Ok(());
        if let Some(driver) = &self.driver {
            let driver = &mut *driver.lock().await;
            driver.phase = Phase::Applying(desired.clone());
            self.report.send_modify(|report| report.is_suspended = false);
            result = self.withdraw_locked(driver).await;
        }
        Withdrawn { state: self, desired, result }
    }

    /// Makes the next sync read the kernel again.
    pub(crate) async fn invalidate(&self) {
        if let Some(driver) = &self.driver {
            driver.lock().await.programs.invalidate();
        }
    }

    /// The steps that a sync would take after reading the kernel.
    ///
    /// # Errors
    /// The kernel cannot be read.
    pub(crate) async fn plan(&self, intent: &Intent) -> Result<Vec<String>, Error> {
        let Some(driver) = &self.driver else { return Ok(Vec::new()) };
        let driver = driver.lock().await;
        driver.programs.plan(intent, &driver.peers).await
    }

    /// Detaches the filters of a suspended fast path when this host leaves its cluster. The
    /// programs stay loaded for the next membership.
    pub(crate) async fn remove(&self, kernel: &Kernel) {
        remove_filters(kernel).await;
        self.invalidate().await;
    }

    /// The `fast_path` field of `overlayd status`.
    pub(crate) fn status(&self) -> FastPathStatus {
        let report = self.report.borrow();
        let inactive =
            report.error.clone().or_else(|| report.is_suspended.then(|| SUSPENDED.into()));
        FastPathStatus {
            mode: self.mode.as_str().into(),
            active: self.is_loaded() && inactive.is_none(),
            reason: inactive.or_else(|| report.restriction.clone()),
            local_endpoints: report.endpoints.0,
            remote_endpoints: report.endpoints.1,
            limits: report.limits.clone(),
        }
    }

    /// Follows the usable peers for the life of a membership, and retries a failed sync. IPsec
    /// policies, rules and routes are polled. The peers that packets were exchanged with are sent
    /// to `used`, because the bridge does not see those packets.
    pub(crate) async fn follow_peers(
        self: Arc<Self>,
        joined: Arc<Joined>,
        used: mpsc::Sender<Vec<NodeId>>,
    ) -> anyhow::Result<()> {
        let Some(driver) = &self.driver else { return std::future::pending().await };
        let mut probes = joined.probes.subscribe();
        let mut expired_at = Instant::now();
        loop {
            let desired = driver.lock().await.phase.desired().cloned();
            let (report, state) = (probes.borrow_and_update().clone(), joined.state());
            if let Some(desired) = desired {
                let find = move || peers::find(&state, &desired.intent, &report);
                let usable = tokio::task::spawn_blocking(find).await?;
                let driver = &mut *driver.lock().await;
                match driver.programs.take_used_peers().await {
                    Ok(vteps) if vteps.is_empty() => {}
                    Ok(vteps) => {
                        let nodes = vteps.iter().filter_map(|vtep| usable.nodes.get(vtep));
                        // If the report is dropped, the peer's traffic at worst falls back to the
                        // bridge, where the prober sees it.
                        let _ = used.try_send(nodes.copied().collect());
                    }
                    Err(error) => debug!(%error, "cannot read the fast path's recent traffic"),
                }
                self.set_peers(driver, usable).await;
                if let Err(error) = driver.programs.renew_lease().await {
                    debug!(%error, "handshakes between ephemeral ports take the routers");
                }
                if expired_at.elapsed() >= EXPIRY_INTERVAL {
                    if let Err(error) = driver.programs.expire_connections().await {
                        warn!(%error, "cannot delete the conntrack entries of dead connections");
                    }
                    expired_at = Instant::now();
                }
            }
            tokio::time::sleep(MIN_INTERVAL).await;
            if let Ok(changed) = tokio::time::timeout(POLL_INTERVAL, probes.changed()).await {
                changed?;
            }
        }
    }

    async fn set_peers(&self, driver: &mut Driver, UsablePeers { peers, reason, .. }: UsablePeers) {
        let is_retry_due = driver.failed_at.is_some_and(|at| at.elapsed() >= RETRY);
        if driver.peers != peers || is_retry_due {
            driver.peers = peers;
            if self.withdraw_locked(driver).await.is_ok() {
                self.sync_locked(driver).await;
            }
        }
        self.report.send_modify(|report| {
            if let Some(reason) = reason.as_ref().filter(|_| report.restriction != reason) {
                info!(reason, "the fast path is restricted");
            }
            report.restriction = reason;
        });
    }

    async fn withdraw_locked(&self, driver: &mut Driver) -> Result<(), Error> {
        let result = match driver.phase.desired() {
            Some(desired) => driver.programs.withdraw(&desired.intent, &driver.peers).await,
            None => driver.programs.withdraw_all().await,
        };
        if let Err(error) = &result {
            // Detach the filters, because an entry that was not removed could bypass a policy.
            remove_filters(&driver.kernel).await;
            driver.programs.invalidate();
            driver.failed_at = Some(Instant::now());
            self.set_error(Some(error));
        }
        self.report.send_modify(|report| report.describe(&driver.programs));
        result
    }

    async fn sync_locked(&self, driver: &mut Driver) {
        let Phase::Applied(desired) = &driver.phase else { return };
        let error = driver.programs.sync(&desired.intent, &driver.peers).await.err();
        if error.is_some() {
            driver.programs.invalidate();
        }
        driver.failed_at = error.is_some().then(Instant::now);
        self.set_error(error.as_ref());
        self.report.send_modify(|report| report.describe(&driver.programs));
    }

    fn set_error(&self, error: Option<&Error>) {
        let error = error.map(|error| escape_untrusted(&Chain(error).to_string()));
        self.report.send_modify(|report| {
            if let Some(error) = error.as_ref().filter(|_| report.error != error) {
                warn!(error, "the fast path is unavailable; traffic takes the ordinary path");
            }
            report.error = error;
        });
    }
}

/// Whether a plan recreates a network's namespace or link that existed in `before`. A recreated
/// link has a new index and no filter.
pub(crate) fn recreates_links(plan: &Plan, before: &Intent) -> bool {
    let existed = |object: Object| match object {
        Object::Namespace(NetnsKey::Network(vni)) => before.networks.contains_key(&vni),
        Object::Link(NetnsKey::Network(vni), name) => {
            before.networks.get(&vni).is_some_and(|network| {
                port_mac(&name).is_none_or(|mac| network.endpoints.values().any(|e| e.mac == mac))
            })
        }
        _ => false,
    };
    plan.steps.iter().filter(|step| !step.removes()).flat_map(Step::makes).any(existed)
}

/// Loads the eBPF programs. Returns `None` if mode `auto` postpones the fast path to avoid losing
/// the traffic of running endpoints.
async fn load(kernel: &Kernel, config: &Config) -> Result<Option<FastPath>, Error> {
    let programs = tokio::task::block_in_place(|| FastPath::load(kernel.clone()))?;
    if config.fast_path == Mode::Auto
        && fastpath::would_interrupt(kernel, config.ports.vxlan).await?
    {
        return Ok(None);
    }
    Ok(Some(programs))
}

async fn remove_filters(kernel: &Kernel) {
    match fastpath::remove(kernel).await {
        Ok(0) => {}
        Ok(filters) => info!(filters, "detached the fast path"),
        Err(error) => warn!(error = %Chain(&error), "cannot detach the fast path"),
    }
}

const SUSPENDED: &str = "it starts when the agent programs this host's networks";
const POSTPONED: &str = "endpoints were running without it when the agent started, and attaching it would drop a few \
    milliseconds of their traffic; it starts after the next reboot, or with fast_path: on";

/// The shortest time between two checks of the peers.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The additional wait after `MIN_INTERVAL` before the peers are checked again, unless a probe
/// result changes.
const POLL_INTERVAL: Duration = Duration::from_millis(900);
/// The time between two checks for dead connections.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(130);
/// The delay before a failed sync is repeated.
const RETRY: Duration = Duration::from_secs(5);
