//! Which flows of a namespace end. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::ports::Publisher;
use gossip::{Endpoints, NetworkId, Tag};
use ipnet::IpNet;
use keeper::ports::HostPort;
use overlay::kernel::Flow;

/// What ends in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The networks whose services it translates.
    pub(super) networks: BTreeMap<NetworkId, Arc<NetworkRules>>,
    /// It is a network's: all that is translated there came in by a published port.
    pub(super) ingress: bool,
    /// What the host sends into networks.
    pub(super) published: Published,
}

/// What the host translates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Published {
    /// Ports, each with the addresses of the network that it leads into.
    pub(super) ports: BTreeMap<HostPort, BTreeSet<IpAddr>>,
    /// The host's own addresses.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Where all addresses of networks for the host are.
    pub(super) uplinks: Vec<IpNet>,
}

/// What ends of the flows to services of one network.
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

/// What ends of the flows to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceRules {
    /// Of those to each endpoint that it selects, or has selected since this agent runs.
    pub(super) backends: BTreeMap<IpAddr, Ends>,
    /// Of those to other endpoints: it selected them once.
    pub(super) others: Ends,
    /// Families in which somebody gets new flows.
    pub(super) serves: BTreeSet<Family>,
}

/// What ends of the flows to one backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ends {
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
    /// Whether a flow ends.
    pub fn end(&self, flow: &Flow) -> bool {
        self.published.end(flow)
            || self.networks.values().any(|network| network.end(flow, self.ingress))
    }
}

/// Rules of networks that were held against those before: many namespaces have the same.
#[derive(Debug, Default)]
pub(super) struct Compared {
    none: Arc<NetworkRules>,
    ends_more: BTreeMap<[*const NetworkRules; 2], bool>,
}

impl Compared {
    /// Whether a flow may end by the rules of `now` that did not by those of `before`.
    pub(super) fn ends_more(&mut self, now: &Rules, before: &Rules) -> bool {
        let networks = now.networks.iter().any(|(id, network)| {
            let before = before.networks.get(id).unwrap_or(&self.none);
            let which = [network, before].map(Arc::as_ptr);
            *self.ends_more.entry(which).or_insert_with(|| network.ends_more_than(before))
        });
        networks || now.published.ports != before.published.ports
    }
}

impl Published {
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
            && match flow.translated {
                false => led.next().is_some(),
                true => {
                    self.uplinks.iter().any(|uplinks| uplinks.contains(&flow.answers))
                        && !led.any(|(_, into)| into.contains(&flow.answers))
                }
            }
    }
}

impl NetworkRules {
    fn end(&self, flow: &Flow, ingress: bool) -> bool {
        if !flow.translated {
            // the client spoke before there was anybody, and goes on
            let serves = |id: &Publisher| {
                let service = self.services.get(id);
                service.is_some_and(|service| service.serves.contains(&Family::of(flow.answers)))
            };
            if let Some(id) = self.vips.get(&flow.destination) {
                return !flow.answered && serves(id);
            }
            // by way of the node a backend is reached as well, but it does not see who asks
            return !ingress
                && !CONNECTIONS.contains(&flow.protocol)
                && self.nodes.contains(&flow.destination)
                && self.publishers(flow).is_some_and(|ids| ids.keys().any(serves));
        }
        let gone = || !self.has_endpoint(flow.answers);
        // to the address of a service that is no more
        let is_orphan = !ingress
            && self.contains(flow.destination)
            && !self.vips.contains_key(&flow.destination)
            && !self.has_endpoint(flow.destination);
        let ends = if !self.contains(flow.answers) {
            Ends::Nothing
        } else if gone() || (ingress && self.is_published_no_more(flow)) {
            Ends::All
        } else {
            let ends = self.service_of(flow).map(|service| service.ends(flow.answers));
            let moved = if is_orphan || self.leads_elsewhere(flow) {
                Ends::Datagrams
            } else {
                Ends::Nothing
            };
            ends.unwrap_or_default().max(moved)
        };
        match ends {
            Ends::Nothing => false,
            Ends::Datagrams => !CONNECTIONS.contains(&flow.protocol),
            Ends::All => true,
        }
    }

    fn service_of(&self, flow: &Flow) -> Option<&ServiceRules> {
        if let Some(id) = self.vips.get(&flow.destination) {
            return self.services.get(id);
        }
        let has_it = |service: &&ServiceRules| service.backends.contains_key(&flow.answers);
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
                flow.answering.is_some_and(|port| ids.values().all(|target| *target != port))
            })
    }

    fn has_endpoint(&self, address: IpAddr) -> bool {
        let mut on = self.endpoints.iter();
        on.any(|(network, all)| all.with(Tag::Address(*network, address)).next().is_some())
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&address))
    }

    fn ends_more_than(&self, before: &Self) -> bool {
        let none = ServiceRules::default();
        let service =
            |id, now: &ServiceRules| now.ends_more_than(before.services.get(id).unwrap_or(&none));
        before.selected.iter().any(|address| !self.has_endpoint(*address))
            || before.vips.keys().any(|vip| !self.vips.contains_key(vip))
            || self.vips.iter().any(|(vip, id)| before.vips.get(vip) != Some(id))
            || (&self.ports, self.aliases) != (&before.ports, before.aliases)
            || self.services.iter().any(|(id, now)| service(id, now))
    }
}

impl ServiceRules {
    fn ends(&self, backend: IpAddr) -> Ends {
        self.backends.get(&backend).copied().unwrap_or(self.others)
    }

    fn ends_more_than(&self, before: &Self) -> bool {
        let mut addresses = self.backends.keys().chain(before.backends.keys());
        self.others > before.others
            || !self.serves.is_subset(&before.serves)
            || addresses.any(|address| self.ends(*address) > before.ends(*address))
    }
}

impl Family {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// Protocols whose flows are connections: TCP and SCTP.
const CONNECTIONS: [u8; 2] = [6, 132];
