//! Finds conflicts across networks and services: duplicate names, addresses and ports, and
//! overlapping subnets.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::compose;
use api::types::{NetworkRequest, PortRequest, Published, ServiceRequest, run};
use ipnet::IpNet;
use types::spec::PublishedPort;

use super::diagnostic::{Findings, Place, Suggestions};
use super::links::Links;
use super::model::Network;
use ipam::subnet::gateway as usual_gateway;
use types::spec::PortsByNumber;

/// The names, addresses, subnets and ports in use, with their locations, in file order.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The networks that the stack creates, by name in lower case.
    networks: BTreeMap<String, (NetworkRequest, Place)>,
    /// Their subnets, which are disjoint, by first address.
    subnets: BTreeMap<IpAddr, (IpNet, String, Place)>,
    /// The Compose key of each service, by DNS name.
    services: BTreeMap<String, (String, Place)>,
    names: Vec<NameClaim>,
    addresses: Vec<(String, IpAddr, AddressOf, Place)>,
    ports: Vec<PortClaim>,
    pub(super) links: Links,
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

impl Claims {
    /// Several keys may name one network. The first creates it, and the others become external.
    /// A network that conflicts with an earlier one is reported, and claims nothing.
    pub(super) fn network(
        &mut self,
        key: &str,
        network: &mut Network,
        place: &Place,
        subnets: Vec<(IpNet, Place)>,
        findings: &mut Findings,
    ) {
        if network.external {
            return;
        }
        let mut settings = network.request.clone();
        settings.labels.remove(compose::NETWORK);
        let folded = settings.name.to_ascii_lowercase();
        if let Some((known, first)) = self.networks.get(&folded) {
            if known.name != settings.name {
                let other = &known.name;
                let name = &settings.name;
                let message = format!("networks `{other}` and `{name}` have the same DNS name");
                findings.error(place, message).related(first, "first defined here");
            } else if *known != settings {
                let message =
                    format!("two networks with different settings are named `{}`", known.name);
                findings.error(place, message).related(first, "first defined here");
            }
            network.external = true;
            return;
        }
        let taken =
            subnets.iter().filter(|(subnet, at)| !self.check_subnet(key, *subnet, at, findings));
        if taken.count() > 0 {
            return;
        }
        self.networks.insert(folded, (settings, place.clone()));
        for (subnet, place) in subnets {
            self.subnets.insert(subnet.network(), (subnet, key.to_owned(), place));
        }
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

    pub(super) fn allowed(&mut self, name: &str, place: &Place) {
        self.allowed.push((name.to_owned(), place.clone()));
    }

    pub(super) fn port(&mut self, service: &str, port: &PortRequest, place: &Place) {
        let service = service.to_owned();
        let port = port.clone();
        self.ports.push(PortClaim { service, port, place: place.clone() });
    }

    /// Checks all claims, and adds the links to their services; `known` are all services of the
    /// files.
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
        std::mem::take(&mut self.links).resolve(known, services, findings);
        self.check_allowed(findings);
        self.check_names(findings);
        self.check_addresses(networks, findings);
        self.check_ports(findings);
    }

    fn check_allowed(&self, findings: &mut Findings) {
        let mut suggestions = Suggestions::default();
        for (name, place) in &self.allowed {
            if !self.services.contains_key(name) {
                let nearest = suggestions.nearest(name, self.services.keys().map(String::as_str));
                let message =
                    format!("`allow_from` lists `{name}`, which is not a service in this project");
                findings.notice(place, message).hint(
                    nearest.unwrap_or_else(|| "it matches any endpoint with that name".into()),
                );
            }
        }
    }

    /// Reports aliases that are another service's name. Docker returns both services for such a
    /// name, but a `hostname` is rarely meant to take half of another service's connections.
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
                let message = format!(
                    "`{name}` resolves only to service `{}`, not also to service `{service}`",
                    owner.service
                );
                findings
                    .notice(place, message)
                    .hint("to share a name, give both services an alias that is no service's name");
            }
        }
    }

    /// Whether `subnet` is free. Reports an error if not.
    fn check_subnet(
        &self,
        network: &str,
        subnet: IpNet,
        place: &Place,
        findings: &mut Findings,
    ) -> bool {
        // The claimed subnets are disjoint, so a new subnet needs comparing only with the last one
        // that starts before its end.
        let last = self.subnets.range(..=subnet.broadcast()).next_back().map(|(_, other)| other);
        let other = last.filter(|(other, ..)| other.broadcast() >= subnet.network());
        let Some((other, owner, first)) = other else { return true };
        let message =
            format!("`{subnet}` of network `{network}` overlaps {other} of network `{owner}`");
        findings.error(place, message).related(first, "the other subnet is defined here");
        false
    }

    /// A bad VIP is an error. A container's bad address is a notice, because Docker still starts
    /// the file's other services.
    fn check_addresses(&self, networks: &BTreeMap<String, Network>, findings: &mut Findings) {
        let mut taken: BTreeMap<(&str, IpAddr), (&AddressOf, &Place)> = BTreeMap::new();
        for (key, address, of, place) in &self.addresses {
            let is_vip = matches!(of, AddressOf::Vip(_));
            let report = |is_error| if is_error { Findings::error } else { Findings::notice };
            let problem = networks.get(key).and_then(|on| address_problem(key, on, *address));
            if let Some((message, hint)) = problem {
                report(is_vip)(findings, place, message).maybe_hint(hint.map(Into::into));
            }
            if let Some((owner, first)) = taken.get(&(key.as_str(), *address)) {
                let (owner, is_error) = match owner {
                    AddressOf::Container(service) => (format!("service `{service}`"), is_vip),
                    AddressOf::Vip(service) => (format!("the VIP of service `{service}`"), true),
                };
                report(is_error)(
                    findings,
                    place,
                    format!("`{address}` is already used by {owner}"),
                )
                .related(first, "first used here");
            } else {
                taken.insert((key, *address), (of, place));
            }
        }
    }

    /// Finds host ports that one service publishes twice. The agent's planner handles ports that
    /// several services share.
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
                let ours = run(ours.published, ours.count);
                let protocol = port.protocol;
                let message =
                    format!("port {ours}/{protocol} of service `{service}` is published twice");
                findings.error(place, message).related(&other.place, "first published here");
            }
        }
    }
}

/// Why `address` cannot be used on a network, and a hint.
fn address_problem(
    key: &str,
    network: &Network,
    address: IpAddr,
) -> Option<(String, Option<&'static str>)> {
    let same_family = |subnet: &&IpNet| subnet.addr().is_ipv4() == address.is_ipv4();
    let Some(subnet) = network.request.subnets.iter().find(same_family) else {
        let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
        let message = format!("`{address}` needs an {family} subnet on network `{key}`");
        let hint = "add a subnet that contains the address under the network's `ipam.config`";
        return (!network.external).then_some((message, Some(hint)));
    };
    let mut gateways = network.request.gateways.iter().copied();
    let gateway = gateways.find(|gateway| gateway.is_ipv4() == address.is_ipv4());
    let mut others = network.request.aux_addresses.iter();
    let message = if !subnet.contains(&address) {
        format!("`{address}` is not in {subnet} of network `{key}`")
    } else if let Some((other, _)) = others.find(|(_, has)| **has == address) {
        format!("`{address}` is reserved for `{other}` in `aux_addresses` of network `{key}`")
    } else if address == gateway.unwrap_or(usual_gateway(*subnet)) {
        format!("`{address}` is the gateway of network `{key}`")
    } else if address == subnet.network() || address == subnet.broadcast() && address.is_ipv4() {
        format!("`{address}` is not a usable host address in {subnet}")
    } else {
        return None;
    };
    Some((message, None))
}

/// The host ports, if they are fixed.
fn fixed(port: &PortRequest) -> Option<PublishedPort> {
    match port.published {
        Published::Fixed(first) => Some(port.at(first)),
        Published::OneOf(..) | Published::Dynamic => None,
    }
}
