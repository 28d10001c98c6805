//! Published ports: which hosts program a network for them, which ports are bound, and where each
//! is forwarded.

use api::types::RESERVED_BY;

use super::*;
use crate::local::{EngineEndpoint, EngineInterface};
use gossip::ServiceId;
use gossip::service::{Protocol, PublishMode, PublishedPort};
use overlay::{Family, NetnsKey, Rules};

use crate::ports::Publisher;

impl Scene {
    /// Gives this host an interface with these comma-separated addresses.
    fn interface(&mut self, name: &str, addresses: &str) {
        let addresses = ips(&addresses.split(',').collect::<Vec<_>>());
        self.local.interfaces.insert(name.into(), addresses.into_iter().collect());
    }

    /// A service that publishes ports, claimed in the order of these calls.
    pub(super) fn publishes(
        &mut self,
        network: NetworkId,
        name: &str,
        vip: &str,
        ports: Vec<PublishedPort>,
    ) -> ServiceId {
        let id = self.cluster.service(0, network, name, vip);
        self.cluster.publish(id, ports);
        id
    }

    pub(super) fn serves(&mut self, endpoint: EndpointId, service: &str) {
        self.body(endpoint).service = Some(service.into());
    }

    /// Marks all desired ports as bound, and computes the desired state again.
    pub(super) fn hold(&mut self) -> Desired {
        let held = self.compute().ports.into_keys().collect();
        self.persisted_mut().held = held;
        self.compute()
    }
}

/// The elements of a set in one of a namespace's tables.
pub(super) fn elements(desired: &Desired, ns: NetnsKey, set: &str) -> Vec<String> {
    let none = Rules::default();
    let rules = desired.intent.rules.get(&ns).and_then(|tables| tables.get(&Family::Inet));
    let rules = rules.unwrap_or(&none);
    let shared = rules.shared.iter().map(|elements| &**elements);
    let sets = shared.chain([&rules.elements]).filter_map(|elements| elements.get(set));
    overlay::texts(sets.flatten())
}

fn held(desired: &Desired) -> Vec<String> {
    desired.ports.keys().map(ToString::to_string).collect()
}

fn at(host_ip: &str, published: u16) -> PublishedPort {
    let host_ip = Some(host_ip.parse().expect("an address"));
    PublishedPort { host_ip, ..PublishedPort::new(published, 80) }
}

#[test]
fn network_is_programmed_for_its_published_port() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24,fd00::/64");
    scene.cluster.grant_in_ring(
        gossip::RingId::Addresses6(app),
        0,
        1,
        (1 << 63, (1 << 64) - 1),
        None,
    );
    let web = scene.cluster.endpoint(1, app, "web", "10.0.0.200,fd00::8000:0:0:1");
    scene.serves(web, "web");
    scene.publishes(app, "web", "10.0.0.3", vec![PublishedPort::new(80, 8080)]);
    let member = scene.cluster.state.nodes.get_mut(&scene.local.id).expect("a member");
    member.participations.insert(app);

    let desired = scene.compute();

    let network = &desired.intent.networks[&scene.vni(app)];
    assert_eq!((network.remotes.len(), network.routers.len()), (1, 1));
    assert!(network.uplink.is_some());
    assert_eq!(network.mesh.expect("a mesh").neighbour, loadbalancer::PLACEHOLDER_NEIGHBOUR);
    assert!(desired.zones.networks.is_empty(), "nobody here asks for its names");
    assert_eq!(held(&desired), ["80/tcp"]);
    assert_eq!(elements(&desired, NetnsKey::Host, "mesh_pub4"), [""; 0], "it is not held yet");
    let inside = NetnsKey::Network(scene.vni(app));
    let slots = ["tcp . 80 . 0 : 10.0.0.200"];
    assert_eq!(elements(&desired, inside.clone(), "mesh_slot4"), slots);
    assert!(desired.intent.rules[&inside].contains_key(&Family::Bridge));

    let desired = scene.hold();
    assert_eq!(elements(&desired, NetnsKey::Host, "mesh_pub4"), ["tcp . 80 : 169.254.240.1 . 80"]);
    assert_eq!(
        elements(&desired, NetnsKey::Host, "mesh_pub6"),
        ["tcp . 80 : fd12:3456:789a:ffff::1 . 80"]
    );
}

#[test]
fn ports_are_held_in_the_families_of_their_network_and_in_their_whole_range() {
    let mut scene = Scene::new(2);
    let four = scene.network("four", "10.0.0.0/24");
    let six = scene.network("six", "fd00::/64");
    let range = PublishedPort { count: 2, protocol: Protocol::Udp, ..PublishedPort::new(53, 5353) };
    scene.publishes(four, "four", "10.0.0.3", vec![range]);
    scene.publishes(six, "six", "fd00::3", vec![PublishedPort::new(80, 80), at("0.0.0.0", 81)]);
    assert_eq!(held(&scene.compute()), ["[::]:80/tcp", "0.0.0.0:53/udp", "0.0.0.0:54/udp"]);
    let backend = scene.add_local_endpoint(four, "four", "10.0.0.2");
    scene.serves(backend, "four");
    let desired = scene.hold();
    let slots = ["udp . 53 . 0 : 10.0.0.2", "udp . 54 . 0 : 10.0.0.2"];
    let inside = NetnsKey::Network(scene.vni(four));
    assert_eq!(elements(&desired, inside.clone(), "mesh_slot4"), slots);
    assert_eq!(elements(&desired, inside, "mesh_port4"), ["udp . 53 : 5353", "udp . 54 : 5354"]);
}

#[test]
fn a_port_of_an_address_or_interface_is_published_where_that_is() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24,fd00::/64");
    scene.interface("eth0", "192.0.2.1,2001:db8::1");
    scene.interface("eth1", "198.51.100.1,198.51.100.2");
    let on = |interface: &str, published| PublishedPort {
        interface: Some(interface.into()),
        ..PublishedPort::new(published, 80)
    };
    let ports = vec![
        at("192.0.2.1", 80),
        at("192.0.2.9", 81),
        at("127.0.0.1", 82),
        on("eth1", 83),
        on("eth2", 84),
        PublishedPort { interface: Some("eth0".into()), ..at("::", 85) },
        at("::", 86),
    ];
    scene.publishes(app, "web", "10.0.0.3", ports);
    let desired = scene.compute();
    let expected = BTreeSet::from(
        [
            "192.0.2.1:80/tcp",
            "127.0.0.1:82/tcp",
            "198.51.100.1:83/tcp",
            "198.51.100.2:83/tcp",
            "[2001:db8::1]:85/tcp",
            "[::]:86/tcp",
        ]
        .map(String::from),
    );
    assert_eq!(held(&desired).into_iter().collect::<BTreeSet<_>>(), expected);
    scene.interface("eth1", "198.51.100.3");
    assert!(held(&scene.compute()).contains(&"198.51.100.3:83/tcp".into()), "its address changed");
}

#[test]
fn only_the_holder_of_a_port_publishes_it() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    let web = scene.publishes(app, "web", "10.0.0.3", vec![PublishedPort::new(80, 80)]);
    let other = scene.publishes(app, "other", "10.0.0.4", vec![PublishedPort::new(80, 80)]);
    let service = scene.cluster.state.services.get_mut(&other).expect("just made");
    service.ports[0].conflict = Some(web);
    let desired = scene.compute();
    let holders: Vec<_> = desired.ports.values().copied().collect();
    assert_eq!(holders, [Publisher::Service(web)]);
}

#[test]
fn endpoint_port_is_forwarded_only_on_its_own_host() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    let web = scene.add_local_endpoint(app, "web", "10.0.0.2");
    let beside = scene.add_local_endpoint(app, "beside", "10.0.0.4");
    let far = scene.cluster.endpoint(1, app, "far", "10.0.0.200");
    scene.body(web).ports = vec![PublishedPort::new(8080, 80), at("127.0.0.1", 81)];
    scene.body(far).ports = vec![PublishedPort::new(8082, 80)];

    let desired = scene.hold();

    assert_eq!(held(&desired), ["127.0.0.1:81/tcp", "0.0.0.0:8080/tcp"]);
    assert_eq!(
        elements(&desired, NetnsKey::Host, "mesh_pub4"),
        ["tcp . 8080 : 169.254.240.1 . 8080"]
    );
    let inside = NetnsKey::Network(scene.vni(app));
    let slots = ["tcp . 8080 . 0 : 10.0.0.2", "tcp . 81 . 0 : 10.0.0.2"];
    assert_eq!(elements(&desired, inside.clone(), "mesh_slot4"), slots);
    for name in ["box-web", "box-beside"] {
        let rules = &desired.intent.rules[&NetnsKey::Sandbox(name.into())][&Family::Inet];
        assert!(rules.elements.is_empty() && rules.shared.is_empty(), "no other has work with it");
        assert!(
            rules.ruleset.chains.keys().eq(["mute_in", "mute_out", "names"]),
            "{:?}",
            rules.ruleset.chains
        );
    }

    // The forwarding rules are the same if the engine binds the port.
    assert!(desired.reserved.is_empty());
    scene.body(web).labels.insert(RESERVED_BY.into(), "podman".into());
    let reserved = scene.hold();
    assert!(reserved.reserved.iter().eq(desired.ports.keys()), "{:?}", reserved.reserved);
    assert_eq!(reserved.intent, desired.intent);

    // The endpoint keeps its port when a conflicting service appears, as after a partition.
    let service = scene.publishes(app, "late", "10.0.0.3", vec![PublishedPort::new(8080, 70)]);
    scene.serves(beside, "late");
    let desired = scene.hold();
    let holders: Vec<_> = desired.ports.values().copied().collect();
    assert_eq!(holders, [Publisher::Endpoint(web); 2], "not {service}");
    let host = elements(&desired, NetnsKey::Host, "mesh_pub4");
    let [port] = host.as_slice() else { panic!("one is published: {host:?}") };
    let alias = port.rsplit(' ').next().expect("a port");
    let slot = format!("tcp . {alias} . 0 : 10.0.0.2");
    assert!(elements(&desired, inside.clone(), "mesh_slot4").contains(&slot));

    scene.cluster.state.drained.insert(scene.local.id);
    let slots = elements(&scene.compute(), inside, "mesh_slot4");
    assert!(!slots.iter().any(|slot| slot.contains("10.0.0.2")), "drained: {slots:?}");
}

#[test]
fn an_internal_network_has_an_uplink_while_a_port_is_published_through_it_here() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    let state = &mut scene.cluster.state;
    state.networks.get_mut(&app).expect("just made").body.internal = true;
    for id in scene.local.persisted.endpoints.clone().keys() {
        scene.persisted_mut().endpoints.change(*id, |place| place.default_route = false);
    }
    let of = |desired: &Desired, scene: &Scene| {
        let network = &desired.intent.networks[&scene.vni(app)];
        let endpoint = network.endpoints.values().next().expect("one");
        assert!(!endpoint.default_route);
        (network.uplink.is_some(), network.mesh.is_some(), endpoint.fwmark.is_some())
    };
    assert_eq!(of(&scene.compute(), &scene), (false, false, false));
    let elsewhere = [scene.cluster.node(1)].into();
    let port = PublishedPort { nodes: elsewhere, ..PublishedPort::new(80, 80) };
    let web = scene.publishes(app, "web", "10.0.0.3", vec![port]);
    assert_eq!(of(&scene.compute(), &scene), (false, true, true), "its answers leave by the mesh");
    let service = scene.cluster.state.services.get_mut(&web).expect("just made");
    service.body.spec.ports[0].nodes.clear();
    let desired = scene.compute();
    assert_eq!(of(&desired, &scene), (true, true, true));
    let network = &desired.intent.networks[&scene.vni(app)];
    assert!(network.internal);
}

#[test]
fn sandboxes_reach_ports_on_the_nodes_that_publish_them() {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    scene.interface("eth0", "192.0.2.1,198.51.100.1");
    scene.interface("lo", "127.0.0.1,::1");
    let near = scene.add_local_endpoint(app, "near", "10.0.0.2");
    let far = scene.cluster.endpoint(1, app, "far", "10.0.0.200");
    scene.serves(near, "web");
    scene.serves(far, "web");
    let two = [scene.cluster.node(2)].into();
    let ports = vec![
        PublishedPort::new(80, 8080),
        PublishedPort { nodes: two, ..PublishedPort::new(81, 8080) },
        at("198.51.100.1", 82),
        at("203.0.113.1", 83),
        PublishedPort { mode: PublishMode::Host, ..PublishedPort::new(84, 8080) },
        PublishedPort { interface: Some("eth0".into()), ..PublishedPort::new(85, 8080) },
    ];
    scene.publishes(app, "web", "10.0.0.3", ports);

    let desired = scene.compute();

    let sandbox = |set| elements(&desired, NetnsKey::Sandbox("box-near".into()), set);
    assert_eq!(sandbox("mesh_pick4"), ["tcp . 80 : goto mesh_flow_16"]);
    let by_address = [
        "192.0.2.1 . tcp . 84 : goto mesh_at_flow_1",
        "192.0.2.2 . tcp . 84 : goto mesh_at_flow_1",
        "192.0.2.3 . tcp . 81 : goto mesh_at_flow_16",
        "198.51.100.1 . tcp . 82 : goto mesh_at_flow_16",
        "198.51.100.1 . tcp . 84 : goto mesh_at_flow_1",
    ];
    assert_eq!(sandbox("mesh_at_pick4"), by_address);
    let by_host: Vec<_> =
        sandbox("mesh_at_slot4").into_iter().filter(|slot| slot.contains(". 84 .")).collect();
    let near_or_far = [
        "192.0.2.1 . tcp . 84 . 0 : 10.0.0.2",
        "192.0.2.2 . tcp . 84 . 0 : 10.0.0.200",
        "198.51.100.1 . tcp . 84 . 0 : 10.0.0.2",
    ];
    assert_eq!(by_host, near_or_far);
    let nodes = ["192.0.2.1", "192.0.2.2", "192.0.2.3", "198.51.100.1"];
    assert_eq!(sandbox("mesh_nodes4"), nodes);
}

#[test]
fn earlier_service_wins_a_shared_host_mode_port() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    for (name, near, far) in [("a", "10.0.0.2", "10.0.0.200"), ("b", "10.0.0.4", "")] {
        let id = scene.add_local_endpoint(app, name, near);
        scene.serves(id, name);
        if !far.is_empty() {
            let id = scene.cluster.endpoint(1, app, "far", far);
            scene.serves(id, "b");
        }
    }
    let port = || vec![PublishedPort { mode: PublishMode::Host, ..PublishedPort::new(80, 80) }];
    let first = scene.publishes(app, "a", "10.0.0.3", port());
    scene.publishes(app, "b", "10.0.0.5", port());
    let desired = scene.compute();
    let holders: Vec<_> = desired.ports.values().copied().collect();
    assert_eq!(holders, [Publisher::Service(first)]);
    let sandbox = NetnsKey::Sandbox("box-a".into());
    let slots = ["192.0.2.1 . tcp . 80 . 0 : 10.0.0.2", "192.0.2.2 . tcp . 80 . 0 : 10.0.0.200"];
    assert_eq!(elements(&desired, sandbox, "mesh_at_slot4"), slots);
}

#[test]
fn multi_network_sandbox_replies_on_the_incoming_network() {
    let mut scene = Scene::new(2);
    let front = scene.network("front", "10.0.0.0/24");
    let back = scene.network("back", "10.0.1.0/24");
    let on_front = scene.add_local_endpoint(front, "web", "10.0.0.2");
    let on_back = scene.add_local_endpoint(back, "web", "10.0.1.2");
    scene.persisted_mut().endpoints.change(on_back, |place| {
        (place.ifname, place.default_route) = ("eth1".into(), false);
    });
    let leg = |desired: &Desired, scene: &Scene, network, id: EndpointId| {
        desired.intent.networks[&scene.vni(network)].endpoints[&id.to_string()].fwmark
    };
    scene.cluster.state.networks.get_mut(&back).expect("just made").body.internal = true;
    assert_eq!(leg(&scene.compute(), &scene, front, on_front), None, "nothing is published");
    scene.publishes(front, "front", "10.0.0.3", vec![PublishedPort::new(80, 80)]);
    let desired = scene.compute();
    assert_eq!(leg(&desired, &scene, back, on_back), None, "nothing comes in by it");
    let first = leg(&desired, &scene, front, on_front).expect("a client may be on the other one");

    scene.publishes(back, "back", "10.0.1.3", vec![PublishedPort::new(81, 80)]);
    let desired = scene.compute();
    let mark = leg(&desired, &scene, back, on_back).expect("a mark");
    let sandbox = NetnsKey::Sandbox("box-web".into());
    let marks = elements(&desired, sandbox.clone(), "leg_mark");
    assert_eq!(marks, [format!("eth0 : {}", first.mark), format!("eth1 : {}", mark.mark)]);
    let inside = ["eth0 . 10.0.0.0/24", "eth1 . 10.0.1.0/24"];
    assert_eq!(elements(&desired, sandbox, "leg_inside4"), inside);
}

#[test]
fn container_with_engine_default_route_replies_on_the_incoming_network() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    let web = scene.add_local_endpoint(app, "web", "10.0.0.2");
    scene.publishes(app, "front", "10.0.0.3", vec![PublishedPort::new(80, 80)]);
    scene.persisted_mut().endpoints.change(web, |place| {
        (place.ifname, place.default_route) = (String::new(), false);
    });
    let engine = EngineEndpoint { key: "/x".into(), mounted: true, ..EngineEndpoint::default() };
    scene.persisted_mut().engines.insert(web, engine.clone());
    let sandbox = NetnsKey::Sandbox("box-web".into());
    let marks = |desired: &Desired| elements(desired, sandbox.clone(), "leg_mark");
    assert!(marks(&scene.compute()).is_empty(), "its interface is not known yet");

    scene.persisted_mut().endpoints.change(web, |place| place.ifname = "eth0".into());
    let elsewhere = EngineInterface { ifname: "eth1".into(), addresses: nets(&["172.18.0.2/16"]) };
    scene
        .persisted_mut()
        .engines
        .insert(web, EngineEndpoint { elsewhere: Some(elsewhere), ..engine });
    let desired = scene.compute();
    assert_eq!(marks(&desired).len(), 1);
    let primary = elements(&desired, sandbox.clone(), "leg_primary4");
    assert!(primary.len() == 1 && primary[0].ends_with(" : 172.18.0.2"), "{primary:?}");
}

#[test]
fn server_beside_a_foreign_interface_marks_replies_on_its_default_network() {
    let marked = |foreign: fn(&mut Scene, EndpointId)| {
        let mut scene = Scene::new(2);
        let app = scene.network("app", "10.0.0.0/24");
        let web = scene.add_local_endpoint(app, "web", "10.0.0.2");
        scene.body(web).ports = vec![PublishedPort::new(8080, 80)];
        foreign(&mut scene, web);
        elements(&scene.compute(), NetnsKey::Sandbox("box-web".into()), "leg_mark").len()
    };
    assert_eq!(marked(|_, _| {}), 0);
    assert_eq!(
        marked(|scene, web| _ = scene.persisted_mut().given.insert(web, "/run/netns/pod".into())),
        1
    );
    let docker = |scene: &mut Scene, web| {
        let lan = EngineInterface { ifname: "eth1".into(), addresses: nets(&["192.0.2.9/24"]) };
        let engine = EngineEndpoint { mounted: true, elsewhere: Some(lan), ..Default::default() };
        scene.persisted_mut().engines.insert(web, engine);
    };
    assert_eq!(marked(docker), 1);
}

#[test]
fn sandboxes_share_their_networks_elements() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    for (name, address) in [("a", "10.0.0.2"), ("b", "10.0.0.4")] {
        let id = scene.add_local_endpoint(app, name, address);
        scene.serves(id, "web");
    }
    scene.cluster.service(0, app, "web", "10.0.0.3");
    let desired = scene.compute();
    let shared = |name: &str| {
        let tables = &desired.intent.rules[&NetnsKey::Sandbox(name.into())];
        tables[&Family::Inet].shared.clone()
    };
    let (a, b) = (shared("box-a"), shared("box-b"));
    assert_eq!((a.len(), b.len()), (2, 2), "the service's addresses, and all ports");
    assert!(a.iter().zip(&b).all(|(a, b)| Arc::ptr_eq(a, b)));
}

#[test]
fn no_endpoint_can_take_the_placeholder_mac() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    let thief = scene.cluster.endpoint(1, app, "thief", "10.0.0.200");
    scene.body(thief).mac = loadbalancer::PLACEHOLDER_MAC;
    let desired = scene.compute();
    assert!(desired.intent.networks[&scene.vni(app)].remotes.is_empty());
    assert!(desired.left_out[&thief].contains("MAC"));
}
