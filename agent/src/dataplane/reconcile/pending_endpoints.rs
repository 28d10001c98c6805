//! The local endpoints whose open connections a pass must examine.

use std::collections::{BTreeMap, BTreeSet};

use overlay::{Intent, LocalEndpoint, MacAddr, NetworkIntent};

use super::status::PassFailure;

/// The endpoints' MACs, by VNI.
#[derive(Debug, Default)]
pub(super) struct PendingEndpoints(BTreeMap<u32, BTreeSet<MacAddr>>);

impl PendingEndpoints {
    pub(super) fn insert(&mut self, vni: u32, mac: MacAddr) {
        self.0.entry(vni).or_default().insert(mac);
    }

    /// The endpoints that still exist, with their VNI and network.
    pub(super) fn by_network<'a>(
        &self,
        intent: &'a Intent,
    ) -> Vec<(u32, &'a NetworkIntent, Vec<&'a LocalEndpoint>)> {
        let mut networks = Vec::new();
        for (vni, macs) in &self.0 {
            let Some(network) = intent.networks.get(vni) else { continue };
            let endpoints = network.endpoints.values().filter(|own| macs.contains(&own.mac));
            networks.push((*vni, network, endpoints.collect()));
        }
        networks
    }

    /// After any failure the endpoints stay pending, because a router may have had its old rules.
    pub(super) fn finish_pass(&mut self, failed: &[PassFailure]) {
        if failed.is_empty() {
            self.0.clear();
        }
    }
}
