#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod attachment;
mod checks;
mod enter;
mod exec;
mod mounts;
mod names;
mod privileges;
mod reaper;
mod resolver_files;
mod signals;
mod spawn;

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use checks::{CheckArgs, check, forget_checks};
pub use checks::{CheckResult, check_socket, keep};
pub use enter::{enter, run_inside};
pub use exec::{ExecArgs, exec};
pub use names::Names;
pub use resolver_files::ResolverFiles;
pub use spawn::{RunOutcome, run, run_here};

/// Exit code when overlayd itself failed.
pub const FAILED: u8 = 125;
/// Exit code when the command cannot be executed.
pub const NOT_EXECUTABLE: u8 = 126;
/// Exit code when there is no such command.
pub const NOT_FOUND: u8 = 127;

/// The environment variable that holds the endpoint's ID in the command and its descendants.
pub const ENDPOINT_VARIABLE: &str = "OVERLAYD_ENDPOINT";

/// A message from the helper to `overlayd run`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Report {
    /// The namespaces exist, and the helper's pid can be attached.
    Ready,
    /// The command cannot be started.
    Failed {
        /// The exit code for `overlayd run`.
        exit: u8,
        /// What failed.
        what: String,
        /// The cause.
        why: Option<String>,
        /// What to do.
        hint: Option<String>,
    },
}

/// The message that tells the helper to execute the command.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StartMessage {
    /// The sandbox's host name.
    hostname: String,
    /// The addresses that `/etc/hosts` lists for the host name.
    addresses: Vec<IpAddr>,
    /// The endpoint's id, if it has one.
    endpoint: Option<String>,
}
