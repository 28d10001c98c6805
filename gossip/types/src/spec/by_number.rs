//! An index of published ports by protocol and number.

use std::collections::{BTreeMap, BTreeSet};

use super::{Protocol, PublishedPort};

/// Published ports indexed by protocol and number, to find overlaps without a full scan.
#[derive(Debug, Default)]
pub struct PortsByNumber(BTreeMap<(Protocol, u16), Vec<usize>>);

impl PortsByNumber {
    /// Adds a port under the caller's index `at`.
    pub fn add(&mut self, port: &PublishedPort, at: usize) {
        for number in port.ports().take(MOST) {
            self.0.entry((port.protocol, number)).or_default().push(at);
        }
    }

    /// The indexes of the entries that share a protocol and port number with `port`.
    pub fn near(&self, port: &PublishedPort) -> BTreeSet<usize> {
        let at = port.ports().take(MOST).filter_map(|number| self.0.get(&(port.protocol, number)));
        at.flatten().copied().collect()
    }
}

/// The maximum number of ports indexed per entry. Validation rejects larger ranges.
const MOST: usize = 4_096;
