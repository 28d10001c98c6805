//! Attaches a container's network namespace to a network, for both plugins.

use std::net::IpAddr;
use std::os::unix::process::parent_id;

use api::client::{Client, ClientError};
use api::names::resolvable;
use api::types::{AttachRequest, Endpoint, NetworkDetail, RESERVED_BY};
use codes::ErrorCode;

use super::PendingDetach;
use super::{
    Attachment, InterfaceState, Plugin, PluginError, inspect, local_endpoints, nerdctl, release,
};
use crate::startup::when_ready;

/// A completed attachment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedEndpoint {
    /// The endpoint as the agent reports it, with only the addresses that the engine is to list.
    pub endpoint: Endpoint,
    /// Its network.
    pub network: NetworkDetail,
    /// The interface as the kernel reports it.
    pub inside: InterfaceState,
}

/// Attaches the container's namespace with the options in `request`. Returns when the endpoint is
/// ready. Waits for an agent that is starting.
pub async fn attach(
    attachment: &Attachment,
    client: &Client,
    netns: &str,
    request: AttachRequest,
) -> Result<AttachedEndpoint, PluginError> {
    when_ready(|| try_attach(attachment, client, netns, request.clone())).await
}

async fn try_attach(
    attachment: &Attachment,
    client: &Client,
    netns: &str,
    mut request: AttachRequest,
) -> Result<AttachedEndpoint, PluginError> {
    let pending_detach = PendingDetach::for_attachment(attachment, client);
    if pending_detach.is_written() || inspect(netns, &attachment.ifname)?.is_none() {
        // Any endpoint with this attachment's labels is left over from an earlier run of the
        // container.
        release(client, |one| one == attachment).await?;
        pending_detach.settle()?;
    }
    request.labels.extend(attachment.labels());
    request.ifname = Some(attachment.ifname.clone());
    set_names(attachment, &mut request);
    match process_of(netns) {
        Some(pid) => request.pid = Some(pid),
        None => request.netns = Some(netns.to_owned()),
    }
    let asks_for_ipv6 = request.ips.iter().any(IpAddr::is_ipv6);
    let endpoint = attach_and_publish(attachment, client, request).await?;
    let attached = describe(attachment, client, netns, &endpoint).await;
    if attached.is_err() {
        // If this fails, the engine's own cleanup detaches the endpoint.
        let _ = client.detach(&endpoint.id).await;
    }
    let mut attached = attached?;
    // Podman writes every reported address to `/etc/hosts`, after the plugin has exited.
    if attached.network.network.ipv4_only_hostname && !asks_for_ipv6 && is_podman(attachment) {
        attached.endpoint.ips.retain(IpAddr::is_ipv4);
    }
    Ok(attached)
}

/// Attaches the endpoint. Engines request a container's ports on each of its networks, but only one
/// network can publish the ports.
async fn attach_and_publish(
    attachment: &Attachment,
    client: &Client,
    mut request: AttachRequest,
) -> Result<Endpoint, ClientError> {
    if !request.ports.is_empty() && !is_published(attachment, client).await? {
        let mut publishing = request.clone();
        let engine = port_reserver(attachment);
        publishing.labels.extend(engine.map(|engine| (RESERVED_BY.into(), engine.into())));
        let attached = attach_under_some_name(client, publishing).await;
        // nerdctl attaches all networks in parallel, so another attachment may have published the
        // ports first. In that case, attach without ports.
        let is_taken = attached.as_ref().is_err_and(|error| error.has_code(ErrorCode::PortTaken));
        if !is_taken || !is_published(attachment, client).await? {
            return attached;
        }
    }
    request.ports.clear();
    attach_under_some_name(client, request).await
}

/// Whether the container's ports are already published on another network.
async fn is_published(attachment: &Attachment, client: &Client) -> Result<bool, ClientError> {
    let is_it = |one: Attachment| {
        (one.plugin, &one.container) == (attachment.plugin, &attachment.container)
    };
    let own = local_endpoints(client).await?;
    Ok(own
        .iter()
        .any(|e| !e.ports.is_empty() && Attachment::from_labels(&e.labels).is_some_and(is_it)))
}

async fn describe(
    attachment: &Attachment,
    client: &Client,
    netns: &str,
    endpoint: &Endpoint,
) -> Result<AttachedEndpoint, PluginError> {
    let network = client.network_summary(&endpoint.network).await?;
    let inside = inspect(netns, &attachment.ifname)?;
    let inside = inside.ok_or_else(|| PluginError::Gone { ifname: attachment.ifname.clone() })?;
    Ok(AttachedEndpoint { endpoint: endpoint.clone(), network, inside })
}

/// Uses the container's name and ID as DNS names if they are valid. Aliases are not filtered, so an
/// invalid alias makes the request fail.
fn set_names(attachment: &Attachment, request: &mut AttachRequest) {
    let id = nerdctl::id(&attachment.container).unwrap_or(&attachment.container);
    let id = if id.len() == FULL_ID_LEN { &id[..SHORT_ID_LEN] } else { id };
    request.name = request.name.as_deref().and_then(resolvable);
    request.aliases = request.aliases.iter().map(|alias| alias.to_lowercase()).collect();
    request.aliases.extend(resolvable(id));
    request.aliases.retain(|alias| Some(alias) != request.name.as_ref());
    request.aliases.sort();
    request.aliases.dedup();
}

/// The calling engine, if it binds published ports itself. Podman before version 5 does so after
/// the plugin exits. Later versions and nerdctl do so before they call the plugin.
fn port_reserver(attachment: &Attachment) -> Option<&'static str> {
    match attachment.plugin {
        Plugin::Cni if nerdctl::id(&attachment.container).is_some() => Some("nerdctl"),
        _ => is_podman(attachment).then_some("podman"),
    }
}

/// Whether the calling engine is Podman.
fn is_podman(attachment: &Attachment) -> bool {
    match attachment.plugin {
        Plugin::Cni => {
            let engine = std::fs::read_to_string(format!("/proc/{}/comm", parent_id()));
            engine.is_ok_and(|name| name.contains("podman"))
        }
        Plugin::Netavark => true,
    }
}

/// Attaches an endpoint. Container names are unique only per host, so a name that is taken on the
/// network becomes an alias.
pub async fn attach_under_some_name(
    client: &Client,
    mut request: AttachRequest,
) -> Result<Endpoint, ClientError> {
    match client.attach(&request).await {
        Err(error) if error.has_code(ErrorCode::NameTaken) => {
            request.aliases.extend(request.name.take());
            client.attach(&request).await
        }
        attached => attached,
    }
}

/// The pid in a `/proc/PID/ns/net` path. The agent watches that process, because some engines do
/// not report its exit.
fn process_of(netns: &str) -> Option<u32> {
    netns.strip_prefix("/proc/")?.strip_suffix("/ns/net")?.parse().ok()
}

/// The length of a container ID in most engines.
const FULL_ID_LEN: usize = 64;
/// The length of the abbreviated ID that engines show.
const SHORT_ID_LEN: usize = 12;

#[cfg(test)]
mod tests {
    use super::*;

    fn attachment(plugin: Plugin, container: &str) -> Attachment {
        let (network, ifname) = ("app".into(), "eth0".into());
        Attachment { plugin, network, container: container.into(), ifname }
    }

    #[test]
    fn endpoint_takes_the_container_name_if_it_is_a_valid_dns_name() {
        let named = |container: &str, name: Option<&str>, aliases: &[&str]| {
            let aliases = aliases.iter().map(|alias| (*alias).to_owned()).collect();
            let name = name.map(str::to_owned);
            let mut request = AttachRequest { name, aliases, ..AttachRequest::default() };
            set_names(&attachment(Plugin::Cni, container), &mut request);
            (request.name, request.aliases)
        };
        let id = "0123456789ab".repeat(6)[..FULL_ID_LEN].to_owned();
        let (name, aliases) = named(&id, Some("Web_1"), &["www", "WEB_1"]);
        assert_eq!(
            (name.as_deref(), aliases),
            (Some("web_1"), vec!["0123456789ab".into(), "www".into()])
        );
        let (name, aliases) = named(&format!("default-{id}"), None, &[]);
        assert_eq!((name, aliases), (None, vec!["0123456789ab".to_owned()]));
        let (name, aliases) = named("default-web", Some("no name"), &[]);
        assert_eq!((name, aliases), (None, vec!["default-web".to_owned()]));
    }

    #[test]
    fn pid_is_parsed_from_a_proc_netns_path() {
        assert_eq!(process_of("/proc/12/ns/net"), Some(12));
        for path in ["/run/netns/x", "/proc/self/ns/net", "/proc/12/task/13/ns/net"] {
            assert_eq!(process_of(path), None, "{path}");
        }
    }
}
