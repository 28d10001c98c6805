#![doc = include_str!("../README.md")]

mod answer;
mod attachment;
pub mod cni;
mod error;
mod interface;
mod nerdctl;
pub mod netavark;
mod port;
mod release;
mod startup;

use serde_json::Value;

pub use answer::answer;
pub use attachment::{AttachedEndpoint, attach, attach_under_some_name};
pub use error::PluginError;
pub use interface::{InterfaceState, inspect};
pub use port::{PortMapping, PortMappingError};
pub use release::{detach_or_defer, local_endpoints, release};
pub use sandbox::attachment::{Attachment, PendingDetach, Plugin, is_identifier};

/// A plugin's standard output and exit code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginOutput {
    /// JSON, or nothing.
    pub stdout: String,
    /// 0, or 1 with an error on stdout.
    pub code: u8,
}

/// Whether a setting is null, false or empty.
pub fn is_nothing(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::Bool(true) | Value::Number(_) => false,
    }
}

/// The address of the DNS server in every sandbox.
pub const NAME_SERVER: &str = "127.0.0.11";
/// The default path of the agent's API socket.
pub const SOCKET: &str = "/run/overlayd/api.sock";
