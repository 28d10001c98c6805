//! `overlayd policy learn`: derives policies and `allow_to` lists from observed traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use api::client::Client;
use api::compose;
use api::types::{Flow, FlowEdge, FlowPeer, FlowPeerKind, FlowQuery, SettingRequest};
use gossip::service::{AllowList, Destination};
use tokio::signal::unix::{SignalKind, signal};

use super::missing;
use crate::terminal::flow_gaps::warnings;
use crate::terminal::output::Io;

/// Records connections until the time is up or a signal arrives, then turns recording off.
pub(super) async fn run(
    client: &Client,
    network: &str,
    seconds: u64,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let name = client.network(network).await?.network.name;
    let mut outbound = Outbound::default();
    outbound.add_clients(client, &name).await?;
    let mut ended = signal(SignalKind::terminate())?;
    let mut interrupted = signal(SignalKind::interrupt())?;
    client.watch(&name, &SettingRequest { undo: false }).await?;
    io.explain(&format!("Watching {name}. Press Ctrl-C to stop early.\n"))?;
    let started = Instant::now();
    let span = Duration::from_secs(seconds);
    let mut is_over = false;
    while !is_over {
        is_over = tokio::select! {
            // cancel-safe: a timer, and signal streams that outlive the loop
            () = tokio::time::sleep(span.saturating_sub(started.elapsed()).min(READ_INTERVAL)) => started.elapsed() >= span,
            _ = interrupted.recv() => true,
            _ = ended.recv() => true,
        };
        if let Err(error) = outbound.read(client, &name, started.elapsed()).await {
            outbound.warnings.insert(format!("warning: outbound flows may be missing: {error}\n"));
        }
    }
    let (seen, refused) = tokio::join!(client.seen(), client.refused());
    client.watch(&name, &SettingRequest { undo: true }).await?;
    let seen = seen?;
    let refused = refused?;
    // Do not suggest policies for traffic that is already denied.
    let what = |flow: &Flow| Flow { packets: 0, ..flow.clone() };
    let refused: Vec<_> = refused.flows.iter().map(what).collect();
    let on_it = seen.flows.iter().filter(|flow| flow.network == name);
    let flows: Vec<_> = on_it.map(what).filter(|flow| !refused.contains(flow)).collect();
    let mut script = learnt(&name, &flows) + &outbound.commands(&name);
    if script.is_empty() {
        script = format!("No connections were seen on {name}.\n");
    }
    io.answer(&script)?;
    io.explain(&(missing(&seen) + &String::from_iter(outbound.warnings)))?;
    Ok(0)
}

/// The outbound connections of a network's containers.
#[derive(Default)]
struct Outbound {
    /// The name that a policy uses for each of the network's services and endpoints.
    clients: BTreeMap<FlowPeer, String>,
    lists: BTreeMap<String, BTreeSet<Destination>>,
    /// The names of each client's SRV, TXT and similar lookups, as entries.
    lookups: BTreeMap<String, BTreeSet<Destination>>,
    warnings: BTreeSet<String>,
}

impl Outbound {
    async fn add_clients(&mut self, client: &Client, network: &str) -> anyhow::Result<()> {
        for service in client.services().await? {
            if service.networks.iter().any(|on| on.network == network) {
                let peer = FlowPeer { kind: FlowPeerKind::Service, name: service.name.clone() };
                self.clients.insert(peer, service.name);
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

    async fn read(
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

    fn commands(&mut self, network: &str) -> String {
        self.list_lookups();
        let quoted = |entry: String| {
            if entry.starts_with('[') { format!(" '{entry}'") } else { format!(" {entry}") }
        };
        let mut text = String::new();
        for (from, entries) in std::mem::take(&mut self.lists) {
            match AllowList::try_from(entries) {
                Ok(list) => {
                    let entries: String = list.texts::<Vec<_>>().into_iter().map(quoted).collect();
                    text +=
                        &format!("overlayd policy allow-to --network {network} {from}{entries}\n");
                }
                Err(why) => self.warnings.extend([format!("warning: {from} is omitted: {why}\n")]),
            }
        }
        text
    }
}

/// Whether a name is safe in a command. Containers and workers choose the names, so none may act as
/// shell syntax, a flag, a wildcard or a range.
fn is_plain(name: &str) -> bool {
    !name.starts_with('-') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// The commands that allow the observed flows between endpoints.
fn learnt(network: &str, flows: &[Flow]) -> String {
    let mut seen: BTreeMap<(&str, &str), BTreeSet<(u16, &str)>> = BTreeMap::new();
    // A removed endpoint appears as its address. It gets no policy, because the address may be
    // reassigned.
    let is_gone = |name: &str| name.parse::<IpAddr>().is_ok();
    for flow in flows.iter().filter(|flow| !is_gone(&flow.from) && !is_gone(&flow.to)) {
        // A policy cannot allow ICMP alone, and a policy without ports would allow everything.
        let Some(port) = flow.port else { continue };
        seen.entry((&flow.from, &flow.to)).or_default().insert((port, flow.protocol.as_str()));
    }
    let mut text = String::new();
    for ((from, to), ports) in seen {
        let port = |(port, protocol): &(u16, &str)| match *protocol {
            "tcp" => port.to_string(),
            _ => format!("{port}/{protocol}"),
        };
        let ports: Vec<_> = ports.iter().map(port).collect();
        let ports = match ports.len() {
            0..=MAX_LEARNED_PORTS => format!(":{}", ports.join(",")),
            _ => String::new(),
        };
        text += &format!("overlayd policy allow --network {network} {from} {to}{ports}\n");
    }
    if text.is_empty() {
        return text;
    }
    text + &format!("overlayd policy isolate {network}\n")
}

/// How often the flow history is read. It reaches back only one hour.
const READ_INTERVAL: Duration = Duration::from_secs(60);
/// The port of a name that only needs to resolve. An entry without a port would allow all ports of
/// the name's addresses.
const LOOKUP_PORT: u16 = 9;
/// With more ports than this, `learn` allows all ports. A policy can list at most 256.
const MAX_LEARNED_PORTS: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observed_flows_become_commands() {
        let flow = |from: &str, to: &str, port, protocol: &str| Flow {
            network: "app".into(),
            from: from.into(),
            to: to.into(),
            protocol: protocol.into(),
            port: Some(port),
            packets: 3,
            policy: None,
        };
        let flows = [
            flow("web", "db", 5432, "tcp"),
            flow("web", "dns", 53, "udp"),
            flow("web", "dns", 53, "tcp"),
            flow("proxy", "web", 80, "tcp"),
            Flow { port: None, ..flow("monitor", "db", 0, "icmp") },
            flow("10.0.0.9", "web", 80, "tcp"),
        ];
        let many: Vec<_> = (1..100).map(|port| flow("a", "b", port, "tcp")).collect();
        assert!(learnt("app", &many).starts_with("overlayd policy allow --network app a b\n"));
        assert_eq!(
            learnt("app", &flows),
            "overlayd policy allow --network app proxy web:80\n\
             overlayd policy allow --network app web db:5432\n\
             overlayd policy allow --network app web dns:53,53/udp\n\
             overlayd policy isolate app\n"
        );
        assert_eq!(learnt("app", &[]), "");
    }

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
        assert_eq!(outbound.commands("app"), "", "the client is on another network");
        outbound.clients.insert(edge.from.clone(), "web".into());
        outbound.add(&edge);
        assert_eq!(
            outbound.commands("app"),
            "overlayd policy allow-to --network app web a.example:443 192.0.2.1:443 '[2001:db8::1]:443'\n"
        );
        assert_eq!(outbound.warnings.len(), 1);
    }
}
