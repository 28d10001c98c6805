//! The tunnel ports of a network, and the port that each remote endpoint is behind.

use overlay::{NetnsKey, NodeState};

use super::*;

/// A network with an endpoint on each of three hosts.
fn scene() -> (Scene, NetworkId) {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    scene.cluster.grant(0, 2, app, (100, 127));
    scene.add_local_endpoint(app, "here", "10.0.0.2");
    scene.cluster.endpoint(1, app, "near", "10.0.0.200");
    scene.cluster.endpoint(2, app, "far", "10.0.0.100");
    (scene, app)
}

/// The network's tunnel ports, the ports to hosts 1 and 2, and the MTU.
fn ports(scene: &Scene, app: NetworkId) -> String {
    let intent = scene.compute().intent;
    let state = NodeState::from_intent(&intent);
    let namespace = &state.namespaces[&NetnsKey::Network(scene.vni(app))];
    let links = Vec::from_iter(namespace.links.keys().filter(|name| name.starts_with("vx")));
    let routers = [1, 2].map(|n| {
        let mac = macs::router(scene.cluster.node(n), app);
        let entry = namespace.fdb.keys().find(|(_, known)| *known == mac);
        entry.map_or("none", |(port, _)| port)
    });
    format!("{links:?} {routers:?} {}", intent.networks[&scene.vni(app)].mtu).replace('"', "")
}

#[test]
fn the_trusted_ranges_decide_the_ports_from_level_7() {
    let (mut scene, app) = scene();
    assert_eq!(ports(&scene, app), "[vx0] [vx0, vx0] 1450");
    for (trusted, expected) in [
        ("192.0.2.0/24", "[vx0] [vx0, vx0] 1450"),
        ("192.0.2.1,192.0.2.2", "[vx0, vx1] [vx0, vx1] 1370"),
        ("192.0.2.2,192.0.2.3", "[vx1] [vx1, vx1] 1370"),
        ("private", "[vx1] [vx1, vx1] 1370"),
    ] {
        scene.trust(trusted);
        assert_eq!(ports(&scene, app), expected, "{trusted}");
    }
}

#[test]
fn an_encrypted_network_has_no_plain_port() {
    let (mut scene, app) = scene();
    scene.trust("192.0.2.0/24");
    scene.cluster.state.networks.get_mut(&app).expect("a network").encrypted_later = true;
    assert_eq!(ports(&scene, app), "[vx1] [vx1, vx1] 1370");
    scene.cluster.state.networks.get_mut(&app).expect("a network").body.encrypted = true;
    assert_eq!(ports(&scene, app), "[vx0] [vx0, vx0] 1370");
}

#[test]
fn a_withdrawn_untrusted_address_gets_no_frames() {
    let (mut scene, app) = scene();
    scene.trust("192.0.2.0/24");
    scene.peers.insert(scene.cluster.node(2), vec![[203, 0, 113, 3].into()]);
    assert_eq!(ports(&scene, app), "[vx0] [vx0, none] 1450");
}

#[test]
fn a_withdrawn_trusted_address_gets_no_plain_frames() {
    let (mut scene, app) = scene();
    scene.trust("192.0.2.1,192.0.2.2,203.0.113.2");
    assert_eq!(ports(&scene, app), "[vx0, vx1] [vx0, vx1] 1370");
    scene.peers.insert(scene.cluster.node(1), vec![[203, 0, 113, 2].into()]);
    assert_eq!(ports(&scene, app), "[vx0, vx1] [vx1, vx1] 1370");
}

#[test]
fn no_reply_of_the_routing_mesh_selects_the_route_to_an_egress_host() {
    let (mut scene, app) = scene();
    let egress = scene.cluster.node(1);
    scene.cluster.state.networks.get_mut(&app).expect("a network").settings.egress = vec![egress];
    let state = NodeState::from_intent(&scene.compute().intent);
    let rules = &state.namespaces[&NetnsKey::Network(scene.vni(app))].rules;
    // A router's mark has the mesh's bit, and a hash in all others.
    let excludes_mesh = |mark: u32, mask: u32| mask & !mark & loadbalancer::MESH_MARK != 0;
    assert!(!rules.is_empty() && rules.iter().all(|rule| excludes_mesh(rule.mark, rule.mask)));
}
