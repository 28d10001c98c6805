//! Which nodes may set discovery and proxy labels, and how stacks share a proxy's network.

use api::types::SwarmService;

use super::*;

fn file(discovery: Option<bool>) -> ApplyRequest {
    let mut request = shop(&["proxy"], vec![service("web", &["proxy"])]);
    request.networks[0].discovery = discovery;
    request.services[0].labels.insert("traefik.enable".into(), "true".into());
    request
}

/// A cluster with [`file`] applied, in which the worker owns the network.
fn cluster(discovery: bool) -> (Cluster, Requester) {
    let mut cluster = cluster_with(&file(None));
    let worker = requester(&cluster.state, cluster.node(2));
    let settings = &mut cluster.state.networks.values_mut().next().expect("one").settings;
    (settings.discovery, settings.requested_by) = (discovery, worker.node);
    (cluster, worker)
}

#[test]
fn discovery_changes_only_if_a_managers_file_says_so() {
    for before in [false, true] {
        let (cluster, worker) = cluster(before);
        let change = format!("update network proxy; discovery: {before} -> {}", !before);
        assert_eq!(applied(&cluster, &file(Some(!before))), [change]);
        let by_worker = |request| of_apply(&cluster.state, &request, worker);
        assert_eq!(by_worker(file(Some(!before))).expect_err("a worker").code, "workers_may_not");
        assert!(by_worker(file(Some(before))).is_ok());
        let kept = by_worker(file(None)).expect("no change");
        assert_eq!((kept.changes.len(), kept.notices.len()), (0, usize::from(before)));
    }
}

#[test]
fn label_prefixes_are_bounded_and_the_name_must_suit_a_directory() {
    let cluster = Cluster::new(1);
    let is_accepted = |name: &str, prefixes: Vec<String>| {
        let mut request = shop(&[name], Vec::new());
        request.networks[0].discovery_labels = Some(prefixes.into_iter().collect());
        of_apply(&cluster.state, &request, manager(&cluster)).is_ok()
    };
    assert!(is_accepted("proxy", vec!["gatus.".into()]));
    assert!(!is_accepted("..", vec!["gatus.".into()]));
    assert!(!is_accepted("proxy", (0..33).map(|n| format!("p{n}.")).collect()));
    for prefix in [String::new(), "gatus.*".into(), "x".repeat(129)] {
        assert!(!is_accepted("proxy", vec![prefix]));
    }
}

#[test]
fn an_overlong_proxy_label_is_refused_instead_of_dropped() {
    let (cluster, _) = cluster(false);
    let mut request = file(None);
    request.services[0].labels.insert("other.".repeat(50), String::new());
    assert!(applied(&cluster, &request).is_empty());
    request.services[0].labels.insert("caddy.".repeat(50), String::new());
    assert_eq!(refused(&cluster, &request).code, "bad_service");
}

#[test]
fn swarm_stacks_may_repeat_a_service_name() {
    let mut blog = ApplyRequest { project: "blog".into(), networks: Vec::new(), ..file(None) };
    let (cluster, worker) = cluster(false);
    assert_eq!(refused(&cluster, &blog).code, "name_taken");
    blog.services[0].swarm = Some(SwarmService::default());
    assert!(of_apply(&cluster.state, &blog, manager(&cluster)).is_ok());
    assert!(of_apply(&cluster.state, &blog, worker).is_err());
}

#[test]
fn a_request_without_swarm_fields_keeps_them_unless_it_adds_a_label() {
    let (mut cluster, _) = cluster(false);
    cluster.state.projects.entry("shop".into()).or_default().is_swarm = true;
    let stored = cluster.state.services.values_mut().next().expect("one");
    stored.body.spec.swarm = Some(SwarmService::default());
    for (label, is_kept) in [("traefik.enable", true), ("other", false)] {
        let mut request = file(None);
        request.services[0].labels.insert(label.into(), "1".into());
        let plan = of_apply(&cluster.state, &request, manager(&cluster)).expect("a plan");
        assert_eq!(plan.services[0].spec.swarm.is_some(), is_kept);
    }
}

#[test]
fn a_demoted_manager_cannot_change_proxy_labels() {
    let (mut cluster, worker) = cluster(true);
    let mut request = file(None);
    request.services[0].labels.clear();
    for was_manager in [false, true] {
        let service = cluster.state.services.values_mut().next().expect("one");
        (service.body.requested_by, service.by_manager) = (worker.node, was_manager);
        assert_eq!(of_apply(&cluster.state, &request, worker).is_err(), was_manager);
    }
}

#[test]
fn a_managers_stacks_may_repeat_a_service_name_on_a_network_with_discovery() {
    let blog = ApplyRequest { project: "blog".into(), networks: Vec::new(), ..file(None) };
    assert_eq!(refused(&cluster(false).0, &blog).code, "name_taken");
    let (cluster, worker) = cluster(true);
    let plan = of_apply(&cluster.state, &blog, manager(&cluster)).expect("a plan");
    assert!(plan.notices[0].ends_with("use blog_web"), "{:?}", plan.notices);
    assert!(of_apply(&cluster.state, &blog, worker).is_err());
}
