//! Which addresses the sandboxes of this host may remember a MAC of. No other needs to be announced, and an announcement is copied to every port.
//!
//! A sandbox keeps a neighbour for as long as its kernel likes. But each namespace is read once in every turn, and what a sandbox has now it either had
//! when it was read last, or has learnt since, of an address that its network had then. So it is among those that were seen in this turn and the two before.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{MutexGuard, PoisonError};

use crate::kernel::Kernel;

/// Addresses of all networks, each with the last turn in which it was seen.
#[derive(Debug, Default)]
pub(crate) struct RecentAddresses {
    turn: u64,
    seen: BTreeMap<IpAddr, u64>,
    /// The last turn in which there were more than can be kept, or than could be read.
    unknown: Option<u64>,
}

impl RecentAddresses {
    /// These stand in a network, or a sandbox has them among its neighbours.
    pub(crate) fn saw(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.seen.extend(addresses.into_iter().map(|address| (address, self.turn)));
        if self.seen.len() > MAX_ADDRESSES {
            self.mark_incomplete();
        }
    }

    /// A sandbox may have any address among its neighbours.
    pub(crate) fn mark_incomplete(&mut self) {
        (self.seen, self.unknown) = (BTreeMap::new(), Some(self.turn));
    }

    pub(crate) fn may_have(&self, address: IpAddr) -> bool {
        self.unknown.is_some() || self.seen.contains_key(&address)
    }

    fn next_turn(&mut self) {
        self.turn += 1;
        let counts = |turn: &u64| self.turn - turn <= 2;
        self.seen.retain(|_, turn| counts(turn));
        self.unknown = self.unknown.filter(counts);
    }
}

impl Kernel {
    /// Says that every namespace was read since this was last called, and will be again before it is called next. What was seen long before is forgotten.
    pub fn next_turn(&self) {
        self.recent_addresses().next_turn();
    }

    pub(crate) fn recent_addresses(&self) -> MutexGuard<'_, RecentAddresses> {
        self.inner.recent_addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Of 25 bytes each, and what a tree adds.
const MAX_ADDRESSES: usize = 1 << 18;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_seen_counts_for_two_more_turns_and_so_does_what_could_not_be() {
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
