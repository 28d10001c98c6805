//! `overlayd network`: creates, lists, updates and removes networks, and connects existing
//! endpoints to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::client::Client;
use api::error::Failure;
use api::types::{
    AttachRequest, Network, NetworkDetail, NetworkRequest, NetworkState, NetworkUpdate,
};
use clap::{ArgAction, Subcommand};
use ipnet::IpNet;

use super::endpoint;
use crate::agent_level::require_level_7_agent;
use crate::services::listings::{self, ListArgs};
use crate::terminal::output::{
    Fields, Io, ListFormat, ShowFormat, Table, id_cell, labels, list, list_or_none, optional,
};
use crate::terminal::values::parse_label;

/// Commands on networks.
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create a network on every host
    Create(Box<CreateArgs>),
    /// List networks
    ///
    /// The filters are `dangling`, `driver`, `id`, `label`, `name`, `scope` and `type`.
    #[command(alias = "list")]
    Ls(ListArgs),
    /// Show the details and endpoints of a network
    Inspect {
        /// Network name or ID
        network: String,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Change a network's settings while it is in use
    Update {
        /// Network name or ID
        network: String,
        #[command(flatten)]
        settings: UpdateArgs,
    },
    /// Connect a local endpoint's process or container to another network
    Connect(ConnectArgs),
    /// Disconnect a local endpoint from a network
    Disconnect {
        /// Network name
        network: String,
        /// Endpoint name, NODE/NAME or ID, or a container's ID
        endpoint: String,
    },
    /// Permanently remove networks that have no endpoints
    #[command(alias = "remove")]
    Rm {
        /// Network names or IDs
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
    },
}

/// Arguments of `overlayd network create`.
#[derive(Debug, clap::Args)]
pub struct CreateArgs {
    /// Network name
    name: String,
    /// Network driver: overlay (tunnels between hosts), or bridge, macvlan or ipvlan (the hosts'
    /// physical network)
    #[arg(short, long, value_name = "DRIVER", default_value = "overlay")]
    driver: String,
    /// Driver option, as in Docker: parent=INTERFACE, macvlan_mode=MODE, ipvlan_mode=MODE,
    /// encrypted, com.docker.network.driver.mtu=BYTES
    #[arg(short, long = "opt", value_name = "KEY=VALUE", value_parser = parse_label)]
    opts: Vec<(String, String)>,
    /// Parent interface for one node, overriding `-o parent`
    #[arg(long = "parent", value_name = "NODE=INTERFACE", value_parser = parse_label)]
    parents: Vec<(String, String)>,
    /// Subnet, once per IP family [default: the next free subnet in the cluster's pools]
    #[arg(long, value_name = "CIDR")]
    subnet: Vec<IpNet>,
    /// Gateway address, once per IP family [default: the subnet's first address]
    #[arg(long, value_name = "IP")]
    gateway: Vec<IpAddr>,
    /// Allocate addresses only from this range, once per IP family [default: the whole subnet]
    #[arg(long, value_name = "CIDR")]
    ip_range: Vec<IpNet>,
    /// Reserve an address, so that no endpoint gets it
    #[arg(long = "aux-address", value_name = "NAME=IP", value_parser = parse_aux)]
    aux_addresses: Vec<(String, IpAddr)>,
    /// Route a range through an endpoint, such as a VPN gateway
    #[arg(long = "route", value_name = "CIDR=ENDPOINT", value_parser = parse_route)]
    routes: Vec<(IpNet, String)>,
    /// Send outbound traffic through the first reachable of these nodes [default: each endpoint's
    /// own node]
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with = "internal")]
    egress: Vec<String>,
    /// Enable IPv4
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set, hide_possible_values = true)]
    ipv4: bool,
    /// Enable IPv6
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set, hide_possible_values = true)]
    ipv6: bool,
    /// Resolve names to IPv4 addresses only
    #[arg(long)]
    ipv4_only_dns: bool,
    /// List the containers of all hosts for proxies, on a read-only Docker API at
    /// /run/overlayd/discovery/NETWORK/docker.sock
    #[arg(long)]
    discovery: bool,
    /// Label prefixes that discovery shows besides those of Traefik, Caddy, nginx-proxy, Prometheus
    /// and Homepage, comma-separated
    #[arg(long, value_name = "PREFIXES", value_delimiter = ',', requires = "discovery")]
    discovery_labels: Option<Vec<String>>,
    /// Encrypt traffic even between trusted addresses [default: the cluster's setting, initially
    /// false]
    #[arg(long, optional_bool())]
    encrypted: Option<bool>,
    /// Block traffic to the outside, and DNS forwarding
    #[arg(long)]
    internal: bool,
    /// Deny traffic between endpoints unless a policy allows it
    #[arg(long)]
    isolated: bool,
    /// Forward multicast and broadcast between hosts
    #[arg(long)]
    multicast: bool,
    /// Let every host reach the endpoints by address and DNS name, even a host with no endpoint on
    /// the network
    #[arg(long, conflicts_with = "internal")]
    hosts: bool,
    /// Accepted for compatibility with Docker; every network is attachable
    #[arg(long, optional_bool())]
    attachable: Option<bool>,
    /// Accepted for compatibility with Docker as `swarm` or `global`; every network is on all hosts
    #[arg(long = "scope", value_name = "SCOPE", value_parser = check_scope)]
    _scope: Option<String>,
    /// Add a label
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Interface MTU [default: the underlay MTU minus the tunnel overhead]
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u16>,
    #[command(flatten)]
    format: ListFormat,
}

trait OptionalBool {
    /// Accepts `--flag`, `--flag=true` and `--flag=false`.
    fn optional_bool(self) -> Self;
}

impl OptionalBool for clap::Arg {
    fn optional_bool(self) -> Self {
        let optional = self.value_name("BOOL").num_args(0..=1).require_equals(true);
        optional.default_missing_value("true").hide_possible_values(true)
    }
}

/// The settings that `overlayd network update` changes.
#[derive(Debug, clap::Args)]
pub struct UpdateArgs {
    /// Encrypt traffic even between trusted addresses, permanently
    #[arg(long, optional_bool())]
    encrypted: Option<bool>,
    /// Resolve names to IPv4 addresses only
    #[arg(long, optional_bool())]
    ipv4_only_dns: Option<bool>,
    /// List the containers of all hosts for proxies, on a read-only Docker API at
    /// /run/overlayd/discovery/NETWORK/docker.sock
    #[arg(long, optional_bool(), required_unless_present_any = ["encrypted", "ipv4_only_dns", "discovery_labels"])]
    discovery: Option<bool>,
    /// Replace the additional label prefixes that discovery shows, comma-separated; "" for none
    #[arg(long, value_name = "PREFIXES", value_delimiter = ',')]
    discovery_labels: Option<Vec<String>>,
}

/// Arguments of `overlayd network connect`.
#[derive(Debug, clap::Args)]
pub struct ConnectArgs {
    /// Network name or ID
    network: String,
    /// Endpoint name, NETWORK/NAME, NODE/NAME or ID, or a container's ID
    endpoint: String,
    /// Additional DNS name on that network, which several endpoints can share
    #[arg(long = "alias", value_name = "NAME")]
    aliases: Vec<String>,
    /// IP address on that network, once per IP family [default: the next free address]
    #[arg(long = "ip", value_name = "IP")]
    ips: Vec<IpAddr>,
    #[command(flatten)]
    format: ListFormat,
}

pub(crate) async fn run(
    client: &Client,
    command: NetworkCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        NetworkCommand::Create(args) => create(client, *args, io).await,
        NetworkCommand::Ls(args) => listings::networks::ls(client, args, table, io).await,
        NetworkCommand::Inspect { network, format } => {
            let detail = client.network(&network).await?;
            format.print(&detail, details, io)
        }
        NetworkCommand::Update { network, settings } => {
            let UpdateArgs { encrypted, ipv4_only_dns, discovery, discovery_labels } = settings;
            let discovery_labels = discovery_labels.map(prefixes);
            if encrypted.is_some() {
                require_level_7_agent(client).await?;
            }
            let update = NetworkUpdate { encrypted, ipv4_only_dns, discovery, discovery_labels };
            client.update_network(&network, &update).await?;
            io.answer(&format!("{network}\n"))?;
            Ok(0)
        }
        NetworkCommand::Connect(args) => connect(client, args, io).await,
        NetworkCommand::Disconnect { network, endpoint } => {
            let endpoint = format!("{network}/{endpoint}");
            // The agent also reads this text as NODE/NAME, which may be on any network.
            let found = client.endpoint(&endpoint).await;
            if found.is_ok_and(|found| !found.network.eq_ignore_ascii_case(&network)) {
                return Err(Failure::new(format!(
                    "no endpoint {endpoint} on a network named {network}"
                ))
                .hint("overlayd endpoint ls")
                .into());
            }
            client.detach(&endpoint).await?;
            io.answer(&format!("{endpoint}\n"))?;
            Ok(0)
        }
        NetworkCommand::Rm { networks } => {
            for network in networks {
                client.remove_network(&network).await?;
                io.answer(&format!("{network}\n"))?;
            }
            Ok(0)
        }
    }
}

async fn create(client: &Client, args: CreateArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    if args.attachable == Some(false) {
        io.explain("warning: --attachable=false has no effect: every network is attachable\n")?;
    }
    let mut options = DriverOptions::default();
    for (key, value) in args.opts {
        options.set(&key, value)?;
    }
    let request = NetworkRequest {
        name: args.name,
        driver: Some(args.driver).filter(|driver| driver != "overlay"),
        mode: options.mode,
        parent: options.parent,
        parents: distinct("parent", args.parents)?,
        gateways: args.gateway,
        routes: args.routes.into_iter().collect(),
        egress: args.egress,
        ip_ranges: args.ip_range,
        aux_addresses: distinct("aux-address", args.aux_addresses)?,
        subnets: args.subnet,
        ipv4: Some(args.ipv4),
        ipv6: Some(args.ipv6),
        ipv4_only_dns: args.ipv4_only_dns.then_some(true),
        discovery: args.discovery.then_some(true),
        discovery_labels: args.discovery_labels.map(prefixes),
        encrypted: args.encrypted.or(options.encrypted),
        internal: args.internal,
        isolated: args.isolated,
        allow_to: None,
        multicast: args.multicast,
        hosts: args.hosts,
        labels: args.label.into_iter().collect(),
        mtu: args.mtu.or(options.mtu),
    };
    let network = client.create_network(&request).await?;
    args.format.print_one(&network, &network.id, created, io)
}

/// The values of `--discovery-labels`, without spaces and empty items.
fn prefixes(given: Vec<String>) -> BTreeSet<String> {
    given
        .into_iter()
        .map(|prefix| prefix.trim().to_owned())
        .filter(|prefix| !prefix.is_empty())
        .collect()
}

/// The Docker driver options that overlayd supports.
#[derive(Default)]
struct DriverOptions {
    parent: Option<String>,
    mode: Option<String>,
    encrypted: Option<bool>,
    mtu: Option<u16>,
}

impl DriverOptions {
    fn set(&mut self, key: &str, value: String) -> anyhow::Result<()> {
        match key {
            "parent" => self.parent = Some(value),
            "macvlan_mode" | "ipvlan_mode" => self.mode = Some(value),
            "encrypted" => self.encrypted = Some(value.is_empty() || value.parse()?),
            "com.docker.network.driver.mtu" => self.mtu = Some(value.parse()?),
            _ => {
                return Err(Failure::new(format!("unknown driver option {key:?}"))
                    .hint("use parent, macvlan_mode, ipvlan_mode, encrypted or com.docker.network.driver.mtu")
                    .into());
            }
        }
        Ok(())
    }
}

/// Collects named values, and rejects duplicate names.
fn distinct<T>(option: &str, given: Vec<(String, T)>) -> anyhow::Result<BTreeMap<String, T>> {
    let mut values = BTreeMap::new();
    for (name, value) in given {
        if values.contains_key(&name) {
            return Err(Failure::new(format!("--{option} {name}= is given twice")).into());
        }
        values.insert(name, value);
    }
    Ok(values)
}

fn check_scope(text: &str) -> Result<String, &'static str> {
    match text {
        "swarm" | "global" => Ok(text.to_owned()),
        _ => {
            Err("expected swarm or global; for a network of one host, use `docker network create`")
        }
    }
}

fn parse_route(text: &str) -> Result<(IpNet, String), String> {
    let (range, name) = text.split_once('=').ok_or("expected CIDR=ENDPOINT")?;
    Ok((range.parse().map_err(|_| format!("{range:?} is not a CIDR range"))?, name.to_owned()))
}

fn parse_aux(text: &str) -> Result<(String, IpAddr), String> {
    let (name, address) = text.split_once('=').ok_or("expected NAME=IP")?;
    Ok((name.to_owned(), address.parse().map_err(|_| format!("{address:?} is not an IP address"))?))
}

/// Attaches an endpoint's process to another network. The new endpoint copies the name, service and
/// labels of the existing one, and is detached when that process exits.
async fn connect(client: &Client, args: ConnectArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let of = client.endpoint(&args.endpoint).await?;
    if of.pid.is_none() {
        let message = format!(
            "endpoint {} on {} has no process that this host's agent tracks",
            of.name, of.node
        );
        return Err(Failure::new(message)
            .hint(format!(
                "run this command on {}; if a container engine attached the endpoint: docker network connect {} {}",
                of.node, args.network, of.name
            ))
            .into());
    }
    let request = AttachRequest {
        network: args.network,
        name: of.is_named().then_some(of.name),
        aliases: args.aliases,
        ips: args.ips,
        labels: of.labels,
        service: of.service,
        pid: of.pid,
        ..AttachRequest::default()
    };
    let endpoint = client.attach(&request).await?;
    args.format.print_one(&endpoint, &endpoint.id, endpoint::attached, io)
}

fn created(network: &Network) -> String {
    let mut text = format!("Created network {} with {}.\n", network.name, list(&network.subnets));
    if network.state() != NetworkState::Active {
        text.push_str(&format!(
            "Its state is {}, because another network has the same name. Refer to it by its ID, {}.\n",
            network.state, network.id
        ));
    }
    text
}

pub(crate) fn table(networks: &[Network], no_trunc: bool) -> String {
    let mut table =
        Table::new(["name", "id", "driver", "vni", "subnets", "endpoints", "options", "state"]);
    for network in networks {
        table.row([
            network.name.clone(),
            id_cell(&network.id, no_trunc),
            network.driver.clone(),
            if network.mode.is_some() { String::new() } else { network.vni.to_string() },
            list(&network.subnets),
            network.endpoints.to_string(),
            options(network),
            network.state.clone(),
        ]);
    }
    table.render()
}

fn details(detail: &NetworkDetail) -> String {
    let network = &detail.network;
    let mut fields = Fields::default();
    fields
        .field("name", &network.name)
        .field("id", &network.id)
        .field("state", &network.state)
        .field("driver", &network.driver);
    if let Some(mode) = &network.mode {
        let own = network.parents.iter().map(|(node, parent)| format!("{parent} on {node}"));
        let parents: Vec<_> = network.parent.iter().cloned().chain(own).collect();
        fields.field("mode", mode).field("parent", list(&parents));
    } else {
        fields.field("vni", network.vni);
    }
    fields.field("subnets", list(&network.subnets)).field("gateways", list(&network.gateways));
    if !network.ip_ranges.is_empty() {
        fields.field("ip range", list(&network.ip_ranges));
    }
    if !network.aux_addresses.is_empty() {
        let kept = network.aux_addresses.iter().map(|(name, ip)| format!("{ip} ({name})"));
        fields.field("reserved", list(kept));
    }
    if !network.egress.is_empty() {
        fields.field("egress", network.egress.join(", "));
    }
    if let Some(entries) = &network.allow_to {
        fields.field("allow to", list_or_none(entries));
    }
    if !network.discovery_labels.is_empty() {
        fields.field("discovery labels", list(&network.discovery_labels));
    }
    if !network.routes.is_empty() {
        let routes = network.routes.iter().map(|(range, name)| format!("{range} via {name}"));
        fields.field("routes", list(routes));
    }
    fields
        .field("options", options(network))
        .field("labels", labels(&network.labels))
        .field("mtu", optional(detail.mtu))
        .field("created by", &detail.created_by)
        .field("requested by", &detail.requested_by)
        .field("endpoints", network.endpoints);
    let mut text = fields.render();
    if !detail.attached.is_empty() {
        text.push('\n');
        text.push_str(&endpoint::table(&detail.attached));
    }
    text
}

fn options(network: &Network) -> String {
    let set = network.flags().map(str::to_owned);
    let on = |mode: &String| match &network.parent {
        Some(parent) => format!("{mode} on {parent}"),
        None => mode.clone(),
    };
    let egress = Some(&network.egress).filter(|nodes| !nodes.is_empty());
    let egress = egress.map(|nodes| format!("egress {}", nodes.join(" or ")));
    list(network.mode.iter().map(on).chain(set).chain(egress))
}
