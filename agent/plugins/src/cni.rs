//! The CNI plugin `overlayd-cni` (CNI specification 1.1).
//!
//! ```text
//! ADD     attach the namespace as CNI_IFNAME, and report the kernel's state as the result
//! DEL     detach the endpoints with this attachment's labels; record a pending detach if the agent is down
//! CHECK   compare prevResult with the agent's endpoint and with the kernel
//! GC      detach this node's endpoints of this CNI network that are not listed as valid
//! STATUS  report whether an ADD can succeed
//! VERSION list the supported versions
//! ```

mod add;
mod check;
mod config;
mod error;
mod keys;
mod result;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use api::client::Client;
use serde_json::{Value, json};

use crate::{Attachment, Plugin, PluginOutput};
pub use config::Env;
use config::{Command, Config};
use error::CniError;

/// Runs the command in `CNI_COMMAND` with the configuration from stdin.
pub async fn run(env: &Env, stdin: &[u8]) -> PluginOutput {
    match answer(env, stdin).await {
        Ok(Some(value)) => PluginOutput { stdout: format!("{value:#}\n"), code: 0 },
        Ok(None) => PluginOutput { stdout: String::new(), code: 0 },
        Err(error) => {
            let version = config::requested_version(stdin);
            PluginOutput { stdout: format!("{:#}\n", error.shown(&version)), code: 1 }
        }
    }
}

async fn answer(env: &Env, stdin: &[u8]) -> Result<Option<Value>, CniError> {
    let command = env.command()?;
    if command == Command::Version {
        return Ok(Some(json!({
            "cniVersion": config::requested_version(stdin),
            "supportedVersions": config::VERSIONS,
        })));
    }
    let config = Config::read(stdin, env)?;
    config.require(command)?;
    let client = Client::new(&config.socket);
    match command {
        Command::Add => add::add(&client, &config, env).await.map(Some),
        Command::Del => {
            crate::detach_or_defer(&client, &env.attachment(&config)?).await?;
            Ok(None)
        }
        Command::Check => check::check(&client, &config, env).await.map(|()| None),
        Command::Gc => gc(&client, &config).await.map(|()| None),
        Command::Status => status::status(&client, &config).await.map(|()| None),
        Command::Version => unreachable!("answered above"),
    }
}

/// Detaches this host's attachments of the CNI network that are not listed as valid.
async fn gc(client: &Client, config: &Config) -> Result<(), CniError> {
    let listed = config.valid_attachments()?.into_iter();
    let listed: BTreeSet<_> = listed.map(|valid| (valid.container, valid.ifname)).collect();
    let is_over = |one: &Attachment| {
        (one.plugin, &one.network) == (Plugin::Cni, &config.name)
            && !listed.contains(&(one.container.clone(), one.ifname.clone()))
    };
    Ok(crate::release(client, is_over).await?)
}
