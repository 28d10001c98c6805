//! Decides whether a conntrack entry in a namespace is evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::ports::Publisher;
use gossip::{Endpoints, NetworkId, Tag};
use ipnet::IpNet;
use keeper_types::HostPort;
use overlay::Flow;

/// The eviction rules of one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The networks whose services get DNAT in this namespace.
    pub(super) networks: BTreeMap<NetworkId, Arc<NetworkRules>>,
    /// Whether this is a network's namespace, where every DNAT flow arrived through a published
    /// port, or goes from the host to a VIP.
    pub(super) ingress: bool,
    /// The host's published ports. Empty in other namespaces.
    pub(super) published: HostNat,
}

/// The DNAT of published ports in the host namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HostNat {
    /// The published ports, each with the uplink addresses that it forwards to.
    pub(super) ports: BTreeMap<HostPort, BTreeSet<IpAddr>>,
    /// The host's own addresses.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The subnets that contain all uplink addresses.
    pub(super) uplinks: Vec<IpNet>,
}

/// The eviction rules for the services of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NetworkRules {
    pub(super) subnets: Vec<IpNet>,
    /// The network's id, and all endpoints of the cluster.
    pub(super) endpoints: Option<(NetworkId, Endpoints)>,
    /// The endpoint addresses that may have been DNAT targets since the agent started.
    pub(super) selected: BTreeSet<IpAddr>,
    pub(super) services: BTreeMap<Publisher, ServiceRules>,
    pub(super) vips: BTreeMap<IpAddr, Publisher>,
    /// The publishers and target ports, by protocol and published port. A port can have different
    /// publishers on different nodes.
    pub(super) ports: BTreeMap<(u8, u16), BTreeMap<Publisher, u16>>,
    /// The node addresses at which ports are published.
    pub(super) nodes: Arc<BTreeSet<IpAddr>>,
    /// Whether a port is published more than once, on different addresses. The port then has alias
    /// port numbers inside the network.
    pub(super) aliases: bool,
}

/// The eviction rules for one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceRules {
    /// The eviction for each backend that the service has selected since the agent started.
    pub(super) backends: BTreeMap<IpAddr, Eviction>,
    /// The eviction for all other addresses, which can only be former backends.
    pub(super) others: Eviction,
    /// The address families that have an eligible backend.
    pub(super) serves: BTreeSet<Family>,
}

/// Which flows to one backend are evicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Eviction {
    #[default]
    Nothing,
    /// Connectionless flows. Their next packet goes to another backend, without an error for the
    /// client.
    Datagrams,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    V4,
    V6,
}

impl Rules {
    /// Whether a flow is evicted.
    pub fn evicts(&self, flow: &Flow) -> bool {
        self.published.evicts(flow)
            || self.networks.values().any(|network| network.evicts(flow, self.ingress))
    }
}

/// The flows that a sweep must examine after a rule change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SweepScope {
    /// All flows.
    Any,
    /// Flows that were translated to these backends. Other flows are stale only after an earlier
    /// failure, and can wait.
    To(Arc<BTreeSet<IpAddr>>),
}

impl SweepScope {
    /// The union of two scopes.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::To(a), Self::To(b)) if a == b => Self::To(a),
            (Self::To(a), Self::To(b)) => Self::To(Arc::new(&*a | &*b)),
            _ => Self::Any,
        }
    }
}

/// Caches comparisons of network rules, because many namespaces share the same rules.
#[derive(Debug, Default)]
pub(super) struct DueCache {
    none: Arc<NetworkRules>,
    due: BTreeMap<[*const NetworkRules; 2], Option<SweepScope>>,
}

impl DueCache {
    /// The scope of the flows that `current` may evict and `before` did not; `None` if no sweep is
    /// needed.
    pub(super) fn due(&mut self, current: &Rules, before: &Rules) -> Option<SweepScope> {
        let networks = current.networks.iter().filter_map(|(id, network)| {
            let before = before.networks.get(id).unwrap_or(&self.none);
            let which = [network, before].map(Arc::as_ptr);
            self.due.entry(which).or_insert_with(|| network.due_since(before)).clone()
        });
        let host = (current.published.ports != before.published.ports).then_some(SweepScope::Any);
        networks.chain(host).reduce(SweepScope::and)
    }
}

impl HostNat {
    /// Whether a datagram flow to a host port is stale: it began before the port was published, or
    /// is forwarded to an uplink that no longer serves the port. Such an entry never expires while
    /// its client keeps sending.
    fn evicts(&self, flow: &Flow) -> bool {
        let to = flow.destination;
        let meant = |port: &HostPort| {
            let at = |address: IpAddr| {
                if address.is_unspecified() {
                    address.is_ipv4() == to.is_ipv4()
                } else {
                    address == to
                }
            };
            port.protocol.number() == flow.protocol
                && flow.port == Some(port.port)
                && port.address.is_none_or(at)
        };
        let is_ours = !CONNECTIONS.contains(&flow.protocol)
            && (to.is_loopback() || self.addresses.contains(&to));
        if !is_ours {
            return false;
        }
        let mut led = self.ports.iter().filter(|(port, _)| meant(port));
        if flow.is_dnat {
            self.uplinks.iter().any(|uplinks| uplinks.contains(&flow.reply_address))
                && !led.any(|(_, into)| into.contains(&flow.reply_address))
        } else {
            led.next().is_some()
        }
    }
}

impl NetworkRules {
    fn evicts(&self, flow: &Flow, ingress: bool) -> bool {
        if !flow.is_dnat {
            // A flow to a VIP without DNAT began before the VIP existed. A lack of backends cannot
            // be the cause, because rejected packets leave no conntrack entry.
            if self.vips.contains_key(&flow.destination) {
                return !flow.seen_reply;
            }
            let serves = |id: &Publisher| {
                let service = self.services.get(id);
                service
                    .is_some_and(|service| service.serves.contains(&Family::of(flow.reply_address)))
            };
            // Evict a datagram flow to a node's published port if the sandbox can now reach a
            // backend directly. The path through the node works, but hides the client's address.
            return !ingress
                && !CONNECTIONS.contains(&flow.protocol)
                && self.nodes.contains(&flow.destination)
                && self.publishers(flow).is_some_and(|ids| ids.keys().any(serves));
        }
        let gone = || !self.has_endpoint(flow.reply_address);
        // A flow is an orphan if its destination is the VIP of a deleted service.
        let is_orphan = !ingress
            && self.contains(flow.destination)
            && !self.vips.contains_key(&flow.destination)
            && !self.has_endpoint(flow.destination);
        let ends = if !self.contains(flow.reply_address) {
            Eviction::Nothing
        } else if gone() || (ingress && self.is_published_no_more(flow)) {
            Eviction::All
        } else {
            let ends =
                self.service_of(flow).map(|service| service.eviction_for(flow.reply_address));
            let moved = if is_orphan || self.has_stale_target(flow) {
                Eviction::Datagrams
            } else {
                Eviction::Nothing
            };
            ends.unwrap_or_default().max(moved)
        };
        match ends {
            Eviction::Nothing => false,
            Eviction::Datagrams => !CONNECTIONS.contains(&flow.protocol),
            Eviction::All => true,
        }
    }

    fn service_of(&self, flow: &Flow) -> Option<&ServiceRules> {
        if let Some(id) = self.vips.get(&flow.destination) {
            return self.services.get(id);
        }
        let has_it = |service: &&ServiceRules| service.backends.contains_key(&flow.reply_address);
        let of = |ids: &BTreeMap<Publisher, u16>| {
            ids.keys().filter_map(|id| self.services.get(id)).collect::<Vec<_>>()
        };
        let at_port = self.publishers(flow).map(of).unwrap_or_default();
        let exact = at_port.iter().copied().find(has_it);
        // Fall back to the services of all ports, because the flow's port may be an alias.
        let any = || self.ports.values().filter(|_| self.aliases).flat_map(of).find(has_it);
        exact.or_else(any).or(at_port.first().copied())
    }

    fn publishers(&self, flow: &Flow) -> Option<&BTreeMap<Publisher, u16>> {
        self.ports.get(&(flow.protocol, flow.port?))
    }

    fn is_published_no_more(&self, flow: &Flow) -> bool {
        !self.aliases
            && !self.vips.contains_key(&flow.destination)
            && flow.port.is_some()
            && self.publishers(flow).is_none()
    }

    /// Whether the flow's published port now forwards to a different target port.
    fn has_stale_target(&self, flow: &Flow) -> bool {
        !self.aliases
            && !self.vips.contains_key(&flow.destination)
            && self.publishers(flow).is_some_and(|ids| {
                flow.reply_port.is_some_and(|port| ids.values().all(|target| *target != port))
            })
    }

    fn has_endpoint(&self, address: IpAddr) -> bool {
        let mut on = self.endpoints.iter();
        on.any(|(network, all)| all.with(Tag::Address(*network, address)).next().is_some())
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&address))
    }

    fn due_since(&self, before: &Self) -> Option<SweepScope> {
        if self.vips != before.vips || !self.ports_of_services().eq(before.ports_of_services()) {
            return Some(SweepScope::Any);
        }
        let gone = before.selected.iter().filter(|address| !self.has_endpoint(**address));
        let mut backends: BTreeSet<_> = gone.copied().collect();
        let mut others = (&self.ports, self.aliases) != (&before.ports, before.aliases);
        let none = ServiceRules::default();
        for (id, current) in &self.services {
            let before = before.services.get(id).unwrap_or(&none);
            let serves_more = !current.serves.is_subset(&before.serves);
            if current.others > before.others || (serves_more && self.publishes_datagrams(id)) {
                return Some(SweepScope::Any);
            }
            others |= serves_more;
            let addresses = current.backends.keys().chain(before.backends.keys());
            backends.extend(
                addresses.filter(|at| current.eviction_for(**at) > before.eviction_for(**at)),
            );
        }
        (others || !backends.is_empty()).then(|| SweepScope::To(Arc::new(backends)))
    }

    /// The published ports of services. Sandboxes do DNAT only for these, not for an endpoint's own
    /// ports.
    fn ports_of_services(&self) -> impl Iterator<Item = impl PartialEq> {
        let all = self.ports.iter().flat_map(|(port, by)| by.iter().map(move |by| (port, by)));
        all.filter(|(_, (publisher, _))| matches!(publisher, Publisher::Service(_)))
    }

    fn publishes_datagrams(&self, id: &Publisher) -> bool {
        let mut ports = self.ports.iter();
        ports.any(|((protocol, _), by)| !CONNECTIONS.contains(protocol) && by.contains_key(id))
    }
}

impl ServiceRules {
    fn eviction_for(&self, backend: IpAddr) -> Eviction {
        self.backends.get(&backend).copied().unwrap_or(self.others)
    }
}

impl Family {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// Protocols whose flows are connections: TCP and SCTP.
const CONNECTIONS: [u8; 2] = [6, 132];
