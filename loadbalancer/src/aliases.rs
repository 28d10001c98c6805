//! Chooses the port on a network's uplink that the host forwards each published port to.
//!
//! The host's table and the network's table are updated one after the other. An alias must
//! therefore not pass from one destination to another, or clients would briefly reach a backend
//! whose own port they may not use.

use std::collections::{BTreeMap, BTreeSet};

use crate::service::{IpFamily, PortMapping, PublishMode, Service};
use crate::slots::digest;

/// A port as this node publishes it in one IP family.
pub(crate) struct LocalPort<'a> {
    pub(crate) service: &'a Service,
    pub(crate) published: &'a PortMapping,
    pub(crate) family: IpFamily,
    /// The port on the network's end of the uplink.
    pub(crate) alias: u16,
}

/// The ports that this node publishes for one network. A port's alias is its own number. If that
/// number has different destinations on different host addresses, each alias is a hash instead.
pub(crate) fn local_ports<'a>(services: &[&'a Service]) -> Vec<LocalPort<'a>> {
    let mut by_number = BTreeMap::<_, Vec<LocalPort<'a>>>::new();
    for &service in services {
        let has_local_backend = || service.backends.values().any(|backend| backend.local);
        for published in &service.ports {
            if published.mode != PublishMode::Ingress && !has_local_backend() {
                continue;
            }
            for family in published.families() {
                let port = LocalPort { service, published, family, alias: published.port };
                by_number
                    .entry((family, published.protocol, published.port))
                    .or_default()
                    .push(port);
            }
        }
    }
    let mut taken: BTreeSet<_> = by_number.keys().copied().collect();
    let mut all = Vec::new();
    for ((family, protocol, _), mut ports) in by_number {
        // Only one service gets a port on one address.
        ports.sort_by_key(|&LocalPort { service, published, .. }| {
            (published.host_ip, !published.held, service.name.as_str())
        });
        ports.dedup_by_key(|port| port.published.host_ip);
        if ports.windows(2).any(|pair| !pair[0].has_destination_of(&pair[1])) {
            // A port for which no alias is left is not published.
            ports.retain_mut(|port| {
                let free = port.candidates().find(|alias| taken.insert((family, protocol, *alias)));
                free.map(|alias| port.alias = alias).is_some()
            });
        }
        all.append(&mut ports);
    }
    all
}

impl LocalPort<'_> {
    fn has_destination_of(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|LocalPort { service, published, .. }| {
            (&service.name, published.target, published.mode, published.source)
        });
        ours == theirs
    }

    /// All port numbers, beginning with one in the upper half that depends only on this port.
    fn candidates(&self) -> impl Iterator<Item = u16> + use<> {
        let PortMapping { port, host_ip, .. } = self.published;
        let [high, low, ..] = digest(0, format!("{host_ip:?} {port}").as_bytes()).to_be_bytes();
        let first = u16::from_be_bytes([high | 0x80, low]);
        (first..=u16::MAX).chain((1..first).rev())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::{Affinity, EndpointMode, Protocol, SourceIp};

    /// A service with ports such as `192.0.2.1:80`.
    fn service(name: &str, addresses: &[&str]) -> Service {
        let port = |address: &&str| {
            let address: std::net::SocketAddr = address.parse().expect("an address");
            PortMapping {
                protocol: Protocol::Tcp,
                port: address.port(),
                target: 80,
                mode: PublishMode::Ingress,
                host_ip: Some(address.ip()),
                source: SourceIp::Keep,
                held: true,
            }
        };
        Service {
            name: name.into(),
            mode: EndpointMode::DnsRoundRobin,
            affinity: Affinity::None,
            consistent_buckets: None,
            local_first: false,
            backends: BTreeMap::new(),
            ports: addresses.iter().map(port).collect(),
        }
    }

    #[test]
    fn the_addresses_of_one_destination_share_its_number() {
        let mut web = service("web", &["192.0.2.1:80", "192.0.2.2:80", "[::1]:80", "[::1]:81"]);
        // Without a local backend, this one is not published.
        web.ports[3].mode = PublishMode::Host;
        let aliases: Vec<_> = local_ports(&[&web]).iter().map(|port| port.alias).collect();
        assert_eq!(aliases, [80; 3]);
    }

    #[test]
    fn no_alias_passes_to_another_service_when_services_come_and_go() {
        let all = [
            service("api", &["192.0.2.1:80", "[2001:db8::1]:80"]),
            service("db", &["192.0.2.1:81", "[2001:db8::1]:81"]),
            service("admin", &["127.0.0.1:80"]),
            service("metrics", &["127.0.0.1:81"]),
        ];
        let owners = |mask: usize| -> BTreeMap<_, _> {
            let present = all.iter().enumerate().filter(|(index, _)| mask & (1 << index) != 0);
            let ports = local_ports(&Vec::from_iter(present.map(|(_, service)| service)));
            let owners: BTreeMap<_, _> =
                ports.iter().map(|port| ((port.family, port.alias), &port.service.name)).collect();
            assert_eq!(owners.len(), ports.len());
            owners
        };
        for mask in 0..1 << all.len() {
            for changed in 0..all.len() {
                let after = owners(mask ^ (1 << changed));
                for (alias, owner) in owners(mask) {
                    assert!(after.get(&alias).is_none_or(|now| *now == owner), "{alias:?}");
                }
            }
        }
    }
}
