//! SRV records for services. With a VIP, the target is the service's name. With DNS round robin,
//! each backend is a target, under a name that resolves only to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dns::{ServiceRecords, SrvPortRange, Target, Zone};
use gossip::service::ServiceSpec;
use gossip::{ClusterState, NetworkId, ServiceId};

use super::services::{EndpointMode, Service, names_of};
use crate::dns_family::dns_addresses;

/// Adds the SRV records to a zone whose address records are complete.
pub(super) fn serve(
    state: &ClusterState,
    network: NetworkId,
    services: &BTreeMap<ServiceId, Arc<Service>>,
    zone: &mut Zone,
) {
    for (id, entry) in services {
        let Some(service) = state.services.get(id) else { continue };
        let names = names_of(service, network);
        let ports = ports(&service.body.spec);
        let Some(name) = names.first().filter(|_| !ports.is_empty()) else { continue };
        let targets = match entry.mode {
            // A single target needs no weight.
            EndpointMode::Vip(_) => vec![Target { name: name.clone(), weight: 0 }],
            EndpointMode::DnsRoundRobin => backends(state, entry, zone),
        };
        let served = ServiceRecords { ports, targets };
        zone.services.extend(names.into_iter().map(|name| (name, served.clone())));
    }
}

/// What backends listen on: the targets of published ports, exposed ports and named ports.
fn ports(spec: &ServiceSpec) -> Vec<SrvPortRange> {
    let published = spec.ports.iter().filter(|port| port.count > 0).map(|port| SrvPortRange {
        protocol: port.protocol.to_string(),
        first: port.target,
        last: port.target.saturating_add(port.count - 1),
        name: port.name.as_deref().map(str::to_lowercase),
    });
    let exposed = spec.expose.iter().map(|exposed| SrvPortRange {
        protocol: exposed.protocol.to_string(),
        first: exposed.first,
        last: exposed.last,
        name: None,
    });
    let named = spec.port_names.iter().flat_map(|(name, ports)| {
        ports.iter().map(|port| SrvPortRange {
            protocol: port.protocol.to_string(),
            first: port.first,
            last: port.first,
            name: Some(name.to_lowercase()),
        })
    });
    published.chain(exposed).chain(named).collect::<BTreeSet<_>>().into_iter().collect()
}

/// The SRV targets for the backends that get new connections from this host. A backend's id is used
/// as its name if it has none, or if its name resolves to other addresses.
fn backends(state: &ClusterState, service: &Service, zone: &mut Zone) -> Vec<Target> {
    let mut targets = Vec::new();
    for (key, backend) in service.selected() {
        let endpoint = backend.endpoint.and_then(|(id, _)| state.endpoints.get(&id));
        let Some(endpoint) = endpoint else { continue };
        let addresses = dns_addresses(state, endpoint.body.network, endpoint.body.addresses());
        let own = endpoint.body.name.as_deref().filter(|_| endpoint.conflict.is_none());
        let own = own.map(str::to_lowercase).filter(|own| zone.names.get(own) == Some(&addresses));
        let name = own.unwrap_or_else(|| {
            zone.names.entry(key.to_owned()).or_insert(addresses);
            key.to_owned()
        });
        targets.push(Target { name, weight: backend.weight });
    }
    targets
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use gossip::EndpointId;
    use gossip::service::{ClaimStatus, Exposed, Protocol, PublishedPort};

    use super::*;
    use crate::services::{Affinity, Backend};
    use crate::testing::Cluster;

    /// A network with three endpoints: `w1`, `web` whose name a service takes, and one without a
    /// name.
    struct Scene {
        cluster: Cluster,
        network: NetworkId,
        endpoints: Vec<EndpointId>,
        zone: Zone,
    }

    impl Scene {
        fn new() -> Self {
            let mut cluster = Cluster::new(1);
            let network = cluster.network(0, "app", "10.0.0.0/24");
            let mut zone = Zone { name: "app".into(), ..Zone::default() };
            let mut endpoint = |name: &str, address: &str| {
                zone.names.insert(name.into(), vec![address.parse().expect("an address")]);
                cluster.endpoint(0, network, name, address)
            };
            let endpoints = vec![
                endpoint("w1", "10.0.0.1"),
                endpoint("web", "10.0.0.2"),
                endpoint("", "10.0.0.3"),
            ];
            zone.names.remove("");
            cluster.body(endpoints[2]).name = None;
            Self { cluster, network, endpoints, zone }
        }

        /// The service `web` of project `shop`, with port 80 named `http`, and 53/udp exposed.
        fn service(&mut self, mode: EndpointMode) -> (ServiceId, Service) {
            let id = self.cluster.service(0, self.network, "web", "10.0.0.9");
            let service = self.cluster.state.services.get_mut(&id).expect("made before");
            let claimed = ClaimStatus { at: service.claimed, conflict: None };
            service.names.insert(self.network, claimed);
            service.body.spec.project = Some("shop".into());
            let port = PublishedPort { name: Some("http".into()), ..PublishedPort::new(8080, 80) };
            service.body.spec.ports.push(port);
            let exposed = Exposed { first: 53, last: 54, protocol: Protocol::Udp };
            service.body.spec.expose.insert(exposed);
            for name in ["web", "shop_web"] {
                self.zone.names.insert(name.into(), vec!["10.0.0.9".parse().expect("an address")]);
            }
            let backend = |n: usize| Backend {
                v4: Some([10, 0, 0, n as u8 + 1].into()),
                v6: None,
                weight: n as u16 + 1,
                local: true,
                same_site: false,
                endpoint: Some((self.endpoints[n], self.cluster.node(0))),
                ineligible: None,
                starting: false,
            };
            let backends = self.endpoints.iter().enumerate();
            let entry = Service {
                key: id.to_string(),
                mode,
                affinity: Affinity::None,
                consistent_buckets: None,
                local_first: false,
                backends: backends.map(|(n, id)| (id.to_string(), backend(n))).collect(),
                ports: Vec::new(),
            };
            (id, entry)
        }

        fn serve(&mut self, service: (ServiceId, Service)) {
            let services = BTreeMap::from([(service.0, Arc::new(service.1))]);
            serve(&self.cluster.state, self.network, &services, &mut self.zone);
        }
    }

    fn target(name: &str, weight: u16) -> Target {
        Target { name: name.into(), weight }
    }

    #[test]
    fn a_virtual_address_is_one_target_by_each_name_of_its_service() {
        let mut scene = Scene::new();
        let service = scene.service(EndpointMode::Vip(vec![]));
        scene.serve(service);
        let served = &scene.zone.services["web"];
        assert_eq!(served.targets, [target("web", 0)]);
        let ports: Vec<_> = served.ports.iter().map(|p| (&*p.protocol, p.first, p.last)).collect();
        assert_eq!(ports, [("tcp", 80, 80), ("udp", 53, 54)], "what backends listen on");
        assert_eq!(served.ports[0].name.as_deref(), Some("http"));
        assert_eq!(&scene.zone.services["shop_web"], served);
    }

    #[test]
    fn each_backend_is_an_srv_target_with_a_unique_name() {
        let mut scene = Scene::new();
        let service = scene.service(EndpointMode::DnsRoundRobin);
        scene.serve(service);
        let [_, second, third] = [0, 1, 2].map(|n| scene.endpoints[n].to_string());
        let targets = &scene.zone.services["web"].targets;
        assert_eq!(targets, &[target("w1", 1), target(&second, 2), target(&third, 3)]);
        assert_eq!(scene.zone.names[&second], ["10.0.0.2".parse::<IpAddr>().expect("an address")]);
        assert_eq!(scene.zone.names[&third], ["10.0.0.3".parse::<IpAddr>().expect("an address")]);
    }

    #[test]
    fn a_service_that_lost_its_name_or_has_no_ports_answers_nothing() {
        let mut scene = Scene::new();
        let lost = scene.service(EndpointMode::Vip(vec![]));
        let record = scene.cluster.state.services.get_mut(&lost.0).expect("made before");
        let holder = Some(ServiceId::from_bytes([9; 16]));
        record.names.get_mut(&scene.network).expect("claimed").conflict = holder;
        scene.serve(lost);
        let silent = scene.service(EndpointMode::Vip(vec![]));
        let record = scene.cluster.state.services.get_mut(&silent.0).expect("made before");
        record.body.spec.ports.clear();
        record.body.spec.expose.clear();
        scene.serve(silent);
        assert_eq!(scene.zone.services, imbl::OrdMap::new());
    }
}
