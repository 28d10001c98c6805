//! Derives the eviction rules from the cluster state, and tracks when each backend started
//! draining. The caller passes the time.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Inputs;
use crate::Unreachable;
use crate::addresses::families;
use crate::ports::{Publisher, published_on};
use gossip::service::{Backend, EndpointMode, Ineligibility, PublishedPort, Service};
use gossip::{ClusterState, EndpointId, Network, NetworkId, ServiceId};
use overlay::NetnsKey;

use super::namespaces::Namespaces;
use super::rules::{Eviction, Family, HostNat, NetworkRules, Rules, ServiceRules};

/// The deadline for this node's connections to each draining backend.
pub type DrainDeadlines = BTreeMap<(ServiceId, EndpointId), Instant>;

/// Remembers which endpoints each service has selected, and when they started draining.
#[derive(Clone, Debug)]
pub struct DrainTimers {
    started: Instant,
    /// The endpoints that each service has selected since the agent started, each with the time at
    /// which it began draining, if it has.
    leaving: BTreeMap<ServiceId, BTreeMap<EndpointId, Option<Instant>>>,
    /// The endpoints that any service has selected, including services that were since deleted.
    selected: BTreeSet<EndpointId>,
}

/// The eviction rules and drain deadlines at one point in time.
#[derive(Debug)]
pub struct EvictionPlan {
    /// The rules for each local namespace that does NAT.
    pub rules: Namespaces,
    /// The deadlines of draining backends.
    pub draining: DrainDeadlines,
    /// When the next grace period is over.
    pub next: Option<Instant>,
}

/// The working state of one evaluation.
struct Evaluation<'a> {
    state: &'a ClusterState,
    unreachable: &'a Unreachable,
    now: Instant,
    started: Instant,
    draining: DrainDeadlines,
    next: Option<Instant>,
}

impl DrainTimers {
    /// Starts with no history.
    pub fn new(now: Instant) -> Self {
        Self { started: now, leaving: BTreeMap::new(), selected: BTreeSet::new() }
    }

    /// Updates the drain timers and returns the rules that apply at `now`.
    pub fn evaluate(
        &mut self,
        Inputs { state, unreachable, local, peers, .. }: &Inputs,
        now: Instant,
    ) -> EvictionPlan {
        let mut evaluation = Evaluation {
            state,
            unreachable,
            now,
            started: self.started,
            draining: DrainDeadlines::new(),
            next: None,
        };
        self.leaving.retain(|service, _| state.services.contains_key(service));
        let mut networks: BTreeMap<NetworkId, NetworkRules> = BTreeMap::new();
        let here =
            state.vni_holders().filter(|n| local.persisted.uplinks.contains_key(&n.body.vni));
        let own = local.interfaces.values().flatten().chain([&local.underlay]);
        let nodes: BTreeSet<_> = peers.values().flatten().chain(own).copied().collect();
        let nodes = Arc::new(nodes);
        for network in here {
            let rules = NetworkRules { nodes: nodes.clone(), ..evaluation.network(network) };
            networks.insert(network.id, rules);
        }
        for service in state.services.values() {
            if !service.body.networks.keys().any(|network| networks.contains_key(network)) {
                continue;
            }
            evaluation.service(service, self.leaving.entry(service.id).or_default(), &mut networks);
        }
        self.selected.retain(|id| state.endpoints.contains_key(id));
        self.selected.extend(self.leaving.values().flat_map(BTreeMap::keys));
        for endpoint in self.selected.iter().filter_map(|id| state.endpoints.get(id)) {
            if let Some(rules) = networks.get_mut(&endpoint.body.network) {
                rules.selected.extend(endpoint.body.addresses());
            }
        }
        let own = |id: &EndpointId| local.persisted.endpoints.contains_key(id);
        let ports = published_on(state, local.id, own);
        for on in &ports {
            let Publisher::Endpoint(id) = on.publisher else { continue };
            let rules = networks.get_mut(&on.network.id).zip(state.endpoints.get(&id));
            let Some((rules, endpoint)) = rules else { continue };
            publish(on.port, on.publisher, rules);
            rules.selected.extend(endpoint.body.addresses());
            // Flows through an endpoint's own ports are kept for as long as the endpoint exists.
            let backends =
                endpoint.body.addresses().map(|address| (address, Eviction::Nothing)).collect();
            let of = ServiceRules { backends, ..ServiceRules::default() };
            rules.services.insert(on.publisher, of);
        }
        let networks: BTreeMap<_, _> =
            networks.into_iter().map(|(id, rules)| (id, Arc::new(rules))).collect();
        let mut rules: BTreeMap<NetnsKey, Rules> = BTreeMap::new();
        for (id, of) in &networks {
            let Some(network) = state.networks.get(id) else { continue };
            let ns = NetnsKey::Network(network.body.vni);
            let networks = [(*id, of.clone())].into();
            rules.insert(ns, Rules { networks, ingress: true, ..Rules::default() });
        }
        let published = HostNat {
            ports: crate::forwarded_ports(state, &ports, local),
            addresses: local.interfaces.values().flatten().copied().collect(),
            uplinks: crate::uplinks(state),
        };
        rules.insert(NetnsKey::Host, Rules { published, ..Rules::default() });
        let rules = Namespaces {
            own: rules,
            inside: Rules { networks, ..Rules::default() },
            endpoints: state.endpoints.clone(),
            places: local.persisted.endpoints.clone(),
        };
        EvictionPlan { rules, draining: evaluation.draining, next: evaluation.next }
    }
}

impl Evaluation<'_> {
    /// The rules of a network, before its services are added.
    fn network(&self, network: &Network) -> NetworkRules {
        NetworkRules {
            subnets: families(network).map(|(_, subnet)| subnet).collect(),
            endpoints: Some((network.id, self.state.endpoints.clone())),
            ..NetworkRules::default()
        }
    }

    /// Adds a service to the rules of each of its networks on this host.
    fn service(
        &mut self,
        service: &Service,
        leaving: &mut BTreeMap<EndpointId, Option<Instant>>,
        networks: &mut BTreeMap<NetworkId, NetworkRules>,
    ) {
        let selected = self.state.backends_of(service);
        let grace = Duration::from_millis(service.body.spec.drain_grace_ms);
        let publisher = Publisher::Service(service.id);
        self.follow(&selected, leaving);
        let others = if service.body.spec.external.is_empty() {
            self.connections_end(self.started + grace)
        } else {
            // An external backend may still serve at an address that its DNS name no longer
            // returns.
            Eviction::Nothing
        };
        for (network, on) in &service.body.networks {
            let Some(rules) = networks.get_mut(network) else { continue };
            let here: Vec<_> =
                selected.iter().filter(|b| b.endpoint.body.network == *network).collect();
            let mut of = ServiceRules { others, ..ServiceRules::default() };
            let gets = |b: &&&Backend<'_>| b.ineligible.is_none();
            let in_reach = |b: &&Backend<'_>| !self.unreachable.has(b.endpoint);
            let eligible = here.iter().filter(gets).any(in_reach);
            let another = eligible || here.iter().filter(|b| b.starting).any(in_reach);
            for backend in &here {
                let is_fallback = backend.starting && !eligible;
                let fails = !is_fallback
                    && matches!(backend.ineligible, Some(Ineligibility::Unhealthy { .. }));
                // An unreachable backend loses its datagram flows only if another usable backend is
                // reachable. If all backends are unreachable, the fault is probably local.
                let lost = another && !in_reach(backend);
                let ends = if fails || lost { Eviction::Datagrams } else { Eviction::Nothing };
                of.backends
                    .extend(backend.endpoint.body.addresses().map(|address| (address, ends)));
            }
            let serving = here.iter().filter(gets).flat_map(|b| b.endpoint.body.addresses());
            let outside: Vec<_> =
                crate::external::backends(self.state, self.unreachable, service, *network)
                    .collect();
            of.backends.extend(outside.iter().map(|(_, address, _)| (*address, Eviction::Nothing)));
            let serving = serving.chain(outside.iter().filter(|o| o.2.is_none()).map(|o| o.1));
            of.serves = serving.map(Family::of).collect();
            for (id, since) in leaving.iter() {
                let (Some(since), Some(endpoint)) = (since, self.state.endpoints.get(id)) else {
                    continue;
                };
                if endpoint.body.network == *network {
                    let over = *since + grace;
                    let ends = self.connections_end(over);
                    of.backends.extend(endpoint.body.addresses().map(|address| (address, ends)));
                    self.draining.insert((service.id, *id), over);
                }
            }
            // Connections to a dead host are reset only if their clients can reconnect elsewhere.
            // This also cuts a longer drain short.
            for Backend { endpoint, .. } in here.iter().filter(|_| eligible) {
                let since = self.unreachable.down_since.get(&(endpoint.node, *network)).copied();
                if since.is_some_and(|at| self.connections_end(at + RESET_AFTER) == Eviction::All) {
                    of.backends.extend(endpoint.body.addresses().map(|at| (at, Eviction::All)));
                }
            }
            if service.body.spec.mode == EndpointMode::Vip {
                for vip in on.vips() {
                    rules.vips.entry(vip).or_insert(publisher);
                }
            }
            for port in &service.body.spec.ports {
                publish(port, publisher, rules);
            }
            rules.services.insert(publisher, of);
        }
    }

    /// Starts or clears the drain timers of a service's backends.
    fn follow(
        &self,
        selected: &[Backend<'_>],
        leaving: &mut BTreeMap<EndpointId, Option<Instant>>,
    ) {
        leaving.retain(|id, _| self.state.endpoints.contains_key(id));
        for since in leaving.values_mut() {
            // Start a timer for every known backend. The next loop clears the timers of the
            // selected backends that are not draining.
            since.get_or_insert(self.now);
        }
        for backend in selected {
            let leaves = matches!(
                backend.ineligible,
                Some(
                    Ineligibility::Draining
                        | Ineligibility::NodeDraining
                        | Ineligibility::NodeNotAllowed
                        | Ineligibility::Replaced
                        | Ineligibility::Second { .. }
                        | Ineligibility::Outside
                )
            );
            let since = leaving.entry(backend.endpoint.body.id).or_default();
            if leaves {
                since.get_or_insert(self.now);
            } else {
                *since = None;
            }
        }
    }

    /// The flows to evict for a grace period that ends at `over`: datagram flows until then, and
    /// all afterwards. Also updates the next deadline.
    fn connections_end(&mut self, over: Instant) -> Eviction {
        if over <= self.now {
            return Eviction::All;
        }
        self.next = Some(self.next.map_or(over, |next| next.min(over)));
        Eviction::Datagrams
    }
}

fn publish(port: &PublishedPort, publisher: Publisher, rules: &mut NetworkRules) {
    let protocol = port.protocol.number();
    for (number, target) in crate::pairs(port) {
        let publishers = rules.ports.entry((protocol, number)).or_default();
        rules.aliases |= !publishers.is_empty();
        publishers.insert(publisher, target);
    }
}

/// How long connections outlive the failure of their tunnel. TCP recovers from a shorter outage.
const RESET_AFTER: Duration = Duration::from_secs(10);
