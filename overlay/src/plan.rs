//! The steps from what stands to what should stand.
//!
//! Steps go in this order: namespaces, switches, rules, links, what hangs on them, links up, routes; then removals, leaves first.
//! So rules stand before the first frame can pass them, and a link comes up when all is said that it goes by.

mod diff;
#[cfg(test)]
mod laws;
mod model;
mod step;

use std::fmt;

pub use diff::diff;
#[cfg(feature = "kernel")]
pub(crate) use model::forget_port;
pub use step::{ElementsChange, End, LinkChange, Object, Step, WireguardChange};
#[cfg(feature = "kernel")]
pub(crate) use step::{is_conntrack, sysctl_device};

/// An ordered list of steps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// In the order in which they are to be taken.
    pub steps: Vec<Step>,
}

impl Plan {
    /// Whether nothing is to be done.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }
}

/// One line per step.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}
