//! Tracks which addresses may be in a local sandbox's neighbour cache. Only those need an
//! announcement, which is flooded to every port.
//!
//! A sandbox can keep a neighbour entry indefinitely, but every namespace is read once per round
//! ("turn") of the periodic check. An entry either existed at the last read, or was learned since
//! then for an address that the network had. So every cached address was seen in the current round
//! or the two before it.

use std::collections::HashMap;
use std::net::IpAddr;

use parking_lot::MutexGuard;

use crate::kernel::Kernel;

/// Addresses of all networks, each with the last turn in which it was seen.
#[derive(Debug, Default)]
pub(crate) struct RecentAddresses {
    /// The number of the current round, which wraps around.
    turn: u8,
    seen: HashMap<IpAddr, u8>,
    /// The last round in which there were too many addresses to store or read.
    unknown: Option<u8>,
}

impl RecentAddresses {
    /// Records addresses that exist in a network or in a sandbox's neighbour cache.
    pub(crate) fn saw(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        // Insert one by one, because `extend` would also reserve room for the many known addresses.
        for address in addresses {
            self.seen.insert(address, self.turn);
        }
        if self.seen.len() > MAX_ADDRESSES {
            self.mark_incomplete();
        }
    }

    /// Records that any address may be in a sandbox's neighbour cache.
    pub(crate) fn mark_incomplete(&mut self) {
        self.seen = HashMap::new();
        self.unknown = Some(self.turn);
    }

    pub(crate) fn may_have(&self, address: IpAddr) -> bool {
        self.unknown.is_some() || self.seen.contains_key(&address)
    }

    fn next_turn(&mut self) {
        self.turn = self.turn.wrapping_add(1);
        let is_recent = |turn: &u8| self.turn.wrapping_sub(*turn) <= 2;
        self.seen.retain(|_, turn| is_recent(turn));
        self.seen.shrink_to_fit();
        self.unknown = self.unknown.filter(is_recent);
    }
}

impl Kernel {
    /// Starts the next round of the periodic check, and forgets old addresses. Every namespace must
    /// be read between two calls.
    pub fn next_round(&self) {
        self.recent_addresses().next_turn();
    }

    pub(crate) fn recent_addresses(&self) -> MutexGuard<'_, RecentAddresses> {
        self.inner.recent_addresses.lock()
    }
}

/// The most addresses to store, which take about 10 MB.
const MAX_ADDRESSES: usize = 1 << 18;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_incomplete_reads_expire_after_two_more_rounds() {
        let ip = |n: u32| IpAddr::from(n.to_be_bytes());
        let too_many = Some((2..).take(MAX_ADDRESSES + 1).map(ip).collect());
        for (saw, any) in [(Some(vec![ip(1)]), false), (None, true), (too_many, true)] {
            let mut recent_addresses = RecentAddresses::default();
            match saw {
                Some(addresses) => recent_addresses.saw(addresses),
                None => recent_addresses.mark_incomplete(),
            }
            for _ in 0..3 {
                assert_eq!([1, 0].map(|n| recent_addresses.may_have(ip(n))), [true, any]);
                recent_addresses.next_turn();
            }
            assert!(!recent_addresses.may_have(ip(1)));
        }
    }
}
