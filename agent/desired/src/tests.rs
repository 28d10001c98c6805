//! Tests of the desired state of the first host in a small cluster.

mod allow_to;
mod changes;
mod discovery;
mod egress;
mod external;
mod floating;
mod mesh;
mod moves;
mod one_offs;
mod path_mtu;
mod paths;
mod policies;
mod replica_names;
mod scopes;
mod services;
mod sources;
mod starting;

use std::net::IpAddr;
use std::sync::Arc;

use super::*;
use crate::local::{LocalEndpoint, PersistentState};
use crate::macs;
use crate::testing::{Cluster, Edit, health_record};
use gossip::service::{EndpointHealth, Health};
use gossip::{MacAddr, NetworkId};

/// Host 0 and its cluster. The addresses of all other hosts are verified.
struct Scene {
    cluster: Cluster,
    peers: Peers,
    local: LocalNode,
}

impl Scene {
    fn new(nodes: u8) -> Self {
        let cluster = Cluster::new(nodes);
        let peers = (1..nodes)
            .map(|n| (cluster.node(n.into()), vec![IpAddr::from([192, 0, 2, n + 1])]))
            .collect();
        let dns_upstreams = vec!["192.0.2.53:53".parse().expect("an address")];
        let local = LocalNode { dns_upstreams, ..cluster.local_node() };
        Self { cluster, peers, local }
    }

    /// Creates a network on host 0 with an uplink there, and grants half of its addresses to host
    /// 1.
    fn network(&mut self, name: &str, subnets: &str) -> NetworkId {
        let id = self.cluster.network(0, name, subnets);
        self.cluster.grant(0, 1, id, (128, 254));
        let slot = self.local.persisted.uplinks.len() as u16;
        let vni = self.vni(id);
        self.persisted_mut().uplinks.insert(vni, slot);
        id
    }

    fn add_local_endpoint(
        &mut self,
        network: NetworkId,
        name: &str,
        addresses: &str,
    ) -> EndpointId {
        let id = self.cluster.endpoint(0, network, name, addresses);
        let place = LocalEndpoint {
            sandbox: format!("box-{name}"),
            ifname: "eth0".into(),
            default_route: true,
            process: None,
        };
        self.persisted_mut().endpoints.insert(id, place);
        id
    }

    fn vni(&self, network: NetworkId) -> u32 {
        self.cluster.state.networks[&network].body.vni
    }

    fn endpoint(&mut self, id: EndpointId) -> Edit<'_, gossip::Endpoint> {
        self.cluster.edit(id)
    }

    fn body(&mut self, id: EndpointId) -> Edit<'_, gossip::EndpointBody> {
        self.cluster.body(id)
    }

    fn persisted_mut(&mut self) -> &mut PersistentState {
        Arc::make_mut(&mut self.local.persisted)
    }

    fn set_health(&mut self, endpoint: EndpointId, health: Health, draining: bool) {
        let output = "exit 1".into();
        let record = EndpointHealth { draining, output, ..health_record(endpoint, health) };
        self.cluster.state.health.insert(endpoint, record);
    }

    fn inputs(&self) -> Inputs {
        let mut inputs = self.cluster.inputs(self.local.clone());
        let state = Arc::make_mut(&mut inputs.state);
        state.has_untrusted_paths = state.derive_untrusted_paths();
        let members = self.peers.iter().map(|(id, addresses)| {
            let alive = testing::member(gossip::MemberState::Alive);
            (*id, gossip::Member { address: addresses.first().copied(), ..alive })
        });
        let plain = peer_paths::PlainPeers::new(state, self.local.id, &members.collect());
        Inputs { peers: self.peers.clone(), plain, ..inputs }
    }

    /// Raises the level, and sets the trusted ranges.
    fn trust(&mut self, ranges: &str) {
        self.cluster.state.compatibility.level = gossip::Level::PATHS;
        self.cluster.state.trust.ranges = ranges.parse().expect("a list");
    }

    fn compute(&self) -> Desired {
        self.without(&Unreachable::default())
    }

    fn without(&self, unreachable: &Unreachable) -> Desired {
        DesiredCache::default()
            .compute(&Inputs { unreachable: Arc::new(unreachable.clone()), ..self.inputs() })
    }
}

fn nets(texts: &[&str]) -> Vec<IpNet> {
    texts.iter().map(|text| text.parse().expect("an address with a prefix")).collect()
}

fn ips(texts: &[&str]) -> Vec<IpAddr> {
    texts.iter().map(|text| text.parse().expect("an address")).collect()
}

#[test]
fn host_zones_include_networks_without_local_endpoints() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    scene.cluster.endpoint(1, app, "web", "10.0.0.200");
    let names = HostZonesCache::default().compute(&scene.inputs(), &EndpointZones::default());
    let zone = &names.networks[&app.to_string()];
    assert_eq!(zone.names["web"], ["10.0.0.200".parse::<IpAddr>().expect("an address")]);
    assert_eq!(scene.compute().zones.networks, BTreeMap::new(), "no sandbox here asks");
}

#[test]
fn network_without_a_local_endpoint_is_not_programmed() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    scene.cluster.endpoint(1, app, "web", "10.0.0.200");

    let desired = scene.compute();

    assert!(desired.intent.networks.is_empty());
    assert_eq!(desired.zones.networks, BTreeMap::new());
    assert_eq!(desired.intent.members, [vec!["192.0.2.2".parse().expect("an address")]].into());
    assert_eq!(desired.intent.underlay.ports.vxlan, 7948);
}

#[test]
fn local_endpoint_programs_its_network_and_remote_endpoints() {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24,fd00::/64");
    scene.cluster.grant_in_ring(
        gossip::RingId::Addresses6(app),
        0,
        1,
        (1 << 63, (1 << 64) - 1),
        None,
    );
    let web = scene.add_local_endpoint(app, "web", "10.0.0.2,fd00::2");
    let db = scene.cluster.endpoint(1, app, "db", "10.0.0.200,fd00::8000:0:0:1");

    let desired = scene.compute();

    let network = &desired.intent.networks[&scene.vni(app)];
    assert_eq!((network.name.as_str(), network.mtu), ("app", 1450));
    assert_eq!(network.gateways, nets(&["10.0.0.1/24", "fd00::1/64"]));
    let local = &network.endpoints[&web.to_string()];
    assert_eq!(local.addresses, nets(&["10.0.0.2/24", "fd00::2/64"]));
    assert_eq!((local.sandbox.as_str(), local.ifname.as_str()), ("box-web", "eth0"));
    assert!(local.default_route);
    let remote = &network.remotes[&scene.endpoint(db).body.mac];
    assert_eq!(remote.vtep, IpAddr::from([192, 0, 2, 2]));
    assert_eq!(remote.addresses, ips(&["10.0.0.200", "fd00::8000:0:0:1"]));
    let vteps: Vec<_> = network.routers.values().map(|router| router.vtep).collect();
    assert_eq!(vteps, ips(&["192.0.2.2"]), "host 2 takes no part");
    assert_eq!(desired.left_out, OrdMap::new());
}

#[test]
fn uplinks_are_counted_by_slot_in_both_families() {
    let mut scene = Scene::new(2);
    let app = scene.cluster.network(0, "app", "10.0.0.0/24,fd00::/64");
    let network = &scene.cluster.state.networks[&app];
    let ends = |slot| uplink(&scene.cluster.state, network, &scene.local, slot);
    assert_eq!(ends(0).host, nets(&["169.254.240.0/31", "fd12:3456:789a:ffff::/127"]));
    assert_eq!(ends(0).inner, nets(&["169.254.240.1/31", "fd12:3456:789a:ffff::1/127"]));
    assert_eq!(ends(2047).inner, nets(&["169.254.255.255/31", "fd12:3456:789a:ffff::fff/127"]));
    let without = LocalNode { ipv6: false, ..scene.local.clone() };
    let end = uplink(&scene.cluster.state, network, &without, 0);
    assert_eq!(end.host, nets(&["169.254.240.0/31"]), "the host has IPv6 switched off");
    let plain = scene.cluster.network(0, "plain", "10.0.1.0/24");
    let network = &scene.cluster.state.networks[&plain];
    let end = uplink(&scene.cluster.state, network, &scene.local, 1);
    assert_eq!(end.host, nets(&["169.254.240.2/31"]));
}

#[test]
fn internal_network_has_no_uplink_and_forwards_no_dns() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    let network = scene.cluster.state.networks.get_mut(&app).expect("made before");
    network.body.internal = true;

    let desired = scene.compute();

    assert_eq!(desired.intent.networks[&scene.vni(app)].uplink, None);
    let view = &desired.zones.sandboxes["box-web"];
    assert_eq!((view.forward, view.host.len()), (false, 0));
}

#[test]
fn the_mtu_is_what_the_underlay_leaves_or_the_networks_own() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    let state = &scene.cluster.state;
    let network = &mut state.networks[&app].clone();
    assert_eq!(mtu(state, network, &scene.local), 1450);
    scene.local.underlay = "2001:db8::1".parse().expect("an address");
    assert_eq!(mtu(state, network, &scene.local), 1430);
    network.settings.mtu = Some(1300);
    assert_eq!(mtu(state, network, &scene.local), 1300);
}

#[test]
fn an_endpoint_whose_address_is_not_held_is_left_out_with_the_reason() {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    let pending = scene.cluster.endpoint(2, app, "db", "10.0.0.200");

    let desired = scene.compute();

    assert!(desired.intent.networks[&scene.vni(app)].remotes.is_empty());
    let reason = &desired.left_out[&pending];
    assert_eq!(reason, "10.0.0.200 belongs to host1 until its range grant arrives");
    let zone = &desired.zones.networks[&app.to_string()];
    assert!(!zone.names.contains_key("db"));
}

#[test]
fn a_local_endpoint_that_lost_its_address_is_left_out_and_its_network_stays() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    let lost = scene.add_local_endpoint(app, "web", "10.0.0.200");
    let desired = scene.compute();
    let network = &desired.intent.networks[&scene.vni(app)];
    assert!(network.endpoints.is_empty());
    assert!(desired.left_out.contains_key(&lost));
    assert!(desired.intent.sandboxes.contains("box-web"), "its other names are still answered");
}

#[test]
fn a_peer_whose_address_is_not_proved_gets_no_traffic_and_sends_none() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    let db = scene.cluster.endpoint(1, app, "db", "10.0.0.200");
    scene.peers.clear();

    let desired = scene.compute();

    let network = &desired.intent.networks[&scene.vni(app)];
    assert!(network.remotes.is_empty() && network.routers.is_empty());
    assert_eq!(desired.intent.members, Default::default());
    assert!(desired.left_out[&db].contains("host1"));
    let zone = &desired.zones.networks[&app.to_string()];
    assert_eq!(zone.names["db"], ips(&["10.0.0.200"]), "names follow records");
}

#[test]
fn remote_endpoint_cannot_take_a_local_mac() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    let thief = scene.cluster.endpoint(1, app, "thief", "10.0.0.200");
    let web = scene.add_local_endpoint(app, "web", "10.0.0.2");
    let mac = scene.endpoint(web).body.mac;
    scene.body(thief).mac = mac;

    let desired = scene.compute();

    let network = &desired.intent.networks[&scene.vni(app)];
    assert_eq!(network.endpoints.len(), 1);
    assert!(network.remotes.is_empty());
    assert!(desired.left_out[&thief].contains("MAC"));
}

#[test]
fn backdated_record_cannot_take_a_derived_mac() {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    scene.cluster.grant(0, 2, app, (64, 127));
    let thieves = [200, 201].map(|n| scene.cluster.endpoint(1, app, "a", &format!("10.0.0.{n}")));
    let victim = scene.cluster.endpoint(2, app, "b", "10.0.0.100");
    let address = "10.0.0.100".parse().ok();
    let held = macs::of_endpoint(&scene.cluster.state.networks[&app].body, address, None, [0; 5]);
    let router = macs::router(scene.cluster.node(2), app);
    scene.body(victim).mac = held;
    for (thief, mac) in thieves.into_iter().zip([held, router]) {
        scene.body(thief).mac = mac;
        scene.endpoint(thief).claimed.0 = gossip::Hlc(0);
    }

    let desired = scene.compute();

    let network = &desired.intent.networks[&scene.vni(app)];
    let honest = IpAddr::from([192, 0, 2, 3]);
    assert_eq!(network.remotes[&held].vtep, honest);
    assert_eq!(network.routers[&router].vtep, honest);
    assert!(thieves.iter().all(|thief| desired.left_out[thief].contains("MAC")));
}

#[test]
fn of_two_remote_endpoints_with_one_mac_that_of_the_older_member_holds_it() {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    scene.cluster.grant(0, 2, app, (64, 127));
    let first = scene.cluster.endpoint(1, app, "a", "10.0.0.200");
    let second = scene.cluster.endpoint(2, app, "b", "10.0.0.100");
    for id in [first, second] {
        scene.body(id).mac = MacAddr([2, 9, 9, 9, 9, 9]);
    }
    scene.endpoint(second).claimed.0 = gossip::Hlc(0);
    let desired = scene.compute();
    let remotes = &desired.intent.networks[&scene.vni(app)].remotes;
    assert_eq!(remotes.values().map(|r| r.vtep).collect::<Vec<_>>(), ips(&["192.0.2.2"]));
    assert!(desired.left_out.contains_key(&second));
}

#[test]
fn names_are_lower_case_and_override_shared_aliases() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    let web = scene.add_local_endpoint(app, "Web", "10.0.0.2");
    let other = scene.add_local_endpoint(app, "other", "10.0.0.3");
    let loser = scene.cluster.endpoint(1, app, "web", "10.0.0.200");
    scene.endpoint(loser).conflict = Some(web);
    scene.body(loser).aliases = vec!["API".into(), "other".into()];
    scene.body(web).aliases = vec!["api".into()];

    let desired = scene.compute();

    let zone = &desired.zones.networks[&app.to_string()];
    assert_eq!(zone.names["web"], ips(&["10.0.0.2"]));
    assert_eq!(zone.names["api"], ips(&["10.0.0.2", "10.0.0.200"]));
    assert_eq!(zone.names["other"], ips(&["10.0.0.3"]), "a name is not diluted by an alias");
    assert_eq!(&*zone.pointers[&ips(&["10.0.0.2"])[0]], "web");
    assert!(!zone.pointers.contains_key(&ips(&["10.0.0.200"])[0]));
    assert!(scene.local.persisted.endpoints.contains_key(&other));
}

#[test]
fn zone_is_named_in_lower_case_or_by_id_if_dns_cannot_express_the_name() {
    let long = "a".repeat(64);
    for (name, zone) in [
        ("shop_BackEnd", Some("shop_backend")),
        ("net-", Some("net-")),
        ("-net", None),
        ("a..b", None),
        (long.as_str(), None),
    ] {
        let mut scene = Scene::new(2);
        let network = scene.network(name, "10.0.0.0/24");
        scene.add_local_endpoint(network, "web", "10.0.0.2");
        let id = network.to_string();
        assert_eq!(scene.compute().zones.networks[&id].name, zone.unwrap_or(&id));
    }
}

#[test]
fn dotted_worker_names_resolve_only_on_that_worker() {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    scene.cluster.grant(0, 2, app, (64, 127));
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    let manager = scene.cluster.endpoint(1, app, "example.org", "10.0.0.200");
    let thief = scene.cluster.endpoint(2, app, "web.app", "10.0.0.100");
    scene.body(manager).aliases = vec!["github.com".into()];
    scene.body(thief).aliases = vec!["GitHub.com".into(), "db".into()];
    let names = |scene: &Scene| scene.compute().zones.networks[&app.to_string()].names.clone();

    let heard = names(&scene);
    assert_eq!(heard["github.com"], ips(&["10.0.0.200"]));
    assert_eq!(heard["db"], ips(&["10.0.0.100"]));
    assert!(heard.contains_key("example.org") && !heard.contains_key("web.app"));

    scene.cluster.state.settings.workers_may.names = true;
    assert!(names(&scene).contains_key("web.app"));
}

#[test]
fn a_sandbox_sees_its_networks_by_default_route_then_interface() {
    let mut scene = Scene::new(2);
    let back = scene.network("back", "10.0.1.0/24");
    let front = scene.network("front", "10.0.0.0/24");
    let on_back = scene.add_local_endpoint(back, "web", "10.0.1.2");
    let on_front = scene.add_local_endpoint(front, "web", "10.0.0.2");
    let place = |scene: &mut Scene, id, ifname: &str, default_route| {
        scene.persisted_mut().endpoints.change(id, |place| {
            (place.ifname, place.default_route) = (ifname.into(), default_route);
        });
    };
    place(&mut scene, on_back, "eth0", false);
    place(&mut scene, on_front, "eth1", true);

    let desired = scene.compute();

    let view = &desired.zones.sandboxes["box-web"];
    assert_eq!(view.networks, [front.to_string(), back.to_string()]);
    assert_eq!(view.host, ips(&["169.254.240.2"]), "the host's end on the default route's network");
    assert!(view.forward);
    assert_eq!(desired.zones.ttl, 5);
    assert_eq!(desired.zones.upstreams.servers, scene.local.dns_upstreams);
}

#[test]
fn a_network_that_lost_its_name_is_a_zone_by_its_id() {
    let mut scene = Scene::new(2);
    let first = scene.network("app", "10.0.0.0/24");
    let second = scene.network("app", "10.0.1.0/24");
    scene.add_local_endpoint(second, "web", "10.0.1.2");
    let network = scene.cluster.state.networks.get_mut(&second).expect("made before");
    network.conflict = Some(first);
    let zones = scene.compute().zones;
    assert_eq!(zones.networks[&second.to_string()].name, second.to_string());
}

#[test]
fn removed_node_programs_nothing() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    assert_eq!(scene.compute().intent.networks.len(), 1);
    scene.cluster.state.nodes.remove(&scene.local.id);
    let desired = scene.compute();
    assert!(desired.intent.networks.is_empty() && desired.intent.sandboxes.is_empty());
}

#[test]
fn network_waits_for_the_local_participation_record() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    let node = scene.cluster.state.nodes.get_mut(&scene.local.id).expect("made before");
    node.participations.clear();
    assert!(scene.compute().intent.networks.is_empty());
}

#[test]
fn encrypted_network_tunnels_to_peers_with_keys() {
    let mut scene = Scene::new(4);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    let db = scene.cluster.endpoint(1, app, "db", "10.0.0.200");
    let mac = scene.endpoint(db).body.mac;
    assert_eq!(scene.compute().tunnels, None);

    let vni = scene.vni(app);
    scene.cluster.state.networks.get_mut(&app).expect("made").body.encrypted = true;
    let key = |n: u8| gossip::SealPublicKey([n; 32]);
    // Host 3 is not on the network.
    for n in 1..4 {
        let node = scene.cluster.node(n.into());
        scene.cluster.state.nodes.get_mut(&node).expect("a member").tunnel = Some(key(n));
    }
    let desired = scene.compute();
    let tunnels = desired.tunnels.expect("there is one");
    let [peer] = &tunnels.peers[..] else { panic!("one peer: {:?}", tunnels.peers) };
    let at = |text: &str| text.parse().expect("an address");
    assert_eq!((peer.key, &peer.endpoints), (key(1), &vec![at("192.0.2.2:7949")]));
    assert!(tunnels.networks[&vni].contains(&(mac, 0)));
    assert_eq!(tunnels.own.listen, "192.0.2.1:7949".parse().expect("ours"));
    assert_eq!(desired.intent.networks[&vni].mtu, 1500 - 130);

    // Host 2 claims the key of host 1. Both peers keep their own tunnel addresses.
    scene.cluster.endpoint(2, app, "thief", "10.0.0.201");
    let thief = scene.cluster.node(2);
    scene.cluster.state.nodes.get_mut(&thief).expect("a member").tunnel = Some(key(1));
    let peers = scene.compute().tunnels.expect("there is one").peers;
    assert_eq!(peers.iter().map(|peer| peer.key).collect::<Vec<_>>(), [key(1); 2]);
    assert_ne!(peers[0].address, peers[1].address);

    scene.local.wireguard_in_kernel = true;
    let desired = scene.compute();
    assert_eq!(desired.tunnels, None, "the keeper has nothing to do with it");
    let device = desired.intent.tunnels.expect("there is one").wireguard;
    let addresses = peers.iter().map(|peer| IpAddr::from(peer.address).into()).collect();
    assert_eq!(device.peers.keys().collect::<Vec<_>>(), [&key(1).0]);
    assert_eq!(device.peers[&key(1).0].addresses, addresses);
    let remote = &desired.intent.networks[&vni].remotes[&mac];
    assert!(addresses.iter().any(|address| remote.vtep == address.addr()), "{remote:?}");
}
