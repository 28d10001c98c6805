//! Stops a membership: on leave, on removal by a manager, on lease expiry, or for an address
//! change.

use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use keeper::client::KeeperIntent;
use tracing::warn;

use crate::cluster::joined::Joined;
use crate::docker_engine;
use crate::state::{Agent, Phase};

/// Waits until this node is removed from the cluster, and then stops its endpoints.
pub(crate) async fn watch_removal(agent: Arc<Agent>, joined: Arc<Joined>) -> anyhow::Result<()> {
    let by = joined.gossip.removed().wait_for(Option::is_some).await?.clone();
    handle_removal(agent, joined, by.unwrap_or_default()).await
}

/// Stops the membership of a node that has been removed by `by`. It is for the membership's own
/// tasks, and never returns.
pub(crate) async fn handle_removal(
    agent: Arc<Agent>,
    joined: Arc<Joined>,
    by: String,
) -> anyhow::Result<()> {
    // Use a separate task, because stopping the membership waits for its own tasks. Keep only a
    // weak reference, because a strong one would hold the gossip port open. `leave` also triggers
    // this removal, and waits for that port to close.
    let own = Arc::downgrade(&joined);
    drop(joined);
    tokio::spawn(async move {
        let _exclusive = agent.membership_lock.write().await;
        let Phase::Joined(joined) = agent.phase.borrow().clone() else { return };
        if !std::ptr::eq(own.as_ptr(), Arc::as_ptr(&joined)) {
            return;
        }
        warn!(%by, "this node was removed from its cluster; its endpoints are stopped");
        end(&agent, &joined).await;
        agent.events.announce("node", by.clone(), "removed_us", None);
        agent.phase.send_replace(Phase::Removed { by });
    });
    std::future::pending().await
}

/// Stops a membership's tasks in dependency order, and leaves its data plane in place. The fast
/// path is suspended, because its safety checks are among those tasks. They must not call this.
pub(crate) async fn pause(agent: &Agent, joined: &Joined) {
    joined.lifetime.gossip_cancel.cancel();
    joined.gossip.stopped().await;
    joined.lifetime.cancel.cancel();
    joined.lifetime.tasks.close();
    if tokio::time::timeout(TASKS_END, joined.lifetime.tasks.wait()).await.is_err() {
        warn!("timed out waiting for the membership's tasks to exit");
    }
    agent.dataplane.fast_path.suspend().await;
}

/// Stops a membership and removes its data plane. The identity and the records stay. Its own tasks
/// must not call it, because it waits for them.
pub(crate) async fn end(agent: &Agent, joined: &Joined) {
    // Stop the tasks first, because a running reconcile pass would recreate what is removed below.
    pause(agent, joined).await;
    if let Err(error) = agent.local.update(|persisted| *persisted = Default::default()) {
        warn!(%error, "cannot clear the local state");
    }
    if agent.config.docker_plugin().is_some() {
        for failed in docker_engine::withdraw(&agent.config.docker.socket).await {
            warn!("{failed}");
        }
    }
    // The keeper must stop serving the former cluster's DNS zones, ports and containers.
    let nothing = KeeperIntent { discovery: Some(Arc::default()), ..KeeperIntent::default() };
    agent.keeper.intent.send_replace(Some(Arc::new(nothing)));
    let mut keeper = agent.keeper.status.subscribe();
    let let_go = keeper.wait_for(|status| status.serving.is_empty() && status.held.is_empty());
    if tokio::time::timeout(LET_GO, let_go).await.is_err() {
        warn!("timed out waiting for the keeper to close its DNS sockets and ports");
    }
    agent.dataplane.fast_path.remove(&agent.dataplane.kernel).await;
    match agent.dataplane.kernel.teardown().await {
        Ok(report) => {
            for failed in report.failed {
                warn!(error = %Chain(&failed), "cannot remove part of the data plane");
            }
        }
        Err(error) => warn!(error = %Chain(&error), "cannot remove the data plane"),
    }
}

/// How long the tasks of a membership may take to exit.
const TASKS_END: Duration = Duration::from_secs(10);
/// How long the keeper may take to close its sockets.
const LET_GO: Duration = Duration::from_secs(2);
