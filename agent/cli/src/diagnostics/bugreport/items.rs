//! The allow list of a bug report's files. Nothing is read from the data directory, or from a
//! process's arguments or environment.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Result, anyhow};
use api::client::{Client, ClientError};
use api::types::{EventHistory, EventQuery};
use config::{Config, ConfigError};
use futures_util::future::LocalBoxFuture;
use serde::Serialize;
use serde_json::{Value, json};

use super::{redact, sources};

/// One file of the archive.
pub(super) struct Item<'a> {
    pub(super) name: String,
    pub(super) content: LocalBoxFuture<'a, Result<String>>,
}

/// Where the items come from.
pub(super) struct Sources {
    pub(super) client: Client,
    pub(super) config: Result<Config, ConfigError>,
    pub(super) config_file: Option<PathBuf>,
    pub(super) log_file: Option<PathBuf>,
}

impl<'a> Item<'a> {
    pub(super) fn new(
        name: impl Into<String>,
        content: impl Future<Output = Result<String>> + 'a,
    ) -> Self {
        Self { name: name.into(), content: Box::pin(content) }
    }

    /// An API response, as `NAME.json`. Strings are kept only in the fields that [`redact::json`]
    /// allows.
    fn api<T: Serialize + 'a>(
        name: &str,
        response: impl Future<Output = Result<T, ClientError>> + 'a,
    ) -> Self {
        Self::new(format!("{name}.json"), async move {
            let mut value = serde_json::to_value(response.await?)?;
            redact::json(&mut value);
            Ok(serde_json::to_string_pretty(&value)? + "\n")
        })
    }
}

pub(super) fn all(from: &Sources) -> Vec<Item<'_>> {
    let client = &from.client;
    let run_dir = client.socket().parent().unwrap_or(Path::new("/"));
    let mut items = vec![
        Item::new("version.txt", async { Ok(version()) }),
        Item::new("kernel.txt", async { Ok(kernel()) }),
        Item::new("tools.txt", sources::commands(None, vec!["nft --version", "ip -Version"])),
        Item::new("config.txt", async move { settings(&from.config) }),
        Item::new("doctor.txt", sources::doctor(client.socket(), from.config_file.as_deref())),
        Item::api("status", client.status()),
        Item::api("nodes", client.nodes()),
        Item::api("networks", client.networks()),
        Item::api("endpoints", client.endpoints(false)),
        Item::api("services", client.services()),
        Item::api("backends", backends(client)),
        Item::api("policies", client.policies()),
        Item::api("events", events(client)),
        Item::api("plan", client.plan()),
        Item::api("verify", client.verify(false)),
        Item::new("metrics.txt", async move { Ok(client.metrics().await?) }),
        Item::new("agent.log", sources::agent_log(client.socket(), from.log_file.as_deref())),
        Item::new("keeper.log", sources::keeper_log(run_dir)),
    ];
    items.extend(namespace("host", None));
    items.extend(mounted_namespaces(&run_dir.join("netns")));
    items
}

/// The kernel state of one network namespace. `None` is the host's.
fn namespace(name: &str, netns: Option<PathBuf>) -> [Item<'static>; 4] {
    // In a sandbox, list only overlayd's table. The other tables belong to the container.
    let nft = if is_sandbox(name) { "nft list table inet overlayd" } else { "nft list ruleset" };
    let links = vec!["ip -details -statistics link", "ip address", "ip neighbour", "bridge fdb"];
    let routes = vec![
        "ip -4 route show table all",
        "ip -6 route show table all",
        "ip -4 rule",
        "ip -6 rule",
    ];
    let file = |file: &str| format!("netns/{name}/{file}.txt");
    [
        Item::new(file("links"), sources::commands(netns.clone(), links)),
        Item::new(file("routes"), sources::commands(netns.clone(), routes)),
        Item::new(file("nftables"), sources::commands(netns.clone(), vec![nft])),
        Item::new(file("sysctls"), sources::sysctls(netns)),
    ]
}

/// The items of the namespaces in `directory`: networks and tunnels first, then sandboxes.
fn mounted_namespaces(directory: &Path) -> Vec<Item<'static>> {
    let failed = |why: String| Item::new("netns", async move { Err(anyhow!(why)) });
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries.flatten(),
        Err(error) => return vec![failed(format!("cannot list {}: {error}", directory.display()))],
    };
    let mut names: Vec<_> = entries.filter_map(|e| e.file_name().into_string().ok()).collect();
    names.retain(|name| is_sandbox(name) || name.starts_with("net-") || name == "tunnels");
    names.sort_by_key(|name| (is_sandbox(name), name.clone()));
    let kept = names.iter().take(MAX_NAMESPACES);
    let mut items: Vec<_> = kept.flat_map(|n| namespace(n, Some(directory.join(n)))).collect();
    if names.len() > MAX_NAMESPACES {
        items
            .push(failed(format!("collected only {MAX_NAMESPACES} of {} namespaces", names.len())));
    }
    items
}

fn is_sandbox(name: &str) -> bool {
    name.starts_with("sb-")
}

/// The backends of all services.
async fn backends(client: &Client) -> Result<Vec<Value>, ClientError> {
    let mut all = Vec::new();
    for service in client.services().await? {
        let backends = client.backends(&service.id).await?;
        all.push(json!({"service": service.name, "backends": backends}));
    }
    Ok(all)
}

/// The newest events of all hosts.
async fn events(client: &Client) -> Result<EventHistory, ClientError> {
    let mut history = client.event_history(&EventQuery::default()).await?;
    history.events.drain(..history.events.len().saturating_sub(MAX_EVENTS));
    Ok(history)
}

fn version() -> String {
    let now = humantime::format_rfc3339_seconds(SystemTime::now());
    format!("overlayd {}\ncollected at {now}\n", env!("CARGO_PKG_VERSION"))
}

fn kernel() -> String {
    let uname = rustix::system::uname();
    let words = [uname.sysname(), uname.release(), uname.version(), uname.machine()];
    let release = api::encoding::read(Path::new("/etc/os-release")).unwrap_or_default();
    let distribution = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    format!(
        "{}\n{}\n",
        words.map(|word| word.to_string_lossy()).join(" "),
        distribution.unwrap_or("unknown distribution").trim_matches('"'),
    )
}

/// The parsed settings that cannot hold a secret. The file's text is never copied, because its
/// comments may contain secrets.
fn settings(config: &Result<Config, ConfigError>) -> Result<String> {
    let config = config.as_ref().map_err(|error| anyhow!("{error}"))?;
    macro_rules! lines {
        ($($($field:ident).+),*) => {
            [$(format!("{}: {:?}\n", [$(stringify!($field)),+].join("."), config$(.$field)+)),*]
        };
    }
    let shown = lines!(
        config,
        name,
        advertise,
        listen,
        metrics_listen,
        health_listen,
        join,
        init_if_alone,
        ports,
        dns.upstreams,
        dns.ttl,
        dns.listen,
        firewall,
        wireguard,
        docker.socket,
        log.level,
        log.format,
        data_dir,
        run_dir
    );
    Ok(format!(
        "{}docker.plugin_socket: {:?}\ntoken is set: {}\nnumber of dns.transfer_keys: {}\n",
        shown.concat(),
        config.docker_plugin(),
        config.token.is_some() || config.token_file.is_some(),
        config.dns.transfer_keys.len(),
    ))
}

const MAX_NAMESPACES: usize = 64;
/// This many events of the maximum length fit into one item.
const MAX_EVENTS: usize = 5000;
