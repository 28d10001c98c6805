//! Encodes the owning process in the name of everything that a lab creates.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::process;
use std::str::FromStr;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail};

/// One lab of one process: `ovt-lab-<pid>-<start ticks>-<count>`.
///
/// The pid and start time identify the process even if its pid is reused, so a later run can tell
/// from the name whether the owner is still alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    pid: u32,
    start_ticks: u64,
    count: u32,
}

impl Owner {
    /// A name for the next lab of this process.
    ///
    /// # Errors
    /// `/proc` cannot be read.
    pub fn next() -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(1);
        let pid = process::id();
        let start_ticks = start_ticks(pid).context("this process is not in /proc")?;
        Ok(Self { pid, start_ticks, count: COUNT.fetch_add(1, Ordering::Relaxed) })
    }

    /// Whether the process that created the lab still runs.
    pub fn is_alive(&self) -> bool {
        start_ticks(self.pid) == Some(self.start_ticks)
    }

    /// Name of the namespace of `part`: a host or the fabric.
    pub fn namespace(&self, part: &str) -> String {
        format!("{self}-{part}")
    }

    /// The lab's directory.
    pub fn directory(&self) -> PathBuf {
        std::env::temp_dir().join(self.to_string())
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}-{}-{}", self.pid, self.start_ticks, self.count)
    }
}

impl FromStr for Owner {
    type Err = anyhow::Error;

    /// Parses the owner from the name of a lab or of one of its resources.
    fn from_str(name: &str) -> Result<Self> {
        let mut parts = name.strip_prefix(PREFIX).context("not a lab's name")?.splitn(4, '-');
        let (Some(pid), Some(start_ticks), Some(count)) =
            (parts.next(), parts.next(), parts.next())
        else {
            bail!("not a lab's name: {name}");
        };
        Ok(Self { pid: pid.parse()?, start_ticks: start_ticks.parse()?, count: count.parse()? })
    }
}

/// Start time of a process, in clock ticks since boot (`proc_pid_stat(5)`, field 22); a zombie
/// counts as gone.
fn start_ticks(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
    let state = fields.next()?;
    if state == "Z" || state == "X" { None } else { fields.nth(18)?.parse().ok() }
}

const PREFIX: &str = "ovt-lab-";

/// The environment variable that marks a lab's processes, so that cleanup also finds those that
/// have left the lab's namespaces.
pub(crate) const MARK: &str = "OVT_LAB";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_tells_its_owner() {
        let owner = Owner::next().expect("/proc is there");
        assert!(owner.is_alive());
        assert_eq!(owner.to_string().parse::<Owner>().expect("own name"), owner);
        assert_eq!(owner.namespace("h1").parse::<Owner>().expect("own namespace"), owner);
    }

    #[test]
    fn a_process_that_started_at_another_time_is_not_the_owner() {
        let owner = Owner::next().expect("/proc is there");
        assert!(!Owner { start_ticks: owner.start_ticks + 1, ..owner }.is_alive());
    }

    #[test]
    fn names_of_others_are_not_taken_for_a_labs() {
        for name in ["ovt-lab-", "ovt-lab-1-2", "ovt-1-2-3-h1", "ovt-lab-x-2-3-h1", "web"] {
            assert!(name.parse::<Owner>().is_err(), "{name}");
        }
    }
}
