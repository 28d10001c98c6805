//! Builds and lists the policies that have `allow_to` or `sources`.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::types::{AllowToRequest, Policy, SourcesRequest};
use codes::ErrorCode;
use desired::rules::members;
use gossip::service::{Exposed, PublishedPort, Service};
use gossip::{ClusterState, Network, Party, PolicyBody};

use super::{NewPolicy, answers_to, create, nobody, party, shown};
use crate::{lists, names};

/// Builds a policy that restricts outbound connections.
///
/// # Errors
/// The request is invalid, or its network is unknown, ambiguous or physical.
pub fn allow_to(state: &ClusterState, request: &AllowToRequest) -> Result<NewPolicy, Failure> {
    let from = party(&request.from)?;
    let allow_to = Some(lists::allow_to(&request.allow_to)?);
    let network = network_of(state, request.network.as_deref(), &from, "allow_to")?;
    let body = PolicyBody::new(network.id, from, Party::Everyone, BTreeSet::new());
    create(state, network, PolicyBody { allow_to, ..body })
}

/// Builds a policy that restricts the clients of published ports.
///
/// # Errors
/// As [`allow_to`].
pub fn allow_sources(state: &ClusterState, request: &SourcesRequest) -> Result<NewPolicy, Failure> {
    let to = party(&request.to)?;
    let sources = Some(lists::sources(&request.sources)?);
    let network = network_of(state, request.network.as_deref(), &to, "sources")?;
    check_published(state, network, &to, &request.ports)?;
    let body = PolicyBody::new(network.id, Party::Everyone, to, request.ports.clone());
    create(state, network, PolicyBody { sources, ..body })
}

/// The lists of a network and of its policies.
pub(super) fn on_network(state: &ClusterState, network: &Network) -> Vec<Policy> {
    let own = PolicyBody { allow_to: network.settings.allow_to.clone(), ..blank(network) };
    let own = own.is_list().then(|| Policy {
        id: None,
        set_by: Some("network".into()),
        ..shown(own.id(), &own, network)
    });
    let stored = state
        .policies
        .iter()
        .filter(|(_, policy)| policy.holds && policy.is_list() && policy.network == network.id);
    own.into_iter().chain(stored.map(|(id, body)| shown(*id, body, network))).collect()
}

/// A service's lists, in the form of policies. The caller sets their ID and origin.
pub(super) fn of_service(service: &Service, network: &Network) -> Vec<Policy> {
    let spec = &service.body.spec;
    let named = || Party::Named(spec.name.clone());
    let mut by_list: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (index, port) in spec.ports.iter().enumerate() {
        by_list.entry(spec.sources_of(index)).or_default().insert(range(port, port.published));
    }
    // Without ports, the service-wide list still covers those that the containers publish.
    if spec.ports.is_empty() {
        by_list.insert(spec.sources.as_ref(), BTreeSet::new());
    }
    let outbound = PolicyBody { from: named(), allow_to: spec.allow_to.clone(), ..blank(network) };
    let inbound = by_list.into_iter().map(|(list, ports)| PolicyBody {
        to: named(),
        ports,
        sources: list.cloned(),
        ..blank(network)
    });
    let lists = [outbound].into_iter().chain(inbound).filter(PolicyBody::is_list);
    lists.map(|body| shown(body.id(), &body, network)).collect()
}

fn blank(network: &Network) -> PolicyBody {
    PolicyBody::new(network.id, Party::Everyone, Party::Everyone, BTreeSet::new())
}

/// The named network, or else the only network that `party` is on.
fn network_of<'a>(
    state: &'a ClusterState,
    named: Option<&str>,
    party: &Party,
    key: &str,
) -> Result<&'a Network, Failure> {
    let has_party = |network: &&Network| {
        !members(state, network, party).is_empty() || !services(state, network, party).is_empty()
    };
    let networks = match named {
        Some(name) => vec![names::find_network(state, name)?],
        None => state.networks.values().filter(has_party).collect(),
    };
    match networks.as_slice() {
        [] => Err(nobody(party, None)),
        [network] if network.body.is_physical() => {
            Err(lists::on_physical_network(key, &network.settings.name))
        }
        [network] => Ok(network),
        several => {
            let names: Vec<_> =
                several.iter().map(|network| network.settings.name.as_str()).collect();
            let message = format!("{party} is on several networks: {}", names.join(", "));
            Err(Failure::bad_request(ErrorCode::Ambiguous, message)
                .hint("choose one with --network NETWORK"))
        }
    }
}

/// The services that `party` names.
fn services<'a>(state: &'a ClusterState, network: &Network, party: &Party) -> Vec<&'a Service> {
    let Party::Named(name) = party else { return Vec::new() };
    state.services_on(network.id).filter(|service| answers_to(service, network.id, name)).collect()
}

/// Refuses a container port in place of its published port, because that would restrict nothing.
fn check_published(
    state: &ClusterState,
    network: &Network,
    to: &Party,
    ports: &BTreeSet<Exposed>,
) -> Result<(), Failure> {
    let of_endpoints =
        members(state, network, to).into_iter().flat_map(|id| &state.endpoints[&id].body.ports);
    let of_services =
        services(state, network, to).into_iter().flat_map(|service| &service.body.spec.ports);
    let known: Vec<_> = of_services.chain(of_endpoints).collect();
    let is_listed = |own: Exposed| {
        ports.iter().any(|range| {
            range.protocol == own.protocol && range.first <= own.last && own.first <= range.last
        })
    };
    if known.iter().any(|port| is_listed(range(port, port.published))) {
        return Ok(());
    }
    let Some(port) = known.iter().find(|port| is_listed(range(port, port.target))) else {
        return Ok(());
    };
    let target = range(port, port.target);
    let published = range(port, port.published);
    let message =
        format!("{target} is a container port of {to}, which is published as {published}");
    Err(Failure::bad_request(ErrorCode::BadRequest, message)
        .hint("give the published port, or omit the ports to restrict all"))
}

fn range(port: &PublishedPort, first: u16) -> Exposed {
    let last = first.saturating_add(port.count.saturating_sub(1));
    Exposed { first, last, protocol: port.protocol }
}
