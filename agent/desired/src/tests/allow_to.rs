//! The `allow_to` lists that a host enforces.

use overlay::{Family, NetnsKey, Rules};
use types::spec::AllowList;

use super::*;

fn list(entries: &[&str]) -> Option<AllowList> {
    Some(AllowList::parse(entries).expect("a list"))
}

/// The network `app` with the local endpoints `other` and `job`. The service of `job` has a list.
fn scene(entries: &[&str]) -> (Scene, NetworkId, EndpointId) {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24");
    let job = scene.add_local_endpoint(app, "job", "10.0.0.2");
    scene.add_local_endpoint(app, "other", "10.0.0.3");
    scene.body(job).service = Some("jobs".into());
    let id = scene.cluster.service(0, app, "jobs", "10.0.0.100");
    scene.cluster.state.services.get_mut(&id).expect("made").body.spec.allow_to = list(entries);
    (scene, app, job)
}

fn restrict_network(scene: &mut Scene, id: NetworkId, entries: &[&str]) {
    scene.cluster.state.networks.get_mut(&id).expect("made").settings.allow_to = list(entries);
}

fn names(scene: &Scene, endpoint: &str) -> Option<String> {
    let filter = scene.compute().zones.sandboxes[&format!("box-{endpoint}")].filter.clone()?;
    Some(Vec::from_iter(filter.entries.iter().map(|(entry, _)| entry.to_string())).join(" "))
}

fn router(scene: &Scene, network: NetworkId) -> Option<Rules> {
    let key = NetnsKey::Network(scene.vni(network));
    Some(scene.compute().intent.rules.get(&key)?[&Family::Inet].clone())
}

#[test]
fn lists_add_up_unless_the_own_one_is_empty() {
    for (own, all) in [(&["a.test"][..], "a.test b.test"), (&[], "")] {
        let (mut scene, app, _) = scene(own);
        assert_eq!(names(&scene, "other"), None);
        restrict_network(&mut scene, app, &["b.test"]);
        assert_eq!(names(&scene, "job").as_deref(), Some(all));
        assert_eq!(names(&scene, "other").as_deref(), Some("b.test"));
    }
}

#[test]
fn a_workers_service_does_not_widen_a_list_on_another_node() {
    let (mut scene, app, _) = scene(&["a.test"]);
    restrict_network(&mut scene, app, &["b.test"]);
    let worker = scene.cluster.node(1);
    for service in scene.cluster.state.services.values_mut() {
        (service.by_manager, service.body.requested_by) = (false, worker);
        service.body.nodes.insert(scene.local.id);
    }
    assert_eq!(names(&scene, "job").as_deref(), Some("b.test"));
}

#[test]
fn another_network_gets_rules_only_for_a_restricted_container() {
    let (mut scene, ..) = scene(&[]);
    let back = scene.network("back", "10.0.1.0/24");
    scene.add_local_endpoint(back, "other", "10.0.1.3");
    assert_eq!(router(&scene, back), None);
    let second = scene.add_local_endpoint(back, "job", "10.0.1.2");
    let senders = &router(&scene, back).expect("rules").elements["outbound_senders"];
    assert_eq!(overlay::texts(senders), [scene.body(second).mac.to_string()]);
}

#[test]
fn an_unidentified_container_is_blocked_by_the_same_rules() {
    let (mut scene, app, job) = scene(&["192.0.2.0/24:80"]);
    let identified = router(&scene, app).expect("rules");
    scene.body(job).name = None;
    scene.body(job).service = None;
    let engine = local::EngineEndpoint { mounted: true, ..Default::default() };
    scene.persisted_mut().engines.insert(job, engine);
    let blocked = router(&scene, app).expect("rules");
    assert_eq!(blocked.ruleset, identified.ruleset);
    assert_eq!(Vec::from_iter(blocked.elements.keys()), ["outbound_own_host4", "outbound_senders"]);
    let view = &scene.compute().zones.sandboxes["box-job"];
    assert!(
        !view.forward
            && !view.engine
            && view.filter.as_ref().is_some_and(|filter| filter.is_pending)
    );
}

#[test]
fn the_cache_follows_a_changed_list() {
    let ((mut scene, app, _), mut cache) = (scene(&["a.test"]), DesiredCache::default());
    for entries in [&["b.test"][..], &["b.test"], &["b.test:80", "192.0.2.1"], &[]] {
        restrict_network(&mut scene, app, entries);
        assert_eq!(cache.compute(&scene.inputs()), scene.compute());
    }
}
