//! Network MTUs on narrow underlays, and the limits that narrow paths impose.

use overlay::{NetnsKey, NodeState, PathLimit};

use super::*;
use crate::local::PathMtu;

/// Hosts 0 and 1 have an endpoint on the network. Host 2 has none.
fn scene(encrypted: bool) -> (Scene, u32) {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    scene.cluster.endpoint(1, app, "db", "10.0.0.200");
    scene.cluster.state.networks.get_mut(&app).expect("created").body.encrypted = encrypted;
    let vni = scene.vni(app);
    (scene, vni)
}

fn measure(scene: &mut Scene, peer: usize, mtu: u32, drops_fragments: bool) {
    let paths = Arc::make_mut(&mut scene.local.paths);
    paths.peers.insert(scene.cluster.node(peer), PathMtu { mtu, drops_fragments });
}

fn limit(scene: &Scene, vni: u32) -> Option<[u32; 3]> {
    let limit = scene.compute().intent.networks[&vni].path_limit;
    limit.map(|PathLimit { unfragmented, ipv4, ipv6 }| [unfragmented, ipv4, ipv6])
}

#[test]
fn a_1280_byte_underlay_keeps_1280_inside() {
    for (encrypted, sizes) in [(false, [1230, 1230, 1280]), (true, [1150, 1280, 1280])] {
        let (mut scene, vni) = scene(encrypted);
        scene.local.underlay_mtu = 1280;
        let network = &scene.compute().intent.networks[&vni];
        assert_eq!((network.mtu, network.endpoints.len()), (1280, 1));
        assert_eq!(limit(&scene, vni), Some(sizes));
    }
}

#[test]
fn kernel_wireguard_has_room_for_1280_inside_and_for_its_padding() {
    let (mut scene, vni) = scene(true);
    scene.local.wireguard_in_kernel = true;
    assert_eq!(limit(&scene, vni), None);
    measure(&mut scene, 1, 1492, false);
    assert_eq!(limit(&scene, vni), Some([1424 - 70; 3]));
    scene.local.underlay_mtu = 1280;
    assert_eq!(scene.compute().intent.tunnels.expect("in the kernel").mtu, 1350);
}

#[test]
fn only_paths_to_hosts_of_the_network_limit_its_routes() {
    let (mut scene, vni) = scene(false);
    measure(&mut scene, 2, 1300, false);
    assert_eq!(limit(&scene, vni), None);

    measure(&mut scene, 1, 1492, false);
    let state = NodeState::from_intent(&scene.compute().intent);
    let sandbox = &state.namespaces[&NetnsKey::Sandbox("box-web".into())];
    assert_eq!(sandbox.links["eth0"].mtu, Some(1450));
    let routes = sandbox.routes.iter().map(|(key, hop)| (key.destination.to_string(), hop.mtu));
    let expected = ["0.0.0.0/0", "10.0.0.0/25", "10.0.0.128/25"].map(|to| (to.into(), Some(1442)));
    assert_eq!(routes.collect::<Vec<_>>(), expected);
}

#[test]
fn ipv6_routes_go_below_1280_only_where_fragments_cannot_pass() {
    let (mut scene, vni) = scene(false);
    measure(&mut scene, 1, 1280, true);
    assert_eq!(limit(&scene, vni), Some([1230, 1230, 1280]));
    Arc::make_mut(&mut scene.local.paths).small_ipv6_routes = true;
    assert_eq!(limit(&scene, vni), Some([1230; 3]));
    measure(&mut scene, 1, 1280, false);
    assert_eq!(limit(&scene, vni), Some([1230, 1230, 1280]));
    scene.local.underlay = "2001:db8::1".parse().expect("an address");
    assert_eq!(limit(&scene, vni), Some([1210; 3]));
}
