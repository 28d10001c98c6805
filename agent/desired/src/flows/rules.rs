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
    /// The networks whose services it translates.
    pub(super) networks: BTreeMap<NetworkId, Arc<NetworkRules>>,
    /// It is a network's: all that is translated there came in by a published port.
    pub(super) ingress: bool,
    /// What the host sends into networks.
    pub(super) published: HostNat,
}

/// What the host translates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HostNat {
    /// Ports, each with the addresses of the network that it leads into.
    pub(super) ports: BTreeMap<HostPort, BTreeSet<IpAddr>>,
    /// The host's own addresses.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Where all addresses of networks for the host are.
    pub(super) uplinks: Vec<IpNet>,
}

/// The eviction rules for the services of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NetworkRules {
    pub(super) subnets: Vec<IpNet>,
    /// The network, and all endpoints that there are.
    pub(super) endpoints: Option<(NetworkId, Endpoints)>,
    /// Addresses of those that flows may have been translated to since the start.
    pub(super) selected: BTreeSet<IpAddr>,
    pub(super) services: BTreeMap<Publisher, ServiceRules>,
    pub(super) vips: BTreeMap<IpAddr, Publisher>,
    /// By protocol and published port, with the port inside; on different nodes different ones may have it.
    pub(super) ports: BTreeMap<(u8, u16), BTreeMap<Publisher, u16>>,
    /// Where ports are published.
    pub(super) nodes: Arc<BTreeSet<IpAddr>>,
    /// One of them is published more than once, on different addresses: inside, other ports stand for it.
    pub(super) aliases: bool,
}

/// The eviction rules for one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceRules {
    /// Of those to each endpoint that it selects, or has selected since this agent runs.
    pub(super) backends: BTreeMap<IpAddr, Eviction>,
    /// Of those to other endpoints: it selected them once.
    pub(super) others: Eviction,
    /// Families in which somebody gets new flows.
    pub(super) serves: BTreeSet<Family>,
}

/// Which flows to one backend are evicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Eviction {
    #[default]
    Nothing,
    /// Flows without a connection: their next packet goes to another backend, and nobody notices.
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
    pub fn end(&self, flow: &Flow) -> bool {
        self.published.end(flow)
            || self.networks.values().any(|network| network.end(flow, self.ingress))
    }
}

/// The flows that a sweep must examine after a rule change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SweepScope {
    /// All flows.
    Any,
    /// Flows that were translated to these backends. Other flows are stale only after an earlier failure, and can wait.
    To(Arc<BTreeSet<IpAddr>>),
}

impl SweepScope {
    /// The union of both.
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
    /// The flows that may end by the rules of `now` and did not by those of `before`, if there are any.
    pub(super) fn due(&mut self, now: &Rules, before: &Rules) -> Option<SweepScope> {
        let networks = now.networks.iter().filter_map(|(id, network)| {
            let before = before.networks.get(id).unwrap_or(&self.none);
            let which = [network, before].map(Arc::as_ptr);
            self.due.entry(which).or_insert_with(|| network.due_since(before)).clone()
        });
        let host = (now.published.ports != before.published.ports).then_some(SweepScope::Any);
        networks.chain(host).reduce(SweepScope::and)
    }
}

impl HostNat {
    /// Datagrams to a port that go to nobody, or to whoever had it: their sender spoke before it was published, or led elsewhere, and goes on.
    fn end(&self, flow: &Flow) -> bool {
        let to = flow.destination;
        let meant = |port: &HostPort| {
            let at = |address: IpAddr| match address.is_unspecified() {
                true => address.is_ipv4() == to.is_ipv4(),
                false => address == to,
            };
            port.protocol.number() == flow.protocol
                && flow.port == Some(port.port)
                && port.address.is_none_or(at)
        };
        let is_ours = !CONNECTIONS.contains(&flow.protocol)
            && (to.is_loopback() || self.addresses.contains(&to));
        let mut led = self.ports.iter().filter(|(port, _)| meant(port));
        is_ours
            && match flow.is_dnat {
                false => led.next().is_some(),
                true => {
                    self.uplinks.iter().any(|uplinks| uplinks.contains(&flow.reply_address))
                        && !led.any(|(_, into)| into.contains(&flow.reply_address))
                }
            }
    }
}

impl NetworkRules {
    fn end(&self, flow: &Flow, ingress: bool) -> bool {
        if !flow.is_dnat {
            // the client spoke before there was such an address, and goes on; what is refused for want of backends is not tracked
            if self.vips.contains_key(&flow.destination) {
                return !flow.seen_reply;
            }
            let serves = |id: &Publisher| {
                let service = self.services.get(id);
                service
                    .is_some_and(|service| service.serves.contains(&Family::of(flow.reply_address)))
            };
            // by way of the node a backend is reached as well, but it does not see who asks
            return !ingress
                && !CONNECTIONS.contains(&flow.protocol)
                && self.nodes.contains(&flow.destination)
                && self.publishers(flow).is_some_and(|ids| ids.keys().any(serves));
        }
        let gone = || !self.has_endpoint(flow.reply_address);
        // to the address of a service that is no more
        let is_orphan = !ingress
            && self.contains(flow.destination)
            && !self.vips.contains_key(&flow.destination)
            && !self.has_endpoint(flow.destination);
        let ends = if !self.contains(flow.reply_address) {
            Eviction::Nothing
        } else if gone() || (ingress && self.is_published_no_more(flow)) {
            Eviction::All
        } else {
            let ends = self.service_of(flow).map(|service| service.ends(flow.reply_address));
            let moved = if is_orphan || self.leads_elsewhere(flow) {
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
        // another port may stand for the published one
        let any = || self.ports.values().filter(|_| self.aliases).flat_map(of).find(has_it);
        exact.or_else(any).or(at_port.first().copied())
    }

    fn publishers(&self, flow: &Flow) -> Option<&BTreeMap<Publisher, u16>> {
        self.ports.get(&(flow.protocol, flow.port?))
    }

    fn is_published_no_more(&self, flow: &Flow) -> bool {
        !self.aliases && flow.port.is_some() && self.publishers(flow).is_none()
    }

    /// A published port leads to another port inside now.
    fn leads_elsewhere(&self, flow: &Flow) -> bool {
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
        for (id, now) in &self.services {
            let before = before.services.get(id).unwrap_or(&none);
            let serves_more = !now.serves.is_subset(&before.serves);
            if now.others > before.others || (serves_more && self.publishes_datagrams(id)) {
                return Some(SweepScope::Any);
            }
            others |= serves_more;
            let addresses = now.backends.keys().chain(before.backends.keys());
            backends.extend(addresses.filter(|at| now.ends(**at) > before.ends(**at)));
        }
        (others || !backends.is_empty()).then(|| SweepScope::To(Arc::new(backends)))
    }

    /// Those that sandboxes translate: of an endpoint's own ports they know nothing.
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
    fn ends(&self, backend: IpAddr) -> Eviction {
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
