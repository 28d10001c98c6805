//! Writes this node's endpoint records and their local state. Concurrent requests share one write
//! of the records and one write of the local state.
//!
//! The local state is stored before a new record is written, and deleted after the tombstone.

use std::collections::BTreeSet;
use std::slice;

use api::error::Failure;
use codes::ErrorCode;
use desired::local::{LocalEndpoint, PersistentState};
use gossip::{Body as _, ClusterState, Draft, EndpointBody, EndpointId, MAX_PARTS, Participation};
use keeper::process::ProcessExt;
use tracing::warn;

use super::{last_addresses, validate};
use crate::cluster::joined::Joined;
use crate::dataplane::participation;
use crate::state::{Agent, NewEndpoint};

/// Stores an endpoint locally and writes its record, together with this node's participation in its
/// network.
///
/// # Errors
/// A write fails, the network is being removed, the quota is used up, or this host has no free
/// uplink slot. The caller must then [`roll_back`].
pub(crate) async fn add(agent: &Agent, joined: &Joined, new: NewEndpoint) -> Result<(), Failure> {
    let commit = |batch: Vec<NewEndpoint>| async move {
        let written = write_all(agent, joined, &batch).await;
        if written.is_ok() || batch.len() == 1 {
            return vec![written; batch.len()];
        }
        // Retry the endpoints one by one, so that one bad endpoint does not fail the whole batch.
        let mut results = Vec::new();
        for new in &batch {
            results.push(write_all(agent, joined, slice::from_ref(new)).await);
        }
        results
    };
    let locks = &agent.endpoint_locks;
    locks.additions.submit(&locks.records, new, commit).await.unwrap_or_else(interrupted)
}

/// Deletes endpoints' records in one write, then their local state, which it returns. The
/// reconciler does the rest. The caller holds their resources.
///
/// # Errors
/// A write fails.
pub(crate) async fn forget(
    agent: &Agent,
    joined: &Joined,
    ids: &[EndpointId],
) -> Result<Vec<LocalEndpoint>, Failure> {
    let persisted = agent.local.state();
    let places: Vec<_> = ids.iter().filter_map(|id| persisted.endpoints.get(id)).cloned().collect();
    let commit = |batch: Vec<Vec<EndpointId>>| async move {
        vec![delete_all(agent, joined, &batch.concat()).await; batch.len()]
    };
    let locks = &agent.endpoint_locks;
    locks
        .removals
        .submit(&locks.records, ids.to_vec(), commit)
        .await
        .unwrap_or_else(interrupted)?;
    let processes = places.iter().filter_map(|place| place.process);
    for process in processes.filter(|process| !process.is_alive()) {
        // The health check socket is left over only if its `overlayd run` was killed.
        let _ = std::fs::remove_file(sandbox::check_socket(agent.run_dir(), process.pid));
    }
    Ok(places)
}

/// Undoes [`add`] as far as the disk allows. The agent's next start removes the rest.
pub(crate) async fn roll_back(agent: &Agent, joined: &Joined, id: EndpointId) {
    let _records = agent.endpoint_locks.records.lock().await;
    let state = joined.state();
    if let Some(endpoint) = state.endpoints.get(&id)
        && let Err(error) = joined.write(tombstones(&state, endpoint)).await
    {
        warn!(endpoint = %id.short(), %error, "cannot delete the record of a failed attach yet");
    }
    if let Err(error) = delete_locally(agent, joined, &[id]).await {
        warn!(endpoint = %id.short(), %error, "cannot delete the local state of a failed attach yet");
    }
}

/// Changes the record of an endpoint of this node, if it still exists.
///
/// # Errors
/// The write fails.
pub(crate) async fn update(
    agent: &Agent,
    joined: &Joined,
    id: EndpointId,
    change: impl FnOnce(&mut EndpointBody),
) -> Result<(), Failure> {
    let _records = agent.endpoint_locks.records.lock().await;
    let state = joined.state();
    let Some(own) = state.endpoints.get(&id).filter(|e| e.node == joined.id) else { return Ok(()) };
    let mut body = EndpointBody::clone(&own.body);
    change(&mut body);
    if body != *own.body {
        joined.write(vec![body.draft()]).await?;
    }
    Ok(())
}

/// Writes the records of all endpoints, or of none. It may be repeated after an error.
async fn write_all(agent: &Agent, joined: &Joined, batch: &[NewEndpoint]) -> Result<(), Failure> {
    let _participating = joined.locks.participation.lock().await;
    let state = joined.state();
    let parts: usize = batch.iter().map(|new| new.body.parts()).sum();
    if state.endpoints.parts_of(joined.id) + parts > MAX_PARTS {
        let message = format!(
            "this host's endpoints would exceed the quota of {MAX_PARTS} names, labels and ports"
        );
        return Err(
            Failure::conflict(ErrorCode::ShareUsed, message).hint("use fewer aliases or labels")
        );
    }
    let mut drafts = Vec::new();
    let mut vnis = Vec::new();
    for id in batch.iter().map(|new| new.body.network).collect::<BTreeSet<_>>() {
        let network = validate::live_network(&state, id)?;
        if !network.body.is_physical() {
            vnis.push(network.body.vni);
        }
        if !state.nodes.get(&joined.id).is_some_and(|node| node.participations.contains(&id)) {
            drafts.push(Participation { network: id }.draft());
        }
    }
    let mut has_uplinks = false;
    let stored = agent.local.update(|persisted| {
        has_uplinks = vnis.iter().all(|vni| persisted.take_uplink(*vni).is_some());
        batch.iter().for_each(|new| store(persisted, new));
    });
    stored.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    if !has_uplinks {
        return Err(Failure::conflict(
            ErrorCode::TooManyNetworks,
            "this host has no free uplink slot for another network",
        ));
    }
    drafts.extend(batch.iter().map(|new| new.body.draft()));
    joined.write(drafts).await?;
    agent.dataplane.reconcile.change();
    Ok(())
}

fn store(persisted: &mut PersistentState, new: &NewEndpoint) {
    let id = new.body.id;
    persisted.endpoints.insert(id, new.local.clone());
    persisted.engines.extend(new.engine.clone().map(|engine| (id, engine)));
    persisted.given.extend(new.netns_path.clone().map(|path| (id, path)));
    if !new.dns.is_empty() {
        persisted.name_servers.insert(new.local.sandbox.clone(), new.dns.clone());
    }
}

async fn delete_all(agent: &Agent, joined: &Joined, ids: &[EndpointId]) -> Result<(), Failure> {
    joined.require_running()?;
    if let Some(flows) = &agent.flows {
        flows.read_before_detach(joined, ids).await;
    }
    let state = joined.state();
    let own = ids.iter().filter_map(|id| state.endpoints.get(id)).filter(|e| e.node == joined.id);
    last_addresses::remember(agent, own.clone().map(|endpoint| &*endpoint.body));
    let drafts: Vec<Draft> = own.flat_map(|endpoint| tombstones(&state, endpoint)).collect();
    if !drafts.is_empty() {
        joined.write(drafts).await?;
    }
    delete_locally(agent, joined, ids).await
}

/// Deletes endpoints' local state, and leaves networks that nothing else on this node needs.
async fn delete_locally(agent: &Agent, joined: &Joined, ids: &[EndpointId]) -> Result<(), Failure> {
    let state = joined.state();
    let has_uplink = |id: &EndpointId| {
        let network = state.endpoints.get(id).map(|endpoint| endpoint.body.network);
        network.and_then(|id| state.networks.get(&id)).is_some_and(|network| !network.body.internal)
    };
    let forgotten = agent.local.update(|persisted| {
        let mut left = Vec::new();
        for id in ids {
            let gone = persisted.endpoints.remove(id);
            let is_engines = persisted.engines.remove(id).is_some();
            persisted.given.remove(id);
            left.extend(gone.filter(|gone| gone.default_route && !is_engines));
        }
        for sandbox in persisted.name_servers.clone().keys() {
            if persisted.endpoints.inside(sandbox).next().is_none() {
                persisted.name_servers.remove(sandbox);
            }
        }
        for gone in left {
            pass_on_default_route(persisted, &gone.sandbox, has_uplink);
        }
    });
    forgotten.map_err(|error| Failure::internal(ErrorCode::Disk, &error))?;
    participation::follow(joined, &agent.local, &agent.dataplane.reconcile).await
}

/// Moves a sandbox's default route to its next non-internal network. Container engines choose for
/// their own sandboxes.
fn pass_on_default_route(
    persisted: &mut PersistentState,
    sandbox: &str,
    has_uplink: impl Fn(&EndpointId) -> bool,
) {
    let PersistentState { endpoints, engines, .. } = persisted;
    let others =
        endpoints.inside(sandbox).filter(|(id, _)| !engines.contains_key(*id) && has_uplink(id));
    if let Some((&next, _)) = others.min_by_key(|(_, place)| &place.ifname) {
        endpoints.change(next, |place| place.default_route = true);
    }
}

/// The tombstones for all records of an endpoint.
fn tombstones(state: &ClusterState, endpoint: &gossip::Endpoint) -> Vec<Draft> {
    let health = state.health.get(&endpoint.body.id).map(gossip::Body::tombstone);
    [endpoint.body.tombstone()].into_iter().chain(health).collect()
}

/// The result of a change whose shared write was cancelled, which happens only at shutdown.
fn interrupted() -> Result<(), Failure> {
    Err(Failure::unavailable(ErrorCode::Ending, "the agent is shutting down"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_route_moves_to_the_next_non_internal_network() {
        let place = |sandbox: &str, ifname: &str| LocalEndpoint {
            sandbox: sandbox.into(),
            ifname: ifname.into(),
            default_route: false,
            process: None,
        };
        let id = |n| EndpointId::from_bytes([n; 16]);
        let places = [("a", "eth3"), ("a", "eth2"), ("a", "eth1"), ("b", "eth0")];
        let places =
            (1..).zip(places).map(|(n, (sandbox, ifname))| (id(n), place(sandbox, ifname)));
        let mut persisted = PersistentState {
            endpoints: imbl::OrdMap::from_iter(places).into(),
            ..PersistentState::default()
        };
        pass_on_default_route(&mut persisted, "a", |of| *of != id(3));
        let has = persisted.endpoints.iter().filter(|(_, place)| place.default_route);
        assert_eq!(has.map(|(id, _)| *id).collect::<Vec<_>>(), [id(2)]);
    }
}
