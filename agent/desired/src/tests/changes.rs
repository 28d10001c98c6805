//! The incremental result equals the result from scratch, and unaffected parts are reused.

use gossip::service::{ClaimStatus, EndpointMode, PublishMode, PublishedPort};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::local::EngineEndpoint;

const NAMES: [&str; 8] = ["a", "A", "b", "c", "d", "e", "f.g", "web"];

/// Three networks, plain, encrypted and physical, in which both hosts take part; a service on the first.
fn scene() -> (Scene, [NetworkId; 3]) {
    let mut scene = Scene::new(2);
    let networks = [0, 1, 2].map(|n| {
        let id = scene.network(&format!("n{n}"), &format!("10.0.{n}.0/24"));
        scene.here(id, &format!("near{n}"), &format!("10.0.{n}.100"));
        scene.cluster.endpoint(1, id, "far", &format!("10.0.{n}.200"));
        let network = scene.cluster.state.networks.get_mut(&id).expect("just made");
        network.settings.routes.insert(nets(&["10.9.0.0/24"])[0], "a".into());
        network.body.encrypted = n == 1;
        network.body.driver = if n == 2 { overlay::BRIDGE } else { "overlay" }.into();
        id
    });
    let web = scene.cluster.service(0, networks[0], "web", "10.0.0.2");
    scene.cluster.publish(web, vec![PublishedPort::new(8080, 80)]);
    let service = scene.cluster.state.services.get_mut(&web).expect("just made");
    service.names.insert(networks[0], ClaimStatus { at: service.claimed, conflict: None });
    (scene, networks)
}

/// One of the things that happen. There is little to choose from, so that much collides.
fn act(
    scene: &mut Scene,
    networks: &[NetworkId],
    unreachable: &mut Unreachable,
    [what, a, b, c]: [u8; 4],
) {
    let on = usize::from(c % 4 % 3);
    let (name, sandbox) =
        (NAMES[usize::from(b % 8)], format!("box-{}", NAMES[usize::from(c / 32)]));
    let address = |first: u8| format!("10.0.{on}.{}", first + a % 6);
    let mut ids = scene.cluster.state.endpoints.keys().copied();
    let Some(id) = ids.nth(usize::from(a) % scene.cluster.state.endpoints.len().max(1)) else {
        return;
    };
    drop(ids);
    let (far, yes) = (scene.cluster.node(1), b % 2 == 0);
    match what % 44 {
        0..6 => _ = scene.here(networks[on], name, &address(2)),
        6..10 => _ = scene.cluster.endpoint(1, networks[on], name, &address(127)),
        10..13 => _ = scene.cluster.state.endpoints.remove(&id),
        13 => _ = scene.kept().endpoints.remove(&id),
        14..16 => scene.body(id).aliases = vec![name.into()],
        16..18 => scene.body(id).mac = MacAddr([2, 0, 0, 0, 1, b % 2]),
        18 => scene.body(id).service = yes.then(|| "web".into()),
        19 => scene.body(id).ports = vec![PublishedPort::new(8080 + u16::from(b % 2), 80)],
        20 => scene.endpoint(id).conflict = yes.then_some(id),
        21..24 => scene.kept().endpoints.change(id, |place| {
            (place.sandbox, place.ifname, place.default_route) = (sandbox, format!("eth{b}"), yes);
        }),
        24 => {
            _ = scene
                .kept()
                .engines
                .insert(id, EngineEndpoint { mounted: yes, ..Default::default() })
        }
        25 => _ = scene.kept().given.insert(id, name.into()),
        26 => _ = scene.kept().name_servers.insert(sandbox, vec![[192, 0, 2, b].into()]),
        27 => unreachable.nodes = yes.then_some(far).into_iter().collect(),
        28 => _ = scene.peers.insert(far, vec![[192, 0, 2, b].into()]),
        29 => _ = scene.cluster.service(0, networks[on], name, &address(2)),
        30 if yes => _ = scene.cluster.deed(0, 1, networks[on], (127, 127)),
        30 => scene.local.underlay_mtu = 1300 + u32::from(c),
        32..35 => {
            let health = [Health::Healthy, Health::Starting, Health::Unhealthy][usize::from(c % 3)];
            scene.set_health(id, health, b % 4 == 0);
        }
        35..39 => scene.body(id).service = Some("web".into()),
        39 => unreachable.ended = yes.then_some(id).into_iter().collect(),
        40 => scene.cluster.state.drained = yes.then_some(far).into_iter().collect(),
        41..44 => {
            let web = scene.cluster.state.services.values_mut().next().expect("the first service");
            let spec = &mut web.body.spec;
            match c % 5 {
                0 => spec.local_first = yes,
                1 => spec.one_replica = yes,
                2 => spec.mode = if yes { EndpointMode::Dnsrr } else { EndpointMode::Vip },
                3 => {
                    spec.ports[0].mode = if yes { PublishMode::Host } else { PublishMode::Ingress }
                }
                _ => web.body.nodes = yes.then_some(far).into_iter().collect(),
            }
        }
        _ if yes => {
            let node = scene.cluster.node(usize::from(a % 2));
            scene.cluster.state.nodes.entry(node).and_modify(|node| node.participations.clear());
        }
        _ => scene.kept().uplinks.values_mut().for_each(|slot| *slot += 1),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn incremental_result_equals_result_from_scratch(rounds in vec(vec(any::<[u8; 4]>(), 1..4), 1..25)) {
        let ((mut scene, networks), mut unreachable) = (scene(), Unreachable::default());
        let (mut memory, mut names) = (DesiredCache::default(), HostZonesCache::default());
        for acts in rounds {
            acts.into_iter().for_each(|one| act(&mut scene, &networks, &mut unreachable, one));
            let inputs = Inputs { unreachable: Arc::new(unreachable.clone()), ..scene.inputs() };
            let desired = memory.compute(&inputs);
            prop_assert_eq!(&desired, &DesiredCache::default().compute(&inputs));
            services::assert_rules_match_table(&scene, &desired);
            prop_assert_eq!(names.compute(&inputs), HostZonesCache::default().compute(&inputs));
        }
    }
}

#[test]
fn new_endpoint_reuses_unaffected_results() {
    let ((mut scene, [app, ..]), mut memory) = (scene(), DesiredCache::default());
    let (inputs, before) = (scene.inputs(), memory.compute(&scene.inputs()));
    let new = scene.here(app, "new", "10.0.0.9");
    scene.cluster.state.nodes.values_mut().for_each(|node| node.written = node.share);
    assert_eq!(inputs.concerned(&scene.inputs()), Some([new].into()));
    let now = memory.compute(&scene.inputs());
    let [old, new] = ["box-near0", "box-new"].map(|name| overlay::NetnsKey::Sandbox(name.into()));
    assert!(Arc::ptr_eq(&before.zones.sandboxes["box-near0"], &now.zones.sandboxes["box-near0"]));
    assert!(Arc::ptr_eq(&before.intent.rules[&old], &now.intent.rules[&new]));
}

#[test]
fn new_backend_reassigns_only_its_own_services_slots() {
    let ((mut scene, [app, ..]), mut memory) = (scene(), DesiredCache::default());
    scene.cluster.service(0, app, "db", "10.0.0.3");
    let before = memory.compute(&scene.inputs());
    let new = scene.here(app, "new", "10.0.0.9");
    scene.body(new).service = Some("db".into());
    let now = memory.compute(&scene.inputs());
    let sandbox = overlay::NetnsKey::Sandbox("box-near0".into());
    for ns in [sandbox, overlay::NetnsKey::Network(scene.vni(app))] {
        let [before, now] = [&before, &now].map(|of| &of.intent.rules[&ns][&overlay::Family::Inet]);
        let kept = before.shared.iter().zip(&now.shared).filter(|(a, b)| Arc::ptr_eq(a, b));
        let kept: Vec<_> = kept.map(|(part, _)| overlay::texts(&part["vip_all4"])).collect();
        assert_eq!(kept, [["10.0.0.2"]], "{ns}");
    }
}
