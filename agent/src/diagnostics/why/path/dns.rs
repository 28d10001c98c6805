//! Judges a DNS look-up, using the records to explain a missing answer.

use std::net::{IpAddr, SocketAddr};

use api::text::some_of;
use api::types::Event;
use desired::allow_to::AllowLists;
use desired::names_of;
use desired::services::{is_hostname, tasks_name};
use gossip::service::Service;
use gossip::{ClusterState, Endpoint, Network, Tag};
use requests::names;
use requests::policies::border;

use super::place;
use crate::diagnostics::why::client::Client;
use crate::diagnostics::why::facts::{
    DnsFacts, DnsReply, Fact, MAX_ADDRESSES, Resolution, SourceFacts,
};
use crate::diagnostics::why::finding::{Finding, Stage, clauses, untrusted};
use crate::diagnostics::why::unknown_name::UnknownName;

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

/// Whether the destination is a DNS name, and neither an address nor a replica's name.
pub(in crate::diagnostics::why) fn needs_lookup(state: &ClusterState, to: &str) -> bool {
    to.parse::<IpAddr>().is_err() && replicas(state, to).is_empty()
}

/// The endpoints that the destination means on any network, according to the records.
pub(in crate::diagnostics::why) fn endpoints_at<'a>(
    state: &'a ClusterState,
    to: &str,
) -> Vec<&'a Endpoint> {
    let mut found = replicas(state, to);
    for network in state.networks.values() {
        let addresses = match holder(state, network, to) {
            Some(Holder { service: Some(service), .. }) => {
                let backends = state.backends_of(service).into_iter();
                found.extend(backends.map(|backend| backend.endpoint));
                continue;
            }
            Some(holder) => holder.addresses,
            None => Vec::from_iter(to.parse::<IpAddr>()),
        };
        for address in addresses {
            found.extend(state.endpoints.with(Tag::Address(network.id, address)));
        }
    }
    found
}

/// The endpoints that `stack ps` calls `name`, unless that is a DNS name of something else.
fn replicas<'a>(state: &'a ClusterState, name: &str) -> Vec<&'a Endpoint> {
    let is_dns_name = state.networks.values().any(|network| holder(state, network, name).is_some());
    if is_dns_name { Vec::new() } else { names::replicas_named(state, name) }
}

pub(super) fn resolve<'a>(
    state: &'a ClusterState,
    client: &Client<'_>,
    name: &str,
    source: &Fact<SourceFacts>,
    events: &[Event],
) -> Destination<'a> {
    if let Ok(address) = name.parse::<IpAddr>() {
        let addresses = vec![address.to_canonical()];
        return Destination { addresses, is_resolved: true, ..Destination::default() };
    }
    let replicas = replicas(state, name);
    let networks = replicas.iter().map(|replica| replica.body.network);
    if let Some(network) = networks.min_by_key(|network| client.on(*network).is_none()) {
        let on_network = replicas.iter().filter(|replica| replica.body.network == network);
        let addresses: Vec<_> = on_network.flat_map(|replica| replica.body.addresses()).collect();
        let shown = some_of(&Vec::from_iter(addresses.iter().map(ToString::to_string)));
        let finding = Some(Stage::Dns.ok(format!("not needed, the replica {name} has {shown}")));
        return Destination { addresses, is_resolved: true, service: None, finding };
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
    // Inside a backend, the name of its service resolves to that backend.
    let is_own_service = |holder: &&Holder<'_>| {
        holder.service.zip(client.on(holder.network.id)).is_some_and(|(service, own)| {
            service.matches(own) && own.body.addresses().any(|address| answer.contains(&address))
        })
    };
    let holder = visible.iter().find(explains).or_else(|| visible.iter().find(is_own_service));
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
                let network = &holder.network.settings.name;
                let own = client.network_names();
                Stage::Dns.fail(
                    format!(
                        "{name} is on network {network}, but {} is only on {own}",
                        client.name()
                    ),
                    format!("{}.", client.attach_advice(&format!("network {network}"))),
                )
            }
            (None, None) => unresolved(state, client, name, reply, upstreams, events),
        },
    };
    let finding = match (facts, source) {
        (Some(DnsFacts::Lookup { reply, .. }), Ok(SourceFacts { resolution, .. })) => {
            let shadowed = visible.first().filter(|_| holder.is_none());
            with_files(finding, &client.name(), name, resolution.as_ref(), reply, shadowed)
        }
        _ => finding,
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

/// Adds the effect of the client's own files to a finding. `shadowed` has the name in the cluster,
/// but none of the addresses in the answer.
fn with_files(
    finding: Finding,
    client: &str,
    name: &str,
    resolution: Option<&Resolution>,
    reply: &DnsReply,
    shadowed: Option<&Holder<'_>>,
) -> Finding {
    let message = &finding.message;
    let file = format!("/etc/resolv.conf in {client}");
    let use_ours = format!("Make 127.0.0.11 the first nameserver of {file}.");
    let is_found = matches!(reply, DnsReply::Addresses(found) if !found.is_empty());
    let (origin, hint) = match resolution {
        Some(Resolution::Foreign(server)) if !is_found => {
            let result = if reply.has_failed() {
                describe(reply)
            } else {
                format!("has no address for {name}")
            };
            return Stage::Dns
                .fail(format!("{file} selects the DNS server {server}, which {result}"), use_ours);
        }
        Some(Resolution::Skipped(_)) if shadowed.is_some() => {
            (format!("a fallback server of {file}"), use_ours)
        }
        Some(Resolution::Skipped(server)) => {
            return Stage::Dns.warn(
                format!("{message}, but {server}, an earlier server of {file}, does not respond"),
                use_ours,
            );
        }
        Some(Resolution::Unreadable(error)) if is_found => {
            let error = untrusted(error);
            return Stage::Dns.warn(
                format!("{message} at overlayd's resolver, but the client's files cannot be read: {error}"),
                format!("Check /etc/hosts and {file}, which this test did not use."),
            );
        }
        None if finding.hint.is_none() => {
            return Stage::Dns
                .not_checked(format!("{message}, but that host's agent does not read {file}"));
        }
        None | Some(Resolution::Direct | Resolution::Unreadable(_)) => return finding,
        Some(Resolution::Foreign(server)) => (format!("the server {server} of {file}"), use_ours),
        Some(Resolution::Hosts) => (
            format!("/etc/hosts in {client}"),
            format!("Remove {name} from /etc/hosts in {client}; see extra_hosts and --add-host."),
        ),
        Some(Resolution::Searched(full)) => (
            format!("{}, by the search domains of {file}", untrusted(full)),
            format!("Set ndots:0 in {file}, or remove that search domain."),
        ),
    };
    let message = format!("{message}, from {origin}");
    match shadowed {
        Some(holder) => {
            Stage::Dns.fail(format!("{message}, which hides {}", holder.description), hint)
        }
        None => Finding { message, ..finding },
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
            || aliases.any(|alias| {
                alias.eq_ignore_ascii_case(name)
                    || tasks_name(service, &network.dns_name(), alias).as_deref() == Some(name)
            })
    };
    if let Some(service) = state.services_on(network.id).find(has_name) {
        let is_vip = tasks_of.is_none() && !is_hostname(state, service, name);
        let vips = service.body.networks[&network.id].vips().filter(|_| is_vip);
        let mut addresses: Vec<_> = vips.collect();
        if addresses.is_empty() {
            let backends =
                state.backends_of(service).into_iter().map(|backend| &backend.endpoint.body);
            let backends = backends.filter(|body| body.network == network.id);
            addresses.extend(backends.flat_map(|body| body.addresses()));
        }
        let description = format!("service {}", service.name());
        return Some(Holder { network, service: Some(service), addresses, description });
    }
    let endpoints: Vec<_> = state.endpoints.with(Tag::Name(network.id, name)).collect();
    let description = match endpoints.as_slice() {
        [] => return None,
        [endpoint] => format!("endpoint {}", place(endpoint, state)),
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
    let shown = answer.iter().map(ToString::to_string);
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
    events: &[Event],
) -> Finding {
    let unknown = format!("nothing on {} is named {name}", client.network_names());
    let networks =
        client.endpoints.iter().filter_map(|endpoint| state.networks.get(&endpoint.body.network));
    let networks: Vec<&Network> = networks.collect();
    if let Some(known) = UnknownName::explain(state, events, &networks, name) {
        return Stage::Dns.fail(known.message(&unknown), known.hint());
    }
    if networks.iter().all(|network| network.body.internal) {
        return Stage::Dns.fail(
            format!("{unknown}, and internal networks resolve no external names"),
            format!(
                "{}, unless the name is wrong.",
                client.attach_advice("a network that is not internal")
            ),
        );
    }
    if matches!(reply, DnsReply::NxDomain)
        && let Some(restriction) = AllowLists::new(state).restriction(&client.endpoints)
        && restriction.allowing(state, Some(name), None, None).is_none()
    {
        let lists = border::allow_to(state, restriction.lists.keys());
        return Stage::Dns.fail(
            format!("{unknown}, and it is not in {lists}"),
            format!("If it is an external host, add {name} and its port to allow_to."),
        );
    }
    let either = |external: &str| {
        format!(
            "If {name} is a container, check that it runs and has that name: overlayd endpoint ls. Otherwise {external}."
        )
    };
    match (reply, failing(upstreams)) {
        (DnsReply::NxDomain | DnsReply::Addresses(_), _) => Stage::Dns.fail(
            format!("{unknown}, and upstream DNS has no address for it"),
            "Check that the container runs and has that name: overlayd endpoint ls",
        ),
        (_, Some(failing)) => Stage::Dns.fail(
            format!("{unknown}, and {failing}"),
            either("repair that DNS server, or set another with the agent's dns.upstreams"),
        ),
        (reply, None) => Stage::Dns.fail(
            format!("{unknown}, and the resolver {} for it", describe(reply)),
            either("check the agent's dns.upstreams, and the host's and client's DNS servers"),
        ),
    }
}

fn no_resolver(state: &ClusterState, client: &Client<'_>, keeper_responds: bool) -> Finding {
    let name = client.name();
    let host = state.node_name(client.endpoint.node);
    if keeper_responds {
        Stage::Dns.fail(
            format!("the resolver at 127.0.0.11 in {name} does not answer, although the keeper on {host} runs"),
            format!("Check the firewall rules and the loopback interface in {name}."),
        )
    } else {
        Stage::Dns.fail(
            format!("the keeper on {host}, which serves DNS, is stopped or hangs"),
            format!("On {host}, run systemctl restart overlayd-keeper."),
        )
    }
}

/// Describes the upstream servers that give no usable answer.
fn failing(upstreams: &[(SocketAddr, DnsReply)]) -> Option<String> {
    let failing = upstreams.iter().filter(|(_, reply)| reply.has_failed());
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
