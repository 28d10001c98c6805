//! Evaluates a network's policies: which endpoints are isolated, and which clients may reach them.

use std::collections::{BTreeMap, BTreeSet};

use api::compose;
use gossip::service::{Backend, Exposed, Ineligibility, PublishedPort, Service, ServiceSpec};
use gossip::{ClusterState, Endpoint, EndpointId, Hash, Network, Party, PolicyId, ServiceId, wire};

use crate::names_of;
use crate::ports::loopback;
use crate::replica_names::NameFilter;

/// The access rules of a network that restricts traffic.
#[derive(Debug)]
pub struct Rules<'a> {
    /// The endpoints of the network.
    endpoints: BTreeMap<EndpointId, &'a Endpoint>,
    rules: Vec<Rule>,
    /// The indices of the rules that apply to each isolated endpoint.
    closed: BTreeMap<EndpointId, Vec<usize>>,
}

/// Allows a set of clients to reach a set of endpoints.
#[derive(Debug)]
pub struct Rule {
    /// The origin of the rule.
    pub by: RuleSource,
    /// The allowed clients. `None` allows all, including external clients of published ports.
    from: Option<BTreeSet<EndpointId>>,
    to: BTreeSet<EndpointId>,
    /// The allowed ports. Empty allows all.
    pub ports: BTreeSet<Exposed>,
}

/// The origin of the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub enum RuleSource {
    /// A policy.
    Policy(PolicyId),
    /// A service's `allow_from`, or a retained one.
    Service(ServiceId),
    /// A service's published ports.
    Published(ServiceId),
    /// An endpoint's own published ports.
    Endpoint(EndpointId),
    /// A service's loopback ports. Their clients are the hosts, through the routing mesh.
    Loopback(ServiceId),
}

/// Whether an endpoint reaches another.
#[derive(Clone, Copy, Debug)]
pub enum Verdict<'r> {
    /// The destination is not isolated.
    Open,
    /// This rule allows the connection.
    Allowed(&'r Rule),
    /// The destination is isolated, and no rule allows the connection.
    Refused,
}

/// The endpoints of a network, by the names that a policy can use.
struct NameIndex<'n, 'a> {
    endpoints: &'n BTreeMap<EndpointId, &'a Endpoint>,
    named: BTreeMap<String, BTreeSet<EndpointId>>,
    /// Endpoints by the names that they claim, even if another endpoint holds the name or the
    /// service was deleted.
    claimed: BTreeMap<String, BTreeSet<EndpointId>>,
}

impl<'a> Rules<'a> {
    /// The rules of a network, or `None` if it allows all traffic.
    pub fn for_network(state: &'a ClusterState, network: &Network) -> Option<Self> {
        let guarded = |s: &Service| s.body.spec.allow_from.is_some();
        let services = || state.services_on(network.id).chain(state.retained_on(network.id));
        let is_any = network.settings.isolated
            || state.policies_on(network.id).next().is_some()
            || services().any(guarded);
        if !is_any || network.body.is_physical() {
            return None;
        }
        let endpoints: BTreeMap<_, _> =
            state.endpoints.on(network.id).map(|endpoint| (endpoint.body.id, endpoint)).collect();
        let mut rules = Vec::new();
        let names = NameIndex::new(state, network, &endpoints);
        for (id, policy) in state.policies_on(network.id) {
            let from = match policy.from {
                Party::Everyone => None,
                _ => Some(names.members(&policy.from)),
            };
            let to = names.closed(&policy.to);
            let ports = policy.ports.clone();
            rules.push(Rule { by: RuleSource::Policy(id), from, to, ports });
        }
        for service in services() {
            let to = backends(state, service, network);
            for (ports, allowed) in clients_by_ports(&service.body.spec) {
                let from = (!allowed.contains(&&Party::Everyone))
                    .then(|| allowed.iter().flat_map(|party| names.members(party)).collect());
                let by = RuleSource::Service(service.id);
                rules.push(Rule { by, from, to: to.clone(), ports });
            }
            if service.body.is_retained {
                continue;
            }
            let [ports, on_loopback] = targets(&service.body.spec.ports);
            if !on_loopback.is_empty() {
                let by = RuleSource::Loopback(service.id);
                let from = Some(BTreeSet::new());
                rules.push(Rule { by, from, to: to.clone(), ports: on_loopback });
            }
            if !ports.is_empty() {
                rules.push(Rule { by: RuleSource::Published(service.id), from: None, to, ports });
            }
        }
        for endpoint in endpoints.values() {
            let id = endpoint.body.id;
            let [ports, _] = targets(&endpoint.body.ports);
            if !ports.is_empty() {
                rules.push(Rule {
                    by: RuleSource::Endpoint(id),
                    from: None,
                    to: [id].into(),
                    ports,
                });
            }
        }
        let mut closed: BTreeMap<EndpointId, Vec<usize>> = BTreeMap::new();
        if network.settings.isolated {
            closed.extend(endpoints.keys().map(|id| (*id, Vec::new())));
        }
        let closing =
            rules.iter().filter(|r| matches!(r.by, RuleSource::Policy(_) | RuleSource::Service(_)));
        closed.extend(closing.flat_map(|rule| &rule.to).map(|id| (*id, Vec::new())));
        for (index, rule) in rules.iter().enumerate() {
            for id in &rule.to {
                if let Some(about) = closed.get_mut(id) {
                    about.push(index);
                }
            }
        }
        Some(Self { endpoints, rules, closed })
    }

    /// A group number for each isolated endpoint. Endpoints with the same rules share a number,
    /// which is stable while those rules exist.
    pub fn groups(&self) -> BTreeMap<EndpointId, u32> {
        let mut numbers: BTreeMap<&[usize], u32> = BTreeMap::new();
        let mut taken = BTreeSet::from([0]);
        let mut groups = BTreeMap::new();
        for (id, about) in &self.closed {
            let number = *numbers.entry(about).or_insert_with(|| {
                let by: Vec<RuleSource> = about.iter().map(|index| self.rules[*index].by).collect();
                let digest = Hash::of(&[&wire::encode(&by)]);
                let [a, b, c, d, ..] = *digest.as_bytes();
                let mut number = u32::from_be_bytes([a, b, c, d]) >> 1;
                while !taken.insert(number) {
                    number = (number + 1) & (u32::MAX >> 1);
                }
                number
            });
            groups.insert(*id, number);
        }
        groups
    }

    /// The rules that apply to an isolated endpoint.
    pub fn about(&self, endpoint: EndpointId) -> impl Iterator<Item = &Rule> {
        let about = self.closed.get(&endpoint).into_iter().flatten();
        about.map(|index| &self.rules[*index])
    }

    /// The clients that a rule allows: all endpoints of the network if it has no restriction.
    pub fn clients(&self, rule: &Rule) -> Vec<&'a Endpoint> {
        let all = self.endpoints.values().copied();
        all.filter(|endpoint| rule.lets(endpoint.body.id)).collect()
    }

    /// Whether the rules let `from` reach `port` of `to`. If `port` is `None`, one allowed port is
    /// enough.
    pub fn verdict(&self, from: EndpointId, to: EndpointId, port: Option<Exposed>) -> Verdict<'_> {
        if !self.closed.contains_key(&to) {
            return Verdict::Open;
        }
        let has = |rule: &&Rule| {
            let covers = |ports: &Exposed, port: Exposed| {
                ports.protocol == port.protocol && (ports.first..=ports.last).contains(&port.first)
            };
            port.is_none_or(|port| {
                rule.ports.is_empty() || rule.ports.iter().any(|ports| covers(ports, port))
            })
        };
        let lets = |rule: &&Rule| rule.lets(from);
        self.about(to).filter(lets).find(has).map_or(Verdict::Refused, Verdict::Allowed)
    }
}

impl Rule {
    /// Whether the rule allows all clients.
    pub fn allows_all_clients(&self) -> bool {
        self.from.is_none()
    }

    fn lets(&self, from: EndpointId) -> bool {
        self.from.as_ref().is_none_or(|allowed| allowed.contains(&from))
    }
}

impl<'n, 'a> NameIndex<'n, 'a> {
    fn new(
        state: &ClusterState,
        network: &Network,
        endpoints: &'n BTreeMap<EndpointId, &'a Endpoint>,
    ) -> Self {
        let mut named = BTreeMap::new();
        let mut claimed = BTreeMap::new();
        let add = |map: &mut BTreeMap<String, BTreeSet<EndpointId>>, name, id| {
            map.entry(name).or_default().insert(id);
        };
        let filter = NameFilter::new(state, network.id);
        for endpoint in endpoints.values() {
            let body = &endpoint.body;
            claims(endpoint).for_each(|name| add(&mut claimed, name, body.id));
            let own = body.name.iter().filter(|_| endpoint.conflict.is_none());
            let names = own.chain(&body.aliases).map(|name| name.to_lowercase());
            for name in names.filter(|name| filter.accepts(endpoint, name)) {
                add(&mut named, name, body.id);
            }
        }
        for service in state.services_on(network.id) {
            let serving = backends(state, service, network);
            let aliases = service.body.networks.get(&network.id).into_iter();
            let aliases = aliases.flat_map(|on| &on.aliases).map(|alias| alias.to_lowercase());
            for name in names_of(service, network.id).into_iter().chain(aliases) {
                named.entry(name).or_default().extend(&serving);
            }
        }
        for retained in state.retained_on(network.id) {
            let left = backends(state, retained, network);
            for name in retained.body.names_on(network.id) {
                claimed.entry(name).or_default().extend(&left);
            }
        }
        Self { endpoints, named, claimed }
    }

    /// The endpoints that a policy for `party` isolates. This includes those that only claim its
    /// name, so that losing a name does not expose an endpoint.
    fn closed(&self, party: &Party) -> BTreeSet<EndpointId> {
        let mut closed = self.members(party);
        if let Party::Named(name) = party {
            closed.extend(self.claimed.get(name).into_iter().flatten());
        }
        closed
    }

    fn members(&self, party: &Party) -> BTreeSet<EndpointId> {
        match party {
            Party::Everyone => self.endpoints.keys().copied().collect(),
            Party::Named(name) => self.named.get(name).cloned().unwrap_or_default(),
            Party::Labelled(key, value) => {
                let has = |endpoint: &&&Endpoint| endpoint.body.label(key) == Some(value);
                self.endpoints.values().filter(has).map(|endpoint| endpoint.body.id).collect()
            }
        }
    }
}

/// The endpoints of a network that currently match a party.
pub fn members(state: &ClusterState, network: &Network, party: &Party) -> BTreeSet<EndpointId> {
    let endpoints: BTreeMap<_, _> =
        state.endpoints.on(network.id).map(|endpoint| (endpoint.body.id, endpoint)).collect();
    NameIndex::new(state, network, &endpoints).members(party)
}

/// The endpoints of a network that a policy for `party` restricts: its members, and the endpoints
/// that only claim its name.
pub fn targeted(state: &ClusterState, network: &Network, party: &Party) -> BTreeSet<EndpointId> {
    let endpoints: BTreeMap<_, _> =
        state.endpoints.on(network.id).map(|endpoint| (endpoint.body.id, endpoint)).collect();
    NameIndex::new(state, network, &endpoints).closed(party)
}

/// The names that an endpoint claims: its name, its aliases and its service's names.
pub fn claims(endpoint: &Endpoint) -> impl Iterator<Item = String> {
    let body = &endpoint.body;
    let compose = body.label(compose::SERVICE);
    let own = body.name.iter().chain(&body.aliases).chain(body.own_service()).chain(compose);
    // A service's full name is `<project>_<name>`.
    let short = body.own_service().and_then(|service| service.split_once('_'));
    own.map(String::as_str).chain(short.map(|(_, name)| name)).map(str::to_lowercase)
}

/// The clients of a service's `allow_from`, by their ports. Each group becomes one rule.
pub fn clients_by_ports(spec: &ServiceSpec) -> BTreeMap<BTreeSet<Exposed>, Vec<&Party>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let Some(on_all_ports) = &spec.allow_from else { return groups };
    for (party, ports) in &spec.allow_from_ports {
        groups.entry(ports.clone()).or_default().push(party);
    }
    // An empty list needs a rule too, which isolates the backends.
    if !on_all_ports.is_empty() || groups.is_empty() {
        groups.insert(BTreeSet::new(), on_all_ports.iter().collect());
    }
    groups
}

/// The endpoints that policies treat as a service: its backends, eligible or not, and its one-off
/// containers.
fn backends(state: &ClusterState, service: &Service, network: &Network) -> BTreeSet<EndpointId> {
    if service.body.is_retained {
        let left = state.retained_endpoints(service).into_iter().filter(|endpoint| {
            endpoint.body.network == network.id && state.is_allowed(service, endpoint.node)
        });
        return left.map(|endpoint| endpoint.body.id).collect();
    }
    let serves = |backend: &Backend<'_>| {
        backend.endpoint.body.network == network.id
            && backend.ineligible != Some(Ineligibility::NodeNotAllowed)
    };
    let backends = state.backends_of(service).into_iter().filter(serves);
    let endpoints = backends.map(|backend| backend.endpoint);
    endpoints.chain(state.one_offs(service, network.id)).map(|endpoint| endpoint.body.id).collect()
}

/// The target ports that are open to all clients, and those that are published on loopback.
fn targets(ports: &[PublishedPort]) -> [BTreeSet<Exposed>; 2] {
    let target = |port: &PublishedPort| Exposed {
        first: port.target,
        last: port.target.saturating_add(port.count.saturating_sub(1)),
        protocol: port.protocol,
    };
    [false, true].map(|on_loopback| {
        let ports = ports.iter().filter(|port| loopback(port).is_some() == on_loopback);
        ports.map(target).collect()
    })
}

#[cfg(test)]
mod tests {
    use gossip::service::Protocol;
    use gossip::{NetworkId, PolicyBody};

    use super::*;
    use crate::testing::Cluster;

    fn port(port: u16) -> Exposed {
        Exposed { first: port, last: port, protocol: Protocol::Tcp }
    }

    /// `web`, `db` and `cron`, each on its node.
    fn three() -> (Cluster, NetworkId, [EndpointId; 3]) {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ids = [(0, "web", "10.0.0.2"), (1, "db", "10.0.0.3"), (2, "cron", "10.0.0.4")]
            .map(|(node, name, address)| cluster.endpoint(node, app, name, address));
        (cluster, app, ids)
    }

    fn allow(cluster: &mut Cluster, network: NetworkId, from: &str, to: &str, ports: &[u16]) {
        let party = |text: &str| text.parse().expect("a party");
        let (from, to) = (party(from), party(to));
        let ports = ports.iter().map(|number| port(*number)).collect();
        let policy = PolicyBody::new(network, from, to, ports);
        cluster.state.policies.insert(policy.id(), policy);
    }

    /// The verdict for each client and server pair at port 80: `o` for open, `a` for allowed and
    /// `-` for refused.
    fn verdicts(
        cluster: &Cluster,
        network: NetworkId,
        pairs: &[(EndpointId, EndpointId)],
    ) -> String {
        let state = &cluster.state;
        let rules = Rules::for_network(state, &state.networks[&network]);
        let Some(rules) = rules else { return "none".into() };
        let verdict = |(from, to): &(_, _)| match rules.verdict(*from, *to, Some(port(80))) {
            Verdict::Open => 'o',
            Verdict::Allowed(_) => 'a',
            Verdict::Refused => '-',
        };
        pairs.iter().map(verdict).collect()
    }

    #[test]
    fn policy_isolates_its_target() {
        let (mut cluster, app, [web, db, cron]) = three();
        let pairs = [(web, db), (cron, db), (db, web), (cron, web)];
        assert_eq!(verdicts(&cluster, app, &pairs), "none");
        allow(&mut cluster, app, "web", "db", &[80]);
        assert_eq!(verdicts(&cluster, app, &pairs), "a-oo");
        allow(&mut cluster, app, "cron", "db", &[81]);
        assert_eq!(verdicts(&cluster, app, &pairs), "a-oo", "another port");
        allow(&mut cluster, app, "cron", "db", &[]);
        assert_eq!(verdicts(&cluster, app, &pairs), "aaoo");
        cluster.state.networks.get_mut(&app).expect("made").settings.isolated = true;
        assert_eq!(verdicts(&cluster, app, &pairs), "aa--");
        for policy in cluster.state.policies.values_mut() {
            policy.holds = false;
        }
        assert_eq!(verdicts(&cluster, app, &pairs), "----");
    }

    #[test]
    fn party_matches_by_name_alias_service_or_label() {
        let (mut cluster, app, [web, db, cron]) = three();
        let service = cluster.service(0, app, "pool", "10.0.0.100");
        cluster.body(db).service = Some("pool".into());
        cluster.body(cron).aliases = vec!["Jobs".into()];
        cluster.body(cron).labels.insert("tier".into(), "back".into());
        let spec = &mut cluster.state.services.get_mut(&service).expect("made").body.spec;
        spec.allow_from = Some(["jobs", "tier=front"].map(|p| p.parse().expect("a party")).into());
        let names = &mut cluster.state.services.get_mut(&service).expect("made").names;
        let at = (gossip::Hlc(1), gossip::NodeId::from_bytes([0; 16]));
        names.insert(app, gossip::service::ClaimStatus { at, conflict: None });
        let pairs = [(web, db), (cron, db)];
        assert_eq!(verdicts(&cluster, app, &pairs), "-a");
        allow(&mut cluster, app, "*", "tier=back", &[]);
        allow(&mut cluster, app, "web", "pool", &[80]);
        assert_eq!(verdicts(&cluster, app, &[(web, db), (cron, db), (db, cron)]), "aaa");
    }

    #[test]
    fn an_endpoint_stays_closed_when_its_name_goes_to_another() {
        let (mut cluster, app, [web, db, cron]) = three();
        allow(&mut cluster, app, "cron", "db", &[80]);
        allow(&mut cluster, app, "cron", "pool", &[80]);
        let pairs = [(web, db), (cron, db), (db, web)];
        assert_eq!(verdicts(&cluster, app, &pairs), "-ao");
        cluster.edit(db).conflict = Some(cron);
        assert_eq!(verdicts(&cluster, app, &pairs), "-ao");
        // An endpoint is also isolated if the service that it names no longer exists.
        cluster.body(web).service = Some("shop_pool".into());
        assert_eq!(verdicts(&cluster, app, &pairs), "-a-");
    }

    #[test]
    fn published_ports_are_open_to_all() {
        let (mut cluster, app, [web, db, _]) = three();
        cluster.body(db).ports = vec![PublishedPort::new(8080, 80)];
        assert_eq!(verdicts(&cluster, app, &[(web, db)]), "none", "that closes nothing");
        cluster.state.networks.get_mut(&app).expect("made").settings.isolated = true;
        assert_eq!(verdicts(&cluster, app, &[(web, db), (db, web)]), "a-");
        cluster.body(db).ports[0].host_ip = Some([127, 0, 0, 1].into());
        assert_eq!(verdicts(&cluster, app, &[(web, db)]), "-", "but for what is the host's");
    }

    #[test]
    fn endpoints_with_the_same_rules_share_a_stable_group() {
        let (mut cluster, app, [web, db, cron]) = three();
        allow(&mut cluster, app, "web", "*", &[80]);
        let groups = |cluster: &Cluster| {
            let state = &cluster.state;
            let rules = Rules::for_network(state, &state.networks[&app]);
            rules.expect("closed").groups()
        };
        let before = groups(&cluster);
        assert!(before[&web] == before[&db] && before[&db] == before[&cron] && before[&db] > 0);
        allow(&mut cluster, app, "web", "db", &[81]);
        let after = groups(&cluster);
        assert_eq!((after[&web], after[&cron]), (before[&web], before[&cron]));
        assert_ne!(after[&db], before[&db]);
    }
}
