//! When other firewalls of this host are looked at, and who is told what they do.

use std::sync::Arc;
use std::time::Duration;

use firewall::{Blocked, FirewallStatus, Interfaces, settle};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::config::Firewall;
use crate::node::Agent;

/// Keeps other firewalls as they should be, for the life of the agent.
///
/// # Errors
/// None: ends when cancelled.
pub(crate) async fn run(agent: Arc<Agent>, cancel: CancellationToken) -> anyhow::Result<()> {
    let mut kept = agent.local.watch();
    let mut links = agent.kernel.notices().await;
    let mut rules = agent.kernel.ruleset_notices().await;
    let may_add = agent.config.firewall == Firewall::Integrate;
    let mut before = None;
    loop {
        let begun = Instant::now();
        let ours = Interfaces::here();
        let held = kept.borrow_and_update().held.clone();
        // with nothing to let through, and nothing of ours left, nobody has to look
        let idle = ours.is_empty() && before.as_ref() == Some(&ours);
        if !idle {
            let status = settle(agent.run_dir(), may_add, &ours, &held).await;
            before = status.failed.is_empty().then_some(ours.clone());
            publish(&agent, status);
        }
        let next = begun + rest_after(begun.elapsed());
        let rest = async {
            tokio::select! {
                // cancel-safe: watches
                alive = async { kept.wait_for(|kept| kept.held != held).await.is_ok() } => if !alive { cancel.cancelled().await },
                () = rules.changed() => {}
                () = others_than(&ours, &mut links) => {}
                () = sleep(LOOK_AGAIN) => {}
            }
            // one look for many changes
            sleep_until(next).await;
        };
        tokio::select! {
            () = cancel.cancelled() => return Ok(()), // cancel-safe: a token
            () = rest => {} // a change that is forgotten is seen by the look that follows
        }
    }
}

/// From the beginning of one look, which took so long, to the next. Long rulesets take long to list, and may change all the time: a tenth of it is
/// spent on them.
fn rest_after(took: Duration) -> Duration {
    REST.max(took.saturating_mul(10))
}

/// Returns when this host has other interfaces of ours.
async fn others_than(ours: &Interfaces, links: &mut overlay::kernel::Notices) {
    while Interfaces::here() == *ours {
        links.changed().await;
    }
}

fn publish(agent: &Agent, status: FirewallStatus) {
    agent.firewall.send_if_modified(|before| {
        if **before == status {
            return false;
        }
        for failed in status.failed.iter().filter(|failed| !before.failed.contains(failed)) {
            warn!(failed, "another firewall cannot be changed");
        }
        for blocked in status.blocked.iter().filter(|blocked| !before.blocked.contains(blocked)) {
            let Blocked { table, chain, what, .. } = blocked;
            warn!(table, chain, what, "another firewall drops what networks need");
        }
        if status.blocked.is_empty() && !before.blocked.is_empty() {
            info!("no other firewall drops what networks need");
        }
        *before = Arc::new(status);
        true
    });
}

/// How often others' rules are looked at although no change was heard: legacy tables change in silence.
const LOOK_AGAIN: Duration = Duration::from_secs(15);
/// From one look to the next, at least.
const REST: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn looks_that_take_long_are_rare() {
        assert_eq!(rest_after(Duration::from_millis(20)), REST);
        assert_eq!(rest_after(Duration::from_secs(2)), Duration::from_secs(20));
    }
}
