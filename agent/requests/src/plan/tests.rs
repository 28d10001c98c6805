mod allow_from;
mod compose;
mod containers;
mod deleted_ports;
mod discovery;
mod dns_family;
mod isolation;
mod lists;
mod names;
mod physical;
mod ports;
mod projects;
mod retention;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::types::{Affinity, EndpointMode, ServiceOnNetwork, ServiceRequest};
use desired::testing::{Cluster, health_check};
use gossip::service::{
    ClaimStatus, HealthCheck, HealthGate, PriorClaims, Probe, ServiceBody, ServiceNetwork, VipClaim,
};
use gossip::{Hlc, ServiceId};

use super::*;

fn manager(cluster: &Cluster) -> Requester {
    requester(&cluster.state, cluster.node(0))
}

fn service(name: &str, networks: &[&str]) -> ServiceRequest {
    let on = |network: &&str| ((*network).to_owned(), ServiceOnNetwork::default());
    ServiceRequest {
        name: name.into(),
        networks: networks.iter().map(on).collect(),
        ..ServiceRequest::default()
    }
}

fn shop(networks: &[&str], services: Vec<ServiceRequest>) -> ApplyRequest {
    let network = |name: &&str| NetworkRequest {
        name: (*name).into(),
        ipv6: Some(false),
        ..NetworkRequest::default()
    };
    ApplyRequest {
        project: "shop".into(),
        networks: networks.iter().map(network).collect(),
        services,
        ..ApplyRequest::default()
    }
}

fn lines(plan: &Plan) -> Vec<String> {
    let line = |change: &Change| {
        let mut line = format!("{} {} {}", change.action, change.subject, change.name);
        for field in &change.fields {
            let text = |value: &Option<String>| value.clone().unwrap_or_else(|| "-".into());
            line +=
                &format!("; {}: {} -> {}", field.field, text(&field.before), text(&field.after));
        }
        line
    };
    plan.changes.iter().map(line).collect()
}

fn applied(cluster: &Cluster, request: &ApplyRequest) -> Vec<String> {
    lines(&of_apply(&cluster.state, request, manager(cluster)).expect("nothing in the way"))
}

fn refused(cluster: &Cluster, request: &ApplyRequest) -> Failure {
    let plan = of_apply(&cluster.state, request, manager(cluster));
    plan.expect_err("something is in the way")
}

/// Applies the plan to the cluster state as node `by`. VIPs start at `.200`.
fn carry_out(cluster: &mut Cluster, plan: &Plan, by: usize) {
    let state = &mut cluster.state;
    for body in &plan.retained {
        let free = (200..=u8::MAX).map(|n| ServiceId::from_bytes([n; 16]));
        let id = free.into_iter().find(|id| !state.retained.contains_key(id)).expect("few");
        let (service, body) =
            (state.services[&body.id].clone(), ServiceBody { id, ..body.clone() });
        state.retained.insert(id, Service { id, body, ..service });
    }
    for body in plan.refreshed.iter().filter(|body| body.is_retained) {
        state.retained.get_mut(&body.id).expect("known").body = body.clone();
    }
    state.retained.retain(|id, _| !plan.end_services.contains(id));
    for network in &plan.create_networks {
        let subnet = format!("10.0.{}.0/24", cluster.state.networks.len());
        let id = cluster.network(0, &network.name, &subnet);
        let made = cluster.state.networks.get_mut(&id).expect("just made");
        made.settings.labels = network.labels.clone();
        made.settings.requested_by = cluster.keys[by].id();
    }
    for wanted in &plan.services {
        let state = &cluster.state;
        let mut networks = BTreeMap::new();
        for (network, on) in &wanted.networks {
            let id = match network {
                NetworkRef::Known(id) => *id,
                NetworkRef::New(name) => state.find_network(name).expect("made above").id,
            };
            let mut vip4 = on.vip4;
            if on.lacks_vip {
                let subnet = state.networks[&id].body.subnet4.expect("IPv4").network().octets();
                let number = 200 + state.services.len() as u8;
                let wanted = on.take.iter().find_map(|vip| match vip {
                    IpAddr::V4(vip) => Some(*vip),
                    IpAddr::V6(_) => None,
                });
                let next = [subnet[0], subnet[1], subnet[2], number].into();
                vip4 = vip4.or(wanted).or(Some(next));
            }
            let aliases = on.aliases.clone();
            networks.insert(id, ServiceNetwork { vip4, vip6: None, aliases });
        }
        let node = cluster.node(by);
        let existing = wanted.existing.and_then(|id| state.services.get(&id));
        let fresh = ServiceId::from_bytes([state.services.len() as u8 + 1; 16]);
        let body = match existing {
            Some(service) => ServiceBody {
                nodes: wanted.nodes.clone(),
                ..service.next(wanted.spec.clone(), networks)
            },
            None => ServiceBody {
                id: fresh,
                revision: 1,
                requested_by: node,
                spec: wanted.spec.clone(),
                networks,
                nodes: wanted.nodes.clone(),
                since: PriorClaims::default(),
                is_retained: false,
            },
        };
        let claimed = (Hlc(body.id.as_bytes()[0].into()), node);
        let names = body.networks.keys();
        let names = names.map(|id| (*id, ClaimStatus { at: claimed, conflict: None })).collect();
        // The network's creator owns all its addresses, so it makes the VIP claims.
        let given = body.vips().map(|(network, address)| {
            let owner = cluster.state.networks[&network].body.creator;
            VipClaim { network, address, at: (claimed.0, owner) }
        });
        let vips = given.collect();
        let service = Service {
            id: body.id,
            written_by: node,
            by_manager: true,
            pin: None,
            claimed,
            checked: claimed,
            conflict: None,
            names,
            ports: vec![ClaimStatus { at: claimed, conflict: None }; body.spec.ports.len()],
            vips,
            overruled: BTreeSet::new(),
            shares_name_on: BTreeSet::new(),
            records: Vec::new(),
            body,
        };
        cluster.state.services.insert(service.id, service);
    }
    cluster.state.services.retain(|id, _| !plan.end_services.contains(id));
    cluster.state.networks.retain(|id, _| !plan.end_networks.contains(id));
}

/// A cluster of two managers and a worker in which the manager has applied `request`.
fn cluster_with(request: &ApplyRequest) -> Cluster {
    let mut cluster = Cluster::new(3);
    let plan = of_apply(&cluster.state, request, manager(&cluster)).expect("a good request");
    carry_out(&mut cluster, &plan, 0);
    cluster
}

#[test]
fn networks_come_before_the_services_on_them() {
    let cluster = Cluster::new(1);
    let mut web = service("web", &["shop_app"]);
    web.mode = EndpointMode::Dnsrr;
    let request = shop(&["shop_app"], vec![service("db", &["shop_app"]), web]);
    assert_eq!(
        applied(&cluster, &request),
        [
            "create network shop_app; ipv6: - -> false",
            "create service shop_db; network shop_app: - -> a new vip",
            "create service shop_web; endpoint mode: - -> dnsrr; network shop_app: - -> no vip",
        ]
    );
}

#[test]
fn applying_twice_changes_nothing() {
    let mut web = service("web", &["shop_app"]);
    web.nodes = ["host1".into()].into();
    web.networks.values_mut().for_each(|on| on.aliases = ["www".into()].into());
    let request = shop(&["shop_app"], vec![service("db", &["shop_app"]), web]);
    let cluster = cluster_with(&request);
    let plan = of_apply(&cluster.state, &request, manager(&cluster)).expect("good");
    assert_eq!(lines(&plan), [""; 0]);
    assert!(plan.services.is_empty() && plan.settings.is_empty() && plan.notices.is_empty());
}

#[test]
fn an_update_says_what_differs_and_keeps_the_vip() {
    let request = shop(&["shop_app"], vec![service("web", &["shop_app"])]);
    let cluster = cluster_with(&request);
    let mut changed = request.clone();
    changed.services[0].affinity = Affinity::ClientIp;
    changed.services[0].labels = [("tier".into(), "front".into())].into();
    let plan = of_apply(&cluster.state, &changed, manager(&cluster)).expect("good");
    assert_eq!(
        lines(&plan),
        ["update service shop_web; affinity: - -> client-ip; label tier: - -> front"]
    );
    let on = plan.services[0].networks.values().next().expect("one network");
    assert_eq!((on.vip4, on.lacks_vip), (Some([10, 0, 0, 200].into()), false));
}

#[test]
fn another_static_vip_replaces_the_old_one() {
    let request = shop(&["shop_app"], vec![service("web", &["shop_app"])]);
    let cluster = cluster_with(&request);
    let mut changed = request.clone();
    let vip: IpAddr = [10, 0, 0, 9].into();
    changed.services[0].networks.values_mut().for_each(|on| on.vips = vec![vip]);
    let plan = of_apply(&cluster.state, &changed, manager(&cluster)).expect("good");
    assert_eq!(
        lines(&plan),
        ["update service shop_web; network shop_app: vip 10.0.0.200 -> vip 10.0.0.9"]
    );
    let on = plan.services[0].networks.values().next().expect("one network");
    assert_eq!((on.vip4, on.take.as_slice()), (None, [vip].as_slice()));
}

#[test]
fn a_change_to_round_robin_gives_the_vip_back() {
    let request = shop(&["shop_app"], vec![service("web", &["shop_app"])]);
    let cluster = cluster_with(&request);
    let mut changed = request.clone();
    changed.services[0].mode = EndpointMode::Dnsrr;
    assert_eq!(
        applied(&cluster, &changed),
        [
            "update service shop_web; endpoint mode: - -> dnsrr; network shop_app: vip 10.0.0.200 -> no vip"
        ]
    );
}

#[test]
fn all_errors_are_reported_together() {
    let mut cluster = Cluster::new(1);
    cluster.network(0, "app", "10.0.0.0/24");
    let mut web = service("web", &["nowhere"]);
    web.nodes = ["nobody".into()].into();
    let mut db = service("db", &["app"]);
    db.networks.values_mut().for_each(|on| on.vips = vec![[192, 168, 0, 1].into()]);
    let error = refused(&cluster, &shop(&[], vec![web, db, service("Bad", &["app"])]));
    assert_eq!(error.message, "the request has 4 errors");
    assert_eq!(
        error.causes[..3],
        [
            "service shop_web is on network nowhere, which does not exist",
            "service shop_web names node nobody, which is not a cluster member",
            "service shop_db: 192.168.0.1 is not in network app (10.0.0.0/24)",
        ]
    );
    assert!(error.causes[3].starts_with("service shop_Bad: name: "), "{error:?}");
}

#[test]
fn a_network_that_is_there_is_used_if_it_is_the_projects_and_the_same() {
    let mut cluster = Cluster::new(1);
    cluster.network(0, "shop_app", "10.0.0.0/24");
    assert_eq!(refused(&cluster, &shop(&["shop_app"], vec![])).code, "not_of_project");

    let cluster = cluster_with(&shop(&["shop_app"], vec![]));
    let mut request = shop(&["shop_app"], vec![]);
    request.networks[0].labels = [("team".into(), "blue".into())].into();
    assert_eq!(applied(&cluster, &request), ["update network shop_app; label team: - -> blue"]);
    request.networks[0].subnets = vec!["10.9.0.0/24".parse().expect("a subnet")];
    request.networks[0].internal = true;
    request.networks[0].ipv6 = Some(true);
    let error = refused(&cluster, &request);
    assert_eq!(error.code, "network_differs");
    assert!(
        error.hint.as_ref().is_some_and(|hint| hint.contains("add a network with another name"))
    );
    assert_eq!(
        error.causes,
        ["its subnet is 10.0.0.0/24, not 10.9.0.0/24", "it has no IPv6", "it is not internal"]
    );
}

#[test]
fn two_services_of_one_name_on_one_network_are_refused() {
    let mut cluster = cluster_with(&shop(&["shop_app"], vec![service("web", &["shop_app"])]));
    let mut request = shop(&[], vec![service("web", &["shop_app"])]);
    request.project = "blog".into();
    let error = refused(&cluster, &request);
    assert_eq!(error.code, "name_taken");
    assert!(
        error.message.ends_with("the name web is already used by service shop_web"),
        "{error:?}"
    );
    cluster.network(0, "other", "10.7.0.0/24");
    request.services = vec![service("web", &["other"])];
    assert_eq!(applied(&cluster, &request).len(), 1);

    request.project = "shop_web".into();
    request.services = vec![service("new", &["other"])];
    assert_eq!(
        applied(&cluster, &request),
        ["create service shop_web_new; network other: - -> a new vip"]
    );
    let plan = of_apply(&cluster.state, &request, manager(&cluster)).expect("good");
    carry_out(&mut cluster, &plan, 0);
    request.project = "shop".into();
    request.services = vec![service("web_new", &["other"])];
    let error = refused(&cluster, &request);
    assert_eq!(
        error.message,
        "service shop_web_new already exists and belongs to project shop_web"
    );
}

#[test]
fn leftovers_are_removed_only_with_prune() {
    let cluster = cluster_with(&shop(
        &["shop_app", "shop_old"],
        vec![service("web", &["shop_app"]), service("db", &["shop_old"])],
    ));
    let mut request = shop(&["shop_app"], vec![service("web", &["shop_app"])]);
    let plan = of_apply(&cluster.state, &request, manager(&cluster)).expect("good");
    assert!(plan.changes.is_empty());
    let named: Vec<_> = plan.notices.iter().map(|notice| notice.split(" is ").next()).collect();
    assert_eq!(named, [Some("service shop_db"), Some("network shop_old")]);
    request.prune = true;
    assert_eq!(applied(&cluster, &request), ["remove service shop_db", "remove network shop_old"]);
}

#[test]
fn a_network_with_something_on_it_is_not_pruned() {
    let mut cluster = cluster_with(&shop(&["shop_old"], vec![]));
    let old = cluster.state.find_network("shop_old").expect("made").id;
    cluster.endpoint(0, old, "job", "10.0.0.2");
    let request = ApplyRequest { prune: true, ..shop(&[], vec![]) };
    let error = refused(&cluster, &request);
    assert_eq!(error.code, "network_in_use");
    assert_eq!(error.message, "network shop_old is in use: job on host0");
}

#[test]
fn a_worker_changes_and_removes_what_it_asked_for_and_nothing_else() {
    let mut cluster = cluster_with(&shop(&["shop_app"], vec![service("web", &["shop_app"])]));
    let worker = requester(&cluster.state, cluster.node(2));
    let mut request = shop(&["shop_app"], vec![service("web", &["shop_app"])]);
    assert!(of_apply(&cluster.state, &request, worker).is_ok(), "nothing changes");
    request.services[0].local_first = true;
    let code = |plan: Result<Plan, Failure>| plan.expect_err("refused").code;
    assert_eq!(code(of_apply(&cluster.state, &request, worker)), "not_yours");
    let removal = RemoveRequest {
        project: "shop".into(),
        services: ["web".into()].into(),
        ..RemoveRequest::default()
    };
    assert_eq!(code(of_removal(&cluster.state, &removal, worker)), "not_yours");

    request.services.push(service("mine", &["shop_app"]));
    request.services[0].local_first = false;
    let plan = of_apply(&cluster.state, &request, worker).expect("its own");
    assert_eq!(plan.changes.len(), 1);
    carry_out(&mut cluster, &plan, 2);
    request.services[1].local_first = true;
    let plan = of_apply(&cluster.state, &request, worker).expect("its own");
    assert_eq!(lines(&plan), ["update service shop_mine; local first: - -> true"]);
}

#[test]
fn a_removal_takes_what_is_there_and_of_this_project() {
    let mut cluster = cluster_with(&shop(&["shop_app"], vec![service("web", &["shop_app"])]));
    cluster.network(0, "foreign", "10.7.0.0/24");
    let removal = RemoveRequest {
        project: "shop".into(),
        services: ["web".into(), "gone".into()].into(),
        networks: ["shop_app".into(), "foreign".into()].into(),
        ..RemoveRequest::default()
    };
    let requester = manager(&cluster);
    let plan = of_removal(&cluster.state, &removal, requester).expect("nothing in the way");
    assert_eq!(lines(&plan), ["remove service shop_web", "remove network shop_app"]);
    carry_out(&mut cluster, &plan, 0);
    let plan = of_removal(&cluster.state, &removal, requester).expect("nothing in the way");
    assert!(plan.changes.is_empty());
}

#[test]
fn a_network_that_another_project_uses_is_not_removed() {
    let mut cluster = cluster_with(&shop(&["shop_app"], vec![service("web", &["shop_app"])]));
    let blog =
        ApplyRequest { project: "blog".into(), ..shop(&[], vec![service("blog", &["shop_app"])]) };
    let plan = of_apply(&cluster.state, &blog, manager(&cluster)).expect("good");
    carry_out(&mut cluster, &plan, 0);
    let removal = RemoveRequest {
        project: "shop".into(),
        services: ["web".into()].into(),
        networks: ["shop_app".into()].into(),
        ..RemoveRequest::default()
    };
    let error = of_removal(&cluster.state, &removal, manager(&cluster)).expect_err("in use");
    assert_eq!(error.message, "network shop_app is in use: service blog_blog");
}

#[test]
fn a_check_that_does_not_run_everywhere_says_where_it_does() {
    let cluster = Cluster::new(3);
    let mut web = service("web", &["shop_app"]);
    web.health =
        HealthGate::Check(health_check(Probe::Exec { command: vec!["pg_isready".into()] }));
    let request = shop(&["shop_app"], vec![web]);
    let notices = |node: usize| {
        let requester = requester(&cluster.state, cluster.node(node));
        of_apply(&cluster.state, &request, requester).expect("nothing in the way").notices
    };
    assert_eq!(notices(0), [""; 0]);
    let of_worker = notices(2);
    assert!(of_worker.len() == 1 && of_worker[0].contains("of host2 only"), "{of_worker:?}");
}
