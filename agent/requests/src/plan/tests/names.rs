//! Names that differ in letter case, and names that are not DNS names.

use api::compose;

use super::*;

/// A project with one service on the network `name`, whose Compose key is `BackEnd`.
fn on(name: &str) -> ApplyRequest {
    let mut request = shop(&[name], vec![service("web", &[name])]);
    request.networks[0].labels.insert(compose::NETWORK.into(), "BackEnd".into());
    ApplyRequest { prune: true, ..request }
}

fn planned(cluster: &Cluster, request: &ApplyRequest) -> Plan {
    of_apply(&cluster.state, request, manager(cluster)).expect("a valid request")
}

#[test]
fn network_in_another_case_is_updated_and_removed_as_the_same_one() {
    for (has, wanted) in [("shop_backend", "shop_BackEnd"), ("shop_BackEnd", "shop_backend")] {
        let cluster = cluster_with(&on(has));
        let mut request = on(wanted);
        assert_eq!(applied(&cluster, &request), [""; 0]);

        request.networks[0].mtu = Some(1_300);
        let plan = planned(&cluster, &request);
        assert_eq!((&*plan.settings[0].name, &*plan.changes[0].name), (has, has));

        let removal = RemoveRequest {
            project: "shop".into(),
            services: ["web".to_owned()].into(),
            networks: [wanted.to_owned()].into(),
            dry_run: false,
        };
        let plan = of_removal(&cluster.state, &removal, manager(&cluster)).expect("unused");
        assert_eq!(lines(&plan), ["remove service shop_web", &format!("remove network {has}")]);
    }
}

#[test]
fn notice_appears_only_if_compose_cannot_find_the_network() {
    let notices = |has, request: &ApplyRequest| planned(&cluster_with(&on(has)), request).notices;
    let [own] = &notices("shop_backend", &on("shop_BackEnd"))[..] else { panic!("one notice") };
    assert!(own.contains("`name: shop_backend`") && own.contains("overlayd rm"), "{own}");
    assert_eq!(notices("shop_backend", &on("shop_backend")), [""; 0]);
    assert_eq!(notices("shop_BackEnd", &on("shop_backend")), [""; 0], "sent by an older CLI");

    let external = shop(&[], vec![service("db", &["Proxy"])]);
    let external = ApplyRequest { project: "blog".into(), ..external };
    let [other] = &notices("proxy", &external)[..] else { panic!("one notice") };
    assert!(other.ends_with("set `name: proxy` on the network"), "{other}");
}

#[test]
fn two_spellings_of_one_network_are_not_both_created() {
    let error = refused(&Cluster::new(1), &shop(&["net", "Net"], Vec::new()));
    assert_eq!(error.to_string(), "network Net is given twice");
}

#[test]
fn names_need_not_be_dns_names() {
    let project = format!("{}-", "p".repeat(100));
    let network = format!("{project}_a..B.");
    let services = ["web-", "-db", "a..b", &"s".repeat(64)].map(|name| service(name, &[&network]));
    let request = ApplyRequest { project, ..shop(&[&network], services.into()) };
    let cluster = cluster_with(&request);
    assert_eq!((cluster.state.services.len(), applied(&cluster, &request).len()), (4, 0));
}

#[test]
fn a_defined_network_is_not_the_one_whose_id_begins_with_its_name() {
    let mut cluster = Cluster::new(1);
    let other = cluster.network(0, "other", "10.9.0.0/24");
    cluster.service(0, other, "db", "10.9.0.200");
    let name = other.short();
    let mut request = on(&name);
    request.services[0].static_addresses.extend([IpAddr::from([10, 9, 0, 200])]);
    request.prune = false;
    for removing in [false, true] {
        cluster.state.networks.get_mut(&other).expect("just created").removing = removing;
        let plan = planned(&cluster, &request);
        let networks: Vec<_> = plan.services[0].networks.keys().collect();
        assert_eq!(networks, [&NetworkRef::New(name.clone())]);
        assert_eq!(plan.notices, [""; 0]);
    }
}
