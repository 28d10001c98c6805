//! Detaches endpoints whose sandbox is gone: at once when their process exits, periodically when their namespace path
//! disappears, and at startup for whatever happened while the agent was down.

mod exits;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use desired::local::{LocalEndpoint, PersistentState};
use gossip::{Body as _, ClusterState, EndpointBody, EndpointId, OwnLog};
use keeper::FileId;
use keeper::process::ProcessExt;
use overlay::NetnsKey;
use requests::names::full_name;
use sandbox::attachment::PendingDetach;
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};
use words::Diff;

use crate::cluster::joined::Joined;
use crate::endpoints;
use crate::host::netns;
use crate::state::Agent;

use exits::Exits;

/// Watches this node's sandboxes for the life of a membership.
pub(crate) async fn run(agent: Arc<Agent>, joined: Arc<Joined>) -> anyhow::Result<()> {
    let mut kept = agent.local.watch();
    let mut watched = Arc::<PersistentState>::default();
    let mut exits = Exits::new()?;
    let mut looks = tokio::time::interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let now = kept.borrow_and_update().clone();
        for (id, both) in watched.endpoints.changed(&now.endpoints) {
            if let [None, Some(process)] = both.map(|place| place?.process)
                && let Err(error) = exits.watch(*id, process)
            {
                // attach has made sure that it can be; its end is found by the next look
                warn!(endpoint = %id.short(), %error, "cannot watch the sandbox's process");
            }
        }
        watched = now;
        tokio::select! {
            // cancel-safe: a watch
            changed = kept.changed() => changed?,
            // cancel-safe: a clock
            _ = looks.tick() => look(&agent, &joined).await,
            // cancel-safe: see its documentation
            ended = exits.any() => {
                ended?;
                let _changing = agent.changing.lock().await;
                // with all whose process is gone as well: one after the other they would go on getting flows
                withdraw(&agent, &joined, &exits.take()?, ENDED).await;
            }
        }
    }
}

/// Whether an endpoint's sandbox exists or may still appear. Docker creates the sandbox after the endpoint, and reports its
/// removal itself.
fn may_live(agent: &Agent, id: &EndpointId, sandbox: &str) -> bool {
    let is_told = agent.config.docker_plugin().is_some();
    (is_told && agent.local.kept().engines.contains_key(id))
        || netns::open(&agent.dataplane.kernel, sandbox).is_ok()
}

/// The endpoints whose process is gone.
fn without_process(kept: &PersistentState) -> Vec<EndpointId> {
    let is_gone = |place: &LocalEndpoint| place.process.is_some_and(|p| !p.has_pid());
    kept.endpoints.iter().filter(|(_, place)| is_gone(place)).map(|(id, _)| *id).collect()
}

/// The periodic check. It finds what causes no event, and retries removals that failed, for example on a full disk.
async fn look(agent: &Agent, joined: &Joined) {
    let _changing = agent.changing.lock().await;
    if joined.require_own_log().is_err() {
        return;
    }
    let kept = agent.local.kept();
    let taken: Vec<_> = kept.given.keys().filter(|id| is_taken_away(agent, id)).copied().collect();
    withdraw(agent, joined, &taken, TAKEN_AWAY).await;
    withdraw(agent, joined, &without_process(&kept), ENDED).await;
    settle_all(agent, joined).await;
}

/// Whether the path that a sandbox was attached by is gone or names another namespace. Only the agent's mount then keeps it
/// alive.
fn is_taken_away(agent: &Agent, id: &EndpointId) -> bool {
    let kept = agent.local.kept();
    let (Some(given), Some(place)) = (kept.given.get(id), kept.endpoints.get(id)) else {
        return false;
    };
    let ours = agent.dataplane.kernel.mounts().path(&NetnsKey::Sandbox(place.sandbox.clone()));
    match (FileId::of(Path::new(given)), ours.map(|path| FileId::of(&path))) {
        (Err(error), _) => error.kind() == io::ErrorKind::NotFound,
        (Ok(there), Ok(Ok(ours))) => there.is_another(ours),
        (Ok(_), _) => false,
    }
}

/// Removes what a crash or a reboot left, before the first attach: records without a sandbox, sandboxes without a record or a
/// process, and endpoints that an engine deleted while the agent was down. The caller holds `changing`.
pub(crate) async fn remove_stale(agent: &Agent, joined: &Joined) {
    let state = joined.state();
    let kept = agent.local.kept();
    let mut over: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let own = state.endpoints.values().filter(|endpoint| endpoint.node == joined.id);
    for id in own.map(|endpoint| &endpoint.body.id) {
        let reason = match kept.endpoints.get(id) {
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
    let unlisted = kept.endpoints.keys().filter(|id| !state.endpoints.contains_key(id)).copied();
    over.insert("its record was never written", without_record(joined, unlisted.collect()).await);
    for (reason, ids) in over {
        withdraw(agent, joined, &ids, reason).await;
    }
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

/// Those of `ids` that this node's log does not hold. The view also omits an endpoint whose network has not arrived yet, as
/// after a restore.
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

/// Reports endpoints that have a record but no entry in `local`, if a sandbox without an entry is still mounted. The file was
/// lost or replaced by an older one, and withdrawing these endpoints disconnects running workloads.
fn report_lost(agent: &Agent, state: &ClusterState, ids: &[EndpointId]) {
    let kept = agent.local.kept();
    let is_known = |name: &String| kept.endpoints.inside(name).next().is_some();
    if netns::mounted_sandboxes(&agent.dataplane.kernel)
        .is_ok_and(|mounted| mounted.iter().all(is_known))
    {
        return;
    }
    let endpoints = ids.iter().filter_map(|id| state.endpoints.get(id));
    let names = endpoints.map(|endpoint| full_name(endpoint, state)).collect();
    warn!(endpoints = ?names, "disconnecting endpoints that are missing from the local state file");
    agent.lost_endpoints.send_replace(names);
}

/// As [`remove_stale`], as soon as this node knows all that it has written: its disk may be an old one.
pub(crate) async fn remove_stale_once_synced(
    agent: Arc<Agent>,
    joined: Arc<Joined>,
) -> anyhow::Result<()> {
    joined.gossip.own_log().wait_for(|own_log| *own_log != OwnLog::Asking).await?;
    let changing = agent.changing.lock().await;
    remove_stale(&agent, &joined).await;
    drop(changing);
    std::future::pending().await
}

/// Carries out the detach requests that plugins left while the agent was down. A failed one stays pending.
async fn settle_all(agent: &Agent, joined: &Joined) {
    match PendingDetach::all(agent.run_dir()) {
        Ok(all) => {
            for owed in all {
                settle(agent, joined, &owed).await;
            }
        }
        Err(error) => warn!(%error, "cannot list pending detach requests"),
    }
}

async fn settle(agent: &Agent, joined: &Joined, owed: &PendingDetach) {
    let meant = || {
        let state = joined.state();
        let own = state.endpoints.values().filter(|e| e.node == joined.id);
        own.filter(|e| owed.means(&e.body.labels)).map(|e| e.body.id).collect::<Vec<_>>()
    };
    withdraw(agent, joined, &meant(), "it was deleted while the agent was down").await;
    if meant().is_empty()
        && let Err(error) = owed.settle()
    {
        warn!(%error, "cannot remove a completed detach request");
    }
}

async fn withdraw(agent: &Agent, joined: &Joined, ids: &[EndpointId], reason: &str) {
    let (kept, state) = (agent.local.kept(), joined.state());
    // one may be gone already: a detach and the end of its process are often one
    let is_left =
        |id: &&EndpointId| kept.endpoints.contains_key(*id) || state.endpoints.contains_key(id);
    let ids: Vec<_> = ids.iter().filter(is_left).copied().collect();
    if ids.is_empty() {
        return;
    }
    let withdrawn = endpoints::withdraw(agent, joined, &ids).await;
    for id in &ids {
        match &withdrawn {
            Ok(()) => info!(endpoint = %id.short(), reason, "removed the endpoint"),
            Err(error) => {
                warn!(endpoint = %id.short(), reason, %error, "cannot remove the endpoint")
            }
        }
    }
}

const UNKNOWN: &str = "it is missing from the local state";
const ENDED: &str = "its process exited";
const TAKEN_AWAY: &str = "its namespace was removed from the path that it was attached by";
/// The interval of the periodic check.
const LOOK: Duration = Duration::from_secs(10);
