//! Detaches endpoints whose sandbox is gone: at once when their process exits, periodically when
//! their namespace path disappears, and at startup for whatever happened while the agent was down.

mod exits;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use desired::local::{EngineEndpoint, LocalEndpoint, PersistentState};
use gossip::{Body as _, ClusterState, EndpointBody, EndpointId};
use keeper::FileId;
use keeper::process::ProcessExt;
use overlay::NetnsKey;
use overlay::kernel::netns::Netns;
use requests::names::{full_name, own_endpoints};
use sandbox::attachment::PendingDetach;
use tokio::time::{MissedTickBehavior, sleep, timeout};
use tracing::{info, warn};
use types::Diff;

use crate::cluster::joined::Joined;
use crate::endpoints::{self, resources};
use crate::host::netns;
use crate::runtime::keyed_locks::HeldKeys;
use crate::state::Agent;

use exits::Exits;

/// Watches this node's sandboxes for the life of a membership.
pub(crate) async fn run(agent: Arc<Agent>, joined: Arc<Joined>) -> anyhow::Result<()> {
    let mut persisted = agent.local.watch();
    let mut watched = Arc::<PersistentState>::default();
    let mut exits = Exits::new()?;
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Endpoints whose process has exited while a request held their resources.
    let mut busy = Vec::new();
    loop {
        let current = persisted.borrow_and_update().clone();
        for (id, both) in watched.endpoints.changed(&current.endpoints) {
            if let [None, Some(process)] = both.map(|place| place?.process)
                && let Err(error) = exits.watch(*id, process)
            {
                // This is rare, because attach has checked the process. The periodic check still
                // detects its exit.
                warn!(endpoint = %id.short(), %error, "cannot watch the sandbox's process");
            }
        }
        watched = current;
        tokio::select! {
            // cancel-safe: a watch
            changed = persisted.changed() => changed?,
            // cancel-safe: a timer
            _ = checks.tick() => periodic_check(&agent, &joined).await,
            // cancel-safe: see its documentation
            ended = exits.any() => {
                ended?;
                busy = withdraw_exited(&agent, &joined, &mut exits, busy).await?;
            }
            // cancel-safe: a timer
            () = sleep(BUSY_RETRY), if !busy.is_empty() => {
                busy = withdraw_exited(&agent, &joined, &mut exits, busy).await?;
            }
        }
    }
}

/// Removes `ids` and all other endpoints whose process has exited, in one write. With one write per
/// endpoint, the endpoints that wait for their turn would keep getting connections. Returns the
/// endpoints that were skipped because a request holds their resources.
async fn withdraw_exited(
    agent: &Agent,
    joined: &Joined,
    exits: &mut Exits,
    mut ids: Vec<EndpointId>,
) -> io::Result<Vec<EndpointId>> {
    let _member = agent.membership_lock.read().await;
    ids.extend(exits.take()?);
    Ok(withdraw(agent, joined, &ids, ENDED).await)
}

/// Whether an endpoint's sandbox exists or may still appear. Docker creates the sandbox after the
/// endpoint, and reports its removal itself, unless it has died since, as in a power failure.
fn may_live(agent: &Agent, id: &EndpointId, sandbox: &str) -> bool {
    let has_docker_plugin = agent.config.docker_plugin().is_some();
    let is_dockers = |engine: &EngineEndpoint| {
        engine.daemon.is_none_or(|daemon| daemon.is_alive())
            || Netns::open(Path::new(&engine.key)).is_ok()
    };
    (has_docker_plugin && agent.local.state().engines.get(id).is_some_and(is_dockers))
        || netns::open(&agent.dataplane.kernel, sandbox).is_ok()
}

/// Waits briefly until [`remove_stale`] has withdrawn the endpoints that a crash of this host has
/// left. Peers send them traffic again as soon as this host's tunnels answer probes.
pub(crate) async fn wait_for_withdrawal(agent: &Agent, joined: &Joined) {
    let persisted = agent.local.state();
    let dead =
        persisted.endpoints.iter().filter(|(id, place)| !may_live(agent, id, &place.sandbox));
    let dead = Vec::from_iter(dead.map(|(id, _)| *id));
    let mut states = joined.gossip.state();
    let withdrawn =
        states.wait_for(|state| !dead.iter().any(|id| state.endpoints.contains_key(id)));
    let _ = timeout(WITHDRAWAL_TIMEOUT, withdrawn).await;
}

/// The endpoints whose process is gone.
fn without_process(persisted: &PersistentState) -> Vec<EndpointId> {
    let is_gone = |place: &LocalEndpoint| place.process.is_some_and(|p| !p.has_pid());
    persisted.endpoints.iter().filter(|(_, place)| is_gone(place)).map(|(id, _)| *id).collect()
}

/// The periodic check. It finds what causes no event, and retries removals that failed, for example
/// on a full disk.
async fn periodic_check(agent: &Agent, joined: &Joined) {
    let _member = agent.membership_lock.read().await;
    if joined.require_own_log().is_err() {
        return;
    }
    let persisted = agent.local.state();
    let taken: Vec<_> =
        persisted.given.keys().filter(|id| is_taken_away(agent, id)).copied().collect();
    withdraw(agent, joined, &taken, TAKEN_AWAY).await;
    withdraw(agent, joined, &without_process(&persisted), ENDED).await;
    settle_all(agent, joined).await;
}

/// Whether the path that a sandbox was attached by is gone or names another namespace. Only the
/// agent's mount then keeps it alive.
fn is_taken_away(agent: &Agent, id: &EndpointId) -> bool {
    let persisted = agent.local.state();
    let (Some(given), Some(place)) = (persisted.given.get(id), persisted.endpoints.get(id)) else {
        return false;
    };
    let ours = agent.dataplane.kernel.mounts().path(&NetnsKey::Sandbox(place.sandbox.clone()));
    match (FileId::of(Path::new(given)), ours.map(|path| FileId::of(&path))) {
        (Err(error), _) => error.kind() == io::ErrorKind::NotFound,
        (Ok(there), Ok(Ok(ours))) => there.is_another(ours),
        (Ok(_), _) => false,
    }
}

/// Removes what a crash or a reboot left, before the first attach: records without a sandbox,
/// sandboxes without a record or a process, and endpoints that an engine deleted while the agent
/// was down. The caller holds `membership_lock` exclusively.
pub(crate) async fn remove_stale(agent: &Agent, joined: &Joined) {
    let state = joined.state();
    let persisted = agent.local.state();
    let mut over: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for id in own_endpoints(&state, joined.id).map(|endpoint| &endpoint.body.id) {
        let reason = match persisted.endpoints.get(id) {
            None => UNKNOWN,
            Some(local) if local.process.is_some_and(|process| !process.is_alive()) => {
                "its process has exited"
            }
            Some(local) if !may_live(agent, id, &local.sandbox) => "its namespace no longer exists",
            Some(_) if is_taken_away(agent, id) => TAKEN_AWAY,
            Some(_) => continue,
        };
        over.entry(reason).or_default().push(*id);
    }
    if let Some(unknown) = over.get(UNKNOWN) {
        report_lost(agent, &state, unknown);
    }
    let unlisted =
        persisted.endpoints.keys().filter(|id| !state.endpoints.contains_key(id)).copied();
    over.insert("its record was never written", without_record(joined, unlisted.collect()).await);
    let reasons = over.iter().flat_map(|(reason, ids)| ids.iter().map(|id| (*id, *reason)));
    let reasons = reasons.collect();
    withdraw_for(agent, joined, reasons).await;
    settle_all(agent, joined).await;
    match agent.dataplane.kernel.mounts().list() {
        Ok(mounted) => {
            for key in mounted {
                if let NetnsKey::Sandbox(sandbox) = key {
                    endpoints::release_sandbox(&agent.dataplane.kernel, &agent.local, &sandbox);
                }
            }
        }
        Err(error) => warn!(%error, "cannot list mounted namespaces"),
    }
}

/// Returns the `ids` that have no record. It checks this node's log, because `ClusterState` omits
/// endpoints whose network has not arrived yet, as after a restore.
async fn without_record(joined: &Joined, mut ids: Vec<EndpointId>) -> Vec<EndpointId> {
    if !ids.is_empty()
        && let Some(snapshot) = joined.gossip.snapshot().await
    {
        let own = snapshot.records.iter().filter(|record| record.origin == joined.id);
        let written: BTreeSet<_> = own.filter_map(EndpointBody::read).map(|body| body.id).collect();
        ids.retain(|id| !written.contains(id));
    }
    ids
}

/// Reports endpoints that have a record but no entry in `local`, if a sandbox without an entry is
/// still mounted. The file was lost or replaced by an older one, and withdrawing these endpoints
/// disconnects running workloads.
fn report_lost(agent: &Agent, state: &ClusterState, ids: &[EndpointId]) {
    if !has_unknown_sandbox(agent) {
        return;
    }
    let endpoints = ids.iter().filter_map(|id| state.endpoints.get(id));
    let names: Vec<_> = endpoints.map(|endpoint| full_name(endpoint, state)).collect();
    warn!(endpoints = ?names, "disconnecting endpoints that are missing from the local state file");
    let reason = format!("they were missing from {}", agent.data_dir.local().display());
    let names = names.into_iter().map(|name| (name, reason.clone()));
    agent.lost_endpoints.send_modify(|lost| lost.extend(names));
}

/// Whether a mounted sandbox has no entry in `local`, which is then older than this boot's
/// sandboxes.
pub(crate) fn has_unknown_sandbox(agent: &Agent) -> bool {
    let persisted = agent.local.state();
    let is_known = |name: &String| persisted.endpoints.inside(name).next().is_some();
    !netns::mounted_sandboxes(&agent.dataplane.kernel)
        .is_ok_and(|mounted| mounted.iter().all(is_known))
}

/// Carries out the detach requests that plugins left while the agent was down. A failed one stays
/// pending.
async fn settle_all(agent: &Agent, joined: &Joined) {
    // Snapshot the state first, so that a stale request cannot detach a new endpoint with the same
    // labels.
    let before = joined.state();
    match PendingDetach::all(agent.run_dir()) {
        Ok(all) => {
            for pending_detach in all {
                settle(agent, joined, &before, &pending_detach).await;
            }
        }
        Err(error) => warn!(%error, "cannot list pending detach requests"),
    }
}

async fn settle(
    agent: &Agent,
    joined: &Joined,
    before: &ClusterState,
    pending_detach: &PendingDetach,
) {
    let meant = |state: &ClusterState| {
        let meant =
            own_endpoints(state, joined.id).filter(|e| pending_detach.applies_to(&e.body.labels));
        meant.map(|e| e.body.id).collect::<Vec<_>>()
    };
    withdraw(agent, joined, &meant(before), "it was deleted while the agent was down").await;
    if meant(&joined.state()).is_empty()
        && let Err(error) = pending_detach.settle()
    {
        warn!(%error, "cannot remove a completed detach request");
    }
}

/// Removes endpoints in one write. It skips and returns those whose resources a request holds, so
/// that a slow request delays no other removal.
pub(super) async fn withdraw(
    agent: &Agent,
    joined: &Joined,
    ids: &[EndpointId],
    reason: &str,
) -> Vec<EndpointId> {
    withdraw_for(agent, joined, ids.iter().map(|id| (*id, reason)).collect()).await
}

/// As [`withdraw`], with a reason for each endpoint.
async fn withdraw_for(
    agent: &Agent,
    joined: &Joined,
    reasons: BTreeMap<EndpointId, &str>,
) -> Vec<EndpointId> {
    let persisted = agent.local.state();
    let state = joined.state();
    // Some endpoints may be gone already, because a detach often coincides with the exit of the
    // process.
    let is_left =
        |id: &EndpointId| persisted.endpoints.contains_key(id) || state.endpoints.contains_key(id);
    let locks = &agent.endpoint_locks.resources;
    let mut held = HeldKeys::default();
    let is_locked =
        |id: &EndpointId| locks.try_add(&mut held, resources::of_endpoint(agent, joined, *id));
    let (ids, busy): (Vec<_>, _) = reasons.keys().copied().filter(is_left).partition(is_locked);
    if ids.is_empty() {
        return busy;
    }
    let withdrawn = endpoints::withdraw(agent, joined, &ids).await;
    for id in &ids {
        let reason = reasons[id];
        match &withdrawn {
            Ok(()) => info!(endpoint = %id.short(), reason, "removed the endpoint"),
            Err(error) => {
                warn!(endpoint = %id.short(), reason, %error, "cannot remove the endpoint")
            }
        }
    }
    busy
}

const UNKNOWN: &str = "it is missing from the local state";
const ENDED: &str = "its process exited";
const TAKEN_AWAY: &str = "its namespace was removed from the path that it was attached by";
/// The interval of the periodic check.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How soon the removal of a busy endpoint is tried again.
const BUSY_RETRY: Duration = Duration::from_millis(20);
/// A host that finds no peer cannot write the withdrawal, and must still program its networks.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(5);
