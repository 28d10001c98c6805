//! Values that Compose accepts and that the planner has to rewrite.

use api::compose::HOST_BINDING;
use api::types::{PortRequest, PublishMode, Published};

use super::*;

fn plan(cluster: &Cluster, request: &ApplyRequest) -> Plan {
    of_apply(&cluster.state, request, manager(cluster)).expect("a valid request")
}

fn publishing(name: &str, networks: &[&str], port: u16) -> ServiceRequest {
    let port = PortRequest { published: Published::Fixed(port), ..PortRequest::to(80) };
    ServiceRequest { ports: vec![port], ..service(name, networks) }
}

fn checked(name: &str, command: &[&str]) -> ServiceRequest {
    let check = HealthCheck {
        probe: Probe::Exec { command: command.iter().map(|word| (*word).to_owned()).collect() },
        interval_ms: 10,
        timeout_ms: u64::MAX,
        retries: 9_999,
        start_period_ms: u64::MAX,
        start_interval_ms: 1,
    };
    ServiceRequest { health: HealthGate::Check(check), ..service(name, &["a"]) }
}

#[test]
fn times_are_clamped_and_one_notice_covers_all_services() {
    let mut services: Vec<_> = (1..=5).map(|n| checked(&format!("s{n}"), &["true"])).collect();
    services[0].drain_grace_ms = Some(u64::MAX);
    services[0].labels = [(String::new(), "x".into())].into();
    services.push(checked("empty", &[""]));
    let plan = plan(&Cluster::new(1), &shop(&["a"], services));
    let spec = &plan.services[0].spec;
    let HealthGate::Check(check) = &spec.health else { panic!("{spec:?}") };
    let times = [check.interval_ms, check.start_interval_ms, check.timeout_ms, spec.drain_grace_ms];
    assert_eq!((times, check.retries), ([100, 100, 86_400_000, 86_400_000], 9_999));
    assert_eq!(plan.services[5].spec.health, HealthGate::Engine);
    let notices = plan.answer(false).notices;
    assert_eq!(notices.len(), 1, "{notices:?}");
    assert!(notices[0].starts_with("services shop_s1, shop_s2, "), "{notices:?}");
}

#[test]
fn subnets_lose_their_host_bits_and_their_disabled_family() {
    let mut request = shop(&["a"], Vec::new());
    request.networks[0].subnets =
        ["10.5.0.1/24", "fd00::/64"].map(|net| net.parse().expect("a subnet")).into();
    request.networks[0].gateways = vec!["fd00::1".parse().expect("an address")];
    let network = plan(&Cluster::new(1), &request).create_networks.remove(0);
    assert_eq!(format!("{:?} {:?}", network.subnets, network.gateways), "[10.5.0.0/24] []");
}

#[test]
fn the_gateway_network_gives_ports_their_host_address() {
    let mut cluster = Cluster::new(1);
    let external = cluster.network(0, "external", "10.9.0.0/24");
    let settings = &mut cluster.state.networks.get_mut(&external).expect("exists").settings;
    settings.labels.insert(HOST_BINDING.into(), "127.0.0.2".into());
    let mut services = vec![
        publishing("only", &["bound"], 1),
        publishing("first", &["bound", "z"], 2),
        publishing("second", &["a", "bound"], 3),
        publishing("after-internal", &["a-internal", "bound"], 4),
        publishing("outside", &["external"], 5),
        publishing("explicit", &["bound"], 6),
    ];
    services[5].ports[0].host_ip = "0.0.0.0".parse().ok();
    let mut request = shop(&["bound", "a-internal", "a", "z"], services);
    request.networks[0].labels.insert(HOST_BINDING.into(), "127.0.0.1".into());
    request.networks[1].internal = true;
    let address =
        |s: &PlannedService| s.spec.ports[0].host_ip.map_or("*".into(), |ip| ip.to_string());
    let addresses: Vec<String> = plan(&cluster, &request).services.iter().map(address).collect();
    assert_eq!(addresses, ["127.0.0.1", "127.0.0.1", "*", "127.0.0.1", "127.0.0.2", "0.0.0.0"]);

    request.networks[0].labels.insert(HOST_BINDING.into(), "localhost".into());
    assert!(refused(&cluster, &request).message.contains("must be an IP address"));
}

#[test]
fn ports_that_the_mesh_cannot_serve_do_not_refuse_the_stack() {
    let dnsrr = ServiceRequest { mode: EndpointMode::Dnsrr, ..publishing("rr", &["a"], 80) };
    let services = vec![dnsrr, publishing("one", &["lan"], 80), publishing("two", &["lan"], 80)];
    let mut request = shop(&["lan", "a"], services);
    let lan = &mut request.networks[0];
    (lan.driver, lan.parent) = (Some("macvlan".into()), Some("eth0".into()));
    lan.subnets = vec!["198.51.100.0/24".parse().expect("a subnet")];
    let plan = plan(&Cluster::new(1), &request);
    assert_eq!(plan.services[0].spec.ports[0].mode, PublishMode::Host);
    assert!(plan.services[1..].iter().all(|service| service.spec.ports.is_empty()));
    assert!(plan.notices[0].starts_with("services shop_one, shop_two: ports are not published"));
}

#[test]
fn sctp_ports_are_skipped_with_a_notice() {
    let mut web = publishing("web", &["a"], 80);
    web.ports.push(PortRequest { protocol: Protocol::Sctp, ..PortRequest::to(38_412) });
    let plan = plan(&Cluster::new(1), &shop(&["a"], vec![web]));
    assert_eq!(plan.services[0].spec.ports.len(), 1);
    assert!(plan.notices[0].contains("SCTP"), "{:?}", plan.notices);
}

#[test]
fn another_projects_network_is_used_but_never_changed() {
    let mut cluster = cluster_with(&shop(&["proxy"], Vec::new()));
    let mut blog = shop(&["proxy"], vec![service("web", &["proxy"])]);
    (blog.project, blog.prune) = ("blog".into(), true);
    blog.networks[0].ipv6 = None;
    blog.networks[0].labels.insert("team".into(), "blue".into());
    let used = plan(&cluster, &blog);
    assert_eq!((used.changes.len(), used.services.len()), (1, 1), "{used:?}");
    assert!(used.notices[0].contains("belongs to project shop"), "{used:?}");
    let networks = ["proxy".to_owned()].into();
    let removal = RemoveRequest { project: "blog".into(), networks, ..RemoveRequest::default() };
    let removed = of_removal(&cluster.state, &removal, manager(&cluster)).expect("valid");
    assert!(removed.changes.is_empty());

    let restrictions: [fn(&mut NetworkRequest); 3] = [
        |network| network.internal = true,
        |network| network.isolated = true,
        |network| _ = network.labels.insert(HOST_BINDING.into(), "127.0.0.1".into()),
    ];
    for restrict in restrictions {
        let mut blog = blog.clone();
        restrict(&mut blog.networks[0]);
        assert_eq!(refused(&cluster, &blog).code, "not_of_project");
    }
    let worker = cluster.node(2);
    cluster.state.networks.values_mut().for_each(|n| n.settings.requested_by = worker);
    assert_eq!(refused(&cluster, &blog).code, "not_of_project");
}

#[test]
fn another_projects_network_is_used_with_its_own_mtu() {
    let mut owner = shop(&["proxy"], Vec::new());
    owner.networks[0].mtu = Some(1450);
    let mut blog = ApplyRequest { project: "blog".into(), ..owner.clone() };
    blog.networks[0].mtu = Some(1400);
    let used = plan(&cluster_with(&owner), &blog);
    assert!(used.changes.is_empty(), "{used:?}");
    assert!(used.notices.concat().contains("keeps its MTU, although the file asks for 1400"));
}

#[test]
fn a_worker_cannot_lift_a_managers_host_binding() {
    let mut request = shop(&["a"], Vec::new());
    let mut cluster = cluster_with(&request);
    let worker = cluster.node(2);
    cluster.state.networks.values_mut().for_each(|n| n.settings.requested_by = worker);
    request.networks[0].labels.insert(HOST_BINDING.into(), "127.0.0.1".into());
    assert_eq!(plan(&cluster, &request).settings[0].requested_by, cluster.node(0));
}
