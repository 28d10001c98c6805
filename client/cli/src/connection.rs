//! The global flags, which select the agent that a command talks to.

use std::ffi::OsString;
use std::path::PathBuf;

use api::client::Client;
use api::error::Failure;

use crate::remote::{HOST_ID, Selection};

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
    /// Manager to use over SSH instead of the local agent: `ssh://[USER@]HOST[:PORT]`, or several
    /// with commas
    #[arg(
        id = HOST_ID,
        short = 'H',
        long = "host",
        global = true,
        display_order = 899,
        env = "OVERLAYD_HOST",
        hide_env_values = true,
        value_name = "URL"
    )]
    _host: Option<OsString>,
    /// What `-H` means for the command. Some commands ignore even an invalid value.
    #[arg(skip)]
    pub(crate) remote: Option<Selection>,
}

impl ConnectionArgs {
    /// The API client of the agent that the flags select.
    pub(crate) async fn client(&self) -> Result<Client, Failure> {
        match &self.remote {
            Some(remote) => remote.client(&self.socket).await,
            None => Ok(Client::new(&self.socket)),
        }
    }
}
