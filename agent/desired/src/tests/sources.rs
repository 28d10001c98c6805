//! Source lists: which ports are restricted, and to which clients.

use api::types::RESERVED_BY;
use gossip::service::{Exposed, Protocol, PublishedPort, ServiceSpec};
use gossip::{Party, PolicyBody, PolicyId, ServiceId};
use overlay::NetnsKey;
use types::spec::SourceList;

use super::mesh::elements;
use super::*;
use crate::allow_to::ListOrigin;
use crate::local::{EngineEndpoint, Places};
use crate::sources::SourceLists;

fn list(client: u8) -> SourceList {
    SourceList::parse([format!("198.51.100.{client}")]).expect("an address")
}

fn spec(scene: &mut Scene, id: ServiceId) -> &mut ServiceSpec {
    &mut scene.cluster.state.services.get_mut(&id).expect("a service").body.spec
}

fn policy(scene: &mut Scene, network: NetworkId, to: &str, ports: &[u16], client: u8) -> PolicyId {
    let ports = ports.iter().map(|&n| Exposed { first: n, last: n, protocol: Protocol::Tcp });
    let plain = PolicyBody::new(network, Party::Everyone, Party::Named(to.into()), ports.collect());
    let policy = PolicyBody { sources: Some(list(client)), ..plain };
    let id = policy.id();
    scene.cluster.state.policies.insert(id, policy);
    id
}

/// Each restricted TCP port of IPv4, with the last byte of its clients: `80:1,2`.
fn restricted(desired: &Desired) -> Vec<String> {
    let clients = elements(desired, NetnsKey::Host, "mesh_acl_from4_32");
    let describe = |element: &String| {
        let (port, list) = element.strip_prefix("tcp . ")?.split_once(" : ")?;
        let prefix = format!("{list} . 198.51.100.");
        let own: Vec<_> =
            clients.iter().filter_map(|client| client.strip_prefix(&prefix)).collect();
        Some(format!("{port}:{}", own.join(",")))
    };
    elements(desired, NetnsKey::Host, "mesh_acl_port4").iter().filter_map(describe).collect()
}

/// The container `one`, which publishes its port 80 at 8080.
fn container() -> (Scene, NetworkId, EndpointId) {
    let mut scene = Scene::new(3);
    let app = scene.network("app", "10.0.0.0/24");
    let one = scene.add_local_endpoint(app, "one", "10.0.0.2");
    scene.body(one).ports = vec![PublishedPort::new(8080, 80)];
    (scene, app, one)
}

#[test]
fn policies_add_to_the_list_of_a_port_or_else_of_its_service() {
    let (mut scene, app, _) = container();
    let range = PublishedPort { count: 2, ..PublishedPort::new(81, 91) };
    let web = scene.publishes(app, "web", "10.0.0.3", vec![PublishedPort::new(80, 90), range]);
    spec(&mut scene, web).sources = Some(list(1));
    spec(&mut scene, web).port_sources.insert(list(2), [0].into());
    assert!(restricted(&scene.compute()).is_empty(), "another program may have these ports");
    assert_eq!(restricted(&scene.hold()), ["80:2", "81:1", "82:1"]);

    let id = policy(&mut scene, app, "web", &[82, 90], 3);
    assert_eq!(restricted(&scene.hold()), ["80:2", "81:1", "82:1,3"]);
    let state = &scene.cluster.state;
    let ports = published_on(state, scene.local.id, |_| false);
    let found =
        SourceLists::new(state).restriction(&ports[1], 82, &scene.local.persisted.endpoints);
    let found = found.expect("a restriction");
    let origins = [1, 2, 3].map(|n| Some(found.allowing([198, 51, 100, n].into())?.0));
    assert_eq!(origins, [Some(ListOrigin::Service(web)), None, Some(ListOrigin::Policy(id))]);
}

#[test]
fn cache_follows_policies_and_leaves_no_rule_behind() {
    let (mut scene, app, _) = container();
    scene.hold();
    let mut cache = DesiredCache::default();
    let mut compute = |scene: &Scene| cache.compute(&scene.cluster.inputs(scene.local.clone()));
    let open = compute(&scene);
    assert!(!format!("{:?}", open.intent).contains("mesh_acl"));
    policy(&mut scene, app, "unrelated", &[], 9);
    let id = policy(&mut scene, app, "one", &[], 1);
    assert_eq!(restricted(&compute(&scene)), ["8080:1"]);
    scene.cluster.state.policies.get_mut(&id).expect("a policy").sources = Some(list(2));
    assert_eq!(restricted(&compute(&scene)), ["8080:2"]);
    scene.cluster.state.policies.get_mut(&id).expect("a policy").holds = false;
    assert_eq!(compute(&scene).intent, open.intent);
}

#[test]
fn own_port_of_a_backend_gets_the_list_of_a_trusted_service() {
    let (mut scene, app, one) = container();
    scene.body(one).ports.push(PublishedPort::new(8081, 81));
    scene.serves(one, "web");
    let web = scene.publishes(app, "web", "10.0.0.3", vec![PublishedPort::new(90, 80)]);
    spec(&mut scene, web).sources = Some(list(1));
    spec(&mut scene, web).port_sources.insert(list(2), [0].into());
    assert_eq!(restricted(&scene.hold()), ["8080:2", "8081:1", "90:2"]);

    let worker = scene.cluster.node(2);
    let service = scene.cluster.state.services.get_mut(&web).expect("a service");
    (service.by_manager, service.body.requested_by) = (false, worker);
    assert_eq!(restricted(&scene.hold()), ["90:2"]);
    policy(&mut scene, app, "web", &[90], 3);
    assert_eq!(restricted(&scene.hold()), ["90:3"], "a worker cannot widen a policy");
}

#[test]
fn policy_on_any_network_of_a_container_restricts_its_ports() {
    let (mut scene, _, _) = container();
    let back = scene.network("back", "10.0.1.0/24");
    let second = scene.add_local_endpoint(back, "second", "10.0.1.2");
    policy(&mut scene, back, "second", &[], 1);
    assert!(restricted(&scene.hold()).is_empty());
    scene.persisted_mut().endpoints.change(second, |place| {
        (place.sandbox, place.ifname) = ("box-one".into(), "eth1".into());
    });
    assert_eq!(restricted(&scene.hold()), ["8080:1"]);

    // Other nodes recognise the container by its name.
    scene.body(second).name = Some("one".into());
    policy(&mut scene, back, "one", &[], 1);
    let state = &scene.cluster.state;
    let ports = published_on(state, scene.local.id, |_| true);
    assert!(SourceLists::new(state).restriction(&ports[0], 8080, &Places::default()).is_some());
}

#[test]
fn port_of_an_unidentified_container_is_closed_on_a_network_with_lists() {
    let (mut scene, app, one) = container();
    scene.body(one).name = None;
    scene.persisted_mut().engines.insert(one, EngineEndpoint::default());
    assert!(restricted(&scene.hold()).is_empty());
    policy(&mut scene, app, "admin", &[], 1);
    assert_eq!(restricted(&scene.hold()), ["8080:"]);
    scene.body(one).name = Some("public".into());
    assert!(restricted(&scene.hold()).is_empty());
}

#[test]
fn port_that_an_engine_binds_is_restricted_in_both_families() {
    let (mut scene, app, one) = container();
    policy(&mut scene, app, "one", &[], 1);
    assert!(elements(&scene.hold(), NetnsKey::Host, "mesh_acl_port6").is_empty());
    scene.body(one).labels.insert(RESERVED_BY.into(), "podman".into());
    assert_eq!(elements(&scene.hold(), NetnsKey::Host, "mesh_acl_port6").len(), 1);
}
