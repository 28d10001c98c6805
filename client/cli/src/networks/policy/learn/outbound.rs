//! Derives `allow_to` lists from the flow history.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use api::client::Client;
use api::compose;
use api::types::{FlowEdge, FlowPeer, FlowPeerKind, FlowQuery};
use gossip::service::{AllowList, Destination};

use super::connections::is_plain;
use crate::terminal::flow_gaps::warnings;

/// The lists, by the name that a policy uses for the client.
pub(super) type Lists = BTreeMap<String, AllowList>;

/// The outbound connections of a network's containers.
#[derive(Default)]
pub(super) struct Outbound {
    /// The name that a policy uses for each of the network's services and endpoints.
    clients: BTreeMap<FlowPeer, String>,
    lists: BTreeMap<String, BTreeSet<Destination>>,
    /// The names of each client's SRV, TXT and similar lookups, as entries.
    lookups: BTreeMap<String, BTreeSet<Destination>>,
    pub(super) warnings: BTreeSet<String>,
}

impl Outbound {
    /// Makes a service, given by its full name, get a list.
    pub(super) fn add_service(&mut self, name: &str) {
        let peer = FlowPeer { kind: FlowPeerKind::Service, name: name.into() };
        self.clients.insert(peer, name.into());
    }

    /// Makes the services and endpoints of a network get lists.
    pub(super) async fn add_clients(
        &mut self,
        client: &Client,
        network: &str,
    ) -> anyhow::Result<()> {
        for service in client.services().await? {
            if service.networks.iter().any(|on| on.network == network) {
                self.add_service(&service.name);
            }
        }
        for endpoint in
            client.network(network).await?.attached.iter().filter(|endpoint| endpoint.is_named())
        {
            // Compose gives each container its service's name as an alias.
            let alias = endpoint
                .labels
                .get(compose::SERVICE)
                .filter(|service| endpoint.aliases.contains(service));
            let peer = FlowPeer { kind: FlowPeerKind::Endpoint, name: endpoint.name.clone() };
            self.clients.insert(peer, alias.unwrap_or(&endpoint.name).clone());
        }
        Ok(())
    }

    pub(super) async fn read(
        &mut self,
        client: &Client,
        network: &str,
        since: Duration,
    ) -> anyhow::Result<()> {
        self.add_clients(client, network).await?;
        let query = FlowQuery { since_seconds: Some(since.as_secs() + 1), ..FlowQuery::default() };
        let history = client.flows(&query).await?;
        self.warnings.insert(warnings(&history));
        history.edges.iter().for_each(|edge| self.add(edge));
        Ok(())
    }

    fn add(&mut self, edge: &FlowEdge) {
        let Some(from) = self.clients.get(&edge.from) else { return };
        let (lists, port) = match edge.port {
            Some(port) => (&mut self.lists, format!("{port}/{}", edge.protocol)),
            None if edge.protocol == "dns" => (&mut self.lookups, LOOKUP_PORT.to_string()),
            // A list cannot allow ICMP alone, and an entry without ports would allow everything.
            None => return,
        };
        for host in &edge.outbound_hosts {
            let host = match host.parse() {
                Ok(IpAddr::V6(address)) => Some(format!("[{address}]")),
                _ => is_plain(host).then(|| host.clone()),
            };
            let entry = host.and_then(|host| format!("{host}:{port}").parse().ok());
            match entry.filter(|_| is_plain(from)) {
                Some(entry) => lists.entry(from.clone()).or_default().insert(entry),
                None => self.warnings.insert(format!(
                    "warning: a flow of {from:?} is omitted, because it has an invalid name\n"
                )),
            };
        }
    }

    /// Adds the looked-up names that no connection has put on a list.
    fn list_lookups(&mut self) {
        for (from, lookups) in std::mem::take(&mut self.lookups) {
            let list = self.lists.entry(from).or_default();
            for lookup in lookups {
                if !list.iter().any(|entry| entry.host == lookup.host) {
                    list.insert(lookup);
                    self.warnings.insert(format!(
                        "notice: names with port {LOOKUP_PORT} (discard) are listed only so that their SRV, TXT or similar records resolve\n"
                    ));
                }
            }
        }
    }

    /// Takes the lists that have been recorded.
    pub(super) fn take_lists(&mut self) -> Lists {
        self.list_lookups();
        let mut lists = Lists::new();
        for (from, entries) in std::mem::take(&mut self.lists) {
            match AllowList::try_from(entries) {
                Ok(list) => _ = lists.insert(from, list),
                Err(why) => self.warnings.extend([format!("warning: {from} is omitted: {why}\n")]),
            }
        }
        lists
    }
}

/// The commands that set the lists.
pub(super) fn commands(network: &str, lists: &Lists) -> String {
    let quoted = |entry: String| {
        if entry.starts_with('[') { format!(" '{entry}'") } else { format!(" {entry}") }
    };
    let mut text = String::new();
    for (from, list) in lists {
        let entries: String = list.texts::<Vec<_>>().into_iter().map(quoted).collect();
        text += &format!("overlayd policy allow-to --network {network} {from}{entries}\n");
    }
    text
}

/// The port of a name that only needs to resolve. An entry without a port would allow all ports of
/// the name's addresses.
const LOOKUP_PORT: u16 = 9;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_and_single_addresses_are_proposed() {
        let mut edge = crate::fixtures::flows::history(u64::MAX).edges.swap_remove(1);
        edge.outbound_hosts = [
            "a.example",
            "192.0.2.1",
            "2001:db8::1",
            "*.com",
            "0.0.0.0/0",
            "$(id).a",
            "--none",
            "a\nb",
        ]
        .map(String::from)
        .into();
        let mut outbound = Outbound::default();
        outbound.add(&edge);
        assert_eq!(commands("app", &outbound.take_lists()), "", "the client is on another network");
        outbound.clients.insert(edge.from.clone(), "web".into());
        outbound.add(&edge);
        assert_eq!(
            commands("app", &outbound.take_lists()),
            "overlayd policy allow-to --network app web a.example:443 192.0.2.1:443 '[2001:db8::1]:443'\n"
        );
        assert_eq!(outbound.warnings.len(), 1);
    }
}
