//! Which underlay addresses may carry unencrypted container traffic.

use std::net::IpAddr;

use super::{ClusterState, Network};
use crate::level::Level;
use crate::trusted::TrustedRanges;

impl ClusterState {
    /// The trusted ranges. `None` below [`Level::PATHS`], where every address is trusted.
    pub fn trusted_ranges(&self) -> Option<&TrustedRanges> {
        (self.level() >= Level::PATHS).then_some(&self.trust.ranges)
    }

    /// Whether plain VXLAN may use an address. A relay address is never trusted, so that the hub
    /// sees only ciphertext.
    pub fn is_trusted(&self, address: IpAddr) -> bool {
        self.trusted_ranges().is_none_or(|trusted| {
            trusted.contains(address) && !self.relay_subnet().contains(&address)
        })
    }

    /// The value of [`has_untrusted_paths`](Self::has_untrusted_paths).
    pub fn derive_untrusted_paths(&self) -> bool {
        let facts = || self.nodes.values().filter_map(|node| node.facts.as_ref());
        let mut addresses = facts().flat_map(|facts| facts.addresses());
        let has_untrusted = addresses.any(|at| !self.is_trusted(at.ip()));
        let mut are_private = facts().map(|facts| types::is_private(facts.advertise.ip()));
        let first = are_private.next();
        let may_cross_nat = are_private.any(|is_private| Some(is_private) != first);
        self.trusted_ranges().is_some()
            && (self.settings.hub.is_some() || has_untrusted || may_cross_nat)
    }
}

impl Network {
    /// Whether its frames travel only inside WireGuard, even between trusted addresses.
    pub fn is_encrypted(&self) -> bool {
        self.body.encrypted || self.encrypted_later
    }
}
