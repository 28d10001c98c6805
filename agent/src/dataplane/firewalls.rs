//! Schedules checks of the host's other firewalls, and publishes the result. The `firewall` crate
//! does the work.

use std::sync::Arc;
use std::time::Duration;

use config::{Config, Firewall};
use desired::local::PersistentState;
use firewall::{BlockingChain, FirewallStatus, Interfaces, reconcile};
use overlay::kernel::Kernel;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::runtime::watches::publish;

/// Keeps other firewalls configured until cancelled. A running check is finished first, because
/// their tools must not be killed half-way.
pub(crate) async fn run(
    kernel: Kernel,
    config: Config,
    mut persisted: watch::Receiver<Arc<PersistentState>>,
    status_sender: watch::Sender<Arc<FirewallStatus>>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let mut links = kernel.notices().await;
    let mut rules = kernel.ruleset_notices().await;
    let may_add = config.firewall == Firewall::Integrate;
    let mut before = None;
    let mut blocks = BlockLog::default();
    loop {
        let begun = Instant::now();
        let ours = Interfaces::read();
        let held = persisted.borrow_and_update().held.clone();
        // Skip the check if there is no traffic to allow and no rule of ours to remove.
        let idle = ours.is_empty() && before.as_ref() == Some(&ours);
        if !idle {
            forget_removed_interfaces(&status_sender, &ours);
            let status = reconcile(&config.run_dir, may_add, &ours, &held).await;
            before = status.failed.is_empty().then_some(ours.clone());
            blocks.observe(&status.blocked, Instant::now());
            publish_status(&status_sender, &Arc::new(status));
        }
        let next = begun + rest_after(begun.elapsed());
        tokio::select! {
            () = cancel.cancelled() => return Ok(()),
            // cancel-safe: the next check reads the current state
            others = persisted.wait_for(|persisted| persisted.held != held) => drop(others?),
            () = rules.changed() => {}
            () = wait_for_interfaces(&kernel, &mut links, |current| *current != ours) => {}
            () = sleep(POLL_INTERVAL) => {}
        }
        // Batches bursts of changes.
        tokio::select! {
            () = cancel.cancelled() => return Ok(()),
            () = sleep_until(next) => {}
            // A new uplink does not wait, because its first endpoint waits for the check.
            () = wait_for_interfaces(&kernel, &mut links, |current| current.exceeds(&ours)) => {}
        }
    }
}

/// The next check may delete the rules of an interface that is gone, so it must not count as checked
/// if it returns meanwhile.
fn forget_removed_interfaces(statuses: &watch::Sender<Arc<FirewallStatus>>, ours: &Interfaces) {
    let mut status = FirewallStatus::clone(&statuses.borrow());
    status.checked.uplinks.retain(|uplink| ours.uplinks.contains(uplink));
    status.checked.has_ports &= ours.has_ports;
    publish_status(statuses, &Arc::new(status));
}

/// The interval between the starts of two checks. Large rulesets are slow to list and may change
/// constantly, so the interval is normally ten times as long as the last check took. The pause
/// after a check is at most the polling interval, because a check that runs `ufw` or `firewall-cmd`
/// can take seconds.
fn rest_after(took: Duration) -> Duration {
    took.saturating_mul(10).clamp(REST, took + POLL_INTERVAL)
}

/// Waits until overlayd's interfaces on this host satisfy `is_awaited`.
async fn wait_for_interfaces(
    kernel: &Kernel,
    links: &mut overlay::kernel::ChangeNotifications,
    is_awaited: impl Fn(&Interfaces) -> bool,
) {
    let mut seen = None;
    loop {
        // Most notifications concern other namespaces, so check the host's change counter first.
        let changes = kernel.host_changes();
        if (changes.is_none() || changes != seen) && is_awaited(&Interfaces::read()) {
            return;
        }
        seen = changes;
        links.changed().await;
    }
}

fn publish_status(
    status_sender: &watch::Sender<Arc<FirewallStatus>>,
    status: &Arc<FirewallStatus>,
) {
    let Some(before) = publish(status_sender, status.clone()) else { return };
    for failed in status.failed.iter().filter(|failed| !before.failed.contains(failed)) {
        warn!(failed, "cannot update another firewall's rules");
    }
}

/// Logs the chains that keep dropping traffic. A starting Docker sets its `DROP` policy before it
/// creates the chain for overlayd's rules, so a short block is normal.
#[derive(Default)]
struct BlockLog {
    since: Option<Instant>,
    logged: Vec<BlockingChain>,
}

impl BlockLog {
    fn observe(&mut self, blocked: &[BlockingChain], now: Instant) {
        if blocked.is_empty() {
            if !std::mem::take(self).logged.is_empty() {
                info!("other firewalls no longer drop overlay traffic");
            }
            return;
        }
        if now - *self.since.get_or_insert(now) < POLL_INTERVAL {
            return;
        }
        for new in blocked.iter().filter(|chain| !self.logged.contains(chain)) {
            let BlockingChain { table, chain, .. } = new;
            warn!(table, chain, what = new.traffic(), "another firewall drops overlay traffic");
        }
        self.logged = blocked.to_vec();
    }
}

/// The polling interval. Legacy iptables sends no change notifications.
const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// The shortest interval between two checks.
const REST: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_firewall_checks_run_less_often() {
        assert_eq!(rest_after(Duration::from_millis(20)), REST);
        assert_eq!(rest_after(Duration::from_secs(1)), Duration::from_secs(10));
    }

    #[test]
    fn a_slow_check_delays_the_next_by_at_most_the_polling_interval() {
        let took = Duration::from_secs(4);
        assert_eq!(rest_after(took), took + POLL_INTERVAL);
    }

    #[test]
    fn only_a_lasting_block_is_logged() {
        let blocked = [BlockingChain {
            table: "filter".into(),
            chain: "FORWARD".into(),
            outbound: true,
            inbound: true,
            ipv4: true,
            ipv6: false,
            returned_by: None,
            command: String::new(),
        }];
        let began = Instant::now();
        let mut log = BlockLog::default();
        for (second, chains, logged) in [(0, 1, 0), (2, 0, 0), (20, 1, 0), (35, 1, 1), (36, 0, 0)] {
            log.observe(&blocked[..chains], began + Duration::from_secs(second));
            assert_eq!(log.logged.len(), logged, "at {second} s");
        }
    }
}
