//! Port assignment and port conflicts.

use std::net::IpAddr;

use api::types::{PortRequest, Published};
use gossip::service::{Protocol, PublishMode, PublishedPort};

use super::*;

/// A request to publish the backends' port 80 as port `first` on every node.
fn fixed(first: u16) -> PortRequest {
    PortRequest { published: Published::Fixed(first), ..PortRequest::to(80) }
}

fn publishing(name: &str, ports: &[PortRequest]) -> ServiceRequest {
    ServiceRequest { ports: ports.to_vec(), ..service(name, &["shop_app"]) }
}

/// A request for service `web` alone.
fn web(ports: &[PortRequest]) -> ApplyRequest {
    shop(&["shop_app"], vec![publishing("web", ports)])
}

fn planned(cluster: &Cluster, request: &ApplyRequest) -> Plan {
    of_apply(&cluster.state, request, manager(cluster)).expect("nothing in the way")
}

fn ports(plan: &Plan) -> Vec<String> {
    let ports = plan.services.iter().flat_map(|wanted| &wanted.spec.ports);
    ports.map(ToString::to_string).collect()
}

/// The planned change of a service, without its network fields.
fn changed(cluster: &Cluster, request: &ApplyRequest) -> String {
    let lines = lines(&planned(cluster, request)).pop().unwrap_or_default();
    lines.split("; ").filter(|field| !field.starts_with("network ")).collect::<Vec<_>>().join("; ")
}

/// Applies what another project asks for.
fn apply_as(cluster: &mut Cluster, project: &str, request: ApplyRequest) {
    let request = ApplyRequest { project: project.into(), networks: Vec::new(), ..request };
    let plan = planned(cluster, &request);
    carry_out(cluster, &plan, 0);
}

fn refused_ports(cluster: &Cluster, request: &ApplyRequest) -> Vec<String> {
    let error = refused(cluster, request);
    assert_eq!(error.code, "port_taken", "{error:?}");
    if error.causes.is_empty() { vec![error.message] } else { error.causes }
}

#[test]
fn ports_are_written_as_they_are_asked_for_and_in_one_order() {
    let cluster = Cluster::new(2);
    let all = [
        fixed(8080),
        PortRequest {
            count: 3,
            protocol: Protocol::Udp,
            host_ip: Some(IpAddr::from([192, 0, 2, 1])),
            source_ip: gossip::service::SourceIp::Snat,
            nodes: ["host1".into()].into(),
            name: Some("game".into()),
            ..PortRequest { published: Published::Fixed(5000), ..PortRequest::to(6000) }
        },
        PortRequest { mode: PublishMode::Host, interface: Some("eth0".into()), ..fixed(81) },
    ];
    let plan = planned(&cluster, &web(&all));
    assert_eq!(ports(&plan), ["eth0:81/tcp", "192.0.2.1:5000-5002/udp", "8080/tcp"]);
    let game = &plan.services[0].spec.ports[1];
    assert_eq!((game.target, game.nodes.len()), (6000, 1));
    assert_eq!(
        changed(&cluster, &web(&all)),
        "create service shop_web; port 6000-6002/udp: - -> 192.0.2.1:5000-5002, source ip snat, on host1, named game; \
         port 80/tcp: - -> eth0:81, mode host; *:8080"
    );
    let mut other_order = all.clone();
    other_order.reverse();
    let cluster = cluster_with(&web(&all));
    assert_eq!(lines(&planned(&cluster, &web(&other_order))), [""; 0]);
}

#[test]
fn port_quota_applies_to_workers_only() {
    let mut cluster = Cluster::new(3);
    let ports = |first, count| PortRequest { count, ..fixed(first) };
    let worker = |cluster: &Cluster| requester(&cluster.state, cluster.node(2));
    let few = web(&[ports(33_000, WORKER_PORT_QUOTA as u16 - 1)]);
    let plan = of_apply(&cluster.state, &few, worker(&cluster)).expect("few");
    carry_out(&mut cluster, &plan, 2);
    assert_eq!(workers_at_quota(&cluster.state), []);

    let mut more = few.clone();
    more.services.push(publishing("db", &[ports(50_000, 2)]));
    let refused = of_apply(&cluster.state, &more, worker(&cluster)).expect_err("two too many");
    assert_eq!(refused.code, "too_many_ports", "{refused:?}");
    assert!(refused.hint.is_some_and(|hint| hint.contains("host0")));
    planned(&cluster, &more);

    more.services[1] = publishing("db", &[fixed(50_000)]);
    let plan = of_apply(&cluster.state, &more, worker(&cluster)).expect("just as many");
    carry_out(&mut cluster, &plan, 2);
    assert_eq!(workers_at_quota(&cluster.state), [cluster.node(2)]);
}

#[test]
fn port_errors_include_the_file_position() {
    let cluster = Cluster::new(1);
    let at = |place: &str, port: PortRequest| PortRequest { place: Some(place.into()), ..port };
    let request = web(&[
        at("shop.yaml:5:9", fixed(80)),
        at("shop.yaml:7:9", PortRequest { nodes: ["nobody".into()].into(), ..fixed(82) }),
        at("shop.yaml:8:9", PortRequest { count: 9, ..fixed(65_530) }),
        at(
            "shop.yaml:9:9",
            PortRequest { count: 2, published: Published::OneOf(90, 90), ..fixed(0) },
        ),
    ]);
    let mut messages = refused(&cluster, &request).causes;
    messages.sort();
    assert_eq!(
        messages,
        [
            "shop.yaml:7:9: service shop_web names node nobody, which is not a cluster member",
            "shop.yaml:8:9: service shop_web: invalid port range (published 65530, target 80, count 9): ports are 1 to 65535",
            "shop.yaml:9:9: service shop_web: 2 ports do not fit in the range 90-90",
        ]
    );
}

#[test]
fn a_port_that_another_service_holds_is_refused_with_its_name_and_who_asked() {
    let mut cluster = cluster_with(&web(&[fixed(8080), PortRequest { count: 10, ..fixed(9000) }]));
    let blog = |ports: &[PortRequest]| ApplyRequest {
        project: "blog".into(),
        ..shop(&[], vec![publishing("blog", ports)])
    };
    let request = blog(&[
        PortRequest { place: Some("blog.yaml:4:7".into()), ..fixed(8080) },
        fixed(9009),
        fixed(9010),
    ]);
    assert_eq!(
        refused_ports(&cluster, &request),
        [
            "blog.yaml:4:7: service blog_blog: port 8080/tcp is published by service shop_web, created by host0",
            "service blog_blog: port 9009/tcp is published by service shop_web, created by host0",
        ]
    );
    // Different protocols do not conflict, and host-mode conflicts are resolved on each node.
    let udp = PortRequest { protocol: Protocol::Udp, ..fixed(8080) };
    assert_eq!(ports(&planned(&cluster, &blog(&[udp]))), ["8080/udp"]);
    let host = |first| PortRequest { mode: PublishMode::Host, ..fixed(first) };
    apply_as(&mut cluster, "one", shop(&[], vec![publishing("one", &[host(70)])]));
    apply_as(&mut cluster, "two", shop(&[], vec![publishing("two", &[host(70)])]));
    assert!(
        refused_ports(&cluster, &shop(&[], vec![publishing("three", &[fixed(70)])]))[0]
            .contains("service one_one")
    );
}

#[test]
fn services_of_one_request_may_swap_their_ports() {
    let both = |a: u16, b: u16| {
        shop(&["shop_app"], vec![publishing("a", &[fixed(a)]), publishing("b", &[fixed(b)])])
    };
    let cluster = cluster_with(&both(80, 81));
    assert_eq!(ports(&planned(&cluster, &both(81, 80))), ["81/tcp", "80/tcp"]);
    // A service that the request removes releases its port.
    let mut request = shop(&["shop_app"], vec![publishing("c", &[fixed(80)])]);
    assert_eq!(refused_ports(&cluster, &request).len(), 1);
    request.prune = true;
    assert_eq!(ports(&planned(&cluster, &request)), ["80/tcp"]);
}

#[test]
fn the_clusters_own_ports_are_not_published() {
    let cluster = Cluster::new(2);
    let udp = |first| PortRequest { protocol: Protocol::Udp, ..fixed(first) };
    assert_eq!(ports(&planned(&cluster, &web(&[fixed(7948)]))), ["7948/tcp"]);
    let vxlan = cluster.state.genesis.vxlan_port;
    let gossip =
        cluster.state.nodes.values().find_map(|n| n.facts.as_ref()).map(|f| f.advertise.port());
    let gossip = gossip.expect("a node that says where it is");
    assert_eq!(
        refused_ports(&cluster, &web(&[udp(gossip), udp(vxlan)])),
        [
            format!(
                "service shop_web: port {gossip}/udp is reserved by the cluster for gossip (`ports.gossip`)"
            ),
            format!(
                "service shop_web: port {vxlan}/udp is reserved by the cluster for VXLAN (`ports.vxlan`)"
            ),
        ]
    );
}

#[test]
fn a_free_port_is_chosen_once_and_kept() {
    let request = web(&[PortRequest::to(80), PortRequest { count: 3, ..PortRequest::to(90) }]);
    let cluster = Cluster::new(1);
    let plan = planned(&cluster, &request);
    let said = changed(&cluster, &request);
    assert_eq!(
        said,
        "create service shop_web; port 80/tcp: - -> a free port of 30000-32767; \
         port 90-92/tcp: - -> a free run of 3 ports of 30000-32767"
    );
    assert_eq!(plan.outcomes.len(), 2);
    let chosen: Vec<_> =
        plan.services[0].spec.ports.iter().flat_map(PublishedPort::ports).collect();
    assert!(
        chosen.len() == 4 && chosen.iter().all(|port| (30_000..=32_767).contains(port)),
        "{chosen:?}"
    );
    assert!(plan.answer(false).notices.is_empty());

    let cluster = cluster_with(&request);
    let again = planned(&cluster, &request);
    assert!(again.changes.is_empty() && again.outcomes.is_empty(), "{again:?}");
    // Change another setting of the port.
    let mut changed = request.clone();
    changed.services[0].ports[0].source_ip = gossip::service::SourceIp::Snat;
    let before = cluster.state.services.values().flat_map(|s| &s.body.spec.ports);
    let before: Vec<_> = before.map(ToString::to_string).collect();
    assert_eq!(ports(&planned(&cluster, &changed)), before);
}

#[test]
fn chosen_port_avoids_published_ports() {
    let one_of = |first, last| PortRequest {
        published: Published::OneOf(first, last),
        ..PortRequest::to(80)
    };
    let mut cluster = cluster_with(&web(&[fixed(80), fixed(81)]));
    let other = |ports: &[PortRequest]| shop(&[], vec![publishing("api", ports)]);
    assert_eq!(ports(&planned(&cluster, &other(&[one_of(80, 82)]))), ["82/tcp"]);
    assert_eq!(
        ports(&planned(&cluster, &other(&[one_of(80, 83), fixed(82)]))),
        ["82/tcp", "83/tcp"]
    );
    // Two partitioned managers may have claimed the same port.
    let loser = cluster.state.services.values_mut().next().expect("web");
    loser.ports[1].conflict = Some(ServiceId::from_bytes([99; 16]));
    assert_eq!(ports(&planned(&cluster, &other(&[one_of(80, 82)]))), ["82/tcp"]);
    assert_eq!(
        refused_ports(&cluster, &other(&[one_of(80, 82), one_of(80, 82)])),
        ["service shop_api: there is no free port in 80-82/tcp"]
    );
    // The cluster's own ports are skipped.
    let udp = PortRequest { protocol: Protocol::Udp, ..one_of(7946, 7951) };
    let all = vec![udp.clone(), udp.clone()];
    assert_eq!(ports(&planned(&cluster, &other(&all))), ["7946/udp", "7951/udp"]);
}

#[test]
fn chosen_port_lost_in_a_conflict_is_replaced() {
    let request =
        web(&[PortRequest { published: Published::OneOf(90, 92), ..PortRequest::to(80) }]);
    let mut cluster = cluster_with(&request);
    let taken = cluster.state.services.values().next().expect("web").body.spec.ports[0].published;
    apply_as(
        &mut cluster,
        "blog",
        shop(
            &[],
            vec![publishing(
                "blog",
                &[PortRequest { mode: PublishMode::Host, protocol: Protocol::Udp, ..fixed(taken) }],
            )],
        ),
    );
    assert!(planned(&cluster, &request).changes.is_empty(), "nobody else has it");
    let blog =
        cluster.state.services.values().find(|s| s.body.spec.name == "blog").expect("made").id;
    cluster.state.services.get_mut(&blog).expect("made").body.spec.ports[0] =
        PublishedPort::new(taken, 80);
    let web = cluster.state.services.values_mut().find(|s| s.id != blog).expect("web");
    web.ports[0].conflict = Some(blog);
    let plan = planned(&cluster, &request);
    assert_eq!(plan.services.len(), 1);
    let now = plan.services[0].spec.ports[0].published;
    assert!(now != taken && (90..=92).contains(&now), "{taken} -> {now}");
}

#[test]
fn another_range_or_a_given_port_replaces_a_chosen_one_and_another_target_does_not_keep_it() {
    let one = |published, target| web(&[PortRequest { published, ..PortRequest::to(target) }]);
    let cluster = cluster_with(&one(Published::OneOf(90, 90), 80));
    let now = |published, target| ports(&planned(&cluster, &one(published, target)));
    assert_eq!(now(Published::OneOf(80, 95), 80), [""; 0], "it is in that range as well");
    assert_eq!(now(Published::OneOf(91, 91), 80), ["91/tcp"]);
    assert_eq!(now(Published::Fixed(90), 80), [""; 0]);
    assert_eq!(now(Published::Fixed(70), 80), ["70/tcp"]);
    assert_eq!(now(Published::OneOf(90, 90), 81), ["90/tcp"]);
    let dynamic = planned(&cluster, &one(Published::Dynamic, 80));
    assert!(dynamic.services[0].spec.ports[0].published >= 30_000);
}

#[test]
fn a_port_of_several_services_follows_their_containers() {
    let on = |node: &str| PortRequest { nodes: [node.into()].into(), ..fixed(90) };
    let loopback = PortRequest { host_ip: "127.0.0.1".parse().ok(), ..fixed(80) };
    let services = vec![
        publishing("a", &[fixed(80), fixed(81), on("host0")]),
        publishing("b", &[loopback, on("host1")]),
        publishing("c", &[PortRequest { mode: PublishMode::Host, ..fixed(81) }]),
    ];
    let request = shop(&["shop_app"], services);
    let plan = planned(&Cluster::new(2), &request);
    let all = plan.services.iter().flat_map(|service| &service.spec.ports);
    let in_host_mode: Vec<_> =
        all.filter(|port| port.mode == PublishMode::Host).map(ToString::to_string).collect();
    assert_eq!(in_host_mode, ["80/tcp", "81/tcp", "127.0.0.1:80/tcp", "81/tcp"]);
    let notices = plan.answer(false).notices;
    assert!(
        notices.len() == 1 && notices[0].starts_with("services shop_a, shop_b: "),
        "{notices:?}"
    );
    assert_eq!(applied(&cluster_with(&request), &request), [""; 0]);
}

#[test]
fn the_hint_for_a_renamed_service_frees_its_port() {
    let cluster = cluster_with(&web(&[fixed(80)]));
    let renamed = shop(&["shop_app"], vec![publishing("site", &[fixed(80)])]);
    let hint = refused(&cluster, &renamed).hint.expect("a hint");
    assert!(hint.contains("with --prune, or run `overlayd service rm shop_web`"), "{hint}");
    assert_eq!(ports(&planned(&cluster, &ApplyRequest { prune: true, ..renamed })).len(), 1);
}
