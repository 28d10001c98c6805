//! Finds the running endpoints that get their first `allow_to` list, and tells their routers the
//! directions of their flows.

use api::error::Chain;
use overlay::kernel::Kernel;
use overlay::{Intent, MacAddr};

use super::pending_endpoints::PendingEndpoints;
use super::status::PassFailure;

/// The restricted endpoints whose flows may have started unseen by their router.
#[derive(Debug, Default)]
pub(super) struct NewlyRestricted(PendingEndpoints);

impl NewlyRestricted {
    /// Adds the endpoints that were unrestricted `before`. Without it, any of them may have been.
    pub(super) fn add(&mut self, before: Option<&Intent>, current: &Intent) {
        for (vni, network) in &current.networks {
            let was_unrestricted = |mac: &&MacAddr| {
                let Some(before) = before else { return true };
                before.networks.get(vni).is_some_and(|network| {
                    !network.restricted.as_ref().is_some_and(|macs| macs.contains(*mac))
                        && network.endpoints.values().any(|endpoint| endpoint.mac == **mac)
                })
            };
            for mac in network.restricted.iter().flatten().filter(was_unrestricted) {
                self.0.insert(*vni, *mac);
            }
        }
    }

    /// Copies the directions.
    pub(super) async fn copy_directions(
        &mut self,
        kernel: &Kernel,
        intent: &Intent,
        failed: &mut Vec<PassFailure>,
    ) {
        for (vni, network, endpoints) in self.0.by_network(intent) {
            if let Err(error) = kernel.copy_flow_directions(vni, network, &endpoints).await {
                let what = format!("cannot apply allow_to to open connections: {}", Chain(&error));
                failed.push(PassFailure::in_network(vni, what));
            }
        }
        self.0.finish_pass(failed);
    }
}
