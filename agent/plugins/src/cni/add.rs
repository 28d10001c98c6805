//! The CNI ADD command: attaches a container.

use std::path::Path;

use api::client::Client;
use api::types::AttachRequest;
use serde_json::Value;

use super::config::{AddOptions, Config, Env};
use super::error::CniError;
use super::result::AddResult;
use crate::nerdctl;

/// Attaches the container. Returns when the endpoint is ready.
pub(super) async fn add(client: &Client, config: &Config, env: &Env) -> Result<Value, CniError> {
    let attachment = env.attachment(config)?;
    let netns = env.netns()?;
    let wanted = AddOptions::read(config, env)?;
    let request = AttachRequest {
        network: wanted.network,
        name: nerdctl::name(&attachment.container, Path::new(".")).or(wanted.name),
        aliases: wanted.aliases,
        ips: wanted.ips,
        mac: wanted.mac,
        labels: wanted.labels,
        service: wanted.service,
        ports: wanted.ports,
        ..AttachRequest::default()
    };
    let attached = crate::attach(&attachment, client, netns, request).await?;
    AddResult { attachment: &attachment, netns, attached: &attached, dns: &wanted.dns }
        .result(config)
}
