//! `overlayd attach` and `detach`: attach or detach existing network namespaces.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use api::client::Client;
use api::error::Failure;
use api::text::millis;
use api::types::{AttachRequest, DrainEndpointRequest, Endpoint, PortRequest, Service};
use client::attached;
use client::terminal::output::{Io, ListFormat};
use client::terminal::values::parse_label;
use compose::parse_port;
use keeper::process::{Process, ProcessExt};
use plugins::attach_under_some_name;

use super::container::{self, Container};

/// The endpoint flags that `run` and `attach` share.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct EndpointArgs {
    /// Endpoint name, which is also its DNS name on the network
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Additional DNS name, which several endpoints can share
    #[arg(long = "alias", value_name = "NAME")]
    pub(crate) aliases: Vec<String>,
    /// IP address, once per IP family [default: the next free address]
    #[arg(long = "ip", value_name = "IP")]
    pub(crate) ips: Vec<IpAddr>,
    /// MAC address [default: derived from the IP address]
    #[arg(long, value_name = "MAC")]
    pub(crate) mac: Option<String>,
    /// Add a label
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(crate) labels: Vec<(String, String)>,
    /// Make the endpoint a backend of this service, given as NAME or PROJECT_NAME
    #[arg(long, value_name = "SERVICE")]
    pub(crate) service: Option<String>,
    /// Publish a port on this host: 8080:80, 127.0.0.1:53:53/udp, or 80 to pick a free host port
    #[arg(short, long = "publish", value_name = "PORTS", value_parser = parse_port)]
    pub(crate) ports: Vec<PortRequest>,
}

/// Arguments of `overlayd attach`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("sandbox").required(true))]
pub struct AttachArgs {
    /// Network name or ID
    #[arg(long, value_name = "NETWORK")]
    network: String,
    #[command(flatten)]
    endpoint: EndpointArgs,
    /// Attach the network namespace at this path, for as long as it exists
    #[arg(long, value_name = "PATH", group = "sandbox")]
    netns: Option<PathBuf>,
    /// Attach a process that has its own network namespace, until it exits
    #[arg(long, group = "sandbox")]
    pid: Option<u32>,
    /// Attach a running Docker or Podman container, by name or ID, until it stops. The endpoint
    /// gets the container's name unless --name is given
    #[arg(long, value_name = "ID", group = "sandbox")]
    container: Option<String>,
    /// Keep running, and attach the container again each time it starts
    #[arg(long, conflicts_with_all = ["netns", "pid"])]
    follow: bool,
    /// Interface name inside the namespace [default: the first free ethN]
    #[arg(long, value_name = "NAME")]
    ifname: Option<String>,
    #[command(flatten)]
    format: ListFormat,
}

/// Arguments of `overlayd detach`.
#[derive(Debug, clap::Args)]
pub struct DetachArgs {
    /// Endpoint name, NETWORK/NAME, NODE/NAME or ID, or a container's ID
    endpoint: String,
    /// Stop new service connections first, and wait for the grace period before detaching
    #[arg(long)]
    drain: bool,
}

impl EndpointArgs {
    /// Warns if `--service` matches no service. It is not an error, because the service can be
    /// created later.
    pub(crate) async fn warn_of_unknown_service(
        &self,
        client: &Client,
        io: &mut Io<'_>,
    ) -> anyhow::Result<()> {
        let Some(name) = &self.service else { return Ok(()) };
        // If the agent is unavailable, the attach request reports that.
        let Ok(Ok(services)) = tokio::time::timeout(LOOKUP_TIMEOUT, client.services()).await else {
            return Ok(());
        };
        if services.iter().any(|service| accepts_name(service, name)) {
            return Ok(());
        }
        io.explain(&format!(
            "warning: no service is named {name}; the endpoint gets no service traffic until one is created\n  \
             try: overlayd service ls\n"
        ))
    }

    /// Builds the attach request for `network`. The caller fills in the sandbox.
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

/// Whether `name` is the service's name, its full name, or a name that one of its selectors
/// matches.
fn accepts_name(service: &Service, name: &str) -> bool {
    let project = service.project.as_deref();
    let short = project.and_then(|project| service.name.strip_prefix(project)?.strip_prefix('_'));
    let selected = service.select.iter().filter_map(|selector| selector.service.as_deref());
    selected
        .chain(short)
        .chain([service.name.as_str()])
        .any(|known| known.eq_ignore_ascii_case(name))
}

pub(crate) async fn attach(
    client: &Client,
    args: AttachArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    args.endpoint.warn_of_unknown_service(client, io).await?;
    // Make the path absolute, because the agent has a different working directory.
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

/// Attaches a container each time it starts. Only a failure of the first attempt is fatal, because
/// it is probably a user error.
async fn follow(
    client: &Client,
    request: AttachRequest,
    wanted: &str,
    format: ListFormat,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let mut attached_before = false;
    let mut last_failure = None;
    loop {
        let attaching = async {
            let container = container::find(wanted).await?;
            let process = Process::watchable(container.pid).map_err(|error| {
                Failure::new(format!("container {wanted} is stopping")).because_of(error)
            })?;
            let endpoint = attach_container(client, request.clone(), container).await?;
            Ok::<_, Failure>((endpoint, process))
        };
        match attaching.await {
            Ok((endpoint, process)) => {
                format.print_one(&endpoint, &endpoint.id, attached, io)?;
                attached_before = true;
                last_failure = None;
                process.ended().await?;
            }
            Err(failure) if !attached_before => return Err(failure.into()),
            Err(failure) => {
                if last_failure.as_ref() != Some(&failure) {
                    io.explain(&format!("Waiting: {failure}.\n"))?;
                    last_failure = Some(failure);
                }
                tokio::time::sleep(FOLLOW_RETRY).await;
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
                "Draining: the endpoint gets no new connections and will be detached in {}.\n",
                millis(drained.grace_ms)
            ))?;
            tokio::time::sleep(Duration::from_millis(drained.grace_ms)).await;
        }
    }
    client.detach(&args.endpoint).await?;
    io.answer(&format!("{}\n", args.endpoint))?;
    Ok(0)
}

/// How long the check of `--service` may delay the command.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between attempts to attach a followed container.
const FOLLOW_RETRY: Duration = Duration::from_secs(1);
