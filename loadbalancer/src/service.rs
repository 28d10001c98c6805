//! The load balancer's input types, and the selection of backends for new connections.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub use types::spec::{Affinity, Protocol, PublishMode, SourceIp};

use crate::slots::{self, consistent};

/// A service of one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The service's name. It is the same on every node, and seeds the slot assignment.
    pub name: String,
    /// How clients on the network reach the service.
    pub mode: EndpointMode,
    /// Session affinity.
    pub affinity: Affinity,
    /// The [base number of buckets](consistent::base), if slots are assigned by consistent hashing.
    /// All nodes must use the same value.
    pub consistent_buckets: Option<u32>,
    /// Whether to prefer backends on the client's node. For mesh traffic, that is the ingress node.
    pub local_first: bool,
    /// Backends by the key of their endpoint.
    pub backends: BTreeMap<String, Backend>,
    /// Published ports.
    pub ports: Vec<PortMapping>,
}

/// Swarm's `endpoint_mode`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EndpointMode {
    /// One virtual address per family that the network has.
    Vip(Vec<IpAddr>),
    /// The name resolves to all backends. Only published ports need rules.
    DnsRoundRobin,
}

/// One endpoint behind a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    /// Its IPv4 address in the network.
    pub v4: Option<Ipv4Addr>,
    /// Its IPv6 address in the network.
    pub v6: Option<Ipv6Addr>,
    /// Its weight, relative to the other backends. A weight of 0 gets no traffic.
    pub weight: u16,
    /// It runs on this node.
    pub local: bool,
    /// Whether the service has `prefer_same`, and its node has the same value as this one.
    pub same_site: bool,
    /// Whether its health check passes, or it has none.
    pub healthy: bool,
    /// Whether its node is reachable from this one.
    pub reachable: bool,
    /// Whether it is draining: existing connections stay, and new ones go elsewhere.
    pub draining: bool,
}

/// A published port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortMapping {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port that clients use.
    pub port: u16,
    /// The port that backends listen on.
    pub target: u16,
    /// Where it is published.
    pub mode: PublishMode,
    /// Restricts the port to one node address. `0.0.0.0` or `::` means all addresses of that
    /// family.
    pub host_ip: Option<IpAddr>,
    /// Whether backends see the client's address or the node's.
    pub source: SourceIp,
    /// Whether this node has bound the port. Only then does the host table forward it, so another
    /// program's port is never taken.
    pub held: bool,
}

/// An address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IpFamily {
    V4,
    V6,
}

/// The slot assignment of a service in one address family.
pub(crate) struct SlotAssignment {
    pub(crate) class: u32,
    /// The backend of each slot. Empty if no backend is selected.
    pub(crate) owners: Vec<IpAddr>,
}

impl Service {
    /// The keys of the backends that get new connections from this node. See [`select`].
    pub fn eligible(&self) -> Vec<&str> {
        self.chosen(|_, _| true).into_iter().map(|(key, _)| key).collect()
    }

    /// The backends that match `is_selected` and get new flows.
    fn chosen(&self, is_selected: impl Fn(&str, &Backend) -> bool) -> Vec<(&str, &Backend)> {
        let backends = self.backends.iter().map(|(key, b)| (key.as_str(), b));
        select(backends.filter(|(key, b)| is_selected(key, b)), self.local_first)
    }

    /// Assigns the slots of one family to the backends that match `is_selected`.
    pub(crate) fn assign_slots(
        &self,
        family: IpFamily,
        is_selected: impl Fn(&str, &Backend) -> bool,
    ) -> SlotAssignment {
        let is_selected =
            |key: &str, b: &Backend| b.address(family).is_some() && is_selected(key, b);
        let all = self.backends.iter().filter(|(key, b)| is_selected(key, b));
        let all = all.map(|(_, b)| u32::from(b.weight)).filter(|weight| *weight > 0);
        let chosen = self.chosen(is_selected);
        let weights: BTreeMap<&str, u32> =
            chosen.iter().map(|(key, b)| (*key, u32::from(b.weight))).collect();
        let (class, keys) = if let Some(base) = self.consistent_buckets {
            let buckets = consistent::buckets(base, all.count());
            (consistent::class(buckets), consistent::assign(&self.name, buckets, &weights))
        } else {
            let class = slots::count(all);
            (class, slots::assign(&self.name, class, &weights))
        };
        let owners =
            keys.into_iter().filter_map(|key| self.backends[*key].address(family)).collect();
        SlotAssignment { class, owners }
    }
}

impl Backend {
    pub(crate) fn is_eligible(&self) -> bool {
        self.healthy && !self.draining && self.weight > 0
    }

    pub(crate) fn address(&self, family: IpFamily) -> Option<IpAddr> {
        match family {
            IpFamily::V4 => self.v4.map(IpAddr::V4),
            IpFamily::V6 => self.v6.map(IpAddr::V6),
        }
    }
}

impl IpFamily {
    pub(crate) const BOTH: [Self; 2] = [Self::V4, Self::V6];

    pub(crate) fn for_address(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Suffix of the sets of this family.
    pub(crate) fn digit(self) -> char {
        match self {
            Self::V4 => '4',
            Self::V6 => '6',
        }
    }
}

/// Selects the backends that get new connections, each with a key of the caller's choice.
///
/// Unhealthy, draining and zero-weight backends are never selected. Unreachable backends are
/// selected only if all others are unreachable too, because the fault is then more likely in this
/// node or in the probe. With `local_first`, local backends displace the remote ones. Then those of
/// the same site displace the others.
pub fn select<K, B: Borrow<Backend>>(
    backends: impl IntoIterator<Item = (K, B)>,
    local_first: bool,
) -> Vec<(K, B)> {
    let mut selected = backends.into_iter().filter(|(_, b)| b.borrow().is_eligible()).collect();
    prefer(&mut selected, |b| b.reachable);
    if local_first {
        prefer(&mut selected, |b| b.local);
    }
    prefer(&mut selected, |b| b.same_site);
    selected
}

/// Keeps only the preferred backends, if there are any.
fn prefer<K, B: Borrow<Backend>>(backends: &mut Vec<(K, B)>, is_preferred: fn(&Backend) -> bool) {
    if backends.iter().any(|(_, b)| is_preferred(b.borrow())) {
        backends.retain(|(_, b)| is_preferred(b.borrow()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(last: u8) -> Backend {
        Backend {
            v4: Some(Ipv4Addr::new(10, 0, 1, last)),
            v6: None,
            weight: 1,
            local: false,
            same_site: false,
            healthy: true,
            reachable: true,
            draining: false,
        }
    }

    fn service(backends: impl IntoIterator<Item = Backend>) -> Service {
        let keyed = backends.into_iter().enumerate().map(|(i, b)| (format!("b{i}"), b));
        Service {
            name: "web".into(),
            mode: EndpointMode::DnsRoundRobin,
            affinity: Affinity::None,
            consistent_buckets: None,
            local_first: false,
            backends: keyed.collect(),
            ports: Vec::new(),
        }
    }

    #[test]
    fn unhealthy_draining_and_zero_weight_backends_are_not_selected() {
        let sick = Backend { healthy: false, ..backend(1) };
        let leaving = Backend { draining: true, ..backend(2) };
        let weightless = Backend { weight: 0, ..backend(3) };
        assert_eq!(service([sick.clone(), backend(4)]).eligible(), ["b1"]);
        assert!(service([sick, leaving, weightless]).eligible().is_empty());
    }

    #[test]
    fn unreachable_backends_are_used_if_none_is_reachable() {
        let far = Backend { reachable: false, ..backend(1) };
        assert_eq!(service([far.clone(), backend(2)]).eligible(), ["b1"]);
        assert_eq!(service([far.clone(), far]).eligible(), ["b0", "b1"]);
    }

    #[test]
    fn local_backends_go_first_while_there_are_any() {
        let here = Backend { local: true, ..backend(1) };
        let mut service = service([here, backend(2)]);
        service.local_first = true;
        assert_eq!(service.eligible(), ["b0"]);
        service.backends.get_mut("b0").expect("made above").draining = true;
        assert_eq!(service.eligible(), ["b1"]);
    }

    #[test]
    fn the_own_site_follows_the_own_node_and_precedes_all_others() {
        let near = |last| Backend { same_site: true, ..backend(last) };
        let mut service = service([Backend { local: true, ..near(1) }, near(2), backend(3)]);
        assert_eq!(service.eligible(), ["b0", "b1"]);
        service.local_first = true;
        assert_eq!(service.eligible(), ["b0"]);
        service.backends.get_mut("b0").expect("made above").healthy = false;
        assert_eq!(service.eligible(), ["b1"]);
        service.backends.get_mut("b1").expect("made above").reachable = false;
        assert_eq!(service.eligible(), ["b2"]);
    }

    #[test]
    fn consistent_hashing_moves_clients_only_to_a_new_backend() {
        let [before, after] = [2, 3].map(|count| {
            let mut service = service((1..=count).map(backend));
            service.consistent_buckets = Some(1024);
            service.assign_slots(IpFamily::V4, |_, _| true).owners
        });
        let moved: Vec<_> = before.iter().zip(&after).filter(|(was, is)| was != is).collect();
        assert!(moved.iter().all(|(_, is)| **is == IpAddr::from([10, 0, 1, 3])));
        assert!(moved.len().abs_diff(1024 / 3) < 60, "{}", moved.len());
    }

    #[test]
    fn health_does_not_change_the_number_of_slots() {
        let mut service = service([backend(1), backend(2), backend(3)]);
        assert_eq!(service.assign_slots(IpFamily::V4, |_, _| true).class, 64);
        for key in ["b1", "b2"] {
            service.backends.get_mut(key).expect("made above").healthy = false;
        }
        let assignment = service.assign_slots(IpFamily::V4, |_, _| true);
        assert_eq!(assignment.class, 64);
        assert_eq!(assignment.owners, vec![IpAddr::from([10, 0, 1, 1]); 64]);
        assert!(service.assign_slots(IpFamily::V6, |_, _| true).owners.is_empty());
    }
}
