//! `overlayd network …`

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::client::Client;
use api::error::Failure;
use api::types::{AttachRequest, Network, NetworkDetail, NetworkRequest};
use clap::{ArgAction, Subcommand};
use ipnet::IpNet;

use super::endpoint;
use crate::terminal::output::{
    Fields, Io, ListFormat, ShowFormat, Table, labels, list, optional, parse_label, short,
};

/// Commands on networks.
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create a network on every host
    Create(CreateArgs),
    /// List the networks
    Ls(ListFormat),
    /// Show a network and what is attached to it
    Inspect {
        /// Its name or id
        network: String,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Attach what runs as an endpoint of this host to another network
    Connect(ConnectArgs),
    /// Detach an endpoint of this host from a network
    Disconnect {
        /// The network's name
        network: String,
        /// The endpoint's name
        endpoint: String,
    },
    /// Remove networks that have no endpoints, for good
    Rm {
        /// Their names or ids
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
    },
}

/// Arguments of `overlayd network create`.
#[derive(Debug, clap::Args)]
pub struct CreateArgs {
    /// Its name
    name: String,
    /// What it is: overlay is in tunnels between the hosts; bridge, macvlan and ipvlan are for a network that the hosts are on themselves
    #[arg(short, long, value_name = "DRIVER", default_value = "overlay")]
    driver: String,
    /// An option of the driver, as Docker has them: parent=INTERFACE, macvlan_mode=MODE, ipvlan_mode=MODE
    #[arg(short, long = "opt", value_name = "KEY=VALUE", value_parser = parse_label)]
    opts: Vec<(String, String)>,
    /// The interface on a physical network of a host that has another one than -o parent says
    #[arg(long = "parent", value_name = "NODE=INTERFACE", value_parser = parse_label)]
    parents: Vec<(String, String)>,
    /// A subnet, once per family [default: the next free one of the cluster's pools]
    #[arg(long, value_name = "CIDR")]
    subnet: Vec<IpNet>,
    /// The gateway in a subnet, once per family [default: its first address]
    #[arg(long, value_name = "IP")]
    gateway: Vec<IpAddr>,
    /// The part of a subnet that endpoints get addresses from, once per family [default: all of it]
    #[arg(long, value_name = "CIDR")]
    ip_range: Vec<IpNet>,
    /// An address that no endpoint gets, with a name for who has it
    #[arg(long = "aux-address", value_name = "NAME=IP", value_parser = parse_aux)]
    aux_addresses: Vec<(String, IpAddr)>,
    /// A range beyond it that its endpoints reach by one of them, such as a VPN's
    #[arg(long = "route", value_name = "CIDR=ENDPOINT", value_parser = parse_route)]
    routes: Vec<(IpNet, String)>,
    /// The host by whose address its endpoints speak to the outside; of several, the first that is there [default: each by its own host's]
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with = "internal")]
    egress: Vec<String>,
    /// Whether it has IPv4
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set, hide_possible_values = true)]
    ipv4: bool,
    /// Whether it has IPv6
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set, hide_possible_values = true)]
    ipv6: bool,
    /// Whether its frames travel between hosts inside WireGuard only [default: as the cluster has it, false at first]
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_possible_values = true
    )]
    encrypted: Option<bool>,
    /// No way out of it, and no names from outside
    #[arg(long)]
    internal: bool,
    /// Its endpoints reach each other only as policies allow
    #[arg(long)]
    isolated: bool,
    /// Multicast and broadcast go to its endpoints on all hosts, and not only on the sender's
    #[arg(long)]
    multicast: bool,
    /// Every host reaches its endpoints, by name too, whether it has any or not
    #[arg(long, conflicts_with = "internal")]
    hosts: bool,
    /// A label
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// MTU of its interfaces in bytes [default: what the underlay leaves]
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u16>,
    #[command(flatten)]
    format: ListFormat,
}

/// Arguments of `overlayd network connect`.
#[derive(Debug, clap::Args)]
pub struct ConnectArgs {
    /// The network, by name or id
    network: String,
    /// The endpoint: its name, `network/name`, or id
    endpoint: String,
    /// A further name there, which others may share
    #[arg(long = "alias", value_name = "NAME")]
    aliases: Vec<String>,
    /// An address there, once per family [default: the next free one]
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
        NetworkCommand::Create(args) => create(client, args, io).await,
        NetworkCommand::Ls(format) => {
            let mut networks = client.networks().await?;
            networks.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
            format.print(&networks, |network| &network.id, table, io)
        }
        NetworkCommand::Inspect { network, format } => {
            let detail = client.network(&network).await?;
            format.print(&detail, details, io)
        }
        NetworkCommand::Connect(args) => connect(client, args, io).await,
        NetworkCommand::Disconnect { network, endpoint } => {
            let endpoint = format!("{network}/{endpoint}");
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
    let mut options = Options::default();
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
        encrypted: args.encrypted.or(options.encrypted),
        internal: args.internal,
        isolated: args.isolated,
        multicast: args.multicast,
        hosts: args.hosts,
        labels: args.label.into_iter().collect(),
        mtu: args.mtu.or(options.mtu),
    };
    let network = client.create_network(&request).await?;
    args.format.print_one(&network, &network.id, created, io)
}

/// Docker's options that overlayd has too.
#[derive(Default)]
struct Options {
    parent: Option<String>,
    mode: Option<String>,
    encrypted: Option<bool>,
    mtu: Option<u16>,
}

impl Options {
    fn set(&mut self, key: &str, value: String) -> anyhow::Result<()> {
        match key {
            "parent" => self.parent = Some(value),
            "macvlan_mode" | "ipvlan_mode" => self.mode = Some(value),
            "encrypted" => self.encrypted = Some(value.is_empty() || value.parse()?),
            "com.docker.network.driver.mtu" => self.mtu = Some(value.parse()?),
            _ => {
                return Err(Failure::new(format!("there is no option {key:?} for a network"))
                    .hint("parent, macvlan_mode, ipvlan_mode")
                    .into());
            }
        }
        Ok(())
    }
}

/// Values by name, each named once.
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

fn parse_route(text: &str) -> Result<(IpNet, String), String> {
    let (range, name) = text.split_once('=').ok_or("a route is CIDR=ENDPOINT")?;
    Ok((range.parse().map_err(|_| format!("{range:?} is no range"))?, name.to_owned()))
}

fn parse_aux(text: &str) -> Result<(String, IpAddr), String> {
    let (name, address) = text.split_once('=').ok_or("an aux address is NAME=IP")?;
    Ok((name.to_owned(), address.parse().map_err(|_| format!("{address:?} is no address"))?))
}

/// The new endpoint has the name, the service and the labels of the other, and ends with the same process.
async fn connect(client: &Client, args: ConnectArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let of = client.endpoint(&args.endpoint).await?;
    if of.pid.is_none() {
        let message = format!("{} on {} has no process that overlayd knows here", of.name, of.node);
        return Err(Failure::new(message)
            .hint(format!(
                "on {}; for a container that its engine has attached: docker network connect {} {}",
                of.node, args.network, of.name
            ))
            .into());
    }
    let request = AttachRequest {
        network: args.network,
        // one without a name is shown by its id
        name: Some(of.name).filter(|name| !of.id.starts_with(name.as_str())),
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
    let mut text = format!("Network {} is {}.\n", network.name, list(&network.subnets));
    if network.state != "active" {
        text.push_str(&format!(
            "It is {}: another network has this name; use its id, {}.\n",
            network.state, network.id
        ));
    }
    text
}

pub(crate) fn table(networks: &[Network]) -> String {
    let mut table =
        Table::new(["name", "id", "driver", "vni", "subnets", "endpoints", "options", "state"]);
    for network in networks {
        table.row([
            network.name.clone(),
            short(&network.id).to_owned(),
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
        fields.field("kept free", list(kept));
    }
    if !network.egress.is_empty() {
        fields.field("egress", network.egress.join(", "));
    }
    if !network.routes.is_empty() {
        let routes = network.routes.iter().map(|(range, name)| format!("{range} by {name}"));
        fields.field("routes", list(routes));
    }
    fields
        .field("options", options(network))
        .field("labels", labels(&network.labels))
        .field("mtu", optional(detail.mtu))
        .field("created by", &detail.created_by)
        .field("asked for by", &detail.requested_by)
        .field("endpoints", network.endpoints);
    let mut text = fields.render();
    if !detail.attached.is_empty() {
        text.push('\n');
        text.push_str(&endpoint::table(&detail.attached));
    }
    text
}

fn options(network: &Network) -> String {
    let set = [
        (network.encrypted, "encrypted"),
        (network.internal, "internal"),
        (network.isolated, "isolated"),
        (network.multicast, "multicast"),
        (network.hosts, "hosts"),
    ];
    let set = set.iter().filter(|(on, _)| *on).map(|(_, name)| (*name).to_owned());
    let on = |mode: &String| match &network.parent {
        Some(parent) => format!("{mode} on {parent}"),
        None => mode.clone(),
    };
    let egress = Some(&network.egress).filter(|nodes| !nodes.is_empty());
    let egress = egress.map(|nodes| format!("egress {}", nodes.join(" or ")));
    list(network.mode.iter().map(on).chain(set).chain(egress))
}
