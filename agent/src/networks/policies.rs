//! Network policies: which endpoints may connect to which. Managers write them, and the hosts of
//! both endpoints enforce them.
//!
//! This module handles the requests. The `desired` crate evaluates the records, and
//! `overlay::policies` turns the result into nftables rules.

mod counters;

use api::error::Failure;
use api::types::Policy;
use gossip::{Body as _, ClusterState, NetworkSettings};
use requests::{names, policies};

use crate::cluster::joined::Joined;

pub(crate) use counters::{FlowKind, POLICY_COUNTERS, cluster_counters, local_counters};

/// Adds the policy that `build` returns, unless an equal one exists.
///
/// # Errors
/// The request is invalid or ambiguous, this node is a worker, or the write fails.
pub(crate) async fn add(
    joined: &Joined,
    build: impl FnOnce(&ClusterState) -> Result<policies::NewPolicy, Failure>,
) -> Result<Policy, Failure> {
    joined.require_manager("change policies")?;
    let _creating = joined.locks.objects.lock().await;
    let (new, policy) = build(&joined.state())?;
    if let Some(new) = new {
        joined.write(vec![new.draft()]).await?;
    }
    Ok(policy)
}

/// Removes a policy, or lifts retained restrictions, by id or id prefix.
///
/// # Errors
/// No policy or several match, this node is a worker, or the write fails.
pub(crate) async fn remove(joined: &Joined, id: &str) -> Result<(), Failure> {
    joined.require_manager("change policies")?;
    let _creating = joined.locks.objects.lock().await;
    joined.write(vec![policies::remove(&joined.state(), id)?]).await.map(drop)
}

/// Changes settings of a network on this manager.
///
/// # Errors
/// The network is unknown, this node is a worker, or the write fails.
pub(crate) async fn set(
    joined: &Joined,
    network: &str,
    change: impl FnOnce(&mut NetworkSettings),
) -> Result<(), Failure> {
    joined.require_manager("change a network's policy settings")?;
    let _creating = joined.locks.objects.lock().await;
    let state = joined.state();
    let network = names::find_network(&state, network)?;
    policies::check_enforceable(network)?;
    let before = &network.settings;
    let mut after = before.clone();
    change(&mut after);
    if after != *before {
        after.revision += 1;
        joined.write(vec![state.network_update(&after)]).await?;
    }
    Ok(())
}
