//! Evaluates `overlayd policy test`: between endpoints, to the outside, and to a published port.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::error::Failure;
use api::types::{PolicyTest, PolicyVerdict};
use codes::ErrorCode;
use desired::addresses::families;
use desired::local::Places;
use desired::ports::{NodePort, Publisher, loopback, published_on};
use desired::rules::{Rules, Verdict, members};
use desired::sources::SourceLists;
use gossip::service::{Destination, Exposed, HostPattern};
use gossip::{ClusterState, Network, Party};

use super::border::{self, Border};
use super::node_port::{self, PortVerdict};
use super::{answers_to, describe_denial, describe_rule, network_of, nobody, outside, party};
use crate::names::{display_name, own_name, replicas_named};
use crate::{containers, endpoints, names};

/// Whether every matching client may reach every matching destination, and why.
///
/// # Errors
/// The request is invalid, its network is unknown or ambiguous, or a party matches no endpoint.
pub fn test(state: &ClusterState, request: &PolicyTest) -> Result<PolicyVerdict, Failure> {
    let mut named = request.network.clone();
    if let Some(client) = outside_address(state, &request.from) {
        let to = tested_party(state, &request.to, &mut named)?;
        return inbound(state, &networks(state, named)?, client, &to, request.port);
    }
    let from = tested_party(state, &request.from, &mut named)?;
    if is_outside(state, &request.to) {
        return outbound(state, &networks(state, named)?, &from, request);
    }
    let to = tested_party(state, &request.to, &mut named)?;
    let network = network_of(state, named.as_deref(), &from, &to)?;
    let mut ends = [&from, &to].into_iter().map(|party| {
        let members = members(state, network, party);
        if members.is_empty() { Err(nobody(party, Some(network))) } else { Ok(members) }
    });
    let (Some(clients), Some(servers)) = (ends.next(), ends.next()) else {
        unreachable!("there are two parties")
    };
    let clients = clients?;
    let servers = servers?;
    let verdict = |allowed, reason| {
        Ok(PolicyVerdict { network: network.settings.name.clone(), allowed, reason })
    };
    let rules = Rules::for_network(state, network);
    let at = request.port.map_or_else(String::new, |port| format!(" on {port}"));
    let pairs = clients.iter().flat_map(|c| servers.iter().map(move |s| (*c, *s)));
    let mut by = None;
    for (client, server) in pairs.filter(|(client, server)| client != server) {
        match rules.as_ref().map(|rules| rules.verdict(client, server, request.port)) {
            None | Some(Verdict::Open) => {}
            Some(Verdict::Allowed(rule)) => by = by.or(Some(rule)),
            Some(Verdict::Refused) => {
                let [client, server_name] =
                    [client, server].map(|id| display_name(&state.endpoints[&id], state));
                let about = describe_denial(state, rules.iter().flat_map(|r| r.about(server)));
                return verdict(false, format!("{client} cannot reach {server_name}{at}: {about}"));
            }
        }
    }
    let reason = match by {
        Some(rule) if request.port.is_none() && !rule.ports.is_empty() => {
            format!("{from} can reach {to} on some ports: {}", describe_rule(state, rule))
        }
        Some(rule) => format!("{from} can reach {to}{at}: {}", describe_rule(state, rule)),
        None => format!("{from} can reach {to}{at}{}", PolicyVerdict::NOT_ISOLATED),
    };
    verdict(true, reason)
}

/// Evaluates `allow_to` for each container of `from`.
fn outbound(
    state: &ClusterState,
    networks: &[&Network],
    from: &Party,
    request: &PolicyTest,
) -> Result<PolicyVerdict, Failure> {
    let address = outside_address(state, &request.to);
    let name = address.is_none().then_some(request.to.as_str());
    let to =
        request.port.map_or_else(|| request.to.clone(), |port| format!("{} on {port}", request.to));
    let each = |range: Exposed| {
        (range.first..=range.last).map(move |port| Some((range.protocol, port))).collect()
    };
    let ports: Vec<_> = request.port.map_or_else(|| vec![None], each);
    let mut border = Border::new(state);
    let mut allowed = None;
    let mut checked = Vec::new();
    for network in networks {
        for id in members(state, network, from) {
            let client = &state.endpoints[&id];
            let judge = |port: &Option<_>| node_port::judge(state, client, address?, (*port)?);
            match ports.first().filter(|_| ports.len() == 1).and_then(judge) {
                Some(PortVerdict::Refused(why)) => {
                    let reason =
                        format!("{} cannot reach {to}: {why}", display_name(client, state));
                    return Ok(verdict(network, false, reason));
                }
                Some(PortVerdict::Allowed(why)) => {
                    let reason = format!("{from} can reach {to}: {why}");
                    allowed.get_or_insert_with(|| verdict(network, true, reason));
                    continue;
                }
                None => {}
            }
            let Some(restriction) = border.restriction(client) else {
                allowed.get_or_insert_with(|| {
                    verdict(
                        network,
                        true,
                        format!("{from} can reach {to}: no allow_to restricts it"),
                    )
                });
                continue;
            };
            if checked.contains(&restriction) {
                continue;
            }
            let entries = ports
                .iter()
                .map(|port| border::allowing(state, &restriction, name, address, *port));
            let Some((by, entry)) =
                entries.collect::<Option<Vec<_>>>().and_then(|mut all| all.pop())
            else {
                let lists = border::allow_to(state, restriction.lists.keys());
                let mut reason = format!(
                    "{} cannot reach {to}: it is not in {lists}",
                    display_name(client, state)
                );
                if address.is_some()
                    && ports.iter().all(|port| border::has_name_for(&restriction, *port))
                {
                    reason += ", unless the container resolves a listed name to it";
                }
                return Ok(verdict(network, false, reason));
            };
            let list = border::allow_to(state, [&by]);
            allowed = Some(verdict(
                network,
                true,
                format!("{from} can reach {to}: {entry} is in {list}"),
            ));
            checked.push(restriction);
        }
    }
    allowed.ok_or_else(|| nobody(from, networks.first().copied().filter(|_| networks.len() == 1)))
}

/// Evaluates `sources` for the `wanted` published ports of `to`, or else for all of them.
fn inbound(
    state: &ClusterState,
    networks: &[&Network],
    client: IpAddr,
    to: &Party,
    wanted: Option<Exposed>,
) -> Result<PolicyVerdict, Failure> {
    let lists = SourceLists::new(state);
    let mut allowed = None;
    let ports = published_by(state, networks, to);
    for found in &ports {
        let protocol = found.port.protocol;
        let first = found.port.published;
        let is_wanted = |number: &u16| {
            wanted.is_none_or(|range| {
                range.protocol == protocol && (range.first..=range.last).contains(number)
            })
        };
        for number in (first..=u16::MAX).take(found.port.count.into()).filter(is_wanted) {
            let to = format!("{to} on {number}/{protocol}");
            if let Some(place) = bound_out_of_reach(found, client) {
                let serves = |other: &NodePort<'_>| {
                    other.port.has(protocol, number) && bound_out_of_reach(other, client).is_none()
                };
                if ports.iter().any(serves) {
                    continue;
                }
                let reason = format!("{client} cannot reach {to}: it is published on {place} only");
                return Ok(verdict(found.network, false, reason));
            }
            let link = found.port.interface.as_ref().filter(|_| !client.is_loopback());
            let link = link.map(|name| format!(" if it arrives on interface {name}"));
            let link = link.unwrap_or_default();
            let restriction = lists.restriction(found, number, &Places::default());
            let Some(restriction) = restriction.filter(|_| !client.is_loopback()) else {
                let why = if client.is_loopback() {
                    "a host's own programs are always allowed"
                } else {
                    "the port is open to all clients"
                };
                allowed.get_or_insert_with(|| {
                    verdict(found.network, true, format!("{client} can reach {to}{link}: {why}"))
                });
                continue;
            };
            let Some((by, range)) = restriction.allowing(client) else {
                let lists = border::sources(state, restriction.lists.keys());
                return Ok(verdict(
                    found.network,
                    false,
                    format!("{client} cannot reach {to}: it is not in {lists}"),
                ));
            };
            let list = border::sources(state, [&by]);
            allowed = Some(verdict(
                found.network,
                true,
                format!("{client} can reach {to}{link}: {range} is in {list}"),
            ));
        }
    }
    allowed.ok_or_else(|| {
        let port = wanted.map_or_else(|| "a port".into(), |port| port.to_string());
        Failure::not_found(
            ErrorCode::UnknownParty,
            format!("no service or endpoint that matches {to} publishes {port}"),
        )
        .hint("name the published port, not the container's: overlayd service ls")
    })
}

/// Where a port is published, if no client with this address can connect there.
fn bound_out_of_reach(on: &NodePort<'_>, client: IpAddr) -> Option<String> {
    let other_family = on.port.host_ip.filter(|ip| ip.is_ipv4() != client.is_ipv4());
    let loopback = loopback(on.port).filter(|_| !client.is_loopback());
    let has_family =
        families(on.network).any(|(_, subnet)| subnet.addr().is_ipv4() == client.is_ipv4());
    let only_family = (!has_family).then(|| if client.is_ipv4() { "IPv6" } else { "IPv4" }.into());
    loopback.or(other_family.map(|ip| ip.to_string())).or(only_family)
}

/// The ports that a party publishes, each once.
fn published_by<'a>(
    state: &'a ClusterState,
    networks: &[&Network],
    party: &Party,
) -> Vec<NodePort<'a>> {
    let mut publishers = BTreeSet::new();
    for network in networks {
        let members = members(state, network, party);
        let services = state.services_on(network.id).filter(|service| {
            matches!(party, Party::Named(name) if answers_to(service, network.id, name))
                || state
                    .backends_of(service)
                    .iter()
                    .any(|backend| members.contains(&backend.endpoint.body.id))
        });
        publishers.extend(services.map(|service| Publisher::Service(service.id)));
        publishers.extend(members.into_iter().map(Publisher::Endpoint));
    }
    let mut seen = BTreeSet::new();
    let all = state.nodes.keys().flat_map(|node| published_on(state, *node, |_| true));
    all.filter(|entry| {
        publishers.contains(&entry.publisher)
            && seen.insert((entry.publisher, entry.port.to_string()))
    })
    .collect()
}

fn verdict(network: &Network, allowed: bool, reason: String) -> PolicyVerdict {
    PolicyVerdict { network: network.settings.name.clone(), allowed, reason }
}

/// The named network, or else all.
fn networks(state: &ClusterState, named: Option<String>) -> Result<Vec<&Network>, Failure> {
    Ok(match named {
        Some(name) => vec![names::find_network(state, &name)?],
        None => state.networks.values().collect(),
    })
}

/// Parses an address that is on no overlay network.
fn outside_address(state: &ClusterState, text: &str) -> Option<IpAddr> {
    let address = text.trim_matches(['[', ']']).parse::<IpAddr>().ok()?.to_canonical();
    let overlays = state.networks.values().filter(|network| !network.body.is_physical());
    overlays.flat_map(families).all(|(_, subnet)| !subnet.contains(&address)).then_some(address)
}

/// Whether a destination is an external address, service or DNS name. An unknown name without a
/// dot is taken for a mistyped endpoint.
fn is_outside(state: &ClusterState, text: &str) -> bool {
    let Ok(Destination { host: HostPattern::Name(name), ports: None }) = text.parse() else {
        return outside_address(state, text).is_some();
    };
    let has_members = |network: &Network| {
        let name = name.trim_start_matches("tasks.").trim_end_matches(".overlayd.internal");
        let short = name.strip_suffix(&format!(".{}", network.dns_name()));
        short
            .into_iter()
            .chain([name])
            .any(|name| !members(state, network, &Party::Named(name.into())).is_empty())
    };
    let has_service = |network| outside(state, network, &Party::Named(name.clone())).is_some();
    let is_replica = state.deployments.values().any(|deployment| {
        name.starts_with(&format!("{}_{}.", deployment.project, deployment.service))
    });
    !is_replica
        && !state.networks.values().any(has_members)
        && (name.contains('.') || state.networks.values().any(has_service))
}

/// As [`party`], but `text` may also be a replica's name, `NODE/NAME` or a container's full ID. A
/// stored policy does not take these, because they stand for one container, which can be recreated.
///
/// A `NETWORK/` prefix sets the `named` network, or must agree with it.
fn tested_party(
    state: &ClusterState,
    text: &str,
    named: &mut Option<String>,
) -> Result<Party, Failure> {
    if text.contains('=') || !text.contains('/') && replicas_named(state, text).is_empty() {
        return party(containers::short_id(text).unwrap_or(text));
    }
    let found = endpoints::among(state, state.endpoints.values(), None, text);
    let endpoint = endpoints::one_container(state, &found, text)?;
    if let Some((prefix, _)) = text.split_once('/')
        && let Some(network) = state.networks.get(&endpoint.body.network)
        && network.settings.name.eq_ignore_ascii_case(prefix)
    {
        let name = named.get_or_insert_with(|| network.settings.name.clone()).as_str();
        if names::find_network(state, name)?.id != network.id {
            let message = format!("{text} is not on network {name}");
            return Err(Failure::bad_request(ErrorCode::NoCommonNetwork, message)
                .hint("name only one network"));
        }
    }
    party(containers::id(&endpoint.body).unwrap_or(&own_name(endpoint)))
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;
    use gossip::PolicyBody;
    use gossip::service::{AllowList, Protocol, PublishedPort, SourceList};

    use super::*;

    #[test]
    fn a_verdict_across_the_border_names_the_list_and_the_entry() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24,fd00::/64");
        let web = cluster.endpoint(0, app, "web", "10.0.0.2");
        cluster.body(web).ports = vec![PublishedPort::new(8080, 80)];
        cluster.state.networks.get_mut(&app).expect("made").settings.allow_to =
            AllowList::parse(["*.example.org:443", "[2001:db8::/32]"]).ok();
        let mut policy =
            PolicyBody::new(app, Party::Everyone, Party::Named("web".into()), [].into());
        policy.sources = SourceList::parse(["198.51.100.0/24"]).ok();
        cluster.state.policies.insert(policy.id(), policy);
        for (from, to, (first, last), allowed, text) in [
            (
                "web",
                "A.example.org.",
                (443, 443),
                Some(true),
                "*.example.org:443 is in allow_to of network app",
            ),
            ("web", "a.example.org", (443, 444), Some(false), "not in allow_to of network app"),
            ("web", "[2001:db8::1]", (1, 1), Some(true), "[2001:db8::/32] is in"),
            ("web", "203.0.113.1", (443, 443), Some(false), "unless the container resolves"),
            ("web", "web.app", (80, 80), None, "web.app"),
            ("web", "10.0.0.2", (80, 80), None, "10.0.0.2"),
            (
                "198.51.100.7",
                "web",
                (8080, 8080),
                Some(true),
                "198.51.100.0/24 is in sources of policy",
            ),
            ("2001:db8::1", "web", (8080, 8080), Some(false), "not in sources of policy"),
            ("198.51.100.7", "web", (80, 80), None, "publishes 80/tcp"),
        ] {
            let port = Some(Exposed { first, last, protocol: Protocol::Tcp });
            let request = PolicyTest { network: None, from: from.into(), to: to.into(), port };
            let found = test(&cluster.state, &request).map_or_else(
                |failure| (None, failure.message),
                |verdict| (Some(verdict.allowed), verdict.reason),
            );
            assert!(found.0 == allowed && found.1.contains(text), "{from} {to}: {found:?}");
        }
    }

    #[test]
    fn a_replicas_name_is_a_party_and_no_external_host() {
        use api::compose::{PROJECT, SERVICE, STARTED_BY_UP};
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.endpoint(0, app, "web", "10.0.0.2");
        let db = cluster.endpoint(0, app, "shop-db-1", "10.0.0.3");
        let labels = [(PROJECT, "shop"), (SERVICE, "db"), (STARTED_BY_UP, "1")];
        cluster.body(db).labels.extend(labels.map(|(key, value)| (key.into(), value.into())));
        let deployment = gossip::Deployment {
            project: "shop".into(),
            service: "db".into(),
            ..Default::default()
        };
        cluster.state.deployments.insert(gossip::Deployment::key_of("shop", "db"), deployment);
        let [from, to] = ["cron", "shop-db-1"].map(|name| Party::Named(name.into()));
        let policy = PolicyBody::new(app, from, to, [].into());
        cluster.state.policies.insert(policy.id(), policy);

        let ask = |to: &str| {
            let request =
                PolicyTest { network: None, from: "web".into(), to: to.into(), port: None };
            test(&cluster.state, &request)
        };
        assert_eq!(ask("shop_db.stopped").expect_err("no endpoint").code, ErrorCode::UnknownParty);
        for to in ["shop_db.host0", "app/shop_db.host0", "shop-db-1"] {
            let verdict = ask(to).expect("both exist");
            assert!(verdict.reason.starts_with("web cannot reach shop_db.host0"), "{verdict:?}");
        }
    }

    #[test]
    fn a_bound_port_is_reachable_only_where_it_is_published() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let apart = cluster.network(0, "apart", "10.0.1.0/24");
        let web = cluster.endpoint(0, app, "web", "10.0.0.2");
        cluster.endpoint(0, apart, "job", "10.0.1.2");
        let at = |ip: &str, port| PublishedPort {
            host_ip: ip.parse().ok(),
            ..PublishedPort::new(port, 80)
        };
        let on_eth1 = PublishedPort { interface: Some("eth1".into()), ..at("", 84) };
        cluster.body(web).ports =
            vec![at("127.0.0.2", 81), at("::1", 82), at("::1", 83), at("0.0.0.0", 83), on_eth1];
        let host = desired::uplinks(&cluster.state)[0].addr().to_string();
        for (from, to, port, allowed, text) in [
            ("198.51.100.7", "web", 81, false, "on 127.0.0.2 only"),
            ("127.0.0.1", "web", 81, true, "own programs"),
            ("2001:db8::1", "web", 82, false, "on ::1 only"),
            ("198.51.100.7", "web", 83, true, "open to all"),
            ("2001:db8::1", "web", 83, false, "only"),
            ("198.51.100.7", "web", 84, true, "if it arrives on interface eth1"),
            ("web", &host, 81, false, "on 127.0.0.2 only"),
            ("job", &host, 84, false, "on interface eth1 only"),
            ("job", &host, 83, true, "no allow_to"),
        ] {
            let port = Some(Exposed { first: port, last: port, protocol: Protocol::Tcp });
            let request = PolicyTest { network: None, from: from.into(), to: to.into(), port };
            let found = test(&cluster.state, &request).expect("a verdict");
            assert!(found.allowed == allowed && found.reason.contains(text), "{found:?}");
        }
    }

    #[test]
    fn a_published_port_is_judged_by_the_path_that_its_client_takes() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let apart = cluster.network(0, "apart", "10.0.1.0/24");
        cluster.endpoint(0, app, "web", "10.0.0.2");
        cluster.endpoint(0, apart, "job", "10.0.1.2");
        let far = cluster.endpoint(1, apart, "far", "10.0.1.3");
        cluster.body(far).ports = vec![PublishedPort::new(90, 80)];
        cluster.state.networks.get_mut(&app).expect("made").settings.allow_to =
            AllowList::parse(["192.0.2.0/24:82"]).ok();
        let service = cluster.service(0, app, "admin", "10.0.0.200");
        let on_eth0 =
            |port| PublishedPort { interface: Some("eth0".into()), ..PublishedPort::new(port, 80) };
        cluster.publish(service, vec![PublishedPort::new(80, 80), on_eth0(81), on_eth0(82)]);
        cluster.state.services.get_mut(&service).expect("made").body.spec.sources =
            SourceList::parse(["192.0.2.2", "2001:db8::/32"]).ok();
        for (from, to, port, allowed, text) in [
            ("web", "192.0.2.1", 80, true, "on its network app"),
            ("web", "192.0.2.2", 80, true, "on its network app"),
            ("web", "192.0.2.1", 81, false, "not in allow_to"),
            ("web", "192.0.2.1", 82, true, "is in allow_to"),
            ("web", "192.0.2.2", 82, false, "as 192.0.2.1, which is not in sources"),
            ("job", "192.0.2.1", 80, false, "as 10.0.1.2, which is not in sources"),
            ("job", "192.0.2.2", 80, false, "as 192.0.2.1, which is not in sources"),
            ("far", "192.0.2.1", 80, true, "no allow_to"),
            ("2001:db8::1", "far", 90, false, "on IPv4 only"),
        ] {
            let port = Some(Exposed { first: port, last: port, protocol: Protocol::Tcp });
            let request = PolicyTest { network: None, from: from.into(), to: to.into(), port };
            let found = test(&cluster.state, &request).expect("a verdict");
            assert!(found.allowed == allowed && found.reason.contains(text), "{found:?}");
        }
    }
}
