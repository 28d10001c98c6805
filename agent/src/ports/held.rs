//! Tracks which published ports the keeper has bound. The set is stored across restarts, and the
//! host's nftables table forwards only these ports.
//!
//! Ports stay published while the keeper is down. A port leaves the set when it is no longer
//! wanted, or when another process has bound it. While the keeper is down, the agent checks for
//! such a process every second.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::error::Chain;
use keeper::client::{KeeperIntent, KeeperStatus};
use keeper::ports::{HoldFailure, HostPort};
use overlay::NetnsKey;
use overlay::kernel::Kernel;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::cluster::events::Events;
use crate::cluster::joined::Joined;
use crate::dataplane::participation;
use crate::dataplane::reconcile::Handle;
use crate::state::Agent;
use crate::storage::local::LocalStore;

/// Follows the keeper for the life of a membership.
pub(crate) async fn run(
    mut intents: watch::Receiver<Option<Arc<KeeperIntent>>>,
    mut statuses: watch::Receiver<Arc<KeeperStatus>>,
    local: Arc<LocalStore>,
    reconcile: Handle,
    events: Events,
) -> anyhow::Result<()> {
    let mut before = Arc::<KeeperStatus>::default();
    let mut unwritten = false;
    loop {
        let intent = intents.borrow_and_update().clone();
        let status = statuses.borrow_and_update().clone();
        let persisted = local.state();
        let held = intent.map(|intent| after(&persisted.held, &intent, &status));
        let written = match held.filter(|held| *held != persisted.held) {
            // The next pass updates the host's nftables table.
            Some(held) => {
                local.update(|persisted| persisted.held = held).map(|()| reconcile.change())
            }
            None => Ok(()),
        };
        if let (Err(error), false) = (&written, unwritten) {
            warn!(error = %Chain(error), "cannot save the list of held ports");
        }
        unwritten = written.is_err();
        if status.connected || !status.refused.is_empty() {
            report(&events, &before, &status);
            before = status;
        }
        tokio::select! {
            // cancel-safe: watches
            changed = intents.changed() => changed?,
            changed = statuses.changed() => changed?,
            // cancel-safe: a timer
            () = sleep(RETRY), if unwritten => {}
        }
    }
}

/// Waits up to `max_wait` until every wanted port is either published or known to be unavailable.
pub(crate) async fn settled(agent: &Agent, joined: &Joined, max_wait: Duration) {
    let settled = async {
        if let Err(error) =
            participation::follow(joined, &agent.local, &agent.dataplane.reconcile).await
        {
            warn!(%error, "cannot update network participation; publishing ports is delayed");
        }
        // The first pass computes the ports that the keeper should bind.
        agent.dataplane.reconcile.settled(max_wait).await;
        let mut statuses = agent.keeper.status.subscribe();
        let mut persisted = agent.local.watch();
        loop {
            let known = {
                let (intent, status) = (agent.keeper.intent.borrow(), statuses.borrow_and_update());
                let held = &persisted.borrow_and_update().held;
                let known = |port| held.contains(port) || status.refused.contains_key(port);
                let mut wanted = intent.iter().flat_map(|i| i.ports.iter().chain(&i.reserved));
                wanted.all(known)
            };
            if known {
                break;
            }
            tokio::select! {
                // cancel-safe: watches
                changed = statuses.changed() => if changed.is_err() { return },
                changed = persisted.changed() => if changed.is_err() { return },
            }
        }
        // The second pass programs the bound ports in nftables.
        agent.dataplane.reconcile.settled(max_wait).await;
    };
    // A timeout is not an error: callers check the ports that they need.
    let _ = timeout(max_wait, settled).await;
}

/// Clears the stored ports if the data plane is gone, as after a boot or a teardown. Another
/// process may have such a port by now, and its traffic must not be taken.
pub(crate) fn clear_if_stale(kernel: &Kernel, local: &LocalStore) {
    let mounted = kernel.mounts().list();
    let has_network = |keys: Vec<_>| keys.iter().any(|key| matches!(key, NetnsKey::Network(_)));
    if mounted.map_or(true, has_network) {
        return;
    }
    if let Err(error) = local.update(|persisted| persisted.held.clear()) {
        warn!(error = %Chain(&error), "cannot clear the list of previously held ports");
    }
}

/// The new set of held ports.
fn after(
    before: &BTreeSet<HostPort>,
    intent: &KeeperIntent,
    status: &KeeperStatus,
) -> BTreeSet<HostPort> {
    let taken =
        |port: &&HostPort| matches!(status.refused.get(port), Some(HoldFailure::Taken { .. }));
    let held = before.union(&status.held);
    let held = held.filter(|port| intent.ports.contains(port) && !taken(port));
    held.chain(&intent.reserved).copied().collect()
}

/// Logs and emits an event for each port that became unavailable or available.
fn report(events: &Events, before: &KeeperStatus, current: &KeeperStatus) {
    for (port, why) in &current.refused {
        if before.refused.get(port) != Some(why) {
            warn!(%port, %why, "cannot bind a published port; it is not published on this host");
            events.announce("port", port.to_string(), "refused", Some(why.to_string()));
        }
    }
    for port in before.refused.keys().filter(|port| current.held.contains(port)) {
        info!(%port, "bound a published port that was unavailable");
        events.announce("port", port.to_string(), "held", None);
    }
}

/// The delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use gossip::service::Protocol;

    use super::*;

    fn port(port: u16) -> HostPort {
        HostPort { protocol: Protocol::Tcp, port, address: None }
    }

    fn ports(numbers: &[u16]) -> BTreeSet<HostPort> {
        numbers.iter().map(|number| port(*number)).collect()
    }

    fn status(held: &[u16], refused: BTreeMap<HostPort, HoldFailure>) -> KeeperStatus {
        KeeperStatus { connected: true, held: ports(held), refused, ..KeeperStatus::default() }
    }

    fn intent_with_ports(numbers: &[u16]) -> KeeperIntent {
        KeeperIntent { ports: ports(numbers), ..KeeperIntent::default() }
    }

    #[test]
    fn a_port_counts_once_it_is_held_and_until_it_is_not_wanted() {
        let none = BTreeSet::new();
        let (intent, nothing) = (intent_with_ports(&[80, 443]), BTreeMap::new());
        assert_eq!(after(&none, &intent, &status(&[], nothing.clone())), none);
        let held = after(&none, &intent, &status(&[80], nothing.clone()));
        assert_eq!(held, ports(&[80]));
        // Port 80 is no longer wanted, but the keeper has not released it yet.
        assert_eq!(
            after(&held, &intent_with_ports(&[443]), &status(&[80, 443], nothing)),
            ports(&[443])
        );
    }

    #[test]
    fn what_an_engine_reserves_is_held_whatever_the_keeper_says() {
        let intent = KeeperIntent { reserved: ports(&[8080]), ..intent_with_ports(&[80]) };
        let away = KeeperStatus::default();
        assert_eq!(after(&BTreeSet::new(), &intent, &away), ports(&[8080]));
        assert_eq!(after(&ports(&[80, 8080]), &intent_with_ports(&[80]), &away), ports(&[80]));
    }

    #[test]
    fn ports_stay_held_without_a_keeper_unless_another_process_binds_them() {
        let before = ports(&[80, 443]);
        let intent = intent_with_ports(&[80, 443]);
        assert_eq!(after(&before, &intent, &KeeperStatus::default()), before);
        // A new keeper that has not bound anything yet.
        assert_eq!(after(&before, &intent, &status(&[], BTreeMap::new())), before);
        let taken = HoldFailure::Taken { by: "nginx (pid 7)".into() };
        let refused = BTreeMap::from([(port(80), taken)]);
        assert_eq!(after(&before, &intent, &status(&[443], refused)), ports(&[443]));
        // A port stays published after a transient error.
        let failed = HoldFailure::Failed { error: "too many open files".into() };
        let refused = BTreeMap::from([(port(80), failed)]);
        assert_eq!(after(&before, &intent, &status(&[443], refused)), before);
    }
}
