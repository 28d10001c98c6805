//! Reserved addresses that containers add themselves.

use overlay::{Family, NetnsKey, NodeState, texts};

use super::*;

const FLOATING: &str = "10.0.0.100";

/// A network that reserves [`FLOATING`] and, needlessly, its gateway, with an endpoint on each of
/// two hosts.
fn scene() -> (Scene, NetworkId, [EndpointId; 2]) {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    let network = scene.cluster.state.networks.get_mut(&app).expect("a network");
    network.body.plan.aux =
        ["vip".into(), "router".into()].into_iter().zip(ips(&[FLOATING, "10.0.0.1"])).collect();
    let near = scene.add_local_endpoint(app, "near", "10.0.0.2");
    let far = scene.cluster.endpoint(1, app, "far", "10.0.0.200");
    (scene, app, [near, far])
}

fn claim(scene: &mut Scene, n: usize, endpoint: EndpointId, address: &str, serial: u64) {
    let node = scene.cluster.node(n);
    let reports = &mut scene.cluster.state.nodes.get_mut(&node).expect("a member").reports;
    Arc::make_mut(&mut reports.floating).0.insert((endpoint, ips(&[address])[0]), serial);
}

#[test]
fn latest_reachable_claim_wins() {
    let (mut scene, app, [near, far]) = scene();
    let holder = |scene: &Scene, unreachable: &Unreachable| {
        scene.without(unreachable).intent.networks[&scene.vni(app)].floating[&ips(&[FLOATING])[0]]
    };
    let [near_mac, far_mac] =
        [near, far].map(|id| Some(scene.cluster.state.endpoints[&id].body.mac));
    let all_reachable = Unreachable::default();
    assert_eq!(holder(&scene, &all_reachable), None);
    claim(&mut scene, 0, near, FLOATING, 1);
    assert_eq!(holder(&scene, &all_reachable), near_mac);
    claim(&mut scene, 1, far, FLOATING, 2);
    assert_eq!(holder(&scene, &all_reachable), far_mac);
    let cut = Unreachable { nodes: [scene.cluster.node(1)].into(), ..Unreachable::default() };
    assert_eq!(holder(&scene, &cut), near_mac);
    scene.cluster.state.endpoints.remove(&far);
    assert_eq!(holder(&scene, &all_reachable), near_mac);
}

#[test]
fn invalid_claims_change_nothing() {
    let (mut scene, app, [near, far]) = scene();
    scene.cluster.service(0, app, "web", "10.0.0.3");
    let other = scene.network("other", "10.0.1.0/24");
    let elsewhere = scene.cluster.endpoint(1, other, "elsewhere", "10.0.1.200");
    let same_mac = scene.cluster.endpoint(1, app, "copy", "10.0.0.201");
    let mac = scene.cluster.state.endpoints[&near].body.mac;
    scene.body(same_mac).mac = mac;
    let before = scene.compute();
    // The gateway, an endpoint's address, a VIP and a free address.
    for address in ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.77"] {
        claim(&mut scene, 1, far, address, 1);
    }
    claim(&mut scene, 2, far, FLOATING, 1);
    claim(&mut scene, 1, elsewhere, FLOATING, 1);
    claim(&mut scene, 1, same_mac, FLOATING, 1);
    assert_eq!(scene.compute(), before);
}

#[test]
fn only_the_holder_may_use_the_address_and_it_stays_isolated() {
    let (mut scene, app, [near, far]) = scene();
    scene.cluster.state.networks.get_mut(&app).expect("a network").settings.isolated = true;
    let is_in = |scene: &Scene, family, set: &str| {
        let state = NodeState::from_intent(&scene.compute().intent);
        let table = &state.namespaces[&NetnsKey::Network(scene.vni(app))].tables[&family];
        let elements = texts(table.elements.get(set).into_iter().flatten());
        elements.iter().any(|element| element.contains(FLOATING))
    };
    let sets = |scene: &Scene| {
        [
            is_in(scene, Family::Bridge, "port_ip4"),
            is_in(scene, Family::Bridge, "policy_station4"),
            is_in(scene, Family::Inet, "policy_group4"),
        ]
    };
    assert_eq!(sets(&scene), [false, false, false]);
    claim(&mut scene, 0, near, FLOATING, 1);
    assert_eq!(sets(&scene), [true, false, true]);
    claim(&mut scene, 1, far, FLOATING, 2);
    assert_eq!(sets(&scene), [false, true, true]);
}
