//! On an egress host, reports the networks and address families that have no uplink, so that all
//! hosts fail over.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use desired::addresses::{families, gateway};
use desired::egress::family;
use gossip::{Body as _, ClusterState, LostUplinks, Network, NodeId, Reports};
use tokio::time::sleep;
use tracing::{debug, info};

use crate::cluster::joined::Joined;

/// Checks the uplinks for the life of a membership. A restarted agent continues from its last
/// report.
pub(crate) async fn run(joined: Arc<Joined>) -> anyhow::Result<()> {
    let mut states = joined.gossip.state();
    let mut uplinks = BTreeMap::new();
    loop {
        let state = states.borrow_and_update().clone();
        let own = state.nodes.get(&joined.id);
        let reported = own.map(|node| node.reports.lost_uplinks.clone()).unwrap_or_default();
        let before = std::mem::take(&mut uplinks);
        for (network, source) in forwarded(&state, joined.id) {
            let key = (network.id, family(source));
            let recalled = Uplink { is_lost: reported.0.contains(&key), contradicting_checks: 0 };
            let mut uplink = before.get(&key).copied().unwrap_or(recalled);
            let name = &network.settings.name;
            let family = key.1;
            match joined.host.kernel.has_uplink(network.body.vni, source).await {
                Ok(works) => match (uplink.record(works), works) {
                    (false, _) => {}
                    (true, true) => info!(network = %name, ?family, "the uplink is back"),
                    // This is not a warning, because many sites have no IPv6 uplink. `status`
                    // reports the cases that matter.
                    (true, false) => {
                        info!(network = %name, ?family, "this egress host has no uplink")
                    }
                },
                Err(error) => debug!(network = %name, %error, "cannot check the uplink yet"),
            }
            uplinks.insert(key, uplink);
        }
        let lost = uplinks.iter().filter(|(_, uplink)| uplink.is_lost).map(|(key, _)| *key);
        let lost = LostUplinks(lost.take(Reports::MAX_ENTRIES).collect());
        if lost != *reported {
            if let Err(error) = joined.write(vec![lost.draft()]).await {
                debug!(%error, "cannot publish the state of the uplinks yet");
            }
        } else if uplinks.is_empty() {
            states.changed().await?;
        }
        sleep(INTERVAL).await;
    }
}

/// The networks that have `node` as an egress host, once for each family, with a source address in
/// that family.
fn forwarded(state: &ClusterState, node: NodeId) -> Vec<(&Network, IpAddr)> {
    let mut found = Vec::new();
    for network in state.networks.values().filter(|network| network.settings.egress.contains(&node))
    {
        found.extend(families(network).map(|(_, net)| (network, gateway(&network.body, net))));
    }
    found
}

/// The debounced state of one uplink. Each change breaks connections, so one check is not enough.
#[derive(Clone, Copy, Debug)]
struct Uplink {
    is_lost: bool,
    /// The number of consecutive checks that contradict `is_lost`.
    contradicting_checks: u32,
}

impl Uplink {
    /// Records a check, and returns whether the state changed.
    fn record(&mut self, works: bool) -> bool {
        self.contradicting_checks =
            if works == self.is_lost { self.contradicting_checks + 1 } else { 0 };
        let changes = self.contradicting_checks >= if self.is_lost { RISE } else { FALL };
        if changes {
            *self = Self { is_lost: !works, contradicting_checks: 0 };
        }
        changes
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive failed checks before a failover.
const FALL: u32 = 3;
/// Consecutive successful checks before a failback.
const RISE: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_uplink_keeps_its_state() {
        let mut uplink = Uplink { is_lost: false, contradicting_checks: 0 };
        let mut is_lost_after = |checks: &str| {
            checks.chars().for_each(|check| _ = uplink.record(check == '+'));
            uplink.is_lost
        };
        assert!(!is_lost_after("--+--"));
        assert!(is_lost_after("-"));
        assert!(is_lost_after("++++-++++"));
        assert!(!is_lost_after("+"));
    }
}
