//! The incremental result equals the result from scratch, and unaffected parts are reused.

use gossip::service::{ClaimStatus, EndpointMode, PublishMode, PublishedPort};
use gossip::{EndpointBody, Hlc, NodeLabels, RingId, Role};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::local::{EngineEndpoint, PathMtu};
use crate::services::affected::Affected;

const NAMES: [&str; 8] = ["a", "A", "b", "c", "d", "e", "f.g", "web"];
/// The names that identify a replica.
const REPLICA_NAMES: [&str; 4] =
    ["shop_web.1.0123456789abcdef", "shop_web.2.0123456789abcdef", "0123456789ab", "ba9876543210"];

/// Three hosts with a plain, an encrypted and a physical network. The plain network has a service.
fn scene() -> (Scene, [NetworkId; 3]) {
    let mut scene = Scene::new(3);
    let networks = [0, 1, 2].map(|n| {
        let id = scene.network(&format!("n{n}"), &format!("10.0.{n}.0/24"));
        scene.add_local_endpoint(id, &format!("near{n}"), &format!("10.0.{n}.100"));
        scene.cluster.endpoint(1, id, "far", &format!("10.0.{n}.200"));
        let network = scene.cluster.state.networks.get_mut(&id).expect("just made");
        network.settings.routes.insert(nets(&["10.9.0.0/24"])[0], "a".into());
        network.settings.parents.by_node.insert("host0".into(), "br0".into());
        network.body.encrypted = n == 1;
        network.body.driver = if n == 2 { overlay::BRIDGE } else { "overlay" }.into();
        id
    });
    let parent = overlay::Parent { index: 2, lowest_index: 2, name: "br0".into() };
    let link = overlay::HostLink { parent, mac: None, up: true, mtu: 1500, is_bridge: true };
    scene.local.parents.insert("br0".into(), link);
    // Give a worker's endpoint a name with a dot, which is valid only with a permission.
    scene.cluster.grant(0, 2, networks[0], (90, 90));
    let dotted = scene.cluster.endpoint(2, networks[0], "x.y", "10.0.0.90");
    // It also has tasks' names, which depend on the deployment and on other claims.
    scene.cluster.label_as_deployed(dotted);
    scene.body(dotted).aliases = REPLICA_NAMES.map(String::from).into();
    let web = scene.cluster.service(0, networks[0], "web", "10.0.0.2");
    scene.cluster.publish(web, vec![PublishedPort::new(8080, 80)]);
    let service = scene.cluster.state.services.get_mut(&web).expect("just made");
    service.body.spec.project = Some("shop".into());
    service.names.insert(networks[0], ClaimStatus { at: service.claimed, conflict: None });
    (scene, networks)
}

/// Applies one random change. Values come from small sets, so that conflicts are frequent.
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
    let other = scene.cluster.node(1 + usize::from(a % 2));
    match what % 64 {
        0..4 => _ = scene.add_local_endpoint(networks[on], name, &address(2)),
        4 => {
            scene.cluster.label_as_deployed(id);
            scene.body(id).aliases.push(REPLICA_NAMES[usize::from(b % 4)].into());
        }
        5 => {
            let deployment = scene.cluster.deployment();
            deployment.nodes.insert(other, 1);
            deployment.slots.insert(1, other);
            deployment.is_unfinished = yes;
        }
        6..10 => _ = scene.cluster.endpoint(1, networks[on], name, &address(127)),
        10..13 => _ = scene.cluster.state.endpoints.remove(&id),
        13 => _ = scene.persisted_mut().endpoints.remove(&id),
        14..16 => scene.body(id).aliases = vec![name.into()],
        16..18 => scene.body(id).mac = MacAddr([2, 0, 0, 0, 1, b % 2]),
        18 => scene.body(id).service = yes.then(|| "web".into()),
        19 => scene.body(id).ports = vec![PublishedPort::new(8080 + u16::from(b % 2), 80)],
        20 => scene.endpoint(id).conflict = yes.then_some(id),
        21..24 => scene.persisted_mut().endpoints.change(id, |place| {
            (place.sandbox, place.ifname, place.default_route) = (sandbox, format!("eth{b}"), yes);
        }),
        24 => {
            _ = scene
                .persisted_mut()
                .engines
                .insert(id, EngineEndpoint { mounted: yes, ..Default::default() })
        }
        25 => _ = scene.persisted_mut().given.insert(id, name.into()),
        26 => _ = scene.persisted_mut().name_servers.insert(sandbox, vec![[192, 0, 2, b].into()]),
        27 => unreachable.nodes = yes.then_some(far).into_iter().collect(),
        28 => _ = scene.peers.insert(far, vec![[192, 0, 2, b].into()]),
        29 => _ = scene.cluster.service(0, networks[on], name, &address(2)),
        30 if yes => _ = scene.cluster.grant(0, 1, networks[on], (127, 127)),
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
        44 if scene.cluster.state.nodes.len() == 3 => {
            _ = scene.cluster.endpoint(2, networks[on], name, &address(127))
        }
        45 => {
            let (ring, span) = (RingId::Addresses4(networks[on]), (128, 128 + u128::from(a % 6)));
            let mut grants = scene.cluster.state.range_grants.values().map(|grant| &grant.signed);
            let parent = grants.find(|grant| grant.grant.ring == ring && grant.grant.last == 254);
            scene.cluster.grant_in_ring(ring, 1, 2, span, parent.map(|parent| parent.id()));
        }
        46 => _ = scene.cluster.grant(0, 2, networks[on], (2, 2 + u128::from(a % 6))),
        47 => _ = scene.peers.remove(&other),
        48 => _ = scene.peers.insert(other, vec![[192, 0, 2, b % 3].into()]),
        49 => unreachable.networks = [(other, [networks[on]].into())].into(),
        50..53 => {
            let Some(node) = scene.cluster.state.nodes.get_mut(&other) else { return };
            match c % 4 {
                0 => node.role = if yes { Role::Manager } else { Role::Worker },
                1 => node.admitted = Hlc(b.into()),
                2 => node.facts.iter_mut().for_each(|facts| facts.name = name.into()),
                _ => _ = node.participations.insert(networks[usize::from(b % 3)]),
            }
        }
        53 => {
            let path = PathMtu { mtu: 1300 + u32::from(b), drops_fragments: yes };
            Arc::make_mut(&mut scene.local.paths).peers.insert(other, path);
        }
        54 => scene.cluster.state.settings.workers_may.names = yes,
        55 => {
            let network = scene.cluster.state.networks.get_mut(&networks[on]).expect("a network");
            (network.settings.mtu, network.body.internal) = (yes.then_some(1300), yes);
        }
        56 if scene.cluster.state.services.len() > 1 => {
            let last = scene.cluster.state.services.keys().next_back().copied();
            scene.cluster.state.services.remove(&last.expect("a service"));
        }
        57 if c % 4 == 0 && scene.cluster.state.nodes.len() == 3 => scene.cluster.remove(2),
        58 => {
            let own = scene.cluster.state.nodes.get_mut(&scene.local.id).expect("a member");
            own.facts.iter_mut().for_each(|facts| facts.name = format!("host{}", b % 2 * 9));
        }
        59 => {
            let label = (EndpointBody::ONE_OFF.to_owned(), "True".to_owned());
            scene.body(id).labels = yes.then_some(label).into_iter().collect();
        }
        60 => scene.cluster.state.settings.workers_may.serve = yes,
        61 => {
            let node = scene.cluster.node(usize::from(a % 2));
            let labels = [("zone".to_owned(), (b % 2).to_string())].into();
            scene.cluster.state.node_labels.insert(node, NodeLabels { node, revision: 1, labels });
        }
        62 if b % 4 == 0 => {
            let network = scene.cluster.state.networks.get_mut(&networks[0]).expect("a network");
            network.encrypted_later = true;
        }
        62 => scene.trust(["none", "192.0.2.0/24", "192.0.2.1,192.0.2.2"][usize::from(a % 3)]),
        63 => {
            let web = scene.cluster.state.services.values_mut().next().expect("the first service");
            web.body.spec.prefer_same = yes.then(|| "zone".into());
        }
        _ if yes => {
            let node = scene.cluster.node(usize::from(a % 2));
            scene.cluster.state.nodes[&node].participations.clear();
        }
        _ => scene.persisted_mut().uplinks.values_mut().for_each(|slot| *slot += 1),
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
            let from_scratch = HostZonesCache::default().compute(&inputs, &EndpointZones::default());
            prop_assert_eq!(names.compute(&inputs, &memory.endpoint_zones()), from_scratch);
        }
    }
}

#[test]
fn host_zones_share_the_records_of_local_networks() {
    let ((scene, [app, ..]), mut memory) = (scene(), DesiredCache::default());
    memory.compute(&scene.inputs());
    let known = memory.endpoint_zones();
    let mut names = HostZonesCache::default();
    names.compute(&scene.inputs(), &known);
    let (own, known) = (&names.0.zones().0[&app], &known.0[&app]);
    assert!(!own.names.is_empty() && own.names.ptr_eq(&known.names));
    assert!(own.pointers.ptr_eq(&known.pointers));
}

#[test]
fn host_zones_are_kept_when_the_participation_changes() {
    let ((mut scene, [app, ..]), mut names) = (scene(), HostZonesCache::default());
    let mut records = |scene: &Scene| {
        names.compute(&scene.inputs(), &EndpointZones::default());
        names.0.zones().0[&app].names.clone()
    };
    let before = records(&scene);
    scene.cluster.state.nodes[&scene.local.id]
        .participations
        .insert(NetworkId::from_bytes([9; 16]));
    assert!(!before.is_empty() && records(&scene).ptr_eq(&before));
}

#[test]
fn new_endpoint_reuses_unaffected_results() {
    let ((mut scene, [app, ..]), mut memory) = (scene(), DesiredCache::default());
    let before = memory.compute(&scene.inputs());
    scene.add_local_endpoint(app, "new", "10.0.0.9");
    let own = scene.cluster.state.nodes.get_mut(&scene.local.id).expect("a member");
    own.written = own.share;
    let now = memory.compute(&scene.inputs());
    let [old, new] = ["box-near0", "box-new"].map(|name| overlay::NetnsKey::Sandbox(name.into()));
    assert!(Arc::ptr_eq(&before.zones.sandboxes["box-near0"], &now.zones.sandboxes["box-near0"]));
    assert!(Arc::ptr_eq(&before.intent.rules[&old], &now.intent.rules[&new]));
    let (vni, mesh) = (scene.vni(app), overlay::NetnsKey::Network(scene.vni(app)));
    assert!(before.intent.networks[&vni].routers.ptr_eq(&now.intent.networks[&vni].routers));
    assert!(Arc::ptr_eq(&before.intent.rules[&mesh], &now.intent.rules[&mesh]));
}

#[test]
fn a_change_of_one_host_leaves_the_endpoints_of_the_others_alone() {
    let ((mut scene, [app, ..]), mut memory) = (scene(), DesiredCache::default());
    let (far, third) = (scene.cluster.node(1), scene.cluster.node(2));
    let before = memory.compute(&scene.inputs());
    // Evaluating an endpoint allocates a new DNS view for its sandbox, so an equal pointer shows
    // that the endpoint was not evaluated again.
    let mut is_reused = |inputs: Inputs| {
        let now = memory.compute(&inputs);
        Arc::ptr_eq(&before.zones.sandboxes["box-near0"], &now.zones.sandboxes["box-near0"])
    };
    let unreachable = Arc::new(Unreachable { nodes: [far].into(), ..Unreachable::default() });
    assert!(is_reused(Inputs { unreachable, ..scene.inputs() }), "an unreachable host");
    scene.peers.insert(far, vec![[192, 0, 2, 99].into()]);
    assert!(is_reused(scene.inputs()), "a new address");
    scene.cluster.grant(0, 2, app, (110, 120));
    assert!(is_reused(scene.inputs()), "a range grant");
    let path = PathMtu { mtu: 1400, drops_fragments: false };
    Arc::make_mut(&mut scene.local.paths).peers.insert(third, path);
    assert!(is_reused(scene.inputs()), "a measured path");
    scene.cluster.remove(2);
    assert!(is_reused(scene.inputs()), "a removed member");
    scene.local.underlay_mtu -= 1;
    assert!(!is_reused(scene.inputs()), "this host's own settings affect everything");
}

#[test]
fn new_backend_reassigns_only_its_own_services_slots() {
    let ((mut scene, [app, ..]), mut memory) = (scene(), DesiredCache::default());
    scene.cluster.service(0, app, "db", "10.0.0.3");
    let before = memory.compute(&scene.inputs());
    let new = scene.add_local_endpoint(app, "new", "10.0.0.9");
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

#[test]
fn a_change_affects_only_the_services_that_select_its_endpoints() {
    let (mut scene, [app, ..]) = scene();
    let db = scene.cluster.service(0, app, "db", "10.0.0.3");
    let backend = scene.cluster.endpoint(1, app, "db1", "10.0.0.201");
    scene.body(backend).service = Some("db".into());
    let before = scene.inputs();
    let table = DesiredCache::default().compute(&before).services;
    let affected = |now: Inputs| -> Vec<_> {
        let affected = Affected::between([&before, &now], [&OrdMap::new(); 2], &table);
        let affected = affected.expect("a small change");
        now.state
            .services
            .values()
            .filter(|service| affected.includes(service))
            .map(|service| service.id)
            .collect()
    };
    let without = |node| Inputs {
        unreachable: Arc::new(Unreachable { nodes: [node].into(), ..Unreachable::default() }),
        ..before.clone()
    };
    assert_eq!(affected(without(scene.cluster.node(1))), [db]);
    assert_eq!(affected(without(scene.cluster.node(2))), []);
    scene.cluster.endpoint(1, app, "other", "10.0.0.202");
    assert_eq!(affected(scene.inputs()), []);
    scene.set_health(backend, Health::Unhealthy, false);
    assert_eq!(affected(scene.inputs()), [db]);
}
