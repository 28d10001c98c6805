//! Static addresses, the host-data flag, and grouped notices.

use super::*;

fn plan(cluster: &Cluster, request: &ApplyRequest) -> Plan {
    of_apply(&cluster.state, request, manager(cluster)).expect("a valid request")
}

/// A cluster in which `shop_web` has the VIP 10.0.0.200.
fn with_web() -> (Cluster, ApplyRequest) {
    let mut cluster = Cluster::new(1);
    let request = shop(&["shop_app"], vec![service("web", &["shop_app"])]);
    let first = plan(&cluster, &request);
    carry_out(&mut cluster, &first, 0);
    (cluster, request)
}

fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

#[test]
fn a_vip_moves_off_a_new_static_address_unless_it_is_pinned() {
    let (cluster, mut request) = with_web();
    request.services[0].static_addresses.insert(address("10.0.0.200"));
    let moved = plan(&cluster, &request);
    let change = "update service shop_web; network shop_app: vip 10.0.0.200 -> a new vip";
    assert_eq!(lines(&moved), [change]);
    assert!(moved.static_addresses.contains(&address("10.0.0.200")));
    assert!(moved.notices.concat().contains("static address"), "{:?}", moved.notices);

    let on = request.services[0].networks.get_mut("shop_app").expect("its network");
    on.vips.push(address("10.0.0.200"));
    assert_eq!(applied(&cluster, &request), [""; 0]);
}

#[test]
fn another_projects_vip_is_reported_and_moves_with_its_next_apply() {
    let (mut cluster, request) = with_web();
    let mut db = service("db", &["shop_app"]);
    db.static_addresses.insert(address("10.0.0.200"));
    let blog = plan(&cluster, &ApplyRequest { project: "blog".into(), ..shop(&[], vec![db]) });
    assert!(blog.notices.concat().contains("apply project shop again"), "{:?}", blog.notices);
    carry_out(&mut cluster, &blog, 0);
    assert!(applied(&cluster, &request).concat().ends_with("vip 10.0.0.200 -> a new vip"));
}

#[test]
fn container_details_are_recorded_without_a_change() {
    let (cluster, mut request) = with_web();
    assert!(plan(&cluster, &request).refreshed.is_empty());
    request.services[0].host_data = true;
    request.services[0].static_addresses.insert(address("10.0.0.9"));
    let again = plan(&cluster, &request);
    assert_eq!((again.changes.len(), again.refreshed.len()), (0, 1));
    assert!(again.refreshed.iter().all(|body| body.spec.host_data && body.vips().count() == 1));

    request.services[0].local_first = true;
    let spec = &plan(&cluster, &request).services[0].spec;
    assert!(spec.host_data);
    assert_eq!(spec.static_addresses.len(), 1);
}

#[test]
fn a_large_project_gets_one_notice_of_each_kind() {
    let mut cluster = Cluster::new(1);
    let health = HealthGate::Check(HealthCheck {
        interval_ms: 1,
        ..health_check(Probe::Exec { command: vec!["true".into()] })
    });
    let checked =
        |n| ServiceRequest { health: health.clone(), ..service(&format!("s{n}"), &["shop_app"]) };
    let large = plan(&cluster, &shop(&["shop_app"], (0..127).map(checked).collect()));
    let [size, check] = &large.notices[..] else { panic!("{:?}", large.notices) };
    assert!(size.contains("has 253 IPv4 addresses") && size.contains("need 254"), "{size}");
    assert!(check.starts_with("services shop_s0, ") && check.contains("and 117 more: "), "{check}");

    let small = plan(&cluster, &shop(&["shop_app"], (0..2).map(checked).collect()));
    carry_out(&mut cluster, &small, 0);
    let left =
        "services shop_s0, shop_s1 are no longer defined in project shop; --prune removes them";
    assert_eq!(plan(&cluster, &shop(&["shop_app"], Vec::new())).notices, [left]);
}
