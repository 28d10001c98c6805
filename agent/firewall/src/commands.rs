//! Runs `nft`, `iptables`, `ufw` and `firewall-cmd` in this process's network namespace. All of
//! them are optional.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use super::ruleset::{Kind, Table};
use super::{iptables, nft};

/// Why a firewall command failed.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The program is not installed.
    #[error("{program} is not installed")]
    Missing {
        /// The program.
        program: String,
    },
    /// The program cannot be run.
    #[error("cannot run {program}")]
    Run {
        /// The program.
        program: String,
        /// The cause.
        source: io::Error,
    },
    /// The program timed out and was killed.
    #[error("{program} timed out after {} s", TIMEOUT.as_secs())]
    Timeout {
        /// The program.
        program: String,
    },
    /// The program reported a failure.
    #[error("{program}: {stderr}")]
    Failed {
        /// The program.
        program: String,
        /// The last line of its error output.
        stderr: String,
    },
}

/// Lists the third-party tables that can filter overlayd's traffic.
///
/// # Errors
/// `nft` cannot list them.
pub(crate) async fn tables() -> Result<Vec<Table>, RunError> {
    let chains = json(&["-j", "list", "chains"]).await?;
    let mut tables = Vec::new();
    for (family, name) in nft::worth_reading(&chains) {
        if nft::is_iptables(&chains, &family, &name) {
            let program = if family == "ip6" { "ip6tables-nft-save" } else { "iptables-nft-save" };
            let saved = run(program, &["-t", "filter"]).await.ok();
            let read = saved.and_then(|text| iptables::read(Kind::IptablesNft, &family, &text));
            if let Some(table) = read {
                tables.push(table);
                continue;
            }
        }
        // Skip a table that was just deleted or that `nft` cannot read.
        if let Ok(listing) = json(&["-j", "-t", "list", "table", &family, &name]).await {
            tables.push(nft::read(&family, &name, &listing));
        }
    }
    for (family, names, program) in LEGACY {
        // Check that the legacy table exists first, because listing a missing table would create
        // it.
        let there = std::fs::read_to_string(names).unwrap_or_default();
        if there.lines().any(|name| name == "filter")
            && let Ok(text) = run(program, &["-t", "filter"]).await
        {
            tables.extend(iptables::read(Kind::IptablesLegacy, family, &text));
        }
    }
    Ok(tables)
}

/// overlayd's interfaces in this namespace whose traffic other firewalls can filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interfaces {
    /// Uplinks of networks, by name.
    pub uplinks: BTreeSet<String>,
    /// Whether any endpoint has a port on a host bridge.
    pub has_ports: bool,
}

impl Interfaces {
    /// Reads the current interfaces.
    pub fn read() -> Self {
        Self::parse(&std::fs::read_to_string("/proc/self/net/dev").unwrap_or_default())
    }

    /// Whether there are no uplinks and no bridge ports.
    pub fn is_empty(&self) -> bool {
        self.uplinks.is_empty() && !self.has_ports
    }

    /// Whether any of these interfaces is missing from `other`.
    pub fn exceeds(&self, other: &Self) -> bool {
        !self.uplinks.is_subset(&other.uplinks) || self.has_ports && !other.has_ports
    }

    fn parse(devices: &str) -> Self {
        let mut found = Self::default();
        for (name, _) in devices.lines().filter_map(|line| line.split_once(':')) {
            let name = name.trim();
            if name.starts_with(UPLINK) && !overlay::is_handoff(name) {
                found.uplinks.insert(name.to_owned());
            }
            found.has_ports |= name.len() == PORT_LENGTH && name.starts_with(PORT);
        }
        found
    }
}

/// The rules added to `ufw`, one command per line; empty if they cannot be listed.
pub(crate) async fn ufw_added() -> String {
    run("ufw", &["show", "added"]).await.unwrap_or_default()
}

/// The lines of a small file that may be missing.
pub(crate) fn lines(path: &Path) -> BTreeSet<String> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Runs a program to completion and returns its output.
///
/// # Errors
/// It is missing, fails, or takes too long.
pub(crate) async fn run(
    program: &str,
    args: &[impl AsRef<std::ffi::OsStr>],
) -> Result<String, RunError> {
    let named = || program.to_owned();
    let child = Command::new(program)
        .args(args)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = match timeout(TIMEOUT, child).await {
        Err(_) => return Err(RunError::Timeout { program: named() }),
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            return Err(RunError::Missing { program: named() });
        }
        Ok(Err(source)) => return Err(RunError::Run { program: named(), source }),
        Ok(Ok(output)) => output,
    };
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let last = stderr.lines().rev().map(str::trim).find(|line| !line.is_empty());
    Err(RunError::Failed {
        program: named(),
        stderr: last.unwrap_or("failed without an error message").to_owned(),
    })
}

async fn json(args: &[&str]) -> Result<Value, RunError> {
    let text = run("nft", args).await?;
    serde_json::from_str(&text)
        .map_err(|error| RunError::Failed { program: "nft".into(), stderr: error.to_string() })
}

/// The timeout for a command. Waiting for another program's lock can take seconds.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The name prefix of uplinks.
pub(crate) const UPLINK: &str = "ov-";
/// The name prefix of endpoint ports on a host bridge.
const PORT: &str = "ovb";
const PORT_LENGTH: usize = 15;
/// For each family: the file that lists the existing legacy tables, and the program that dumps one.
const LEGACY: [(&str, &str, &str); 2] = [
    ("ip", "/proc/self/net/ip_tables_names", "iptables-legacy-save"),
    ("ip6", "/proc/self/net/ip6_tables_names", "ip6tables-legacy-save"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlayd_interfaces_are_recognized() {
        let devices =
            "Inter-|   Receive\n face |bytes\n    lo: 1 2\nov-1a2b: 0 0\n  ov-3: 0\nxov-4: 1\n";
        let uplinks = ["ov-1a2b".to_owned(), "ov-3".to_owned()].into();
        assert_eq!(Interfaces::parse(devices), Interfaces { uplinks, has_ports: false });
        assert!(Interfaces::parse("ov-x1a2b: 0\n").is_empty(), "a handoff link is no uplink");
        assert!(Interfaces::parse("ovbAAAJAkIAAAFm: 0\n").has_ports);
        assert!(!Interfaces::parse("ovbadmin: 0\n").has_ports);
    }

    #[tokio::test]
    async fn a_program_that_is_missing_or_fails_says_so() {
        let none: [&str; 0] = [];
        let missing = run("/nonexistent/iptables", &none).await.expect_err("missing");
        assert!(matches!(missing, RunError::Missing { .. }));
        let failed = run("sh", &["-c", "echo one >&2; echo two >&2; exit 3"]).await;
        assert_eq!(failed.expect_err("fails").to_string(), "sh: two");
        assert_eq!(run("echo", &["hello"]).await.expect("works"), "hello\n");
    }
}
