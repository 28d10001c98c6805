//! Takes this host's endpoints from a boot to the moment when a peer has confirmed its disk.
//!
//! ```text
//!  waiting ──── a peer confirms the disk ───────────────────────────────────────────────▶ signed
//!     └── no peer for 5 s, and a request waits ──▶ provisional ── taken addresses given up ──┘
//! ```
//!
//! Provisional endpoints use the same code as signed ones. Only gossip treats their records
//! differently: see [`gossip::ProvisionalRecords`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use desired::addresses::{claim_state, stated_vips};
use gossip::net::WriteError;
use gossip::{ClusterState, Endpoint, EndpointId, NodeId, OwnLog};
use requests::names::{full_name, own_endpoints};
use tokio::time::sleep;
use tracing::{info, warn};

use super::cleanup;
use crate::cluster::joined::Joined;
use crate::state::Agent;

/// Runs from the start of a membership whose log is unconfirmed or has provisional records. The
/// host may serve alone if the caller has closed [`Joined::boot_gate`].
pub(crate) async fn run(agent: Arc<Agent>, joined: Arc<Joined>) -> anyhow::Result<()> {
    let is_needed = async {
        sleep(PEER_TIMEOUT).await;
        joined.boot_gate.requested().await;
    };
    tokio::select! {
        // cancel-safe: both only wait
        ended = confirmed(&joined) => ended?,
        () = is_needed => serve_alone(&agent, &joined).await,
    }
    confirmed(&joined).await?;
    finish_restore(&agent);

    let exclusive = agent.membership_lock.write().await;
    // Peers may have returned endpoints that an old disk lacked. Those do not run any more, so they
    // are removed before addresses are compared.
    cleanup::remove_stale(&agent, &joined).await;
    if joined.is_provisional() {
        sign(&agent, &joined).await;
    }
    drop(exclusive);
    joined.boot_gate.open();
    std::future::pending().await
}

/// Notes that the database is confirmed, in case it was restored.
pub(crate) fn finish_restore(agent: &Agent) {
    if let Err(error) = agent.data_dir.finish_restore() {
        warn!(error = %Chain(&error), "cannot finish the restore; the next start waits for a peer");
    }
}

async fn confirmed(joined: &Joined) -> anyhow::Result<()> {
    joined.gossip.own_log().wait_for(|own_log| *own_log != OwnLog::Asking).await?;
    Ok(())
}

async fn serve_alone(agent: &Agent, joined: &Joined) {
    let _exclusive = agent.membership_lock.write().await;
    if joined.gossip.begin_provisional().await {
        warn!(
            "no peer has confirmed this host's disk; until one does, new endpoints work on this host only, under the policies on its disk"
        );
    }
    // This also holds if a peer has confirmed the disk just now.
    if joined.require_own_log().is_ok() {
        cleanup::remove_stale(agent, joined).await;
    }
    joined.boot_gate.open();
}

/// Signs the provisional endpoints, except those whose address is taken.
async fn sign(agent: &Agent, joined: &Joined) {
    // Docker's pending addresses may come from an old disk. `CreateEndpoint` reserves them again.
    agent.docker.addresses.release_all();
    let state = joined.state();
    let taken = with_taken_address(&state, joined.id);
    give_up(agent, joined, &state, taken).await;
    let before = joined.state();
    let signed = loop {
        match joined.gossip.sign_provisional().await {
            Err(WriteError::DiskFull) => sleep(DISK_RETRY).await,
            signed => break signed,
        }
    };
    match signed {
        Ok(_) => info!("published the endpoints that started while no peer was reachable"),
        Err(_) if joined.require_running().is_err() => {}
        Err(error) => {
            let reason = format!("their records could not be written ({})", Chain(&error));
            let current = joined.state();
            let ids = own_endpoints(&before, joined.id).map(|endpoint| endpoint.body.id);
            let lost = ids.filter(|id| !current.endpoints.contains_key(id));
            let lost: BTreeMap<_, _> = lost.map(|id| (id, reason.clone())).collect();
            give_up(agent, joined, &before, lost).await;
            cleanup::remove_stale(agent, joined).await;
        }
    }
}

/// Disconnects endpoints of `state`, and reports each with its reason.
async fn give_up(
    agent: &Agent,
    joined: &Joined,
    state: &ClusterState,
    reasons: BTreeMap<EndpointId, String>,
) {
    let ids: Vec<_> = reasons.keys().copied().collect();
    cleanup::withdraw(agent, joined, &ids, "it cannot be published").await;
    for (id, reason) in reasons {
        let name = full_name(&state.endpoints[&id], state);
        warn!(endpoint = name, reason, "disconnected the endpoint; restart its container");
        agent.lost_endpoints.send_modify(|lost| _ = lost.insert(name, reason));
    }
}

/// The endpoints of `node` with an address that it has given to another node or to a service.
fn with_taken_address(state: &ClusterState, node: NodeId) -> BTreeMap<EndpointId, String> {
    let is_taken = |endpoint: &&Endpoint| {
        // VIPs need their own check, because the endpoint's later claim would supersede them.
        let mut vips = stated_vips(state, endpoint.body.network);
        vips.any(|(_, vip)| endpoint.body.addresses().any(|address| address == vip))
            || !claim_state(state, endpoint).is_valid()
    };
    let explain = |endpoint: &Endpoint| {
        let addresses: Vec<_> =
            endpoint.body.addresses().map(|address| address.to_string()).collect();
        let addresses = addresses.join(" or ");
        let reason =
            format!("this host booted from an old disk, and the address {addresses} was taken");
        (endpoint.body.id, reason)
    };
    own_endpoints(state, node).filter(is_taken).map(explain).collect()
}

/// How often the signing is tried on a full disk. The endpoints stay provisional meanwhile.
const DISK_RETRY: Duration = Duration::from_secs(3);
/// How long peers have to confirm the disk before this host serves alone.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
