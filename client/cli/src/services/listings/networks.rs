//! `overlayd network ls`, with Docker's filters and fields.

use std::collections::BTreeSet;

use api::client::Client;
use api::compose::PROJECT;
use api::types::Network;
use types::swarm_api::STACK_NAMESPACE;

use super::ListArgs;
use super::cells::natural_order;
use super::filter::Filters;
use crate::terminal::output::Io;
use crate::terminal::template::{Field, Labels, render_with_labels};

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];

const COLUMNS: &[&str] = &["ID", "Name", "Driver", "Scope"];

const FIELDS: &[Field<Network>] = &[
    ("ID", |network| network.id.clone()),
    ("Name", |network| network.name.clone()),
    ("Driver", |network| network.driver.clone()),
    ("Scope", |_| SCOPE.into()),
    ("IPv4", |network| network.subnets.iter().any(|subnet| subnet.addr().is_ipv4()).to_string()),
    ("IPv6", |network| network.subnets.iter().any(|subnet| subnet.addr().is_ipv6()).to_string()),
    ("Internal", |network| network.internal.to_string()),
    ("Labels", |network| {
        let pairs = network.labels.iter().map(|(key, value)| format!("{key}={value}"));
        Vec::from_iter(pairs).join(",")
    }),
    ("CreatedAt", |_| String::new()),
];

/// Docker's scope of a network that exists on all hosts.
const SCOPE: &str = "swarm";

/// `table` renders overlayd's own columns, and is told whether to keep IDs whole.
pub(crate) async fn ls(
    client: &Client,
    args: ListArgs,
    table: fn(&[Network], bool) -> String,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let ListArgs { filter, no_trunc, output } = args;
    let mut networks = read(client, &Filters::new(filter, FILTERS)?).await?;
    networks.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    if let Some(format) = output.own_format() {
        return format.print(&networks, |network| &network.id, |all| table(all, no_trunc), io);
    }
    networks.sort_by_cached_key(|network| natural_order(&network.name));
    if !no_trunc {
        for network in &mut networks {
            network.id = format!("{:.12}", network.id);
        }
    }
    let text = render_with_labels(&output.format("ID"), FIELDS, COLUMNS, &networks, Some(labels))?;
    io.answer(&text).map(|()| 0)
}

async fn read(client: &Client, filters: &Filters) -> anyhow::Result<Vec<Network>> {
    filters.check("type", &["builtin", "custom"])?;
    filters.check("dangling", &["true", "false", "1", "0"])?;
    let mut with_services = BTreeSet::new();
    if filters.values("dangling").next().is_some() {
        let attachments = client.services().await?.into_iter().flat_map(|service| service.networks);
        with_services.extend(attachments.map(|attachment| attachment.network));
    }
    let mut networks = client.networks().await?;
    networks.retain(|network| {
        let is_dangling = network.endpoints == 0 && !with_services.contains(&network.name);
        let is_true = |text: &str| text == "1" || text.eq_ignore_ascii_case("true");
        let labels = labels(network);
        filters.allows_pattern("id", &network.id)
            && filters.allows_pattern("name", &network.name)
            && filters.allows("driver", |driver| network.driver == driver)
            && filters.allows("scope", |scope| scope == SCOPE)
            && filters.allows("type", |kind| kind.eq_ignore_ascii_case("custom"))
            && filters.allows("dangling", |wanted| is_true(wanted) == is_dangling)
            && filters.allows_labels("label", |key| labels.get(key).map(String::as_str))
    });
    Ok(networks)
}

/// The network's labels, and Swarm's label for its stack.
fn labels(network: &Network) -> Labels {
    let mut labels = network.labels.clone();
    if let Some(stack) = network.labels.get(PROJECT) {
        labels.entry(STACK_NAMESPACE.into()).or_insert_with(|| stack.clone());
    }
    labels
}
