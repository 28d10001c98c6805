//! The global flags, which select the agent that a command talks to.

use std::path::PathBuf;

use api::client::Client;

/// The flags that every command takes.
#[derive(Debug, clap::Args)]
pub struct ConnectionArgs {
    /// Path of the agent's API socket
    #[arg(
        long,
        global = true,
        display_order = 900,
        env = "OVERLAYD_SOCKET",
        hide_env_values = true,
        default_value = "/run/overlayd/api.sock",
        value_name = "PATH"
    )]
    pub socket: PathBuf,
}

impl ConnectionArgs {
    /// The API client for a command of either binary.
    pub fn client(&self) -> Client {
        Client::new(&self.socket)
    }
}
