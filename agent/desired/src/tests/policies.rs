//! The policies that a host enforces.

use gossip::service::{Exposed, Protocol};
use gossip::{Draft, Hlc, LiveSet, NodeKey, Party, PolicyBody, Stamp, Unsupported};
use overlay::policies::{AllowRule, Policies};

use super::*;

fn allow(scene: &mut Scene, network: NetworkId, from: Party, to: &str, ports: &[Exposed]) {
    let (to, ports) = (Party::Named(to.into()), ports.iter().copied().collect());
    let policy = PolicyBody::new(network, from, to, ports);
    scene.cluster.state.policies.insert(policy.id(), policy);
}

#[test]
fn a_host_knows_what_may_reach_its_own_endpoints_and_what_they_may_reach() {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    let vni = scene.vni(app);
    let own = scene.add_local_endpoint(app, "own", "10.0.0.2");
    let [b, c] = [("b", "10.0.0.129"), ("c", "10.0.0.130")]
        .map(|(name, address)| scene.cluster.endpoint(1, app, name, address));
    let found = |scene: &Scene| scene.compute().intent.networks[&vni].policies.clone();
    assert_eq!(found(&scene), None, "everybody may reach everybody");
    scene.cluster.state.networks.get_mut(&app).expect("made").settings.watched = true;
    assert_eq!(found(&scene), Some(Policies { record_connections: true, ..Policies::default() }));
    assert!(scene.compute().intent.networks[&vni].records_traffic, "as in a large cluster");

    let ports = [Exposed { first: 80, last: 81, protocol: Protocol::Tcp }];
    allow(&mut scene, app, Party::Everyone, "own", &[]);
    allow(&mut scene, app, Party::Everyone, "b", &ports);
    allow(&mut scene, app, Party::Named("own".into()), "c", &ports[..1]);
    allow(&mut scene, app, Party::Named("b".into()), "c", &[]);
    let policies = found(&scene).expect("closed");
    let group = |id: EndpointId| {
        let mac = scene.cluster.state.endpoints[&id].body.mac;
        policies.isolated[&mac]
    };
    let (own, b, c) = (group(own), group(b), group(c));
    let from = |n: u8| IpAddr::from([10, 0, 0, n]);
    let expected = [
        AllowRule::Host(own, from(2)),
        AllowRule::Host(own, from(129)),
        AllowRule::Host(own, from(130)),
        AllowRule::AnySource(b, (Protocol::Tcp, 80)),
        AllowRule::AnySource(b, (Protocol::Tcp, 81)),
        AllowRule::Port(c, from(2), (Protocol::Tcp, 80)),
        AllowRule::Port(c, from(2), (Protocol::Tcp, 81)),
    ];
    assert_eq!(policies.allowed, expected.into(), "between two others it has no say");
}

#[test]
fn endpoint_that_lost_its_mac_does_not_isolate_the_holder() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    let vni = scene.vni(app);
    let own = scene.add_local_endpoint(app, "own", "10.0.0.2");
    let other = scene.cluster.endpoint(1, app, "other", "10.0.0.129");
    scene.body(other).mac = scene.cluster.state.endpoints[&own].body.mac;
    allow(&mut scene, app, Party::Named("nobody".into()), "other", &[]);
    let policies = scene.compute().intent.networks[&vni].policies.clone();
    assert_eq!(policies, Some(Policies::default()));
}

#[test]
fn a_network_with_a_restriction_that_is_not_understood_is_not_programmed() {
    let mut scene = Scene::new(2);
    let (app, other) = (scene.network("app", "10.0.0.0/24"), scene.network("other", "10.0.1.0/24"));
    scene.add_local_endpoint(app, "web", "10.0.0.2");
    scene.add_local_endpoint(other, "db", "10.0.1.2");
    // All steps share one cache, so that the incremental path has to detect the change.
    let mut memory = DesiredCache::default();
    let mut programmed =
        |scene: &Scene| Vec::from_iter(memory.compute(&scene.inputs()).intent.networks.into_keys());
    assert_eq!(programmed(&scene), [scene.vni(app), scene.vni(other)]);

    let draft = Draft { kind: 0x8000, key: Vec::new(), value: Some(Vec::new()) };
    let stamp = Stamp { epoch: 1, version: 1, hlc: Hlc(1) };
    let record = LiveSet::default().sign(&NodeKey::from_seed([1; 32]), stamp, &draft);
    let unsupported = Unsupported { record: record.expect("short"), networks: Some([app].into()) };
    scene.cluster.state.compatibility.unsupported.push(unsupported);
    assert_eq!(programmed(&scene), [scene.vni(other)]);
    scene.cluster.state.compatibility.unsupported[0].networks = None;
    assert!(programmed(&scene).is_empty());
}
