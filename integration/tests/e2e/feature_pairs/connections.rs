//! The connections that are probed, and the addresses that do not depend on the cluster.
//!
//! ```text
//!   outside servers --- router ---+------------+------------+   Lan: eth0, 192.0.2.0/24
//!                                 h1           h2       neighbour
//!                   neighbour ----+------------+                Side: eth1, 198.18.0.0/24
//! ```
//!
//! Each neighbour routes a host's address on the other link through that host, and 127.0.0.1
//! through one host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::model::{Binding, HOSTS, Model, Network};

/// The target of every published port, and the port of the outside servers.
pub(super) const PUBLIC_PORT: u16 = 80;
/// A port of every container that is never published.
pub(super) const PRIVATE_PORT: u16 = 81;
/// The port of a server on each host.
pub(super) const HOST_PORT: u16 = 9100;
/// The DNS name of [`Target::Named`].
pub(super) const NAME: &str = "api.test";
pub(super) const NAMED_ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 99);
/// The last part of a neighbour's addresses.
pub(super) const NEIGHBOUR: u8 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Link {
    Lan,
    Side,
    Loopback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    V4,
    V6,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protocol {
    Tcp,
    Udp,
}

/// Hosts are numbered from 1. Containers and services are indices into the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Client {
    Container(usize),
    Host(u8),
    Neighbour(Link),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Container {
        container: usize,
        network: Network,
        port: u16,
    },
    Vip {
        service: usize,
        network: Network,
        port: u16,
    },
    Published {
        service: usize,
        binding: Binding,
        host: u8,
        link: Link,
    },
    Host {
        host: u8,
        link: Link,
    },
    Outside(u8),
    /// An outside server whose name the client looks up first.
    Named,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Connection {
    pub(super) client: Client,
    pub(super) target: Target,
    pub(super) family: Family,
    pub(super) protocol: Protocol,
}

impl Link {
    /// The address of a host, or of the [`NEIGHBOUR`].
    pub(super) fn address(self, machine: u8, family: Family) -> IpAddr {
        let v6 = |subnet| Ipv6Addr::new(0x2001, 0xdb8, subnet, 0, 0, 0, 0, machine.into()).into();
        match (self, family) {
            (Self::Lan, Family::V4) => [192, 0, 2, machine].into(),
            (Self::Lan, Family::V6) => v6(0),
            (Self::Side, Family::V4) => [198, 18, 0, machine].into(),
            (Self::Side, Family::V6) => v6(5),
            (Self::Loopback, Family::V4) => Ipv4Addr::LOCALHOST.into(),
            (Self::Loopback, Family::V6) => Ipv6Addr::LOCALHOST.into(),
        }
    }

    pub(super) fn interface(self) -> &'static str {
        match self {
            Self::Lan => "eth0",
            Self::Side => "eth1",
            Self::Loopback => "lo",
        }
    }

    /// The host through which this link's neighbour routes 127.0.0.1.
    pub(super) fn loopback_gateway(self) -> u8 {
        if self == Self::Lan { 1 } else { 2 }
    }
}

impl Protocol {
    pub(super) fn name(self) -> &'static str {
        if self == Self::Tcp { "tcp" } else { "udp" }
    }
}

impl Target {
    /// The address, unless the cluster allocates it.
    pub(super) fn fixed_address(self, family: Family) -> Option<IpAddr> {
        match (self, family) {
            (Self::Container { .. } | Self::Vip { .. }, _) => None,
            (Self::Published { host, link, .. } | Self::Host { host, link }, _) => {
                Some(link.address(host, family))
            }
            (Self::Outside(server), Family::V4) => Some([203, 0, 113, server].into()),
            (Self::Outside(server), Family::V6) => {
                Some([0x2001, 0xdb8, 2, 0, 0, 0, 0, server.into()].into())
            }
            (Self::Named, _) => Some(NAMED_ADDRESS.into()),
        }
    }

    pub(super) fn port(self) -> u16 {
        match self {
            Self::Container { port, .. } | Self::Vip { port, .. } => port,
            Self::Published { service, binding, .. } => binding.port(service),
            Self::Host { .. } => HOST_PORT,
            Self::Outside(_) | Self::Named => PUBLIC_PORT,
        }
    }
}

pub(super) const OUTSIDE: [Target; 3] = [Target::Outside(1), Target::Outside(2), Target::Named];

/// Every connection worth probing. The hosts' connections are the controls: they reach every server
/// that a list can close to other clients.
pub(super) fn all(model: &Model) -> Vec<Connection> {
    let containers = (0..model.containers.len()).map(Client::Container);
    let machines = hosts().map(Client::Host).chain([Link::Lan, Link::Side].map(Client::Neighbour));
    let (mut all, targets) = (Vec::new(), targets(model));
    for client in containers.chain(machines) {
        for target in targets.iter().copied().filter(|target| is_probed(model, client, *target)) {
            let has_ipv6 = match (client, target) {
                (_, Target::Named | Target::Published { link: Link::Loopback, .. }) => false,
                (Client::Container(_), _) | (_, Target::Container { .. }) => model.has_ipv6,
                _ => true,
            };
            for family in [Family::V4].into_iter().chain(has_ipv6.then_some(Family::V6)) {
                let connection = |protocol| Connection { client, target, family, protocol };
                all.extend([Protocol::Tcp, Protocol::Udp].map(connection));
            }
        }
    }
    all
}

pub(super) fn hosts() -> impl Iterator<Item = u8> {
    (1..).take(HOSTS)
}

fn targets(model: &Model) -> Vec<Target> {
    let (mut targets, ports) = (OUTSIDE.to_vec(), [PUBLIC_PORT, PRIVATE_PORT]);
    for (container, details) in model.containers.iter().enumerate() {
        for &network in &details.networks {
            targets.extend(ports.map(|port| Target::Container { container, network, port }));
        }
    }
    for (service, details) in model.services.iter().enumerate() {
        for &network in details.networks.iter().filter(|_| !details.is_removed) {
            targets.extend(ports.map(|port| Target::Vip { service, network, port }));
        }
        for (&binding, host) in details.ports.keys().flat_map(|key| hosts().map(move |n| (key, n)))
        {
            let links = [Link::Lan, Link::Side, Link::Loopback];
            targets.extend(links.map(|link| Target::Published { service, binding, host, link }));
        }
    }
    for host in hosts() {
        targets.extend([Link::Lan, Link::Side].map(|link| Target::Host { host, link }));
    }
    targets
}

fn is_probed(model: &Model, client: Client, target: Target) -> bool {
    match client {
        // A backend's connection to its own service may end at itself, which no policy concerns.
        Client::Container(own) => match target {
            Target::Container { container, .. } => container != own,
            Target::Vip { service, .. } => service != model.containers[own].service,
            Target::Published { service, link, .. } => {
                service != model.containers[own].service && link == Link::Lan
            }
            Target::Host { link, .. } => link == Link::Lan,
            Target::Outside(_) | Target::Named => true,
        },
        Client::Host(own) => match target {
            Target::Container { container, .. } => model.containers[container].host == own,
            Target::Published { host, link, .. } => host == own || link != Link::Loopback,
            Target::Outside(_) | Target::Named => true,
            Target::Vip { .. } | Target::Host { .. } => false,
        },
        Client::Neighbour(own) => match target {
            Target::Published { binding, host, link: Link::Loopback, .. } => {
                binding == Binding::Loopback && host == own.loopback_gateway()
            }
            Target::Published { .. } | Target::Host { .. } => true,
            _ => false,
        },
    }
}
