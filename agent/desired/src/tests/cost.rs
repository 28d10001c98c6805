//! What many services cost to compute: `cargo test -p desired --release cost -- --ignored --nocapture`.

use std::time::Instant;

use super::*;
use gossip::ServiceId;
use gossip::service::VipClaim;
use overlay::NodeState;

/// Ten thousand services of two backends, and so many sandboxes here.
fn scene(sandboxes: u8) -> Scene {
    let mut scene = Scene::new(2);
    let app = scene.cluster.network(0, "app", "10.0.0.0/16");
    let vni = scene.vni(app);
    scene.kept().uplinks.insert(vni, 0);
    for n in 0..sandboxes {
        let id = scene.here(app, &format!("s{n}"), &format!("10.0.0.{}", n + 2));
        scene.body(id).service = (n < 2).then(|| "web".into());
    }
    let first = scene.cluster.service(0, app, "web", "10.0.1.0");
    let service = scene.cluster.state.services.remove(&first).expect("just made");
    for n in 0..10_000_u32 {
        let mut id = [0x80; 16];
        id[..4].copy_from_slice(&n.to_be_bytes());
        let vip = Ipv4Addr::from(0x0a00_0100 + n);
        let mut service =
            gossip::service::Service { id: ServiceId::from_bytes(id), ..service.clone() };
        service.body.id = service.id;
        service.body.networks.values_mut().for_each(|on| on.vip4 = Some(vip));
        service.vips = vec![VipClaim { network: app, address: vip.into(), at: service.claimed }];
        scene.cluster.state.services.insert(service.id, service);
    }
    scene
}

#[test]
#[ignore = "a measurement"]
fn services_by_sandboxes() {
    let cost = |sandboxes| {
        let scene = scene(sandboxes);
        let begun = Instant::now();
        let desired = scene.compute();
        let computed = begun.elapsed();
        let begun = Instant::now();
        let state = NodeState::from_intent(&desired.intent);
        let built = begun.elapsed();
        let elements =
            |table: &overlay::Table| -> usize { table.elements.values().map(BTreeSet::len).sum() };
        let tables = state.namespaces.values().flat_map(|ns| ns.tables.values());
        let elements: usize = tables.map(elements).sum();
        println!(
            "{sandboxes} sandboxes: computed in {computed:?}, {elements} elements built in {built:?}"
        );
        assert!(elements > usize::from(sandboxes) * 10_000 * 18);
        computed
    };
    let (two, twenty) = (cost(2), cost(20));
    println!("twenty sandboxes take {:.2} of two", twenty.div_duration_f64(two));
}

#[test]
#[ignore = "a measurement"]
fn names_for_hosts() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/16");
    let first = scene.cluster.endpoint(0, app, "web", "10.0.0.2");
    let first = scene.cluster.state.endpoints.remove(&first).expect("just made");
    for n in 0..10_000_u32 {
        let mut id = [0x80; 16];
        id[..4].copy_from_slice(&n.to_be_bytes());
        let mut endpoint = first.clone();
        let body = Arc::make_mut(&mut endpoint.body);
        body.id = EndpointId::from_bytes(id);
        body.name = Some(format!("web-{n}"));
        body.ipv4 = Some((0x0a00_0002 + n).into());
        scene.cluster.state.endpoints.insert(endpoint);
    }
    for (what, scene) in [("endpoints elsewhere", scene), ("services", self::scene(2))] {
        let begun = Instant::now();
        let names = names(&scene.cluster.state, &Unreachable::default(), &scene.local);
        let count: usize = names.networks.values().map(|zone| zone.names.len()).sum();
        println!("ten thousand {what}: {count} names in {:?}", begun.elapsed());
    }
}
