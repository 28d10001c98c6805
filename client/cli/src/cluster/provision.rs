//! `overlayd node add` and `node upgrade`.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, stderr, stdin};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use api::client::Client;
use api::error::Failure;
use api::types::Node;
use data_encoding::BASE64_NOPAD;
use deploy::{
    AddOptions, HostKeyPolicy, Manager, NewCluster, NewHost, Output, SshOptions, SshUrl, Stream,
    UpgradeOptions,
};
use gossip::TrustedRanges;

use super::recovery::pending::KeyFiles;
use crate::node_lookup::find;
use crate::services::hosts::{SshArgs, printer};
use crate::terminal::output::Io;
use crate::terminal::values::parse_seconds;

/// Arguments of `overlayd node add`.
#[derive(Debug, clap::Args)]
pub struct AddArgs {
    /// SSH destinations; the user is root, or may run `sudo` without a password
    #[arg(required = true, value_name = "[USER@]HOST[:PORT]", value_parser = parse_destination)]
    destinations: Vec<SshUrl>,
    /// Directory or URL of a release, with its SHA256SUMS [default: the manager's binary]
    #[arg(long, value_name = "DIR|URL")]
    from: Option<String>,
    /// Role of the hosts that join; a manager can also manage nodes and tokens
    #[arg(long, default_value = "worker", value_parser = ["manager", "worker"])]
    role: String,
    /// Addresses or interfaces to advertise to peers, for one host or for all; repeatable [default:
    /// the agent's setting]
    #[arg(long, value_name = "[HOST=]IP|IFACE")]
    advertise: Vec<String>,
    /// Accept a new host key with this fingerprint; repeatable [default: ask on a terminal]
    #[arg(long, value_name = "SHA256:HASH", value_parser = parse_fingerprint)]
    fingerprint: Vec<String>,
    /// Create a cluster with the first host as its manager
    #[arg(long, requires = "from")]
    init: bool,
    /// Name of the new cluster
    #[arg(long, requires = "init")]
    name: Option<String>,
    /// Address pool of the new cluster, and the prefix length of each subnet: 20 in a pool of /12 or
    /// larger, and otherwise 24 [default: 10.128.0.0/9, or another range if a route covers that one]
    #[arg(long, value_name = "CIDR[,PREFIX]", requires = "init")]
    pool: Option<String>,
    /// Underlay ranges within which the new cluster does not encrypt traffic, comma-separated: private,
    /// or a CIDR range; or none [default: private]
    #[arg(long, value_name = "LIST", requires = "init")]
    trusted: Option<TrustedRanges>,
    /// Where to write the recovery key on this machine [default: overlayd-recovery-CLUSTER.key in
    /// the home directory]
    #[arg(long, value_name = "FILE", requires = "init")]
    recovery_key: Option<PathBuf>,
    /// User for destinations that name none [default: that of -H, or as for `ssh`]
    #[arg(long, value_name = "USER", env = "OVERLAYD_SSH_USER", hide_env_values = true)]
    ssh_user: Option<String>,
    /// Configuration file for `ssh` [default: `~/.ssh/config`]
    #[arg(long, value_name = "FILE", env = "OVERLAYD_SSH_CONFIG", hide_env_values = true)]
    ssh_config: Option<PathBuf>,
}

/// Arguments of `overlayd node upgrade`.
#[derive(Debug, clap::Args)]
pub struct UpgradeArgs {
    /// Node names or ID prefixes [default: all nodes]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Directory or URL of a release, with its SHA256SUMS [default: the manager's binary]
    #[arg(long, value_name = "DIR|URL")]
    from: Option<String>,
    /// How long each host may take to become healthy
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds, default_value = "2m")]
    timeout: u64,
    /// How long each host must then stay healthy, or else get its previous version back
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds, default_value = "30s")]
    monitor: u64,
    #[command(flatten)]
    ssh: SshArgs,
}

pub(super) async fn add(client: &Client, mut args: AddArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    for destination in args.destinations.iter_mut().filter(|url| url.user.is_none()) {
        destination.user.clone_from(&args.ssh_user);
    }
    let key_files = || KeyFiles::new(args.recovery_key.as_deref(), &args.destinations[0]);
    let key_files = args.init.then(key_files).transpose()?;
    let print = printer(io, || ());
    let confirm = |question: &str| {
        print(Stream::Explanation, &format!("{question} [y/N] "));
        let answer = stdin().lines().next().and_then(Result::ok).unwrap_or_default();
        matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
    };
    let has_terminal = stdin().is_terminal() && stderr().is_terminal();
    let name = args.name;
    let pool = args.pool;
    let trusted = args.trusted.as_ref().map(ToString::to_string);
    let manager = Manager::for_client(client);
    let options = AddOptions {
        hosts: new_hosts(&args.destinations, &args.advertise)?,
        init: key_files.as_ref().map(|recovery| NewCluster { name, pool, trusted, recovery }),
        release: args.from,
        role: args.role,
        host_keys: HostKeyPolicy {
            fingerprints: args.fingerprint,
            confirm: has_terminal.then_some(&confirm),
        },
        ssh: SshOptions { config: args.ssh_config, manager, ..SshOptions::default() },
    };
    let output = Output(&print);
    if args.init || options.role != "manager" {
        Box::pin(deploy::add_nodes(client, &options, output)).await?;
        return Ok(0);
    }
    let known = manager_ids(client).await;
    let added = Box::pin(deploy::add_nodes(client, &options, output)).await;
    // The hosts before one that fails have joined, and a rerun may find all of them joined.
    let managers = manager_ids(client).await;
    let mut new = &managers - &known;
    if added.is_ok() && new.is_empty() {
        new = managers;
    }
    if !new.is_empty() {
        Box::pin(deploy::supply_managers(client, &new, &options.ssh, output)).await;
    }
    added?;
    Ok(0)
}

/// Returns no IDs if the agent fails. `add_nodes` then reports that failure.
async fn manager_ids(client: &Client) -> BTreeSet<String> {
    let nodes = client.nodes().await.unwrap_or_default();
    nodes.into_iter().filter(Node::is_manager).map(|node| node.id).collect()
}

pub(super) async fn upgrade(
    client: &Client,
    args: UpgradeArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let mut nodes = client.nodes().await?;
    let ssh = args.ssh.into_options(client);
    let named = ids(&nodes, &args.nodes)?;
    let skipped = ids(&nodes, &ssh.skipped)?;
    nodes.retain(|node| {
        (named.is_empty() || named.contains(&node.id)) && !skipped.contains(&node.id)
    });
    let timeout = Duration::from_secs(args.timeout);
    let monitor = Duration::from_secs(args.monitor);
    let options = UpgradeOptions { nodes, release: args.from, timeout, monitor, ssh };
    Box::pin(deploy::upgrade_nodes(client, &options, Output(&printer(io, || ())))).await?;
    Ok(0)
}

fn ids<'a>(
    nodes: &[Node],
    names: impl IntoIterator<Item = &'a String>,
) -> Result<Vec<String>, Failure> {
    names.into_iter().map(|name| Ok(find(nodes, name)?.id.clone())).collect()
}

/// Gives each destination its value of `--advertise`. One that names the host takes precedence.
fn new_hosts(destinations: &[SshUrl], advertise: &[String]) -> Result<Vec<NewHost>, Failure> {
    let new_host = |url: &SshUrl| NewHost { destination: url.clone(), advertise: None };
    let mut hosts: Vec<_> = destinations.iter().map(new_host).collect();
    let is_ip = |text: &str| text.parse::<IpAddr>().is_ok() || text.parse::<SocketAddr>().is_ok();
    let (specific, general): (Vec<_>, Vec<_>) =
        advertise.iter().partition(|entry| entry.contains('='));
    for entry in specific.into_iter().chain(general) {
        let (name, value) = entry.split_once('=').unzip();
        let value = value.unwrap_or(entry);
        let applies = |host: &&mut NewHost| {
            host.advertise.is_none() && name.is_none_or(|name| name == host.destination.host)
        };
        let selected: Vec<_> = hosts.iter_mut().filter(applies).collect();
        if selected.is_empty() || (selected.len() > 1 && value.split(',').any(is_ip)) {
            let message = format!("--advertise {entry} applies to {} hosts", selected.len());
            return Err(Failure::new(message)
                .hint("give each host one --advertise HOST=IP, with HOST as in its destination"));
        }
        selected.into_iter().for_each(|host| host.advertise = Some(value.to_owned()));
    }
    Ok(hosts)
}

fn parse_destination(text: &str) -> Result<SshUrl, &'static str> {
    let url = format!("ssh://{}", text.strip_prefix("ssh://").unwrap_or(text));
    url.parse().map_err(|_| "expected [USER@]HOST[:PORT], with an IPv6 address in brackets")
}

fn parse_fingerprint(text: &str) -> Result<String, &'static str> {
    match text.strip_prefix("SHA256:").map(|hash| BASE64_NOPAD.decode(hash.as_bytes())) {
        Some(Ok(hash)) if hash.len() == 32 => Ok(text.to_owned()),
        _ => Err("expected SHA256: and 43 characters, as `ssh-keygen -l` prints them"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_can_share_an_interface_but_not_an_address() {
        let destinations = ["root@a", "b:2222"].map(|text| parse_destination(text).expect(text));
        let advertised = |flags: &str| {
            let flags: Vec<_> = flags.split(' ').map(str::to_owned).collect();
            let hosts = new_hosts(&destinations, &flags).ok()?.into_iter();
            Some(hosts.filter_map(|host| host.advertise).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(advertised("eth1").as_deref(), Some("eth1 eth1"));
        assert_eq!(advertised("eth1 b=192.0.2.2").as_deref(), Some("eth1 192.0.2.2"));
        for invalid in ["192.0.2.2", "eth0,192.0.2.2:7947", "c=eth1", "eth0 eth1"] {
            assert_eq!(advertised(invalid), None, "{invalid}");
        }
    }
}
