//! The service table: every reason why a backend gets no connections, and agreement with the
//! rendered rules.

use gossip::service::{
    External, HealthCheck, HealthGate, Probe, PublishMode, PublishedPort, Selector, Service, Weight,
};
use gossip::{Family, ServiceId};
use overlay::NetnsKey;

use super::mesh::elements;
use super::*;
use crate::addresses::ClaimState;
use crate::services::frontends::BackendState::{self, Active, LastResort};
use crate::services::frontends::Frontend;
use crate::services::{Affinity, Ineligible};
use crate::testing::health_check;

/// The service `web` with a VIP and port 8080, one backend on this host and one on host 1.
struct Web {
    scene: Scene,
    unreachable: Unreachable,
    app: NetworkId,
    id: ServiceId,
    near: EndpointId,
    far: EndpointId,
}

impl Web {
    fn new() -> Self {
        let mut scene = Scene::new(2);
        let app = scene.network("app", "10.0.0.0/24,fd00::/64");
        let near = scene.add_local_endpoint(app, "near", "10.0.0.2,fd00::2");
        let far = scene.cluster.endpoint(1, app, "far", "10.0.0.200");
        for backend in [near, far] {
            scene.body(backend).service = Some("web".into());
        }
        let id = scene.cluster.service(0, app, "web", "10.0.0.3,fd00::3");
        scene.cluster.publish(id, vec![PublishedPort::new(8080, 80)]);
        Self { scene, unreachable: Unreachable::default(), app, id, near, far }
    }

    fn record(&mut self) -> &mut Service {
        self.scene.cluster.state.services.get_mut(&self.id).expect("the service")
    }

    fn entry(&self) -> Arc<crate::services::Service> {
        let desired = self.scene.without(&self.unreachable);
        assert_rules_match_table(&self.scene, &desired);
        desired.services.services[&self.app][&self.id].clone()
    }

    /// The states of the local and the remote backend, for the `n`th frontend: the two VIPs, then
    /// the port in both families.
    fn states(&self, n: usize) -> [BackendState; 2] {
        let entry = self.entry();
        let states = entry.backend_states(entry.frontends().nth(n).expect("a frontend"));
        [self.near, self.far].map(|id| states[id.to_string().as_str()])
    }

    #[track_caller]
    fn assert_far_is(&self, reason: Ineligible) {
        assert_eq!(self.states(0)[1], BackendState::Ineligible(reason));
        assert!(!reason.describe(&self.scene.cluster.state, self.far).is_empty());
    }

    fn add_external(&mut self, failure: Option<&str>) {
        let external: External = "192.0.2.9:80".parse().expect("an external backend");
        self.record().body.spec.external = [external.clone()].into_iter().collect();
        let probed = [(IpAddr::from([192, 0, 2, 9]), failure.map(String::from))];
        self.unreachable.outside.insert(external, probed.into());
    }
}

/// Asserts that each frontend's slots in the network namespace hold exactly the backends that the
/// table says get connections.
pub(super) fn assert_rules_match_table(scene: &Scene, desired: &Desired) {
    for (network, services) in &desired.services.services {
        let ns = NetnsKey::Network(scene.vni(*network));
        if !desired.intent.rules.contains_key(&ns) {
            continue;
        }
        // When two publishers have the same port, one of them gets another number inside the
        // network.
        let has_aliases = desired.services.endpoints.contains_key(network);
        for (service, frontend) in
            services.values().flat_map(|s| s.frontends().map(move |f| (s, f)))
        {
            let is_v4 = frontend.family() == Family::V4;
            let (map, key) = match frontend {
                Frontend::Vip(vip) => ("vip_slot", format!("{vip} . ")),
                Frontend::Port(..) if has_aliases => continue,
                Frontend::Port(port, _) => {
                    ("mesh_slot", format!("{} . {} . ", port.protocol, port.port))
                }
            };
            let slots =
                elements(desired, ns.clone(), &format!("{map}{}", if is_v4 { 4 } else { 6 }));
            let rendered: BTreeSet<IpAddr> = slots
                .iter()
                .filter_map(|slot| slot.strip_prefix(&key)?.split(' ').nth(2)?.parse().ok())
                .collect();
            let states = service.backend_states(frontend).into_iter();
            let expected: BTreeSet<IpAddr> = states
                .filter(|(_, state)| state.gets_connections())
                .flat_map(|(key, _)| service.backends[key].addresses())
                .filter(|address| address.is_ipv4() == is_v4)
                .collect();
            assert_eq!(rendered, expected, "{frontend:?}");
        }
    }
}

#[test]
fn table_lists_vips_and_published_ports_as_frontends() {
    let web = Web::new();
    let (entry, vips) = (web.entry(), ips(&["10.0.0.3", "fd00::3"]));
    let port = &entry.ports[0];
    let expected = [
        Frontend::Vip(vips[0]),
        Frontend::Vip(vips[1]),
        Frontend::Port(port, Family::V4),
        Frontend::Port(port, Family::V6),
    ];
    assert_eq!(entry.frontends().collect::<Vec<_>>(), expected);
    assert_eq!((port.port, port.target), (8080, 80));
    assert_eq!([web.states(0), web.states(2)], [[Active; 2]; 2]);
    let table = web.scene.compute().services;
    assert_eq!(table.cluster_ports[&web.app].len(), 1);
    assert_eq!(table.nodes.iter().map(|node| node.address).collect::<BTreeSet<_>>().len(), 2);
}

#[test]
fn backend_on_a_disallowed_node_is_ineligible() {
    let mut web = Web::new();
    web.record().body.nodes = [web.scene.local.id].into();
    web.assert_far_is(Ineligible::NodeNotAllowed);
}

#[test]
fn container_that_up_replaced_gets_no_traffic_and_has_no_dns_records() {
    let (mut web, mut cache) = (Web::new(), DesiredCache::default());
    web.scene.cluster.label_as_deployed(web.near);
    web.scene.cluster.label_as_deployed(web.far);
    cache.compute(&web.scene.inputs());
    let node = web.scene.cluster.node(1);
    web.scene.cluster.deployment().replaced.insert(node);
    assert_eq!(web.states(2), [Active, BackendState::Ineligible(Ineligible::Replaced)]);
    let desired = cache.compute(&web.scene.inputs());
    assert_eq!(desired, web.scene.compute());
    assert!(desired.zones.networks[&web.app.to_string()].names["far"].is_empty());

    // It is no last resort either.
    web.scene.set_health(web.near, Health::Unhealthy, false);
    web.scene.set_health(web.far, Health::Starting, false);
    web.assert_far_is(Ineligible::Replaced);

    web.scene.set_health(web.far, Health::Healthy, false);
    web.scene.body(web.far).labels.remove(api::compose::STARTED_BY_UP);
    assert_eq!(web.states(0)[1], Active, "Compose or `rollout` started it");
}

#[test]
fn backend_with_an_invalid_address_is_ineligible_and_takes_no_slots() {
    let mut web = Web::new();
    web.scene.body(web.far).ipv4 = Some([10, 0, 0, 9].into());
    web.scene.set_health(web.far, Health::Unhealthy, false);
    let claim = ClaimState::Pending { address: [10, 0, 0, 9].into(), owner: web.scene.local.id };
    web.assert_far_is(Ineligible::InvalidAddress(claim));
    let ns = NetnsKey::Network(web.scene.vni(web.app));
    assert_eq!(elements(&web.scene.compute(), ns, "vip_slot4").len(), 1);
}

#[test]
fn draining_backend_or_node_is_ineligible() {
    let mut web = Web::new();
    web.scene.set_health(web.far, Health::Healthy, true);
    web.assert_far_is(Ineligible::Draining);
    let drained = web.scene.cluster.node(1);
    web.scene.cluster.state.drained.insert(drained);
    web.assert_far_is(Ineligible::NodeDraining);
}

#[test]
fn starting_or_unhealthy_backend_is_ineligible() {
    let mut web = Web::new();
    web.scene.set_health(web.far, Health::Starting, false);
    web.assert_far_is(Ineligible::Starting);
    web.scene.set_health(web.far, Health::Unhealthy, false);
    web.assert_far_is(Ineligible::Unhealthy);
    assert!(Ineligible::Unhealthy.describe(&web.scene.cluster.state, web.far).ends_with("exit 1"));
}

#[test]
fn backend_that_a_workers_check_may_not_probe_is_ineligible() {
    let mut web = Web::new();
    web.record().by_manager = false;
    web.record().body.spec.health =
        HealthGate::Check(HealthCheck { retries: 1, ..health_check(Probe::Tcp { port: 80 }) });
    web.assert_far_is(Ineligible::CheckNotAllowed);
}

#[test]
fn backend_with_zero_weight_is_ineligible() {
    let mut web = Web::new();
    let backends = Selector { name: Some("far".into()), ..Selector::default() };
    web.record().body.spec.weights.push(Weight { backends, weight: 0 });
    web.assert_far_is(Ineligible::NoWeight);
}

#[test]
fn single_replica_service_has_one_eligible_backend() {
    let mut web = Web::new();
    web.record().body.spec.one_replica = true;
    web.assert_far_is(Ineligible::SecondReplica {
        pinned: web.scene.local.id,
        active: Some(web.near),
    });
    web.add_external(None);
    web.assert_far_is(Ineligible::ExternalReplica);
}

#[test]
fn unreachable_or_exited_backend_is_used_only_as_a_last_resort() {
    let mut web = Web::new();
    web.unreachable.nodes.insert(web.scene.cluster.node(1));
    web.assert_far_is(Ineligible::Unreachable);
    web.unreachable.ended.insert(web.far);
    web.assert_far_is(Ineligible::Exited);
    web.scene.set_health(web.near, Health::Unhealthy, false);
    assert_eq!(web.states(0)[1], LastResort(Ineligible::Exited));
    web.scene.set_health(web.far, Health::Unhealthy, false);
    web.assert_far_is(Ineligible::Unhealthy);
}

#[test]
fn external_backend_is_ineligible_while_its_probe_fails() {
    let mut web = Web::new();
    for (failure, reason) in [(None, None), (Some("refused"), Some(Ineligible::Unhealthy))] {
        web.add_external(failure);
        let backend = &web.entry().backends["192.0.2.9"];
        assert_eq!((backend.endpoint, backend.ineligible), (None, reason));
    }
}

#[test]
fn family_publish_mode_and_local_first_narrow_the_selection() {
    let mut web = Web::new();
    assert_eq!(web.states(1), [Active, BackendState::WrongFamily]);
    web.record().body.spec.ports[0].mode = PublishMode::Host;
    assert_eq!([web.states(0), web.states(2)], [[Active; 2], [Active, BackendState::OtherNode]]);
    web.record().body.spec.local_first = true;
    assert_eq!(web.states(0), [Active, BackendState::LocalPreferred]);
}

#[test]
fn endpoint_that_publishes_a_port_is_its_own_backend() {
    let mut web = Web::new();
    web.scene.body(web.near).ports = vec![PublishedPort::new(9090, 90)];
    for (draining, reason) in [(false, None), (true, Some(Ineligible::Draining))] {
        web.scene.set_health(web.near, Health::Unhealthy, draining);
        let table = web.scene.compute().services;
        let entry = &table.endpoints[&web.app][&web.near];
        assert_eq!(entry.ports[0].port, 9090);
        assert_eq!(entry.backends[&web.near.to_string()].ineligible, reason);
    }
}

#[test]
fn new_reason_reuses_the_rules_and_the_other_entries() {
    let (mut web, mut memory) = (Web::new(), DesiredCache::default());
    let db = web.scene.cluster.service(0, web.app, "db", "10.0.0.4");
    let [before, after] = [Health::Starting, Health::Unhealthy].map(|health| {
        web.scene.set_health(web.far, health, false);
        memory.compute(&web.scene.inputs())
    });
    let [old, new] = [&before, &after].map(|desired| &desired.services.services[&web.app]);
    assert!(Arc::ptr_eq(&old[&db], &new[&db]));
    assert_ne!(old[&web.id], new[&web.id]);
    let sandbox = NetnsKey::Sandbox("box-near".into());
    assert!(Arc::ptr_eq(&before.intent.rules[&sandbox], &after.intent.rules[&sandbox]));
}

#[test]
fn only_client_affinity_uses_consistent_hashing() {
    let (mut web, mut cache) = (Web::new(), DesiredCache::default());
    let ns = NetnsKey::Network(web.scene.vni(web.app));
    for (affinity, slots) in [(Affinity::ClientIp, 1024), (Affinity::None, 16)] {
        web.record().body.spec.affinity = affinity;
        let desired = cache.compute(&web.scene.inputs());
        for map in ["vip_slot4", "mesh_slot4"] {
            assert_eq!(elements(&desired, ns.clone(), map).len(), slots, "{map} with {affinity:?}");
        }
    }
}
