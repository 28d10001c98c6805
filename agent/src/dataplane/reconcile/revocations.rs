//! Applies changed policies to the open connections between [two ephemeral ports](high_ports).

use api::error::Chain;
use overlay::kernel::Kernel;
use overlay::{Intent, high_ports};
use types::spec::Protocol;

use super::pending_endpoints::PendingEndpoints;
use super::status::PassFailure;
use crate::dataplane::fast_path::FastPathState;

/// The endpoints whose inbound connections must be checked.
#[derive(Debug, Default)]
pub(super) struct Revocations(PendingEndpoints);

impl Revocations {
    /// Adds the endpoints that the change from `before` affects.
    pub(super) fn add(&mut self, before: Option<&Intent>, current: &Intent) {
        for (vni, network) in &current.networks {
            let before = before.and_then(|before| before.networks.get(vni));
            for mac in high_ports::affected_servers(before, network) {
                self.0.insert(*vni, mac);
            }
        }
    }

    /// Cuts the denied connections.
    pub(super) async fn enforce(
        &mut self,
        kernel: &Kernel,
        fast_path: &FastPathState,
        intent: &Intent,
        failed: &mut Vec<PassFailure>,
    ) {
        for (vni, network, servers) in self.0.by_network(intent) {
            match kernel.cut_denied_connections(vni, network, &servers).await {
                Ok(denied) => {
                    let flows = denied.into_iter().map(|ends| (Protocol::Tcp.number(), ends));
                    fast_path.forget_flows(vni, &Vec::from_iter(flows)).await;
                }
                Err(error) => {
                    let what =
                        format!("cannot apply policies to open connections: {}", Chain(&error));
                    failed.push(PassFailure::in_network(vni, what));
                }
            }
        }
        self.0.finish_pass(failed);
    }
}
