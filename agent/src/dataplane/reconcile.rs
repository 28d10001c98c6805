//! The reconcile loop: computes the desired state, observes the kernel, diffs, applies and reports.
//!
//! ```text
//!   records, peers, local store --> desired --+
//!                                             +--> diff --> plan --> apply --> status, keeper
//!   kernel events, retries, resync --> observed --+
//! ```
//!
//! The loop is level-triggered. A wake-up at most narrows down which namespaces to read, and each
//! pass reads the state itself.

mod added_addresses;
mod backoff;
mod handle;
mod newly_restricted;
mod pending_endpoints;
mod resync;
mod revocations;
mod status;
mod sysctls;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use desired::Desired;
use desired::local::LocalNode;
use imbl::ordset::DiffItem;
use imbl::{OrdMap, OrdSet};
use keeper::client::KeeperIntent;
use overlay::kernel::{ApplyError, Kernel, Observation, ObserveError, PreviousPass};
use overlay::plan::{self, Plan, Step};
use overlay::{NetnsKey, NodeState};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::fast_path::{FastPathState, Withdrawn, recreates_links};
pub(crate) use added_addresses::{AddedAddresses, HeldAddresses};
use backoff::Backoff;
pub(crate) use handle::Handle;
use newly_restricted::NewlyRestricted;
use resync::ResyncSchedule;
use revocations::Revocations;
pub(crate) use status::ReconcileStatus;
use status::{Location, PassFailure};
use sysctls::HostSysctls;
use target::TargetCache;
pub(crate) use target::{InputSources, Target};

/// The reconcile loop.
#[derive(Debug)]
pub(crate) struct Reconciler {
    /// The kernel to program.
    pub(crate) kernel: Kernel,
    /// The inputs of the desired state.
    pub(crate) causes: InputSources,
    /// Where the loop publishes its target and status.
    pub(crate) handle: Handle,
    /// What the keeper should hold.
    pub(crate) keeper: watch::Sender<Option<Arc<KeeperIntent>>>,
    /// The eBPF fast path, which is updated around each pass.
    pub(crate) fast_path: Arc<FastPathState>,
}

/// Computes the steps that a pass would take now, without applying them.
///
/// # Errors
/// The kernel cannot be read.
pub(crate) async fn plan(kernel: &Kernel, wanted: &Target) -> Result<Plan, ObserveError> {
    let observation = kernel.observe_most(NodeState::from_intent(&wanted.desired.intent)).await?;
    Ok(plan::diff(&observation.desired, &observation.observed))
}

impl Reconciler {
    /// Reconciles until cancelled. A running pass is finished, and the kernel state stays in place.
    pub(crate) async fn run(mut self, cancel: CancellationToken) {
        let sysctls = HostSysctls::default();
        let polling = sysctls.clone().poll(self.kernel.clone());
        // cancel-safe: the polling only reads, and never returns
        tokio::select! {
            () = self.until(cancel, sysctls) => {}
            () = polling => {}
        }
        self.handle.wanted.send_replace(None);
    }

    async fn until(&mut self, cancel: CancellationToken, sysctls: HostSysctls) {
        let mut notices = self.kernel.notices().await;
        let mut failures = 0;
        let mut memory = PassHistory {
            repeats: RepeatedPlan::default(),
            backoff: Backoff::default(),
            resyncs: ResyncSchedule::new(Instant::now()),
            desired: TargetCache::default(),
            served: Default::default(),
            left: None,
            newly_restricted: NewlyRestricted::default(),
            revocations: Revocations::default(),
            repaired: BTreeMap::new(),
            sysctls,
        };
        let mut again = Instant::now();
        // The earliest time at which a kernel notification may trigger a pass. It is `None` once a
        // notification has scheduled a pass.
        let mut repair_from = None;
        let mut forced = true;
        loop {
            let (begun, begun_at) = (self.handle.status.borrow().begun + 1, Instant::now());
            self.handle.status.send_modify(|status| {
                let status = Arc::make_mut(status);
                status.begun = begun;
                status.begun_at = begun_at.into_std();
            });
            // Read the inputs only now: a caller that saw a lower pass number expects its earlier
            // changes in this pass.
            let last = self.handle.wanted.borrow().clone();
            let wanted = self.causes.compute_target(&mut memory.desired, last.as_ref());
            if last.as_ref().is_none_or(|last| !Arc::ptr_eq(last, &wanted)) {
                self.handle.wanted.send_replace(Some(wanted.clone()));
            }
            let is_new = last.is_none_or(|last| !Arc::ptr_eq(&last.desired, &wanted.desired));
            if !forced && !is_new {
                self.handle.status.send_modify(|status| Arc::make_mut(status).ended = begun);
            } else {
                let at = Instant::now();
                let in_sync = self.pass(&mut memory, &wanted, is_new).await;
                debug!(pass = begun, is_new, in_sync, took = ?at.elapsed(), "reconcile pass finished");
                failures = if in_sync { 0 } else { failures + 1 };
                let now = Instant::now();
                // Schedule the resync and the check of a repair only when in sync, so that they do
                // not shorten the backoff after a failure.
                let next = in_sync.then(|| memory.resyncs.next(now));
                let repaired = memory.repeats.last.filter(|_| in_sync).map(|last| last + RETRY);
                let next = next.into_iter().chain(repaired).chain(memory.backoff.next(now));
                again = next.fold(now + wait(failures), Instant::min);
                repair_from = Some(now + cooldown(in_sync, now - at));
            }
            // Records that arrived during the pass indicate a burst, so delay the next pass to
            // batch them. Local requests and reachability changes are not delayed.
            let batch = (begun_at.elapsed() * BATCH_FACTOR).min(BATCH_AT_MOST);
            let batch_until = self.causes.has_new_records().then(|| Instant::now() + batch);
            forced = loop {
                tokio::select! {
                    // cancel-safe: a token
                    () = cancel.cancelled() => return,
                    // cancel-safe: see its documentation
                    changed = self.causes.changed(batch_until) => if changed.is_ok() { break false } else { return },
                    // cancel-safe: an unconsumed permit is kept
                    () = self.handle.resync.notified() => break true,
                    // cancel-safe: an unconsumed permit is kept
                    () = self.handle.changed.notified() => break false,
                    // cancel-safe: an unread notification is kept
                    () = notices.changed(), if repair_from.is_some() => {
                        let soon = repair_from.take().into_iter().fold(Instant::now() + PAUSE, Instant::max);
                        again = again.min(soon);
                    }
                    // cancel-safe: a timer
                    () = sleep_until(again) => break true,
                }
            };
        }
    }

    /// Runs one pass, and returns whether the kernel now matches the desired state.
    async fn pass(&mut self, memory: &mut PassHistory, wanted: &Target, is_new: bool) -> bool {
        let desired = &*wanted.desired;
        let withdrawn = self.fast_path.withdraw(&wanted.desired).await;
        let programmed = memory.left.as_ref().map(|left| &left.intent);
        memory.newly_restricted.add(programmed, &desired.intent);
        memory.revocations.add(programmed, &desired.intent);
        let mut failed = self.apply(&withdrawn, wanted, is_new, memory).await;
        // These precede the fast path's sync, which could cache a flow in the wrong direction.
        memory.newly_restricted.copy_directions(&self.kernel, &desired.intent, &mut failed).await;
        memory
            .revocations
            .enforce(&self.kernel, &self.fast_path, &desired.intent, &mut failed)
            .await;
        if let Err(error) = withdrawn.sync().await {
            let what = format!("cannot update the fast path: {}", Chain(&error));
            failed.push(PassFailure::everything(what));
        }
        if is_new {
            self.update_keeper_intent(desired, memory);
        }
        let before = self.handle.status();
        let failing = memory.backoff.active_failures(Instant::now());
        let current = before.after(desired, &failed, &failing, memory.backoff.persistent());
        if current.failed != before.failed {
            match current.failed.first() {
                Some(first) => {
                    warn!(failed = current.failed.len(), first, "the data plane is out of sync");
                }
                None => info!("the data plane is in sync again"),
            }
        }
        for (sandbox, what) in &current.failing_sandboxes {
            if !before.failing_sandboxes.contains_key(sandbox) {
                let first = what.first().map(String::as_str).unwrap_or_default();
                info!(%sandbox, first, "a change to a sandbox has failed; retrying");
            }
        }
        let already_reported = before.reported_sandboxes();
        for (sandbox, first) in current.reported_sandboxes() {
            if !already_reported.contains_key(sandbox) {
                warn!(%sandbox, first, "sandbox is in backoff after repeated failures");
            }
        }
        let in_sync = current.in_sync;
        self.handle.status.send_replace(Arc::new(current));
        in_sync
    }

    /// Observes, diffs and applies. Returns the failures, except those of single sandboxes, which
    /// go to the backoff.
    async fn apply(
        &self,
        withdrawn: &Withdrawn<'_>,
        wanted: &Target,
        is_new: bool,
        memory: &mut PassHistory,
    ) -> Vec<PassFailure> {
        let desired = withdrawn.desired();
        let now = Instant::now();
        let state = &wanted.inputs.state;
        let local = &wanted.inputs.local;
        let in_backoff =
            memory.backoff.sandboxes_to_skip(&memory.backoff.desired_state(&desired.intent), now);
        self.kernel
            .set_quarantined(in_backoff.iter().cloned().map(NetnsKey::Sandbox).collect())
            .await;
        let before = memory.left.clone().filter(|_| self.fast_path.is_loaded());
        let Observation { desired: wanted, observed, read, addresses, unreadable: unseen } =
            match self.observe(desired, memory).await {
                Ok(observation) => observation,
                Err(error) => return vec![PassFailure::everything(Chain(&error).to_string())],
            };
        debug!(?read, of = wanted.namespaces.len(), "observed namespaces");
        let mut sandboxes: BTreeMap<String, Vec<PassFailure>> = BTreeMap::new();
        for (ns, error) in unseen {
            let NetnsKey::Sandbox(name) = ns else { continue };
            let failed = PassFailure::in_sandbox(&name, Chain(&error).to_string());
            sandboxes.entry(name).or_default().push(failed);
        }
        let mut plan = plan::diff(&wanted, &observed);
        plan.steps.retain(|step| !deletes_initial_table(step, local));
        self.handle
            .added
            .send_if_modified(|added| added.update(state, &desired.intent, &addresses, &plan));
        self.handle.read_sandboxes.send_modify(|read| read.extend(addresses.into_keys()));
        let mut failed = Vec::new();
        if !plan.is_empty() {
            if !is_new || before.is_none_or(|before| recreates_links(&plan, &before.intent)) {
                self.fast_path.invalidate().await;
            }
            debug!(steps = plan.steps.len(), "changing the data plane");
            let report = self.kernel.apply(&plan).await;
            self.fast_path.reset_counters(&plan, &desired.intent).await;
            if plan.steps.iter().any(|s| matches!(s, Step::WriteTable { ns: NetnsKey::Host, .. })) {
                self.handle.host_table.notify_one();
            }
            for error in &report.failed {
                let step = PassFailure::step(error);
                let is_blocked = matches!(error.source, ApplyError::Blocked(_));
                // A step that is blocked by a failure outside its sandbox must not put the sandbox
                // into backoff.
                let follows = is_blocked && !failed.is_empty();
                match step.sandbox(desired) {
                    // The step is planned again when the sandbox's backoff expires.
                    Some(name) if in_backoff.contains(&name) && is_blocked => continue,
                    Some(name) if in_backoff.contains(&name) => {}
                    Some(name) if !follows => sandboxes.entry(name).or_default().push(step),
                    _ => failed.push(step),
                }
                memory.resyncs.failed(&error.step);
                memory.sysctls.failed(&error.step);
            }
        }
        memory.left = Some(desired.clone());
        let mut common = Plan::default();
        let mut repaired = BTreeMap::new();
        for step in plan.steps {
            match Location::of(&step).sandbox(desired) {
                Some(name) => _ = repaired.entry(name).or_insert(step),
                None => common.steps.push(step),
            }
        }
        // Steps count as sandbox repairs only if the desired state is unchanged and nothing shared
        // was repaired. A deleted bridge, for example, affects all its ports.
        if !is_new && common.is_empty() {
            memory.repaired.retain(|_, at| now.duration_since(*at) < ONCE);
            for (name, step) in repaired {
                // Tolerate one repair: a container engine may still have been configuring the
                // interface during the previous pass.
                if memory.repaired.insert(name.clone(), now).is_some() {
                    sandboxes.entry(name).or_insert_with(|| vec![PassFailure::undone(&step)]);
                }
            }
        }
        memory.backoff.learn(sandboxes, &in_backoff, &wanted, Instant::now());
        if common.is_empty() {
            memory.repeats.holds(now);
        } else if is_new {
            memory.repeats = RepeatedPlan::default();
        } else if failed.is_empty() && memory.repeats.count(common, Instant::now()) >= TOO_OFTEN {
            failed.extend(memory.repeats.plan.steps.iter().map(PassFailure::undone));
        }
        failed
    }

    /// Reads the desired and observed state of the namespaces in which they may differ.
    async fn observe(
        &self,
        desired: &Desired,
        memory: &mut PassHistory,
    ) -> Result<Observation, ObserveError> {
        let intent = &desired.intent;
        let now = Instant::now();
        memory.resyncs.set_remote_endpoints(
            intent.networks.values().map(|network| network.remotes.len()).sum(),
        );
        if memory.resyncs.is_due(now) {
            self.kernel.listen().await;
            self.kernel.next_round();
            self.fast_path.invalidate().await;
            let mut all = BTreeSet::from([NetnsKey::Host]);
            all.extend(intent.networks.keys().copied().map(NetnsKey::Network));
            all.extend(self.kernel.mounts().list().unwrap_or_default());
            memory.resyncs.begin(all, now);
        }
        let left = memory.left.take();
        let mut dirty = memory.resyncs.take();
        dirty.extend(memory.backoff.namespaces_to_reread());
        let known = left.as_ref().map(|left| PreviousPass { intent: &left.intent, dirty });
        let observation = self.kernel.observe_changed(intent, known).await?;
        memory.sysctls.learn(&observation);
        Ok(observation)
    }

    /// Updates the keeper's intent. This runs after the kernel is programmed, so that a new DNS
    /// name resolves only once it is reachable.
    fn update_keeper_intent(&self, desired: &Desired, memory: &mut PassHistory) {
        let (before, sandboxes) = &mut memory.served;
        let current = &desired.intent.sandboxes;
        for change in mem::replace(before, current.clone()).diff(current) {
            match change {
                DiffItem::Add(name) => {
                    let path = self.kernel.mounts().path(&NetnsKey::Sandbox(name.clone()));
                    sandboxes.extend(path.map(|path| (name.clone(), path)));
                }
                DiffItem::Remove(name) => _ = sandboxes.remove(name),
            }
        }
        let ports = desired.ports.keys().copied();
        let (reserved, ports) = ports.partition(|port| desired.reserved.contains(port));
        let networks = desired.intent.networks.keys();
        let networks = networks.filter_map(|vni| {
            Some((*vni, self.kernel.mounts().path(&NetnsKey::Network(*vni)).ok()?))
        });
        let mut intent = KeeperIntent {
            zones: desired.zones.clone(),
            host: None,
            sandboxes: sandboxes.clone(),
            networks: networks.collect(),
            tunnels: desired.tunnels.clone(),
            hub: desired.hub.clone(),
            lifetimes: desired.lifetimes.clone(),
            ports,
            reserved,
            discovery: None,
        };
        self.keeper.send_if_modified(|current| {
            // The host DNS task and the discovery task set these fields.
            intent.host = current.as_ref().and_then(|current| current.host.clone());
            intent.discovery = current.as_ref().and_then(|current| current.discovery.clone());
            let differs = current.as_deref() != Some(&intent);
            if differs {
                *current = Some(Arc::new(intent));
            }
            differs
        });
    }
}

/// Whether a step deletes the DNS redirect of a starting container. A pass plans that if the
/// container's sandbox was mounted after the pass had read its inputs.
fn deletes_initial_table(step: &Step, local: &LocalNode) -> bool {
    let Step::DelTable { ns: NetnsKey::Sandbox(name), .. } = step else { return false };
    let mut starting = local.persisted.engines.iter().filter(|(_, engine)| !engine.mounted);
    starting.any(|(id, _)| {
        local.persisted.endpoints.get(id).is_some_and(|endpoint| endpoint.sandbox == *name)
    })
}

/// The state that the loop carries from one pass to the next.
#[derive(Debug)]
struct PassHistory {
    desired: TargetCache,
    /// The sandboxes in the keeper's intent, and their mount paths.
    served: (OrdSet<String>, OrdMap<String, PathBuf>),
    repeats: RepeatedPlan,
    backoff: Backoff,
    resyncs: ResyncSchedule,
    /// The state that the last pass programmed. `None` before the first pass, and after one that
    /// could not read the kernel.
    left: Option<Arc<Desired>>,
    newly_restricted: NewlyRestricted,
    revocations: Revocations,
    /// Sandboxes that were repaired recently, and when.
    repaired: BTreeMap<String, Instant>,
    sysctls: HostSysctls,
}

/// Detects a plan that is applied repeatedly because something undoes it.
#[derive(Debug, Default)]
struct RepeatedPlan {
    plan: Plan,
    times: u32,
    last: Option<Instant>,
}

impl RepeatedPlan {
    /// Records a pass with this plan, and returns how many passes in a row have had it.
    fn count(&mut self, plan: Plan, now: Instant) -> u32 {
        self.times = if plan == self.plan { self.times + 1 } else { 1 };
        self.plan = plan;
        self.last = Some(now);
        self.times
    }

    /// Records a pass with nothing to do. The pass triggered by a repair's own notifications is too
    /// early to prove that the repair lasted.
    fn holds(&mut self, now: Instant) {
        if self.last.is_some_and(|last| now.duration_since(last) >= RETRY) {
            *self = Self::default();
        }
    }
}

/// The delay until the next pass if nothing wakes the loop. It grows exponentially with consecutive
/// failures.
fn wait(failures: u32) -> Duration {
    match failures {
        0 => RESYNC,
        n => types::Backoff { first: RETRY, max: RETRY_AT_MOST }.delay(n - 1),
    }
}

/// How long after a pass kernel notifications cannot trigger the next pass. A failing pass causes
/// notifications itself, so such passes are limited to about a tenth of the time.
fn cooldown(in_sync: bool, took: Duration) -> Duration {
    if in_sync { Duration::ZERO } else { RETRY.max(took.saturating_mul(10)) }
}

/// The same plan in this many consecutive passes is reported as a failure.
const TOO_OFTEN: u32 = 3;
/// A second repair of a sandbox within this time means that something in it undoes the changes.
const ONCE: Duration = Duration::from_secs(10);
/// Batches bursts of kernel notifications.
const PAUSE: Duration = Duration::from_millis(50);
/// During a burst of records, the pause after a pass lasts this many times as long as the pass.
const BATCH_FACTOR: u32 = 3;
const BATCH_AT_MOST: Duration = Duration::from_millis(250);
/// The shortest interval of the full resync.
const RESYNC: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(1);
const RETRY_AT_MOST: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests;
