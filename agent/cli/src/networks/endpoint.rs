//! `overlayd endpoint …`, `attach` and `detach`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use api::client::Client;
use api::error::Failure;
use api::text::millis;
use api::types::{AttachRequest, DrainEndpointRequest, Endpoint, PortRequest};
use clap::Subcommand;
use keeper::process::Process;
use plugins::attach_under_some_name;
use stack::parse_port;

use super::container::{self, Container};
use crate::terminal::output::{
    Fields, Io, ListFormat, ShowFormat, Table, labels, list, optional, parse_label, short,
};

/// Commands on endpoints.
#[derive(Debug, Subcommand)]
pub enum EndpointCommand {
    /// List what is attached, on every host
    Ls {
        /// Only on this network
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
        #[command(flatten)]
        format: ListFormat,
    },
    /// Show an endpoint
    Inspect {
        /// Its name, `network/name`, or id
        endpoint: String,
        #[command(flatten)]
        format: ShowFormat,
    },
}

/// What an endpoint is to be; shared by `run` and `attach`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct EndpointArgs {
    /// The endpoint's name, which resolves on its network
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// A further name, which others may share
    #[arg(long = "alias", value_name = "NAME")]
    pub(crate) aliases: Vec<String>,
    /// An address of its own, once per family [default: the next free one]
    #[arg(long = "ip", value_name = "IP")]
    pub(crate) ips: Vec<IpAddr>,
    /// Its MAC address [default: one that follows from its IP address]
    #[arg(long, value_name = "MAC")]
    pub(crate) mac: Option<String>,
    /// A label
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) labels: Vec<(String, String)>,
    /// The service that it serves, by its name or its full name (PROJECT_NAME)
    #[arg(long, value_name = "SERVICE")]
    pub(crate) service: Option<String>,
    /// Ports of this host that lead to it: 8080:80, 127.0.0.1:53:53/udp, or 80 for a free one to port 80
    #[arg(short, long = "publish", value_name = "PORTS", value_parser = parse_port)]
    pub(crate) ports: Vec<PortRequest>,
}

/// Arguments of `overlayd attach`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("sandbox").required(true))]
pub struct AttachArgs {
    /// The network, by name or id
    #[arg(long, value_name = "NETWORK")]
    network: String,
    #[command(flatten)]
    endpoint: EndpointArgs,
    /// Path of a network namespace; stays attached while that is there
    #[arg(long, value_name = "PATH", group = "sandbox")]
    netns: Option<PathBuf>,
    /// A process with a network namespace of its own; stays attached while it lives
    #[arg(long, group = "sandbox")]
    pid: Option<u32>,
    /// A container that runs, by its id or name in Docker or Podman; stays attached while it runs,
    /// and has its name unless --name says another
    #[arg(long, value_name = "ID", group = "sandbox")]
    container: Option<String>,
    /// Stay, and attach the container each time it starts
    #[arg(long, conflicts_with_all = ["netns", "pid"])]
    follow: bool,
    /// Name of the interface inside [default: the first free ethN]
    #[arg(long, value_name = "NAME")]
    ifname: Option<String>,
    #[command(flatten)]
    format: ListFormat,
}

/// Arguments of `overlayd detach`.
#[derive(Debug, clap::Args)]
pub struct DetachArgs {
    /// Its name, `network/name`, or id
    endpoint: String,
    /// Let no new flows go to it first, and its connections live on for the grace of its services
    #[arg(long)]
    drain: bool,
}

impl EndpointArgs {
    /// The request that these arguments stand for, as yet without a sandbox.
    pub(crate) fn on(self, network: String) -> AttachRequest {
        AttachRequest {
            network,
            name: self.name,
            aliases: self.aliases,
            ips: self.ips,
            mac: self.mac,
            labels: self.labels.into_iter().collect(),
            service: self.service,
            ports: self.ports,
            ..AttachRequest::default()
        }
    }
}

pub(crate) async fn run(
    client: &Client,
    command: EndpointCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        EndpointCommand::Ls { network: Some(network), format } => {
            let detail = client.network(&network).await?;
            print(detail.attached, format, io)
        }
        EndpointCommand::Ls { network: None, format } => {
            print(client.endpoints(false).await?, format, io)
        }
        EndpointCommand::Inspect { endpoint, format } => {
            let endpoint = client.endpoint(&endpoint).await?;
            format.print(&endpoint, details, io)
        }
    }
}

pub(crate) async fn attach(
    client: &Client,
    args: AttachArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    // The agent has a working directory of its own.
    let netns = args.netns.map(|path| {
        std::path::absolute(&path).with_context(|| format!("cannot attach {}", path.display()))
    });
    let request = AttachRequest {
        pid: args.pid,
        netns: netns.transpose()?.map(|path| path.to_string_lossy().into_owned()),
        ifname: args.ifname,
        ..args.endpoint.on(args.network)
    };
    let endpoint = match args.container {
        Some(wanted) if args.follow => {
            return follow(client, request, &wanted, args.format, io).await;
        }
        Some(wanted) => {
            let container = container::find(&wanted).await?;
            attach_container(client, request, container).await?
        }
        None => client.attach(&request).await?,
    };
    args.format.print_one(&endpoint, &endpoint.id, attached, io)
}

/// Attaches a container under its own name, unless another one is asked for.
async fn attach_container(
    client: &Client,
    request: AttachRequest,
    container: Container,
) -> Result<Endpoint, Failure> {
    let request = AttachRequest { pid: Some(container.pid), ..request };
    let endpoint = if request.name.is_none() && container.name.is_some() {
        attach_under_some_name(client, AttachRequest { name: container.name, ..request }).await
    } else {
        client.attach(&request).await
    };
    endpoint.map_err(Failure::from)
}

/// Attaches a container each time it starts, for as long as this command runs. A failure ends it only at first, when it is a mistake.
async fn follow(
    client: &Client,
    request: AttachRequest,
    wanted: &str,
    format: ListFormat,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let mut attached_before = false;
    let mut said = None;
    loop {
        let attaching = async {
            let container = container::find(wanted).await?;
            let process = Process::watchable(container.pid).map_err(|error| {
                Failure::new(format!("container {wanted} is ending")).because_of(error)
            })?;
            let endpoint = attach_container(client, request.clone(), container).await?;
            Ok::<_, Failure>((endpoint, process))
        };
        match attaching.await {
            Ok((endpoint, process)) => {
                format.print_one(&endpoint, &endpoint.id, attached, io)?;
                (attached_before, said) = (true, None);
                process.ended().await?;
            }
            Err(failure) if !attached_before => return Err(failure.into()),
            Err(failure) => {
                if said.as_ref() != Some(&failure) {
                    io.explain(&format!("Waiting: {failure}.\n"))?;
                    said = Some(failure);
                }
                tokio::time::sleep(AGAIN).await;
            }
        }
    }
}

pub(crate) async fn detach(
    client: &Client,
    args: DetachArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    if args.drain {
        let request = DrainEndpointRequest { endpoint: args.endpoint.clone() };
        let drained = client.drain_endpoint(&request).await?;
        if drained.grace_ms > 0 {
            io.explain(&format!(
                "No new flows go to it; it is detached in {}.\n",
                millis(drained.grace_ms)
            ))?;
            tokio::time::sleep(Duration::from_millis(drained.grace_ms)).await;
        }
    }
    client.detach(&args.endpoint).await?;
    io.answer(&format!("{}\n", args.endpoint))?;
    Ok(0)
}

fn print(mut endpoints: Vec<Endpoint>, format: ListFormat, io: &mut Io<'_>) -> anyhow::Result<u8> {
    endpoints.sort_by(|a, b| (&a.network, &a.name, &a.id).cmp(&(&b.network, &b.name, &b.id)));
    format.print(&endpoints, |endpoint| &endpoint.id, table, io)
}

pub(crate) fn table(endpoints: &[Endpoint]) -> String {
    let mut table = Table::new(["network", "name", "id", "node", "addresses", "state"]);
    for endpoint in endpoints {
        table.row([
            endpoint.network.clone(),
            endpoint.name.clone(),
            short(&endpoint.id).to_owned(),
            endpoint.node.clone(),
            list(&endpoint.ips),
            endpoint.state.clone(),
        ]);
    }
    table.render()
}

pub(crate) fn attached(endpoint: &Endpoint) -> String {
    let mut text =
        format!("{} is on {} with {}.\n", endpoint.name, endpoint.network, list(&endpoint.ips));
    if !endpoint.ports.is_empty() {
        text.push_str(&format!("Ports of this host lead to it: {}.\n", list(&endpoint.ports)));
    }
    if let Some(detail) = &endpoint.detail {
        text.push_str(&format!("It is {}: {detail}.\n", endpoint.state));
    }
    text
}

fn details(endpoint: &Endpoint) -> String {
    let mut fields = Fields::default();
    fields
        .field("name", &endpoint.name)
        .field("id", &endpoint.id)
        .field(
            "state",
            match &endpoint.detail {
                Some(detail) => format!("{}: {detail}", endpoint.state),
                None => endpoint.state.clone(),
            },
        )
        .field("network", &endpoint.network)
        .field("node", &endpoint.node)
        .field("addresses", list(&endpoint.ips))
        .field("mac", &endpoint.mac)
        .field("aliases", list(&endpoint.aliases))
        .field("service", optional(endpoint.service.as_ref()))
        .field("ports", list(&endpoint.ports))
        .field("labels", labels(&endpoint.labels))
        .field("pid", optional(endpoint.pid))
        .field("interface", optional(endpoint.ifname.as_ref()));
    fields.render()
}

/// How long after a container has ended, or could not be attached, it is looked for again.
const AGAIN: Duration = Duration::from_secs(1);
