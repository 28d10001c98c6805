//! Removes retained restrictions once their containers have stopped.
//!
//! A manager's records cannot show that: an unreachable host may have more containers, and a
//! container that Docker is about to restart has no endpoint. So every member must confirm it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use gossip::service::ServiceRemoval;
use gossip::{Body as _, ClusterState, MemberState, NodeId, ServiceId, Tag};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::cluster::joined::Joined;
use crate::cluster::rpc::{Call, fan_out};
use crate::docker_engine;
use crate::storage::pending_changes::Change;

type Ids = BTreeSet<ServiceId>;

/// Asks a node for [`in_use_here`].
pub(crate) const IN_USE: Call<Ids, Ids> = Call::new("retained_in_use");

/// Removes unused restrictions while this node is a manager.
pub(crate) async fn remove_unused(joined: Arc<Joined>) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut delay = FIRST_DELAY;
    joined.caught_up().await;
    loop {
        let state = states.borrow_and_update().clone();
        let idle = if joined.is_manager() { without_endpoints(&state) } else { Ids::new() };
        if idle.is_empty() {
            delay = FIRST_DELAY;
            states.changed().await?;
            continue;
        }
        sleep(delay).await;
        if joined.members().0.values().any(|member| member.state == MemberState::Down) {
            continue;
        }
        let unused = unused_everywhere(&joined, &idle).await;
        delay = if unused == idle { FIRST_DELAY } else { MAX_DELAY.min(delay * 2) };
        let _writing = joined.locks.objects.lock().await;
        let unused = &unused & &without_endpoints(&joined.state());
        if unused.is_empty() {
            continue;
        }
        let removals = unused.iter().map(|id| ServiceRemoval { service: *id }.draft());
        let ids = Vec::from_iter(unused.iter().map(ToString::to_string)).join(" ");
        match joined.write(removals.collect()).await {
            Ok(_) => info!(ids, "removed retained restrictions that no container needs"),
            Err(error) => warn!(ids, %error, "cannot remove retained restrictions"),
        }
    }
}

/// Those of `ids` that a container of this host may need, or that this host does not know yet.
pub(crate) async fn in_use_here(joined: &Joined, mut ids: Ids) -> Ids {
    // A container that this agent restarts has no endpoint, and Docker lists it as exited.
    let restarts_one = || !joined.host.pending.containers(Change::Restart).is_empty();
    let restarted_one = restarts_one();
    let restarting = docker_engine::networks_with_restarts(joined).await;
    // Read after Docker, because a restarting container gets its endpoint in the meantime.
    let state = joined.state();
    if restarted_one || restarts_one() {
        return ids;
    }
    let may_be_selected = |network| {
        let mut own = state.endpoints.with(Tag::Node(network, joined.id));
        let engines = &joined.host.local.borrow().engines;
        restarting.contains(&network)
            || own.any(|own| own.body.is_unnamed() && engines.contains_key(&own.body.id))
    };
    ids.retain(|id| {
        state.retained.get(id).is_none_or(|retained| {
            retained.body.networks.keys().copied().any(may_be_selected)
                || !state.retained_endpoints(retained).is_empty()
        })
    });
    ids
}

fn without_endpoints(state: &ClusterState) -> Ids {
    let idle =
        state.retained.values().filter(|retained| state.retained_endpoints(retained).is_empty());
    idle.map(|retained| retained.id).collect()
}

async fn unused_everywhere(joined: &Joined, ids: &Ids) -> Ids {
    let nodes: Vec<NodeId> = joined.state().nodes.keys().copied().collect();
    let ask = |node| async move {
        if node == joined.id {
            Ok(in_use_here(joined, ids.clone()).await)
        } else {
            IN_USE.ask(joined, node, ids).await
        }
    };
    let (in_use, _) = fan_out(joined, nodes.clone(), TIMEOUT, ask).await;
    let is_unused = |id: &ServiceId| {
        nodes.iter().all(|node| in_use.get(node).is_some_and(|in_use| !in_use.contains(id)))
    };
    ids.iter().copied().filter(is_unused).collect()
}

/// How long restrictions outlast their last endpoint, so that systemd can restart its container.
const FIRST_DELAY: Duration = Duration::from_secs(3);
const MAX_DELAY: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(5);
