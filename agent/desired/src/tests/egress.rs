//! The choice of egress host, and the health of external backends behind it.

use gossip::service::External;
use gossip::{Family, NodeId, ProbeFailure, Reports};
use overlay::EgressRouters;

use super::*;

/// A dual-stack network with an endpoint on host 0 and these egress hosts.
fn scene(egress: &[usize]) -> (Scene, NetworkId) {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24,fd00::/64");
    scene.add_local_endpoint(app, "web", "10.0.0.2,fd00::2");
    let nodes = egress.iter().map(|n| scene.cluster.node(*n)).collect();
    scene.cluster.state.networks.get_mut(&app).expect("a network").settings.egress = nodes;
    (scene, app)
}

fn reports(scene: &mut Scene, n: usize) -> &mut Reports {
    let node = scene.cluster.node(n);
    &mut scene.cluster.state.nodes.get_mut(&node).expect("a member").reports
}

fn lose(scene: &mut Scene, n: usize, network: NetworkId, family: Family) {
    Arc::make_mut(&mut reports(scene, n).lost_uplinks).0.insert((network, family));
}

fn without(nodes: &[NodeId]) -> Unreachable {
    Unreachable { nodes: nodes.iter().copied().collect(), ..Unreachable::default() }
}

#[test]
fn each_family_uses_the_first_host_with_an_uplink() {
    let (mut scene, app) = scene(&[1, 2]);
    let [first, second] = [1, 2].map(|n| scene.cluster.node(n));
    let used = |scene: &Scene, down: &[NodeId]| {
        scene.without(&without(down)).intent.networks[&scene.vni(app)].egress
    };
    let via = |ipv4, ipv6| {
        let [ipv4, ipv6] = [ipv4, ipv6].map(|node| Some(macs::router(node, app)));
        Some(EgressRouters { ipv4, ipv6 })
    };
    assert_eq!(used(&scene, &[]), via(first, first));
    lose(&mut scene, 1, app, Family::V6);
    assert_eq!(used(&scene, &[]), via(first, second));
    assert_eq!(used(&scene, &[second]), via(first, first));
    lose(&mut scene, 2, app, Family::V6);
    assert_eq!(used(&scene, &[]), via(first, first));
    assert_eq!(used(&scene, &[first]), via(second, second));
    assert_eq!(used(&scene, &[first, second]), via(first, first), "never this host");
}

#[test]
fn egress_host_without_an_uplink_sends_its_own_traffic_to_the_next() {
    let (mut scene, app) = scene(&[0, 1]);
    let used = |scene: &Scene| scene.compute().intent.networks[&scene.vni(app)].egress;
    assert_eq!(used(&scene), None);
    lose(&mut scene, 0, app, Family::V4);
    let ipv4 = Some(macs::router(scene.cluster.node(1), app));
    assert_eq!(used(&scene), Some(EgressRouters { ipv4, ipv6: None }));
}

#[test]
fn external_health_is_that_of_the_path_in_use() {
    let (mut scene, app) = scene(&[1, 2]);
    let direct = scene.network("direct", "10.0.1.0/24");
    let db = scene.cluster.service(0, app, "db", "10.0.0.3");
    let backend: External = "198.51.100.9:5432".parse().expect("a backend");
    let address = backend.address().expect("an address");
    let service = scene.cluster.state.services.get_mut(&db).expect("a service");
    service.body.spec.external = [backend.clone()].into_iter().collect();
    let failure = |scene: &Scene, network, down: &[NodeId]| {
        let outside = [(backend.clone(), [(address, Some("own probe".into()))].into())].into();
        let (state, unreachable) = (&scene.cluster.state, Unreachable { outside, ..without(down) });
        let mut all = crate::external::backends(state, &unreachable, &state.services[&db], network);
        all.next().expect("one backend").2.unwrap_or_default()
    };
    let [first, second] = [1, 2].map(|n| scene.cluster.node(n));
    assert_eq!(failure(&scene, app, &[]), "");
    assert_eq!(failure(&scene, direct, &[]), "own probe");

    let failed = &mut Arc::make_mut(&mut reports(&mut scene, 2).failed_probes).0;
    failed.insert((app, (address, 5432).into()), ProbeFailure::Refused);
    assert_eq!(failure(&scene, app, &[]), "", "the standby's result does not apply");
    assert_eq!(failure(&scene, app, &[first]), "connection refused (probed through host2)");
    assert!(failure(&scene, app, &[first, second]).ends_with("host1, which is unreachable"));

    let network = scene.cluster.state.networks.get_mut(&app).expect("a network");
    network.settings.routes.insert(nets(&["198.51.100.0/24"])[0], "vpn".into());
    assert!(failure(&scene, app, &[]).ends_with("vpn, which does not exist"));
    scene.cluster.endpoint(2, app, "vpn", "10.0.0.200");
    assert_eq!(failure(&scene, app, &[]), "connection refused (probed through host2)");
}
