//! Process identity, and the conditions under which an endpoint expires.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Identifies a process across pid reuse and reboots. `keeper::process::ProcessExt` has the methods
/// that query the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// The process ID.
    pub pid: u32,
    /// The start time in clock ticks since boot (`proc_pid_stat(5)`, field 22).
    pub start_ticks: u64,
    /// The boot in which it was started (`/proc/sys/kernel/random/boot_id`).
    pub boot: [u8; 16],
}

/// What an endpoint's lifetime is tied to. With neither field set, the endpoint exists until it is
/// detached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifetime {
    /// The endpoint expires when this process exits.
    pub process: Option<Process>,
    /// The endpoint expires when its namespace, which another program mounted at this path, is
    /// unmounted.
    pub namespace: Option<PathBuf>,
}
