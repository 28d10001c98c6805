//! Services, drains and health in the view.

use std::net::{IpAddr, Ipv4Addr};

use crate::support::network;
use crate::support::three::{Three, id, service};
use gossip::service::{
    PublishMode, PublishedPort, ServiceBody, ServiceNetwork, ServiceRemoval, ServiceSpec,
};
use gossip::{Body, ClusterState, Hlc, Kind, NetworkId, NodeId};

fn publishing(body: ServiceBody, ports: &[PublishedPort]) -> ServiceBody {
    let spec = ServiceSpec { ports: ports.to_vec(), ..body.spec };
    ServiceBody { spec, ..body }
}

#[test]
fn a_service_counts_from_a_manager_and_shows_its_networks() {
    let mut three = Three::new();
    three.founder.write(20, &three.service(1, "web").draft());
    three.worker.write(21, &three.service(2, "db").draft());
    let state = three.state();
    assert_eq!(state.services.keys().copied().collect::<Vec<_>>(), [id(1)]);
    let web = &state.services[&id(1)];
    assert_eq!((web.claimed, web.written_by), ((Hlc(20), three.founder.id()), three.founder.id()));
    assert_eq!(web.names[&three.app()].conflict, None);
    assert_eq!(state.services_on(three.app()).count(), 1);
    assert_eq!(state.refused[0].kind, Kind::Service as u16);
    assert!(state.refused[0].reason.contains("worker"));
}

#[test]
fn the_highest_revision_prevails_and_another_managers_update_keeps_the_claims() {
    let mut three = Three::new();
    let first = publishing(three.service(1, "web"), &[PublishedPort::new(80, 80)]);
    three.founder.write(50, &first.draft());
    let mut update = ServiceBody { revision: 2, ..first.clone() };
    update.spec.labels.insert("a".into(), "b".into());
    three.manager.write(20, &update.draft());
    let state = three.state();
    let web = &state.services[&id(1)];
    assert_eq!(web.body, update, "whatever the clocks say");
    assert_eq!(web.written_by, three.manager.id());
    assert_eq!(web.ports[0].at, (Hlc(20), three.manager.id()));
}

#[test]
fn an_overruled_concurrent_update_is_reported_until_resolved() {
    let mut three = Three::new();
    three.founder.write(20, &three.service(1, "web").draft());
    let web = three.state().services.remove(&id(1)).expect("it is there");
    let change = |web: &gossip::service::Service, label: &str| {
        let mut spec = web.body.spec.clone();
        spec.labels.insert(label.into(), "yes".into());
        web.next(spec, web.body.networks.clone())
    };
    // Concurrent updates: two by the founder, and one by the other manager.
    let beside = change(&web, "b");
    three.founder.write(30, &change(&web, "a").draft());
    let web = three.state().services.remove(&id(1)).expect("it is there");
    assert!(web.overruled.is_empty(), "no other manager changed it");
    three.founder.write(40, &change(&web, "c").draft());
    three.manager.write(50, &beside.draft());
    let web = three.state().services.remove(&id(1)).expect("it is there");
    assert!(web.body.spec.labels.contains_key("c") && !web.body.spec.labels.contains_key("b"));
    assert_eq!(web.overruled, [three.manager.id()].into());
    // The next update is based on both branches.
    three.manager.write(60, &change(&web, "d").draft());
    let web = three.state().services.remove(&id(1)).expect("it is there");
    assert!(web.body.spec.labels.contains_key("d") && web.overruled.is_empty(), "{web:?}");
}

#[test]
fn projects_share_a_name_without_conflict_only_on_a_network_with_discovery() {
    let mut three = Three::new();
    for (number, project) in [(1, "shop"), (2, "blog")] {
        let mut web = three.service(number, "web");
        web.spec.project = Some(project.into());
        web.requested_by = three.founder.id();
        three.founder.write(20 + u64::from(number), &web.draft());
    }
    assert_eq!(three.state().services[&id(2)].conflicts().count(), 1);
    let mut settings = three.state().networks[&three.app()].settings.clone();
    (settings.revision, settings.discovery) = (2, true);
    three.founder.write(30, &settings.draft());
    assert_eq!(three.state().services[&id(2)].conflicts().count(), 0);
    assert!(three.state().services[&id(1)].shares_name_on.is_empty());
}

#[test]
fn an_update_keeps_its_claims_against_waiting_claimants() {
    let mut three = Three::new();
    let first = publishing(three.service(1, "web"), &[PublishedPort::new(80, 80)]);
    three.founder.write(20, &first.draft());
    let other = publishing(three.service(2, "web"), &[PublishedPort::new(80, 90)]);
    three.manager.write(30, &other.draft());

    let before = three.state();
    let web = &before.services[&id(1)];
    let mut spec = web.body.spec.clone();
    spec.ports = vec![PublishedPort::new(81, 81), PublishedPort::new(80, 8080)];
    three.founder.write(40, &web.next(spec, web.body.networks.clone()).draft());

    let state = three.state();
    let (web, other) = (&state.services[&id(1)], &state.services[&id(2)]);
    assert_eq!((web.body.revision, web.claimed.0), (2, Hlc(20)));
    assert_eq!((web.ports[0].at.0, web.ports[1].at.0), (Hlc(40), Hlc(20)));
    assert_eq!((web.conflict, web.ports[1].conflict), (None, None));
    assert_eq!((other.conflict, other.ports[0].conflict), (Some(id(1)), Some(id(1))));
    assert_eq!(other.names[&three.app()].conflict, Some(id(1)));
}

#[test]
fn a_claim_that_was_carried_over_ends_with_what_it_claimed() {
    let mut three = Three::new();
    let first = publishing(three.service(1, "web"), &[PublishedPort::new(80, 80)]);
    three.founder.write(20, &first.draft());
    let web = three.state().services[&id(1)].clone();
    let renamed =
        ServiceSpec { ports: vec![PublishedPort::new(90, 80)], ..ServiceSpec::new("site") };
    three.founder.write(40, &web.next(renamed, web.body.networks.clone()).draft());
    three
        .manager
        .write(30, &publishing(three.service(2, "site"), &[PublishedPort::new(90, 80)]).draft());
    let state = three.state();
    assert_eq!(state.services[&id(1)].conflict, Some(id(2)));
    assert_eq!(state.services[&id(1)].names[&three.app()].conflict, Some(id(2)));
    assert_eq!(state.services[&id(1)].ports[0].conflict, Some(id(2)));
}

#[test]
fn names_are_claimed_per_project_and_per_network() {
    let mut three = Three::new();
    let other = network(&three.founder, 2);
    three.founder.network(13, &other, "other");
    let in_project = |number, project: &str, network: NetworkId| {
        let mut body = service(number, "web", network);
        body.spec.project = Some(project.into());
        body
    };
    three.founder.write(20, &in_project(1, "shop", three.app()).draft());
    three.founder.write(21, &in_project(2, "blog", three.app()).draft());
    three.founder.write(22, &in_project(3, "shop", other.id()).draft());
    let state = three.state();
    let [shop, blog, twin] = [1, 2, 3].map(|number| &state.services[&id(number)]);
    assert_eq!((shop.conflict, blog.conflict, twin.conflict), (None, None, Some(id(1))));
    assert_eq!(shop.names[&three.app()].conflict, None);
    assert_eq!(blog.names[&three.app()].conflict, Some(id(1)));
    assert_eq!(twin.names[&other.id()].conflict, None, "it resolves there all the same");
    let found = |text: &str| state.find_services(text).iter().map(|s| s.id).collect::<Vec<_>>();
    assert_eq!((found("shop_web"), found("blog_web")), (vec![id(1)], vec![id(2)]));
    assert_eq!(found("web"), [id(1), id(2)]);
    assert_eq!(found(&id(3).to_string()), [id(3)]);
    assert_eq!(twin.name(), id(3).to_string());
}

#[test]
fn the_first_claim_to_a_port_wins_and_a_losing_claim_blocks_no_other() {
    let mut three = Three::new();
    let (founder, manager) = (&mut three.founder, &mut three.manager);
    let app = three.app.id();
    let range = |published, count| PublishedPort { count, ..PublishedPort::new(published, 1000) };
    manager.write(30, &publishing(service(1, "a", app), &[range(8000, 10)]).draft());
    founder.write(20, &publishing(service(2, "b", app), &[range(8005, 1)]).draft());
    founder.write(40, &publishing(service(3, "c", app), &[range(8001, 1)]).draft());
    let udp = PublishedPort { protocol: gossip::service::Protocol::Udp, ..range(8005, 1) };
    founder.write(50, &publishing(service(4, "d", app), &[udp]).draft());
    let state = three.state();
    let conflict = |number| state.services[&id(number)].ports[0].conflict;
    assert_eq!(conflict(2), None);
    assert_eq!(conflict(1), Some(id(2)), "later by the clock");
    assert_eq!(conflict(3), None, "port 8001 is unclaimed");
    assert_eq!(conflict(4), None, "another protocol");

    three.founder.write(60, &ServiceRemoval { service: id(2) }.draft());
    let state = three.state();
    assert_eq!(state.services[&id(1)].ports[0].conflict, None);
    assert_eq!(state.services[&id(3)].ports[0].conflict, Some(id(1)));
}

#[test]
fn addresses_and_nodes_that_never_meet_do_not_collide() {
    let mut three = Three::new();
    let app = three.app();
    let on =
        |ip: Ipv4Addr| PublishedPort { host_ip: Some(ip.into()), ..PublishedPort::new(80, 80) };
    let service_draft = |number: u8, port: PublishedPort| {
        publishing(service(number, &format!("s{number}"), app), &[port]).draft()
    };
    let (one, two) = (three.founder.id(), three.manager.id());
    let only = |nodes: &[NodeId]| {
        let nodes = nodes.iter().copied().collect();
        PublishedPort { nodes, ..PublishedPort::new(90, 80) }
    };
    three.founder.write(20, &service_draft(1, on([10, 0, 0, 1].into())));
    three.founder.write(21, &service_draft(2, on([10, 0, 0, 2].into())));
    three.founder.write(22, &service_draft(3, PublishedPort::new(80, 80)));
    three.founder.write(23, &service_draft(4, only(&[one])));
    three.founder.write(24, &service_draft(5, only(&[two])));
    three.founder.write(25, &service_draft(6, only(&[one, two])));
    let state = three.state();
    let conflicts = [1, 2, 3, 4, 5, 6].map(|number| state.services[&id(number)].ports[0].conflict);
    assert_eq!(conflicts[..2], [None, None]);
    assert!(matches!(conflicts[2], Some(holder) if holder == id(1) || holder == id(2)));
    assert_eq!(conflicts[3..], [None, None, Some(id(4))]);
    let published = state.published_on(two);
    let held: Vec<_> =
        published.iter().filter(|on| on.conflict.is_none()).map(|on| on.service.id).collect();
    assert_eq!(held, [id(1), id(2), id(5)]);
}

#[test]
fn ports_of_hosts_collide_on_a_node_only() {
    let mut three = Three::new();
    let app = three.app();
    let host = PublishedPort { mode: PublishMode::Host, ..PublishedPort::new(80, 80) };
    let body = |number, name| publishing(service(number, name, app), std::slice::from_ref(&host));
    three.founder.write(20, &body(1, "a").draft());
    three.founder.write(21, &body(2, "b").draft());
    three.worker.endpoint(22, &three.endpoint(1, "a1", Some("a")));
    three.founder.endpoint(23, &three.endpoint(2, "b1", Some("b")));
    let on = |state: &ClusterState, node| {
        let published = state.published_on(node);
        published.iter().map(|on| (on.service.id, on.conflict)).collect::<Vec<_>>()
    };
    let state = three.state();
    assert_eq!(state.services[&id(2)].ports[0].conflict, None);
    assert_eq!(on(&state, three.worker.id()), [(id(1), None)]);
    assert_eq!(on(&state, three.founder.id()), [(id(2), None)]);
    assert_eq!(on(&state, three.manager.id()), []);

    three.worker.endpoint(24, &three.endpoint(3, "b2", Some("b")));
    let state = three.state();
    assert_eq!(on(&state, three.worker.id()), [(id(1), None), (id(2), Some(id(1)))]);
}

#[test]
fn removal_is_final_and_beats_an_update_of_the_other_side_of_a_partition() {
    let mut three = Three::new();
    let first = three.service(1, "web");
    three.founder.write(20, &first.draft());
    three.founder.write(30, &ServiceRemoval { service: id(1) }.draft());
    three.manager.write(40, &ServiceBody { revision: 9, ..first }.draft());
    assert!(three.state().services.is_empty());
    three.worker.write(41, &ServiceRemoval { service: id(2) }.draft());
    three.founder.write(42, &three.service(2, "db").draft());
    assert_eq!(three.state().services.len(), 1, "a worker removes nothing");
}

#[test]
fn a_removed_managers_services_stay_up_to_the_head_that_its_remover_knew() {
    let mut three = Three::new();
    three.manager.write(20, &three.service(1, "web").draft());
    three.founder.remove(30, &three.manager, 1);
    three.manager.write(40, &three.service(2, "late").draft());
    three.manager.write(41, &ServiceRemoval { service: id(1) }.draft());
    let state = three.state();
    assert_eq!(state.services.keys().copied().collect::<Vec<_>>(), [id(1)]);
}

#[test]
fn a_health_check_runs_only_where_its_requester_has_authority() {
    let mut three = Three::new();
    let (manager, worker) = (three.manager.id(), three.worker.id());
    for (number, requested_by) in [(1, manager), (2, worker), (3, NodeId::from_bytes([9; 16]))] {
        let body = ServiceBody { requested_by, ..three.service(number, &format!("s{number}")) };
        three.founder.write(20, &body.draft());
    }
    let may = |three: &Three, number| {
        let service = &three.state().services[&id(number)];
        [three.founder.id(), three.worker.id()].map(|node| service.may_check(node))
    };
    assert_eq!([1, 2, 3].map(|n| may(&three, n)), [[true; 2], [false, true], [false; 2]]);
    // A manager's request stays valid after the manager is removed.
    three.founder.remove(30, &three.manager, 0);
    assert_eq!(may(&three, 1), [true; 2]);
}

#[test]
fn vip_claims_are_listed_for_the_winning_addresses() {
    let mut three = Three::new();
    let vip = |last| ServiceNetwork {
        vip4: Some(Ipv4Addr::new(10, 128, 0, last)),
        ..ServiceNetwork::default()
    };
    let with = |revision, last| ServiceBody {
        revision,
        networks: [(three.app(), vip(last))].into(),
        ..three.service(1, "web")
    };
    let (first, second, third) = (with(1, 9), with(2, 9), with(3, 8));
    three.founder.write(20, &first.draft());
    three.manager.write(30, &second.draft());
    let claims = |state: &ClusterState| {
        let vips = &state.services[&id(1)].vips;
        vips.iter().map(|vip| (vip.address, vip.at)).collect::<Vec<_>>()
    };
    let (nine, eight) = (IpAddr::from([10, 128, 0, 9]), IpAddr::from([10, 128, 0, 8]));
    let (founder, manager) = (three.founder.id(), three.manager.id());
    let state = three.state();
    assert_eq!(claims(&state), [(nine, (Hlc(20), founder)), (nine, (Hlc(30), manager))]);
    three.manager.write(40, &third.draft());
    assert_eq!(claims(&three.state()), [(eight, (Hlc(40), manager))]);
}

#[test]
fn a_network_that_is_removed_while_another_manager_puts_a_service_on_it_goes_with_that() {
    let mut three = Three::new();
    three.founder.write(20, &three.service(1, "web").draft());
    three.manager.remove_network(20, three.app());
    let state = three.state();
    assert!(state.networks[&three.app()].removing);
    assert!(state.services[&id(1)].names.contains_key(&three.app()));
    three.manager.write(30, &ServiceRemoval { service: id(1) }.draft());
    assert!(three.state().networks.is_empty());
}

#[test]
fn a_service_of_too_many_ports_is_refused_with_the_reason() {
    let mut three = Three::new();
    let all = PublishedPort { count: u16::MAX, ..PublishedPort::new(1, 1) };
    three.founder.write(20, &publishing(three.service(1, "web"), &[all]).draft());
    let state = three.state();
    assert!(state.services.is_empty());
    assert_eq!(state.refused[0].reason, "it publishes too many ports");
}
