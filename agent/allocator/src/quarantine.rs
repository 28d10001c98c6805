//! Describes the quarantined addresses of an exhausted ring.

use std::fmt;

use ipam::AllocateError;

use super::reservations::QUARANTINE_MS;

/// The addresses that become available without any action. It displays as a suffix for an error
/// message.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Quarantine {
    /// The number of quarantined addresses on this node.
    pub(super) count: usize,
    /// The time until the first quarantined address is available.
    next_ms: u64,
    /// The owners that refused a request although they have unused addresses, each with its number
    /// of unused addresses.
    pub(super) elsewhere: Vec<(String, u128)>,
    /// Whether one of those owners has replicas, for which it may have reserved the addresses.
    pub(super) may_be_reserved: bool,
}

impl Quarantine {
    /// The quarantine on this node, from the error of a local allocation.
    pub(super) fn from_local_error(here: Option<&AllocateError>, now_ms: u64) -> Self {
        match here {
            Some(AllocateError::Full { quarantined, next_ms: Some(at_ms), .. }) => Self {
                count: *quarantined,
                next_ms: at_ms.saturating_sub(now_ms),
                ..Self::default()
            },
            _ => Self::default(),
        }
    }

    /// Whether no address is quarantined on any node.
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0 && self.elsewhere.is_empty()
    }
}

impl fmt::Display for Quarantine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.count > 0 {
            let count = self.count;
            let seconds = self.next_ms.div_ceil(1000);
            write!(f, "; {count} in quarantine on this node, the first for another {seconds} s")?;
        }
        for (owner, count) in &self.elsewhere {
            let seconds = QUARANTINE_MS / 1000;
            write!(
                f,
                "; {count} being attached or in quarantine on {owner}, for up to {seconds} s"
            )?;
        }
        if self.may_be_reserved {
            f.write_str(", unless they are reserved for stopped replicas")?;
        }
        Ok(())
    }
}
