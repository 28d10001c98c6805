//! `overlayd endpoint`: lists and inspects the endpoints of all hosts.

use api::client::Client;
use api::types::Endpoint;
use clap::Subcommand;

use crate::terminal::output::{
    Fields, Io, ListFormat, ShowFormat, Table, labels, list, optional, short,
};

/// Commands on endpoints.
#[derive(Debug, Subcommand)]
pub enum EndpointCommand {
    /// List the endpoints of all hosts
    Ls {
        /// List only the endpoints on this network
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
        #[command(flatten)]
        format: ListFormat,
    },
    /// Show the details of an endpoint
    Inspect {
        /// Endpoint name, NETWORK/NAME, NODE/NAME or ID, or a container's ID
        endpoint: String,
        #[command(flatten)]
        format: ShowFormat,
    },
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

/// The confirmation of a new endpoint.
pub fn attached(endpoint: &Endpoint) -> String {
    let mut text = format!(
        "Attached {} to {} with {}.\n",
        endpoint.name,
        endpoint.network,
        list(&endpoint.ips)
    );
    if !endpoint.ports.is_empty() {
        text.push_str(&format!("Published ports: {}.\n", list(&endpoint.ports)));
    }
    if let Some(detail) = &endpoint.detail {
        text.push_str(&format!("Its state is {}: {detail}.\n", endpoint.state));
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
