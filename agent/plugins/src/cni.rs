//! The CNI plugin `overlayd-cni` (CNI specification 1.1): a client of the agent, the same binary under another name.
//!
//! ```text
//! ADD     attach the namespace as CNI_IFNAME; what the kernel then holds is the result
//! DEL     detach whatever carries this attachment's labels; with the agent dead, leave it a note
//! CHECK   prevResult against the agent's endpoint, and against the kernel
//! GC      detach what carries this CNI network's label on this node and is not listed
//! STATUS  can an ADD work?
//! VERSION what is spoken
//! ```

mod add;
mod check;
mod config;
mod error;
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

/// Does what the environment asks for, with the configuration that came by stdin.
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
            crate::end(&client, &env.attachment(&config)?).await?;
            Ok(None)
        }
        Command::Check => check::check(&client, &config, env).await.map(|()| None),
        Command::Gc => gc(&client, &config).await.map(|()| None),
        Command::Status => status::status(&client, &config).await.map(|()| None),
        Command::Version => unreachable!("answered above"),
    }
}

/// Detaches what carries this network's name on this host and is not listed.
async fn gc(client: &Client, config: &Config) -> Result<(), CniError> {
    let listed = config.valid_attachments()?.into_iter();
    let listed: BTreeSet<_> = listed.map(|valid| (valid.container, valid.ifname)).collect();
    let is_over = |one: &Attachment| {
        (one.plugin, &one.network) == (Plugin::Cni, &config.name)
            && !listed.contains(&(one.container.clone(), one.ifname.clone()))
    };
    Ok(crate::release(client, is_over).await?)
}
