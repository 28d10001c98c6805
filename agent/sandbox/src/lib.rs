#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod attachment;
mod checks;
mod exec;
mod mounts;
mod names;
mod privileges;
mod reaper;
mod signals;
mod spawn;

use serde::{Deserialize, Serialize};

pub use checks::{CheckArgs, check, forget_checks};
pub use checks::{Done, check_socket, keep};
pub use exec::{ExecArgs, exec};
pub use names::Names;
pub use spawn::{RunOutcome, run, run_here};

/// Exit code when overlayd itself failed.
pub const FAILED: u8 = 125;
/// Exit code when the command cannot be executed.
pub const NOT_EXECUTABLE: u8 = 126;
/// Exit code when there is no such command.
pub const NOT_FOUND: u8 = 127;

/// The environment variable that tells a command, and all that it starts, which endpoint it runs on.
pub const ENDPOINT_VARIABLE: &str = "OVERLAYD_ENDPOINT";

/// A line from the helper.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Report {
    /// The namespaces are there; attach this pid.
    Ready,
    /// It will not become the command.
    Failed {
        /// The exit code that says so.
        exit: u8,
        /// What failed.
        what: String,
        /// Why.
        why: Option<String>,
        /// What to do.
        hint: Option<String>,
    },
}

/// The line to the helper that lets it go on.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StartMessage {
    /// The sandbox's host name.
    hostname: String,
    /// The endpoint's id, if it has one.
    endpoint: Option<String>,
}
