//! The netavark plugin `overlayd-netavark`, for Podman (netavark's `plugin-API.md`, version 1.0.0).
//!
//! ```text
//! create          map a Podman network to an existing cluster network
//! setup NETNS     attach the namespace, and report the kernel's state
//! teardown NETNS  detach it; record a pending detach if the agent is down
//! info            print the plugin and API versions
//! ```

mod create;
mod exec;
#[cfg(test)]
mod tests;

use std::io;

use api::error::Failure;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::PluginOutput;

/// Runs the subcommand in `args`. `read` supplies stdin.
///
/// # Errors
/// `read` fails.
pub async fn run(
    args: &[String],
    read: impl FnOnce() -> io::Result<Vec<u8>>,
) -> io::Result<PluginOutput> {
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let answer = match args[..] {
        [] | ["info"] => {
            Ok(Some(json!({"version": env!("CARGO_PKG_VERSION"), "api_version": API_VERSION})))
        }
        ["create"] => create::create(&read()?).await.map(Some),
        ["setup", netns] => exec::setup(netns, &read()?).await.map(Some),
        ["teardown", _] => exec::teardown(&read()?).await.map(|()| None),
        _ => Err(Failure::new(format!("unknown command {:?}", args.join(" ")))
            .hint("create, setup NETNS, teardown NETNS, or info")),
    };
    Ok(match answer {
        Ok(value) => {
            let stdout = value.map_or_else(String::new, |value| format!("{value}\n"));
            PluginOutput { stdout, code: 0 }
        }
        Err(error) => {
            PluginOutput { stdout: format!("{}\n", json!({"error": shown(&error)})), code: 1 }
        }
    })
}

/// What failed, why, and what to do, as the one line that Podman shows.
fn shown(error: &Failure) -> String {
    let hint = error.hint.as_ref().map_or_else(String::new, |hint| format!(" (try: {hint})"));
    format!("{error}{hint}")
}

fn decode<T: DeserializeOwned>(stdin: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(stdin)
        .map_err(|error| Failure::new("cannot parse netavark's request").because_of(error))
}

const API_VERSION: &str = "1.0.0";
