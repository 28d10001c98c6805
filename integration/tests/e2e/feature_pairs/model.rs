//! Says whether a connection is allowed. It restates `concepts/policies.md`, `concepts/services.md`,
//! `reference/outbound.md` and `reference/source-lists.md`, and shares no code with the product.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::connections::{
    Client, Connection, Family, Link, NEIGHBOUR, PUBLIC_PORT, Protocol, Target,
};

pub(super) const HOSTS: usize = 2;
pub(super) const SERVICES: [&str; 3] = ["web", "api", "db"];

#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) has_ipv6: bool,
    pub(super) has_fast_path: [bool; HOSTS],
    pub(super) networks: BTreeMap<Network, NetworkSettings>,
    pub(super) services: Vec<Service>,
    pub(super) containers: Vec<Container>,
}

/// The networks, oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Network {
    Front,
    Back,
}

#[derive(Clone, Debug)]
pub(super) struct NetworkSettings {
    pub(super) is_encrypted: bool,
    pub(super) is_isolated: bool,
    pub(super) allow_to: Option<Vec<Destination>>,
}

#[derive(Clone, Debug)]
pub(super) struct Service {
    /// Its containers keep `allow_from` and `allow_to`, as they do on a network that it has left.
    pub(super) is_removed: bool,
    pub(super) networks: BTreeSet<Network>,
    pub(super) allow_from: Option<Vec<AllowedClient>>,
    pub(super) allow_to: Option<Vec<Destination>>,
    pub(super) sources: Option<Vec<&'static str>>,
    /// The ports that are probed, and whether the file has each.
    pub(super) ports: BTreeMap<Binding, bool>,
}

#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) service: usize,
    pub(super) host: u8,
    pub(super) networks: BTreeSet<Network>,
    pub(super) is_drained: bool,
}

/// Where a port is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Binding {
    Everywhere,
    Loopback,
    /// On h1, at its IPv4 address on [`Link::Lan`].
    Address,
    Interface(Link),
}

/// An entry of `allow_from`: its text, and the service and ports that the text means.
#[derive(Clone, Copy, Debug)]
pub(super) struct AllowedClient(&'static str, &'static str, Option<&'static [(u16, Protocol)]>);

pub(super) const CLIENTS: [AllowedClient; 3] = [
    AllowedClient("web:81,80/udp", "web", Some(&[(81, Protocol::Tcp), (80, Protocol::Udp)])),
    AllowedClient("api", "api", None),
    AllowedClient("db:80-81", "db", Some(&[(80, Protocol::Tcp), (81, Protocol::Tcp)])),
];

/// An entry of `allow_to`: its text, and the range, ports and protocol that the text means.
#[derive(Clone, Copy)]
pub(super) struct Destination(&'static str, &'static str, Option<(u16, u16, Protocol)>);

pub(super) const DESTINATIONS: [Destination; 8] = [
    Destination("203.0.113.1", "203.0.113.1/32", None),
    Destination("203.0.113.0/30:80", "203.0.113.0/30", Some((80, 80, Protocol::Tcp))),
    Destination("[2001:db8:2::2]", "2001:db8:2::2/128", None),
    Destination("[2001:db8:2::/64]:80/udp", "2001:db8:2::/64", Some((80, 80, Protocol::Udp))),
    Destination("api.test:80", "203.0.113.99/32", Some((80, 80, Protocol::Tcp))),
    Destination("192.0.2.1", "192.0.2.1/32", None),
    Destination("192.0.2.0/30:8000-8099", "192.0.2.0/30", Some((8000, 8099, Protocol::Tcp))),
    Destination("[2001:db8::/126]", "2001:db8::/126", None),
];

/// The entries of `sources`. None has a container's address.
pub(super) const SOURCES: [&str; 6] = [
    "192.0.2.100/32",
    "192.0.2.0/30",
    "198.18.0.0/24",
    "2001:db8::64/128",
    "2001:db8::/126",
    "2001:db8:5::/64",
];

/// A reason for a connection to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    OtherNetwork,
    Isolation,
    AllowTo,
    Sources,
    /// The host does not publish the port.
    Unpublished,
    /// The host publishes the port, but not for this address, link or IP family.
    BoundElsewhere,
    NoBackend,
}

impl Model {
    /// All reasons for a connection to fail. It is allowed if there is none.
    pub(super) fn obstacles(&self, connection: &Connection) -> BTreeSet<Obstacle> {
        let client = match connection.client {
            Client::Container(index) => Some(&self.containers[index]),
            Client::Host(_) | Client::Neighbour(_) => None,
        };
        let checks = match (client, connection.target) {
            (_, Target::Published { service, binding, host, link }) => {
                self.published(connection, service, binding, (host, link))
            }
            (None, _) => Vec::new(),
            (Some(client), Target::Container { network, .. } | Target::Vip { network, .. })
                if !client.networks.contains(&network) =>
            {
                vec![(Obstacle::OtherNetwork, true)]
            }
            (Some(client), Target::Container { container, network, .. }) => {
                let service = self.containers[container].service;
                vec![(Obstacle::Isolation, !self.admits(client, service, network, connection))]
            }
            (Some(client), Target::Vip { service, network, .. }) => vec![
                (Obstacle::Isolation, !self.admits(client, service, network, connection)),
                (Obstacle::NoBackend, self.servers(connection).is_empty()),
            ],
            (Some(client), Target::Host { .. } | Target::Outside(_) | Target::Named) => {
                vec![(Obstacle::AllowTo, !self.may_leave(client, connection))]
            }
        };
        checks.into_iter().filter_map(|(obstacle, applies)| applies.then_some(obstacle)).collect()
    }

    /// The names of the servers that may answer a connection.
    pub(super) fn servers(&self, connection: &Connection) -> Vec<String> {
        let backends = |service: usize, network: Network| {
            let is_backend = |index: &usize| {
                let container = &self.containers[*index];
                container.service == service
                    && container.networks.contains(&network)
                    && !container.is_drained
            };
            let indices = (0..self.containers.len()).filter(is_backend);
            indices.map(|index| self.container_name(index)).collect()
        };
        match connection.target {
            Target::Container { container, .. } => vec![self.container_name(container)],
            Target::Vip { service, network, .. } => backends(service, network),
            Target::Published { service, .. } => {
                backends(service, self.services[service].oldest_network())
            }
            Target::Host { host, .. } => vec![format!("h{host}")],
            Target::Outside(_) | Target::Named => vec!["outside".into()],
        }
    }

    /// Whether a container of `service` accepts `client` on a network.
    fn admits(
        &self,
        client: &Container,
        service: usize,
        network: Network,
        connection: &Connection,
    ) -> bool {
        let port = connection.target.port();
        let (service, own) = (&self.services[service], &self.services[client.service]);
        // A service that has left a network has no name there for `allow_from` to match.
        let has_name = !own.is_removed && own.networks.contains(&network);
        let is_published_target = port == PUBLIC_PORT
            && service.ports.keys().any(|key| *key != Binding::Loopback && service.publishes(*key))
            && service.networks.contains(&network);
        let allows = |AllowedClient(_, name, ports): &AllowedClient| {
            *name == SERVICES[client.service]
                && ports.is_none_or(|ports| ports.contains(&(port, connection.protocol)))
        };
        is_published_target
            || match &service.allow_from {
                Some(clients) => has_name && clients.iter().any(allows),
                None => !self.networks[&network].is_isolated,
            }
    }

    /// Whether the `allow_to` lists of a container permit a connection.
    fn may_leave(&self, client: &Container, connection: &Connection) -> bool {
        let own = self.services[client.service].allow_to.as_ref();
        if own.is_some_and(Vec::is_empty) {
            return false;
        }
        let shared = client.networks.iter().filter_map(|key| self.networks[key].allow_to.as_ref());
        let lists: Vec<_> = shared.chain(own).collect();
        lists.is_empty() || lists.into_iter().flatten().any(|entry| entry.allows(connection))
    }

    fn published(
        &self,
        connection: &Connection,
        service: usize,
        binding: Binding,
        (host, link): (u8, Link),
    ) -> Vec<(Obstacle, bool)> {
        let (service, family) = (&self.services[service], connection.family);
        let is_published = service.publishes(binding) && (binding != Binding::Address || host == 1);
        let has_backend = !self.servers(connection).is_empty();
        let arrives_on = match connection.client {
            Client::Neighbour(own) => Some(own),
            Client::Container(index) if self.containers[index].host == host => {
                self.containers[index].routes_through(service).then_some(link)
            }
            Client::Container(_) | Client::Host(_) => Some(link),
        };
        let is_bound = (family == Family::V4 || self.has_ipv6)
            && match binding {
                Binding::Everywhere => true,
                Binding::Loopback => link == Link::Loopback && arrives_on == Some(link),
                Binding::Address => link == Link::Lan && family == Family::V4,
                Binding::Interface(interface) => link == interface && arrives_on == Some(link),
            };
        let is_listed = |source: IpAddr| {
            let mut list = service.sources.iter();
            list.all(|ranges| ranges.iter().any(|range| contains(range, source)))
        };
        let (may_leave, may_enter) = match connection.client {
            Client::Neighbour(own) => (true, is_listed(own.address(NEIGHBOUR, family))),
            Client::Host(own) => (true, own == host || is_listed(link.address(own, family))),
            Client::Container(index) => {
                let client = &self.containers[index];
                // Only the IPv4 addresses are the nodes' underlay addresses.
                let stays_inside = is_published
                    && is_bound
                    && has_backend
                    && !matches!(binding, Binding::Interface(_))
                    && client.networks.contains(&service.oldest_network())
                    && (client.host == host || family == Family::V4);
                let may_enter = if client.host == host {
                    service.sources.is_none() || client.routes_through(service)
                } else {
                    is_listed(link.address(client.host, family))
                };
                (stays_inside || self.may_leave(client, connection), stays_inside || may_enter)
            }
        };
        vec![
            (Obstacle::AllowTo, !may_leave),
            (Obstacle::Unpublished, !is_published),
            (Obstacle::BoundElsewhere, is_published && !is_bound),
            (Obstacle::Sources, is_published && is_bound && !may_enter),
            (Obstacle::NoBackend, !has_backend),
        ]
    }

    pub(super) fn container_name(&self, index: usize) -> String {
        format!("{}{index}", SERVICES[self.containers[index].service])
    }

    /// The Compose file, without the removed services.
    pub(super) fn compose_file(&self) -> Value {
        let mut file = json!({"name": "shop", "services": {}});
        for (network, settings) in &self.networks {
            let mut keys =
                json!({"encrypted": settings.is_encrypted, "isolated": settings.is_isolated});
            set_list(&mut keys, "allow_to", settings.allow_to.as_deref());
            file["networks"][network.name()] =
                json!({"name": network.name(), "enable_ipv6": self.has_ipv6, "x-overlayd": keys});
        }
        for (index, service) in self.services.iter().enumerate().filter(|(_, s)| !s.is_removed) {
            let mut keys = json!({});
            set_list(&mut keys, "allow_from", service.allow_from.as_deref());
            set_list(&mut keys, "allow_to", service.allow_to.as_deref());
            set_list(&mut keys, "sources", service.sources.as_deref());
            let bindings = service.ports.keys().filter(|binding| service.publishes(**binding));
            let ports: Vec<_> = bindings.flat_map(|binding| binding.entries(index)).collect();
            let networks: Vec<_> = service.networks.iter().map(|key| key.name()).collect();
            file["services"][SERVICES[index]] =
                json!({"networks": networks, "ports": ports, "x-overlayd": keys});
        }
        file
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "IPv6: {}, fast path: {:?}", self.has_ipv6, self.has_fast_path)?;
        for (network, settings) in &self.networks {
            writeln!(f, "{network:?}: {settings:?}")?;
        }
        for (name, service) in SERVICES.iter().zip(&self.services) {
            writeln!(f, "{name}: {service:?}")?;
        }
        let mut containers = self.containers.iter().enumerate();
        containers
            .try_for_each(|(n, details)| writeln!(f, "{}: {details:?}", self.container_name(n)))
    }
}

impl Network {
    pub(super) fn name(self) -> &'static str {
        if self == Self::Front { "front" } else { "back" }
    }
}

impl Container {
    /// Whether its default route, which is on its first network, is on a network of `service`.
    pub(super) fn routes_through(&self, service: &Service) -> bool {
        self.networks.first().is_some_and(|network| service.networks.contains(network))
    }
}

impl Service {
    pub(super) fn publishes(&self, binding: Binding) -> bool {
        !self.is_removed && self.ports[&binding]
    }

    /// The network through which its ports are published.
    fn oldest_network(&self) -> Network {
        *self.networks.first().expect("a service has a network")
    }
}

impl Binding {
    pub(super) const ALL: [Self; 5] = [
        Self::Everywhere,
        Self::Loopback,
        Self::Address,
        Self::Interface(Link::Lan),
        Self::Interface(Link::Side),
    ];

    pub(super) fn port(self, service: usize) -> u16 {
        let offset = Self::ALL.iter().position(|binding| *binding == self).expect("it is listed");
        u16::try_from(8000 + 10 * service + offset).expect("there are few services")
    }

    /// The entries of `ports` for TCP and UDP.
    fn entries(self, service: usize) -> [Value; 2] {
        [Protocol::Tcp, Protocol::Udp].map(|protocol| {
            let mut port = match self {
                Self::Everywhere => json!({}),
                Self::Loopback => json!({"host_ip": "127.0.0.1"}),
                Self::Address => json!({"host_ip": "192.0.2.1", "x-overlayd": {"nodes": ["h1"]}}),
                Self::Interface(link) => json!({"x-overlayd": {"interface": link.interface()}}),
            };
            port["target"] = PUBLIC_PORT.into();
            port["published"] = self.port(service).into();
            port["protocol"] = protocol.name().into();
            port
        })
    }
}

impl Destination {
    fn allows(&self, connection: &Connection) -> bool {
        let (Self(_, range, ports), target) = (self, connection.target);
        let has_port = |(first, last, protocol)| {
            protocol == connection.protocol && (first..=last).contains(&target.port())
        };
        target.fixed_address(connection.family).is_some_and(|ip| contains(range, ip))
            && ports.is_none_or(has_port)
    }
}

impl fmt::Display for AllowedClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

fn set_list(keys: &mut Value, key: &str, list: Option<&[impl ToString]>) {
    if let Some(list) = list {
        keys[key] = list.iter().map(ToString::to_string).collect();
    }
}

fn contains(range: &str, address: IpAddr) -> bool {
    let (first, length) = range.split_once('/').expect("a range");
    let length: u32 = length.parse().expect("a prefix length");
    match (first.parse().expect("an address"), address) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= length,
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= length,
        _ => false,
    }
}
