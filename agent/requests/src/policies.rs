//! Validates, lists and tests network policies.

pub mod border;
mod lists;
mod node_port;
mod test;

use std::collections::BTreeSet;

use api::error::Failure;
use api::text::some_of;
use api::types::{Policy, PolicyRequest};
use codes::ErrorCode;
use desired::names_of;
use desired::rules::{self, Rule, RuleSource, members};
use gossip::service::{Backend, Service, ServiceRemoval};
use gossip::{Body as _, ClusterState, Draft, Network, NetworkId, Party, PolicyBody, PolicyId};

use crate::names;

pub use lists::{allow_sources, allow_to};
pub use test::test;

/// All policies, including those that services and networks set, sorted by network.
pub fn list(state: &ClusterState) -> Vec<Policy> {
    let mut policies = Vec::new();
    for network in state.networks.values() {
        let name = &network.settings.name;
        let closing = |to: &str| Policy {
            id: None,
            network: name.clone(),
            from: Policy::NO_CLIENT.into(),
            no_client: Some(true),
            to: to.into(),
            ports: BTreeSet::new(),
            set_by: Some("network".into()),
            retained_from: None,
            allow_to: None,
            sources: None,
        };
        if network.settings.isolated {
            policies.push(closing("*"));
        }
        let is_in_effect = |retained: &&Service| {
            let endpoints = state.retained_endpoints(retained);
            endpoints.iter().any(|endpoint| endpoint.body.network == network.id)
        };
        let retained = state.retained_on(network.id).filter(is_in_effect);
        for service in state.services_on(network.id).chain(retained) {
            let spec = &service.body.spec;
            let mut rows = lists::of_service(service, network);
            for (ports, clients) in rules::clients_by_ports(spec) {
                if clients.is_empty() {
                    rows.push(closing(&spec.name));
                }
                rows.extend(clients.iter().map(|client| Policy {
                    from: client.to_string(),
                    no_client: Some(false),
                    ports: ports.clone(),
                    ..closing(&spec.name)
                }));
            }
            let is_retained = service.body.is_retained;
            policies.extend(rows.into_iter().map(|row| Policy {
                id: is_retained.then(|| service.id.to_string()),
                set_by: state.describe_service(&service.id),
                retained_from: is_retained.then(|| service.name()),
                ..row
            }));
        }
        policies.extend(state.policies_on(network.id).map(|(id, body)| shown(id, body, network)));
        policies.extend(lists::on_network(state, network));
    }
    policies.sort_by(|a, b| {
        let key = |p: &Policy| (p.network.clone(), p.to.clone(), p.from.clone(), p.id.clone());
        key(a).cmp(&key(b))
    });
    policies
}

/// The record to write, or `None` if the policy already exists, and the policy in its API form.
pub type NewPolicy = (Option<PolicyBody>, Policy);

/// Builds a policy between endpoints.
///
/// # Errors
/// The request is invalid, or its network is unknown or ambiguous.
pub fn allow(state: &ClusterState, request: &PolicyRequest) -> Result<NewPolicy, Failure> {
    let from = party(&request.from)?;
    let to = party(&request.to)?;
    let network = network_of(state, request.network.as_deref(), &from, &to)?;
    check_enforceable(network)?;
    if let Some(service) = outside(state, network, &to) {
        let message = format!(
            "service {} has external backends, and policies do not apply to those",
            service.name()
        );
        return Err(Failure::conflict(ErrorCode::LeadsOutside, message)
            .hint("policies control access to endpoints on a cluster network"));
    }
    create(state, network, PolicyBody::new(network.id, from, to, request.ports.clone()))
}

/// Checks the ports of a new policy, and gives it the next revision.
fn create(
    state: &ClusterState,
    network: &Network,
    mut body: PolicyBody,
) -> Result<NewPolicy, Failure> {
    if body.ports.iter().any(|ports| ports.first == 0 || ports.first > ports.last) {
        return Err(Failure::bad_request(
            ErrorCode::BadRequest,
            "ports must be between 1 and 65535",
        ));
    }
    if !body.is_bounded() {
        let message = format!("a policy can list at most {} ports", PolicyBody::MAX_PORTS);
        return Err(Failure::bad_request(ErrorCode::BadRequest, message)
            .hint("omit the ports to cover all of them"));
    }
    let known = state.policies.get(&body.id());
    body.revision += known.map_or(0, |known| known.revision);
    let shown = shown(body.id(), &body, network);
    Ok((known.is_none_or(|known| !known.holds).then_some(body), shown))
}

/// Rejects a network on which policies cannot be enforced.
pub fn check_enforceable(network: &Network) -> Result<(), Failure> {
    let name = &network.settings.name;
    if !network.settings.routes.is_empty() {
        let message =
            format!("network {name} has routes through endpoints, so it cannot have policies");
        return Err(Failure::conflict(ErrorCode::PoliciesAndRoutes, message)
            .hint("use a second network for the endpoints that need policies"));
    }
    if !network.body.is_physical() {
        return Ok(());
    }
    let message = format!("policies cannot be enforced on physical network {name}");
    Err(Failure::bad_request(ErrorCode::PhysicalNetwork, message).hint(
        "filter on that network's switch or firewall, or put the endpoints on an overlay network",
    ))
}

/// The service that a party names, if it has external backends.
fn outside<'a>(state: &'a ClusterState, network: &Network, party: &Party) -> Option<&'a Service> {
    let Party::Named(name) = party else { return None };
    let is_meant = |service: &&Service| answers_to(service, network.id, name);
    state.services_on(network.id).filter(is_meant).find(|s| s.external().next().is_some())
}

/// Whether `name` is one of the service's names or aliases on a network.
fn answers_to(service: &Service, network: NetworkId, name: &str) -> bool {
    let on = service.body.networks.get(&network);
    names_of(service, network).iter().any(|own| own == name)
        || on.is_some_and(|on| on.aliases.iter().any(|alias| alias.to_lowercase() == name))
}

/// Finds a policy that restricts a service's backends only through the service's name. Removing the
/// service would expose them.
pub fn dependent_policy<'a>(service: &Service, state: &'a ClusterState) -> Option<&'a PolicyBody> {
    let names_it = |policy: &&PolicyBody| {
        let Party::Named(name) = policy.target() else { return false };
        let is_meant = answers_to(service, policy.network, name);
        let says_so =
            |backend: &Backend<'_>| rules::claims(backend.endpoint).any(|own| own == *name);
        policy.holds && is_meant && !state.backends(service.id).iter().all(says_so)
    };
    state.policies.values().find(names_it)
}

/// The record that deletes the policy, or lifts the retained restrictions, with this id or id
/// prefix.
///
/// # Errors
/// Nothing matches, or the match is ambiguous.
pub fn remove(state: &ClusterState, id: &str) -> Result<Draft, Failure> {
    let text = id.to_ascii_lowercase();
    let is_meant = |id: String| text.len() >= 4 && id.starts_with(&text);
    let policies =
        state.policies.iter().filter(|(id, body)| body.holds && is_meant(id.to_string()));
    let deleted = policies.map(|(_, policy)| {
        PolicyBody { revision: policy.revision + 1, holds: false, ..policy.clone() }.draft()
    });
    let retained = state.retained.keys().filter(|id| is_meant(id.to_string()));
    let lifted = retained.map(|id| ServiceRemoval { service: *id }.draft());
    let meant: Vec<_> = deleted.chain(lifted).collect();
    let [draft] = meant.as_slice() else {
        let message = if meant.is_empty() {
            format!("no policy {id}")
        } else {
            format!("{id} is ambiguous: it matches several policies")
        };
        return Err(Failure::not_found(ErrorCode::UnknownPolicy, message).hint(
            "overlayd policy ls; to change a rule without an ID, update its service or network",
        ));
    };
    Ok(draft.clone())
}

/// The side of a policy that its list describes.
const OUTSIDE: &str = "outside";

fn shown(id: PolicyId, body: &PolicyBody, network: &Network) -> Policy {
    Policy {
        id: Some(id.to_string()),
        network: network.settings.name.clone(),
        from: if body.sources.is_some() { OUTSIDE.into() } else { body.from.to_string() },
        no_client: Some(false),
        to: if body.allow_to.is_some() { OUTSIDE.into() } else { body.to.to_string() },
        ports: body.ports.clone(),
        set_by: None,
        retained_from: None,
        allow_to: body.allow_to.as_ref().map(|list| list.texts()),
        sources: body.sources.as_ref().map(|list| list.texts()),
    }
}

fn party(text: &str) -> Result<Party, Failure> {
    text.parse().map_err(|error| Failure::bad_request(ErrorCode::BadRequest, error))
}

/// The named network, or else the only overlay network that both parties are on.
fn network_of<'a>(
    state: &'a ClusterState,
    named: Option<&str>,
    from: &Party,
    to: &Party,
) -> Result<&'a Network, Failure> {
    if let Some(name) = named {
        return names::find_network(state, name);
    }
    let has = |network: &Network, party| !members(state, network, party).is_empty();
    let overlays = || state.networks.values().filter(|network| !network.body.is_physical());
    let mut networks: Vec<_> = overlays().filter(|n| has(n, from)).collect();
    if networks.is_empty() {
        return Err(nobody(from, None));
    }
    if !overlays().any(|network| has(network, to)) {
        return Err(nobody(to, None));
    }
    networks.retain(|network| has(network, to));
    let names = || networks.iter().map(|n| n.settings.name.clone()).collect::<Vec<_>>().join(", ");
    match networks.as_slice() {
        [network] => Ok(network),
        [] => Err(Failure::bad_request(
            ErrorCode::NoCommonNetwork,
            format!("{from} and {to} have no network in common"),
        )
        .hint("overlayd endpoint ls")),
        _ => Err(Failure::bad_request(
            ErrorCode::Ambiguous,
            format!("{from} and {to} are both on {}", names()),
        )
        .hint("choose one with --network NETWORK")),
    }
}

fn nobody(party: &Party, network: Option<&Network>) -> Failure {
    let place = network.map_or("any network", |network| network.settings.name.as_str());
    let message = match party {
        Party::Everyone => format!("there are no endpoints on {place}"),
        Party::Named(name) => format!("no endpoint or service on {place} is named {name}"),
        Party::Labelled(..) => format!("no endpoint on {place} has the label {party}"),
    };
    Failure::not_found(ErrorCode::UnknownParty, message).hint(
        "overlayd endpoint ls; to add a policy before its endpoints exist, pass --network NETWORK",
    )
}

/// Explains a denial by the rules that isolate the server.
pub fn describe_denial<'a>(state: &ClusterState, rules: impl Iterator<Item = &'a Rule>) -> String {
    let rules: Vec<_> = rules.map(|rule| describe_rule(state, rule)).collect();
    match rules.as_slice() {
        [] => "no rule allows traffic to it".into(),
        some => format!("allowed only by: {}", some.join("; ")),
    }
}

/// The cause of a denial, if the server has only policies for other connections.
pub const NO_POLICY: &str = "no policy allows it";

/// Names the setting that closes a server with these `rules` to unlisted clients. A policy closes
/// its target too, but it is about another connection, and so is not named.
pub fn describe_isolation<'a>(
    state: &ClusterState,
    network: &Network,
    mut rules: impl Iterator<Item = &'a Rule>,
) -> Option<String> {
    let service = rules.find_map(|rule| match rule.by {
        RuleSource::Service(id) => Some(id),
        _ => None,
    });
    match service {
        Some(id) => {
            Some(format!("allow_from of {}", state.describe_service(&id).unwrap_or_default()))
        }
        None if network.settings.isolated => {
            Some(format!("network {} is isolated", network.settings.name))
        }
        None => None,
    }
}

/// Describes the rule that allows a connection.
pub fn describe_rule(state: &ClusterState, rule: &Rule) -> String {
    let service = |id| state.describe_service(id).unwrap_or_default();
    let ports = || rule.ports.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match &rule.by {
        RuleSource::Policy(id) => {
            let description = state.policies.get(id).map_or_else(String::new, ToString::to_string);
            format!("policy {} ({description})", id.short())
        }
        RuleSource::Service(id) if rule.ports.is_empty() => {
            format!("allow_from of {}", service(id))
        }
        RuleSource::Service(id) => {
            let record = state.services.get(id).or(state.retained.get(id));
            let entries = record.into_iter().flat_map(|record| &record.body.spec.allow_from_ports);
            let entries = entries.filter(|(_, ports)| **ports == rule.ports);
            let clients: Vec<_> = entries.map(|(client, _)| client.to_string()).collect();
            format!("allow_from of {} ({} on {})", service(id), some_of(&clients), ports())
        }
        RuleSource::Published(id) => {
            format!("{} publishes {} to all clients", service(id), ports())
        }
        RuleSource::Loopback(id) => {
            format!("{} publishes {} to the hosts' own programs", service(id), ports())
        }
        RuleSource::Endpoint(_) => format!("its host publishes {} to all clients", ports()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use api::types::{PolicyTest, PolicyVerdict};
    use gossip::service::{Exposed, Protocol};

    use super::*;
    use desired::testing::Cluster;

    fn ask(cluster: &Cluster, from: &str, to: &str, port: u16) -> Result<PolicyVerdict, Failure> {
        let port = Some(Exposed { first: port, last: port, protocol: Protocol::Tcp });
        let (from, to) = (from.into(), to.into());
        test(&cluster.state, &PolicyTest { network: None, from, to, port })
    }

    #[test]
    fn a_verdict_says_what_decides() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.endpoint(0, app, "web", "10.0.0.2");
        cluster.endpoint(1, app, "db", "10.0.0.3");
        let reason = |cluster: &Cluster, from: &str, to: &str, port| {
            let verdict = ask(cluster, from, to, port).expect("both are there");
            (verdict.allowed, verdict.reason)
        };
        let open = "web can reach db on 80/tcp: no policy isolates it";
        assert_eq!(reason(&cluster, "web", "db", 80), (true, open.into()));
        let ports: BTreeSet<_> = [Exposed { first: 80, last: 81, protocol: Protocol::Tcp }].into();
        let (from, to) = (Party::Named("web".into()), Party::Named("db".into()));
        let policy = PolicyBody::new(app, from, to, ports);
        let id = policy.id();
        cluster.state.policies.insert(id, policy);
        let by = format!("policy {} (web to db:80-81/tcp)", id.short());
        let allowed = format!("web can reach db on 81/tcp: {by}");
        assert_eq!(reason(&cluster, "web", "db", 81), (true, allowed));
        let refused = format!("web cannot reach db on 82/tcp: allowed only by: {by}");
        assert_eq!(reason(&cluster, "*", "db", 82), (false, refused));
        assert!(reason(&cluster, "db", "web", 1).0);
        cluster.state.networks.get_mut(&app).expect("made").settings.isolated = true;
        let nothing = "db cannot reach web on 1/tcp: no rule allows traffic to it";
        assert_eq!(reason(&cluster, "db", "web", 1), (false, nothing.into()));
        let listed = list(&cluster.state);
        let listed: Vec<_> = listed.iter().map(|p| (p.from.as_str(), p.to.as_str())).collect();
        assert_eq!(listed, [("nobody", "*"), ("web", "db")]);
    }

    #[test]
    fn a_client_named_nobody_differs_from_no_client() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let db = cluster.service(0, app, "db", "10.0.0.9");
        for clients in [vec![], vec![Party::Named("nobody".into())]] {
            let is_empty = clients.is_empty();
            let mut service = cluster.state.services[&db].clone();
            service.body.spec.allow_from = Some(clients.into_iter().collect());
            cluster.state.services.insert(db, service);
            let [policy] = &list(&cluster.state)[..] else { panic!("one policy") };
            assert_eq!((policy.from.as_str(), policy.allows_no_client()), ("nobody", is_empty));
        }
    }

    #[test]
    fn the_network_is_the_one_that_has_both() {
        let mut cluster = Cluster::new(1);
        let [app, db] = [("app", "10.0.0"), ("db", "10.0.1")].map(|(name, subnet)| {
            let id = cluster.network(0, name, &format!("{subnet}.0/24"));
            cluster.endpoint(0, id, "web", &format!("{subnet}.2"));
            (id, subnet)
        });
        cluster.endpoint(0, db.0, "db", &format!("{}.3", db.1));
        cluster.endpoint(0, app.0, "cache", &format!("{}.3", app.1));
        assert_eq!(ask(&cluster, "web", "db", 1).expect("one has").network, "db");
        let on_node = format!("db/{}/web", cluster.state.node_name(cluster.node(0)));
        assert_eq!(ask(&cluster, &on_node, "web", 1).expect("it is named").network, "db");
        assert_eq!(ask(&cluster, "web", "app/web", 1).expect("it is named").network, "app");
        for (from, to, why) in [
            ("app/web", "db/db", "db/db is not on network app"),
            ("web", "web", "web and web are both on"),
            ("cache", "db", "cache and db have no network in common"),
            ("web", "nobody", "no endpoint or service on any network is named nobody"),
            ("a=b", "web", "no endpoint on any network has the label a=b"),
        ] {
            let refusal = ask(&cluster, from, to, 1).expect_err(why).to_string();
            assert!(refusal.starts_with(why), "{refusal}");
        }
    }
}
