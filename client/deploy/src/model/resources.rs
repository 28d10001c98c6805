//! What a host can run, and what containers reserve of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The label that holds a container's reservation, as `MILLICPUS,BYTES`.
pub(crate) const RESERVATION_LABEL: &str = "io.overlayd.reservation";

/// An amount of processor time and memory. Workers report amounts, so the arithmetic saturates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Resources {
    pub(crate) millicpus: u64,
    pub(crate) memory_bytes: u64,
}

impl Resources {
    pub(crate) fn from_label(label: &str) -> Option<Self> {
        let (cpus, memory) = label.split_once(',')?;
        Some(Self { millicpus: cpus.parse().ok()?, memory_bytes: memory.parse().ok()? })
    }

    pub(crate) fn to_label(self) -> String {
        format!("{},{}", self.millicpus, self.memory_bytes)
    }

    /// What remains after `count` containers have each taken `reservation`.
    pub(crate) fn without(self, reservation: Self, count: usize) -> Self {
        let rest = |all: u64, each: u64| all.saturating_sub(each.saturating_mul(count as u64));
        Self {
            millicpus: rest(self.millicpus, reservation.millicpus),
            memory_bytes: rest(self.memory_bytes, reservation.memory_bytes),
        }
    }

    pub(crate) fn covers(self, needed: Self) -> bool {
        self.millicpus >= needed.millicpus && self.memory_bytes >= needed.memory_bytes
    }
}

impl fmt::Display for Resources {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpus = self.millicpus as f64 / 1000.0;
        let mebibytes = self.memory_bytes >> 20;
        write!(formatter, "{cpus} CPUs and {mebibytes} MiB")
    }
}

/// What a host offers a project. It is read only if [`Scope::spreads`](super::Scope::spreads).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Capacity {
    /// What the running containers of other projects have not reserved.
    pub(crate) unreserved: Resources,
    /// The number of running containers that are not the project's.
    pub(crate) other_containers: usize,
    /// The labels of the Docker daemon.
    pub(crate) engine_labels: BTreeMap<String, String>,
    /// The services for which the host lacks a path, a volume or a network.
    pub(crate) unsuited: BTreeSet<String>,
    /// The services whose image has no variant for the host's CPU. This is set in any scope.
    pub(crate) wrong_platform: BTreeSet<String>,
    /// The services whose image the host runs only under emulation. They are not in `wrong_platform`.
    pub(crate) emulated: BTreeSet<String>,
    /// The unrecorded slots, each with its service, whose own data path exists on the host.
    pub(crate) slots_with_paths: BTreeSet<(String, u32)>,
}
