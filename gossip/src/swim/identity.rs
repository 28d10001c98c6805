//! A member's identity in foca: a node id and a generation.

use foca::Identity;
use serde::{Deserialize, Serialize};
use types::NodeId;

/// A node as SWIM knows it. A higher generation replaces a lower one: a process starts with its
/// start time in Unix milliseconds, and counts up when the cluster has wrongly declared it down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SwimId {
    pub(crate) node: NodeId,
    pub(crate) generation: u64,
}

impl Identity for SwimId {
    type Addr = NodeId;

    fn addr(&self) -> NodeId {
        self.node
    }

    fn renew(&self) -> Option<Self> {
        let generation = self.generation.checked_add(1)?;
        Some(Self { generation, ..*self })
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.generation > adversary.generation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewed_identity_wins_over_the_old_one() {
        let old = SwimId { node: NodeId::from_bytes([1; 16]), generation: 7 };
        let new = old.renew().expect("generations are left");
        assert!(new.win_addr_conflict(&old));
        assert!(!old.win_addr_conflict(&new));
        assert_eq!(new.addr(), old.addr());
    }
}
