//! Finds conflicts across networks and services: duplicate names, addresses and ports, and overlapping subnets.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::compose;
use api::types::{NetworkRequest, PortRequest, Published, ServiceRequest, run};
use ipnet::IpNet;
use words::spec::PublishedPort;

use super::diagnostic::{Findings, Place, suggest};
use super::model::Network;
use ipam::subnet::gateway as usual_gateway;
use words::spec::PortsByNumber;

/// The names, addresses, subnets and ports in use, with their locations, in file order.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The networks that the stack creates, by name.
    networks: BTreeMap<String, (NetworkRequest, Place)>,
    subnets: Vec<(IpNet, String, Place)>,
    /// By name in DNS, with their keys.
    services: BTreeMap<String, (String, Place)>,
    names: Vec<NameClaim>,
    addresses: Vec<(String, IpAddr, AddressOf, Place)>,
    ports: Vec<PortClaim>,
    links: Vec<Link>,
    /// Service names in `allow_from` lists.
    allowed: Vec<(String, Place)>,
    twice: Vec<(Place, String, Place)>,
}

/// The user of a static address.
#[derive(Clone, Debug)]
pub(super) enum AddressOf {
    /// A service's containers.
    Container(String),
    /// The service itself.
    Vip(String),
}

#[derive(Debug)]
struct NameClaim {
    network: String,
    name: String,
    service: String,
    place: Place,
}

#[derive(Debug)]
struct PortClaim {
    service: String,
    port: PortRequest,
    place: Place,
}

#[derive(Debug)]
struct Link {
    from: String,
    to: String,
    alias: String,
    place: Place,
}

impl Claims {
    /// Several keys may name one network. The first creates it, and the others become external.
    pub(super) fn network(
        &mut self,
        key: &str,
        network: &mut Network,
        place: &Place,
        subnets: Vec<(IpNet, Place)>,
    ) {
        if network.external {
            return;
        }
        let mut settings = network.request.clone();
        settings.labels.remove(compose::NETWORK);
        if let Some((known, first)) = self.networks.get(&settings.name) {
            if *known != settings {
                let message =
                    format!("two networks with different settings are named `{}`", known.name);
                self.twice.push((place.clone(), message, first.clone()));
            }
            network.external = true;
            return;
        }
        self.networks.insert(settings.name.clone(), (settings, place.clone()));
        self.subnets
            .extend(subnets.into_iter().map(|(subnet, place)| (subnet, key.to_owned(), place)));
    }

    pub(super) fn service(&mut self, short: &str, key: &str, place: &Place) {
        if let Some((other, first)) = self.services.get(short) {
            let message = format!("services `{other}` and `{key}` have the same DNS name");
            self.twice.push((place.clone(), message, first.clone()));
        } else {
            self.services.insert(short.to_owned(), (key.to_owned(), place.clone()));
        }
    }

    pub(super) fn name(&mut self, network: &str, name: &str, service: &str, place: &Place) {
        self.names.push(NameClaim {
            network: network.to_owned(),
            name: name.to_owned(),
            service: service.to_owned(),
            place: place.clone(),
        });
    }

    pub(super) fn address(&mut self, network: &str, address: IpAddr, of: AddressOf, place: &Place) {
        self.addresses.push((network.to_owned(), address, of, place.clone()));
    }

    pub(super) fn link(&mut self, from: &str, to: &str, alias: String, place: &Place) {
        let (from, to, place) = (from.to_owned(), to.to_owned(), place.clone());
        self.links.push(Link { from, to, alias, place });
    }

    pub(super) fn allowed(&mut self, name: &str, place: &Place) {
        self.allowed.push((name.to_owned(), place.clone()));
    }

    pub(super) fn port(&mut self, service: &str, port: &PortRequest, place: &Place) {
        let (service, port) = (service.to_owned(), port.clone());
        self.ports.push(PortClaim { service, port, place: place.clone() });
    }

    /// Checks all claims, after adding the names that links make; `known` are all services of the files.
    pub(super) fn check(
        mut self,
        networks: &BTreeMap<String, Network>,
        known: &[&str],
        services: &mut BTreeMap<String, ServiceRequest>,
        findings: &mut Findings,
    ) {
        for (place, message, first) in std::mem::take(&mut self.twice) {
            findings.error(&place, message).related(&first, "first defined here");
        }
        self.check_links(known, services, findings);
        self.check_allowed(findings);
        self.check_names(findings);
        self.check_subnets(findings);
        self.check_addresses(networks, findings);
        self.check_ports(findings);
    }

    fn check_allowed(&self, findings: &mut Findings) {
        for (name, place) in &self.allowed {
            if !self.services.contains_key(name) {
                let nearest = suggest(name, self.services.keys().map(String::as_str));
                let message =
                    format!("`allow_from` lists `{name}`, which is not a service in this project");
                findings.notice(place, message).hint(
                    nearest.unwrap_or_else(|| "it matches any endpoint with that name".into()),
                );
            }
        }
    }

    fn check_links(
        &mut self,
        known: &[&str],
        services: &mut BTreeMap<String, ServiceRequest>,
        findings: &mut Findings,
    ) {
        for link in std::mem::take(&mut self.links) {
            let Some(from) = services.get(&link.from).map(|s| s.networks.clone()) else {
                continue;
            };
            let Some(target) = services.get_mut(&link.to) else {
                if !known.contains(&link.to.as_str()) {
                    findings
                        .error(
                            &link.place,
                            format!("`links` refers to unknown service `{}`", link.to),
                        )
                        .maybe_hint(suggest(&link.to, known.iter().copied()));
                }
                continue;
            };
            let mut shared = false;
            for (network, attachment) in &mut target.networks {
                if !from.contains_key(network) {
                    continue;
                }
                shared = true;
                if link.alias != target.name {
                    attachment.aliases.insert(link.alias.clone());
                    self.names.push(NameClaim {
                        network: network.clone(),
                        name: link.alias.clone(),
                        service: link.to.clone(),
                        place: link.place.clone(),
                    });
                }
            }
            if !shared {
                let message =
                    format!("services `{}` and `{}` share no network", link.from, link.to);
                findings
                    .notice(&link.place, message)
                    .hint("the link has no effect; attach both services to one network");
            }
        }
    }

    /// Services may share an alias, as in Compose, but an alias must not be the name of another service.
    fn check_names(&self, findings: &mut Findings) {
        let mut owners: BTreeMap<(&str, &str), &NameClaim> = BTreeMap::new();
        for claim in &self.names {
            if self.services.get(&claim.name).is_some_and(|(key, _)| *key == claim.service) {
                owners.entry((&claim.network, &claim.name)).or_insert(claim);
            }
        }
        for claim in &self.names {
            let NameClaim { network, name, service, place } = claim;
            let Some(owner) = owners.get(&(network.as_str(), name.as_str())) else { continue };
            if owner.service != *service && service.to_lowercase() != *name {
                findings
                    .error(
                        place,
                        format!(
                            "`{name}` cannot be an alias of service `{service}` on network `{network}`: a service has that name"
                        ),
                    )
                    .related(&owner.place, "that service is defined here");
            }
        }
    }

    fn check_subnets(&self, findings: &mut Findings) {
        for (at, (subnet, network, place)) in self.subnets.iter().enumerate() {
            let overlaps = |other: &IpNet| other.contains(subnet) || subnet.contains(other);
            let other = self.subnets[..at].iter().find(|(other, ..)| overlaps(other));
            if let Some((other, owner, first)) = other {
                findings
                    .error(
                        place,
                        format!("`{subnet}` of network `{network}` overlaps {other} of network `{owner}`"),
                    )
                    .related(first, "the other subnet is defined here");
            }
        }
    }

    fn check_addresses(&self, networks: &BTreeMap<String, Network>, findings: &mut Findings) {
        let mut taken: BTreeMap<(&str, IpAddr), (&AddressOf, &Place)> = BTreeMap::new();
        for (key, address, of, place) in &self.addresses {
            if let Some(network) = networks.get(key) {
                check_address(key, network, *address, place, findings);
            }
            if let Some((owner, first)) = taken.get(&(key.as_str(), *address)) {
                let owner = match owner {
                    AddressOf::Container(service) => format!("service `{service}`"),
                    AddressOf::Vip(service) => format!("the VIP of service `{service}`"),
                };
                findings
                    .error(place, format!("`{address}` is already used by {owner}"))
                    .related(first, "first used here");
            } else {
                taken.insert((key, *address), (of, place));
            }
        }
    }

    /// Finds host ports that one service publishes twice. Different services may share one, which the agent plans.
    fn check_ports(&self, findings: &mut Findings) {
        for claims in self.ports.chunk_by(|a, b| a.service == b.service) {
            let mut before = PortsByNumber::default();
            for (at, PortClaim { service, port, place }) in claims.iter().enumerate() {
                let Some(ours) = fixed(port) else { continue };
                let mut near = before.near(&ours).into_iter().map(|at| &claims[at]);
                let other =
                    near.find(|other| fixed(&other.port).is_some_and(|p| p.overlaps(&ours)));
                before.add(&ours, at);
                let Some(other) = other else { continue };
                let (ours, protocol) = (run(ours.published, ours.count), port.protocol);
                let message =
                    format!("port {ours}/{protocol} of service `{service}` is published twice");
                findings.error(place, message).related(&other.place, "first published here");
            }
        }
    }
}

fn check_address(
    key: &str,
    network: &Network,
    address: IpAddr,
    place: &Place,
    findings: &mut Findings,
) {
    let same_family = |subnet: &&IpNet| subnet.addr().is_ipv4() == address.is_ipv4();
    let Some(subnet) = network.request.subnets.iter().find(same_family) else {
        if !network.external {
            let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
            findings
                .error(place, format!("`{address}` needs an {family} subnet on network `{key}`"))
                .hint("add a subnet that contains the address under the network's `ipam.config`");
        }
        return;
    };
    let mut gateways = network.request.gateways.iter().copied();
    let gateway = gateways.find(|gateway| gateway.is_ipv4() == address.is_ipv4());
    let mut others = network.request.aux_addresses.iter();
    if !subnet.contains(&address) {
        findings.error(place, format!("`{address}` is not in {subnet} of network `{key}`"));
    } else if let Some((other, _)) = others.find(|(_, has)| **has == address) {
        findings.error(
            place,
            format!("`{address}` is reserved for `{other}` in `aux_addresses` of network `{key}`"),
        );
    } else if address == gateway.unwrap_or(usual_gateway(*subnet)) {
        findings.error(place, format!("`{address}` is the gateway of network `{key}`"));
    } else if address == subnet.network() || address == subnet.broadcast() && address.is_ipv4() {
        findings.error(place, format!("`{address}` is not a usable host address in {subnet}"));
    }
}

/// The host ports, if they are fixed.
fn fixed(port: &PortRequest) -> Option<PublishedPort> {
    match port.published {
        Published::Fixed(first) => Some(port.at(first)),
        Published::OneOf(..) | Published::Dynamic => None,
    }
}
