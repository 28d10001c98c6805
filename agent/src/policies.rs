//! Who may reach whom inside networks: said on managers, held to on the hosts of both ends.
//!
//! ```text
//!   policy allow, isolate        records of managers
//!   rules      records ------->  which endpoints are closed, and what reaches them       pure
//!   desired    rules --------->  tables of this host (overlay::policies)
//!   flows      tables -------->  who was refused, who was seen, with names
//! ```

mod counters;

use api::error::Failure;
use api::types::{Policy, PolicyRequest};
use gossip::{Body as _, NetworkSettings};
use requests::{names, policies};

use crate::cluster::joined::Joined;

pub(crate) use counters::{FLOWS, FlowKind, here, of_all};

/// Lets one party reach another. What is allowed already stays as it is.
///
/// # Errors
/// Not understood, a network that is not clear, a worker, or a disk that refuses.
pub(crate) async fn allow(joined: &Joined, request: &PolicyRequest) -> Result<Policy, Failure> {
    joined.require_manager("change policies")?;
    let _creating = joined.locks.objects.lock().await;
    let (new, policy) = policies::allow(&joined.state(), request)?;
    if let Some(new) = new {
        joined.write(vec![new.draft()]).await?;
    }
    Ok(policy)
}

/// Ends a policy, by its id or the start of that.
///
/// # Errors
/// None or several, a worker, or a disk that refuses.
pub(crate) async fn remove(joined: &Joined, id: &str) -> Result<(), Failure> {
    joined.require_manager("change policies")?;
    let _creating = joined.locks.objects.lock().await;
    joined.write(vec![policies::remove(&joined.state(), id)?.draft()]).await.map(drop)
}

/// Changes settings of a network on this manager.
///
/// # Errors
/// Unknown network, a worker, or a disk that refuses.
pub(crate) async fn set(
    joined: &Joined,
    network: &str,
    change: impl FnOnce(&mut NetworkSettings),
) -> Result<(), Failure> {
    joined.require_manager("change a network's policy settings")?;
    let _creating = joined.locks.objects.lock().await;
    let state = joined.state();
    let network = names::find_network(&state, network)?;
    policies::check_hold(network)?;
    let before = &network.settings;
    let mut after = before.clone();
    change(&mut after);
    if after != *before {
        after.revision += 1;
        joined.write(vec![after.draft()]).await?;
    }
    Ok(())
}
