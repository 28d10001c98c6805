//! Judges a DNS look-up, using the records to explain a missing answer.

use std::net::{IpAddr, SocketAddr};

use api::text::some_of;
use desired::names_of;
use gossip::service::Service;
use gossip::{ClusterState, Network, Tag};
use requests::names;

use crate::diagnostics::why::client::Client;
use crate::diagnostics::why::facts::{DnsFacts, DnsReply, Fact, SourceFacts};
use crate::diagnostics::why::finding::{Finding, Stage, clauses};

/// What the destination name or address resolves to.
#[derive(Default)]
pub(super) struct Destination<'a> {
    /// The addresses in the DNS answer. If the answer is empty, they come from the cluster's
    /// records, so that later stages can find the cause.
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the client gets these addresses.
    pub(super) is_resolved: bool,
    pub(super) service: Option<(&'a Network, &'a Service)>,
    pub(super) finding: Option<Finding>,
}

/// The service or endpoints that have a name on one network.
struct Holder<'a> {
    network: &'a Network,
    service: Option<&'a Service>,
    addresses: Vec<IpAddr>,
    description: String,
}

pub(super) fn resolve<'a>(
    state: &'a ClusterState,
    client: &Client<'_>,
    name: &str,
    source: &Fact<SourceFacts>,
) -> Destination<'a> {
    if let Ok(address) = name.parse::<IpAddr>() {
        let addresses = vec![address.to_canonical()];
        return Destination { addresses, is_resolved: true, ..Destination::default() };
    }
    let holders = state.networks.values().filter_map(|network| holder(state, network, name));
    let (visible, hidden): (Vec<_>, Vec<_>) =
        holders.partition(|holder| client.on(holder.network.id).is_some());
    let facts = source.as_ref().ok().and_then(|source| source.dns.as_ref());
    let answer = match facts {
        Some(DnsFacts::Lookup { reply: DnsReply::Addresses(addresses), .. }) => {
            &addresses[..addresses.len().min(MAX_ADDRESSES)]
        }
        _ => &[],
    };
    // Choose a holder that matches the DNS answer. A link or a scoped name may resolve to something
    // other than the holder of the network-wide name.
    let explains = |holder: &&Holder<'_>| {
        answer.is_empty() || answer.iter().any(|address| holder.addresses.contains(address))
    };
    let holder = visible.iter().find(explains);
    let finding = match facts {
        None => Stage::Dns.not_checked(
            source
                .as_ref()
                .err()
                .map_or("the client's host returned no result", |missing| &missing.reason),
        ),
        Some(DnsFacts::NoResolver { keeper_responds }) => {
            no_resolver(state, client, *keeper_responds)
        }
        Some(DnsFacts::Lookup { upstreams, .. }) if !answer.is_empty() => {
            resolved(name, answer, holder, upstreams)
        }
        Some(DnsFacts::Lookup { reply, upstreams }) => match (holder, hidden.first()) {
            (Some(holder), _) => Stage::Dns.warn(
                format!("{name} ({}) has no address records", holder.description),
                format!("On {}, run overlayd status.", state.node_name(client.endpoint.node)),
            ),
            (None, Some(holder)) => {
                let (network, own) = (&holder.network.settings.name, client.network_names(state));
                Stage::Dns.fail(
                    format!(
                        "{name} is on network {network}, but {} is only on {own}",
                        client.name()
                    ),
                    format!("Attach {} to network {network}.", client.name()),
                )
            }
            (None, None) => unresolved(state, client, name, reply, upstreams),
        },
    };
    Destination {
        addresses: match (answer, holder) {
            ([], Some(holder)) => holder.addresses.clone(),
            _ => answer.to_vec(),
        },
        is_resolved: !answer.is_empty(),
        service: holder.and_then(|holder| Some((holder.network, holder.service?))),
        finding: Some(finding),
    }
}

/// Looks a name up in the records, in any of the forms that the resolver accepts.
fn holder<'a>(state: &'a ClusterState, network: &'a Network, name: &str) -> Option<Holder<'a>> {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let name = name.strip_suffix(&format!(".{}", dns::DOMAIN)).unwrap_or(&name);
    let name = name.strip_suffix(&format!(".{}", network.dns_name())).unwrap_or(name);
    let tasks_of = name.strip_prefix("tasks.");
    let has_name = |service: &&Service| {
        let mut aliases = service.body.networks[&network.id].aliases.iter();
        names_of(service, network.id).iter().any(|own| own == tasks_of.unwrap_or(name))
            || aliases.any(|alias| alias.eq_ignore_ascii_case(name))
    };
    if let Some(service) = state.services_on(network.id).find(has_name) {
        let vips = service.body.networks[&network.id].vips().filter(|_| tasks_of.is_none());
        let mut addresses: Vec<_> = vips.collect();
        if addresses.is_empty() {
            let backends = state.backends_of(service).into_iter().map(|it| &it.endpoint.body);
            let backends = backends.filter(|body| body.network == network.id);
            addresses.extend(backends.flat_map(|body| body.addresses()));
        }
        let description = format!("service {}", service.name());
        return Some(Holder { network, service: Some(service), addresses, description });
    }
    let endpoints: Vec<_> = state.endpoints.with(Tag::Name(network.id, name)).collect();
    let description = match endpoints.as_slice() {
        [] => return None,
        [endpoint] => format!("endpoint {}", names::place(endpoint, state)),
        several => format!("{} endpoints", several.len()),
    };
    let addresses = endpoints.iter().flat_map(|endpoint| endpoint.body.addresses()).collect();
    Some(Holder { network, service: None, addresses, description })
}

fn resolved(
    name: &str,
    answer: &[IpAddr],
    holder: Option<&Holder<'_>>,
    upstreams: &[(SocketAddr, DnsReply)],
) -> Finding {
    let ipv4 = answer.iter().any(IpAddr::is_ipv4);
    let shown = answer.iter().filter(|it| it.is_ipv4() == ipv4).map(ToString::to_string);
    let mut message = format!("{name} is {}", some_of(&shown.collect::<Vec<_>>()));
    message.extend(holder.map(|holder| format!(" ({})", holder.description)));
    match failing(upstreams) {
        None => Stage::Dns.ok(message),
        Some(failing) => Stage::Dns.warn(format!("{message}, but {failing}"), UPSTREAM_HINT),
    }
}

/// Explains a failure for a name that no endpoint or service has.
fn unresolved(
    state: &ClusterState,
    client: &Client<'_>,
    name: &str,
    reply: &DnsReply,
    upstreams: &[(SocketAddr, DnsReply)],
) -> Finding {
    let unknown = format!("nothing on {} is named {name}", client.network_names(state));
    let mut networks =
        client.endpoints.iter().filter_map(|it| state.networks.get(&it.body.network));
    if networks.all(|network| network.body.internal) {
        return Stage::Dns.fail(
            format!("{unknown}, and internal networks resolve no external names"),
            format!(
                "Check the name, or attach {} to a network that is not internal.",
                client.name()
            ),
        );
    }
    match (reply, failing(upstreams)) {
        (DnsReply::NxDomain | DnsReply::Addresses(_), _) => Stage::Dns.fail(
            format!("{unknown}, and upstream DNS has no address for it"),
            "Check the spelling, and that the container runs: overlayd endpoint ls",
        ),
        (_, Some(failing)) => Stage::Dns.fail(format!("{unknown}, and {failing}"), UPSTREAM_HINT),
        (reply, None) => Stage::Dns.fail(
            format!("{unknown}, and the resolver {} for it", describe(reply)),
            "Check dns.upstreams in the agent's configuration, and the DNS servers of the host and the container.",
        ),
    }
}

fn no_resolver(state: &ClusterState, client: &Client<'_>, keeper_responds: bool) -> Finding {
    let (name, host) = (client.name(), state.node_name(client.endpoint.node));
    match keeper_responds {
        false => Stage::Dns.fail(
            format!("the keeper on {host}, which serves DNS, is stopped or hangs"),
            format!("On {host}, run systemctl restart overlayd-keeper."),
        ),
        true => Stage::Dns.fail(
            format!("the resolver at 127.0.0.11 in {name} does not answer, although the keeper on {host} runs"),
            format!("Check the firewall rules and the loopback interface in {name}."),
        ),
    }
}

/// Describes the upstream servers that give no usable answer.
fn failing(upstreams: &[(SocketAddr, DnsReply)]) -> Option<String> {
    let failing = upstreams.iter();
    let failing = failing.filter(|(_, it)| matches!(it, DnsReply::Error(_) | DnsReply::NoResponse));
    let failing: Vec<_> = failing
        .map(|(server, reply)| format!("upstream DNS server {server} {}", describe(reply)))
        .collect();
    (!failing.is_empty()).then(|| clauses(&failing))
}

fn describe(failure: &DnsReply) -> String {
    match failure {
        DnsReply::Error(2) => "returns SERVFAIL".into(),
        DnsReply::Error(5) => "returns REFUSED".into(),
        DnsReply::Error(code) => format!("returns error {code}"),
        _ => "does not respond".into(),
    }
}

const UPSTREAM_HINT: &str =
    "Repair that DNS server, or set another with dns.upstreams in the agent's configuration.";
const MAX_ADDRESSES: usize = 256;
