//! Applies changed policies to the open connections between [two ephemeral ports](high_ports).

use std::collections::{BTreeMap, BTreeSet};

use api::error::Chain;
use overlay::kernel::Kernel;
use overlay::{Intent, MacAddr, high_ports};
use types::spec::Protocol;

use super::status::PassFailure;
use crate::dataplane::fast_path::FastPathState;

/// The endpoints whose inbound connections must be checked, by VNI.
#[derive(Debug, Default)]
pub(super) struct Revocations(BTreeMap<u32, BTreeSet<MacAddr>>);

impl Revocations {
    /// Adds the endpoints that the change from `before` affects.
    pub(super) fn add(&mut self, before: Option<&Intent>, current: &Intent) {
        for (vni, network) in &current.networks {
            let before = before.and_then(|before| before.networks.get(vni));
            for mac in high_ports::affected_servers(before, network) {
                self.0.entry(*vni).or_default().insert(mac);
            }
        }
    }

    /// Cuts the denied connections. After a pass with any failure, the next pass does it again,
    /// because a router may have had its old rules.
    pub(super) async fn enforce(
        &mut self,
        kernel: &Kernel,
        fast_path: &FastPathState,
        intent: &Intent,
        failed: &mut Vec<PassFailure>,
    ) {
        for (vni, macs) in &self.0 {
            let Some(network) = intent.networks.get(vni) else { continue };
            let servers = network.endpoints.values().filter(|own| macs.contains(&own.mac));
            let servers = Vec::from_iter(servers);
            match kernel.cut_denied_connections(*vni, network, &servers).await {
                Ok(denied) => {
                    let flows = denied.into_iter().map(|ends| (Protocol::Tcp.number(), ends));
                    fast_path.forget_flows(*vni, &Vec::from_iter(flows)).await;
                }
                Err(error) => {
                    let what =
                        format!("cannot apply policies to open connections: {}", Chain(&error));
                    failed.push(PassFailure::in_network(*vni, what));
                }
            }
        }
        if failed.is_empty() {
            self.0.clear();
        }
    }
}
