//! Which networks `apply` gives IPv4-only DNS.

use super::*;

fn file(ipv6: Option<bool>, ipv4_only_dns: Option<bool>) -> ApplyRequest {
    let mut request = shop(&["app"], Vec::new());
    (request.networks[0].ipv6, request.networks[0].ipv4_only_dns) = (ipv6, ipv4_only_dns);
    request
}

#[test]
fn a_new_network_has_ipv4_only_dns_unless_the_file_asks_for_ipv6() {
    let (mut with_subnet, mut without_ipv4) = (file(None, None), file(None, None));
    with_subnet.networks[0].subnets.push("fd77::/64".parse().expect("a subnet"));
    without_ipv4.networks[0].ipv4 = Some(false);
    let cluster = Cluster::new(1);
    for (request, expected) in [
        (file(None, None), true),
        (file(Some(true), Some(true)), true),
        (file(Some(true), None), false),
        (file(Some(false), None), false),
        (file(None, Some(false)), false),
        (with_subnet, false),
        (without_ipv4, false),
    ] {
        let plan = of_apply(&cluster.state, &request, manager(&cluster)).expect("a plan");
        assert_eq!(plan.create_networks[0].ipv4_only_dns, Some(expected), "{request:?}");
    }
}

#[test]
fn an_existing_network_changes_only_if_the_file_asks() {
    let mut cluster = cluster_with(&file(None, None));
    for (before, request) in [
        (false, file(None, Some(true))),
        (true, file(None, Some(false))),
        (true, file(Some(true), None)),
    ] {
        let network = cluster.state.networks.values_mut().next().expect("one network");
        network.body.subnet6 = "fd77::/64".parse().ok();
        network.settings.ipv4_only_dns = before;
        assert!(applied(&cluster, &file(None, None)).is_empty());
        let change = format!("update network app; ipv4_only_dns: {before} -> {}", !before);
        assert_eq!(applied(&cluster, &request), [change]);
    }
    let hint = refused(&cluster, &file(Some(false), None)).hint.expect("a hint");
    assert!(hint.contains("ipv4_only_dns: true"), "{hint}");
}

#[test]
fn a_network_without_ipv6_is_refused_only_if_the_file_asks_for_ipv6() {
    let cluster = cluster_with(&file(Some(false), None));
    assert!(applied(&cluster, &file(None, None)).is_empty());
    assert_eq!(refused(&cluster, &file(Some(true), None)).causes, ["it has no IPv6"]);
}

#[test]
fn asking_for_ipv6_on_a_shared_network_with_ipv4_only_dns_gives_a_notice() {
    let mut cluster = cluster_with(&file(None, None));
    let network = cluster.state.networks.values_mut().next().expect("one network");
    network.body.subnet6 = "fd77::/64".parse().ok();
    network.settings.ipv4_only_dns = true;
    for ipv6 in [None, Some(true)] {
        let request = ApplyRequest { project: "blog".into(), ..file(ipv6, None) };
        let plan = of_apply(&cluster.state, &request, manager(&cluster)).expect("a plan");
        assert_eq!(plan.notices.iter().any(|notice| notice.contains("IPv4 only")), ipv6.is_some());
    }
}
