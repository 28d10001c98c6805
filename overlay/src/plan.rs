//! Plans: the steps from the observed state to the desired state.
//!
//! Steps are ordered: namespaces, sysctls, nftables rules, links, addresses and entries on links,
//! links up, routes, and then removals, dependents first. So rules are in place before the first
//! frame can pass, and a link comes up fully configured.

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
    /// The steps, in execution order.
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
