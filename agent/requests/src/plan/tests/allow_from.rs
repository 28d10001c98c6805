//! Ports in `allow_from`.

use api::types::{Exposed, PolicyTest, Protocol};
use codes::ErrorCode;

use super::*;
use crate::{policies, projects};

fn file(entries: &str) -> ApplyRequest {
    let allow_from = Some(entries.split_whitespace().map(Into::into).collect());
    shop(&["app"], vec![ServiceRequest { allow_from, ..service("db", &["app"]) }])
}

/// A backend of `db`, and the clients `web`, `cron` and `admin`.
fn running(entries: &str) -> Cluster {
    let mut cluster = cluster_with(&file(entries));
    let app = cluster.state.network_named("app").expect("applied").id;
    let db = cluster.endpoint(0, app, "db1", "10.0.0.2");
    cluster.body(db).service = Some("shop_db".into());
    cluster.endpoint(1, app, "web", "10.0.0.3");
    cluster.endpoint(1, app, "admin", "10.0.0.4");
    let cron = cluster.endpoint(1, app, "cron", "10.0.0.5");
    cluster.body(cron).labels.insert("tier".into(), "jobs".into());
    cluster
}

fn verdict(cluster: &Cluster, from: &str, port: u16, protocol: Protocol) -> (bool, String) {
    let port = Some(Exposed { first: port, last: port, protocol });
    let test = PolicyTest { network: None, from: from.into(), to: "db1".into(), port };
    let verdict = policies::test(&cluster.state, &test).expect("both exist");
    (verdict.allowed, verdict.reason)
}

#[test]
fn each_client_reaches_only_its_ports_also_after_a_removal() {
    let mut cluster = running("web:80,90-91 tier=jobs:80/udp *:9100 admin");
    let check = |cluster: &Cluster| {
        for (from, port, protocol, is_allowed) in [
            ("web", 80, Protocol::Tcp, true),
            ("web", 91, Protocol::Tcp, true),
            ("web", 81, Protocol::Tcp, false),
            ("web", 80, Protocol::Udp, false),
            ("cron", 80, Protocol::Udp, true),
            ("cron", 80, Protocol::Tcp, false),
            ("cron", 9100, Protocol::Tcp, true),
            ("admin", 81, Protocol::Tcp, true),
        ] {
            let (allowed, reason) = verdict(cluster, from, port, protocol);
            assert_eq!(allowed, is_allowed, "{reason}");
        }
        let rows = policies::list(&cluster.state);
        let rows: Vec<_> = rows.iter().map(|row| (row.from.as_str(), row.ports.len())).collect();
        assert_eq!(rows, [("*", 1), ("admin", 0), ("tier=jobs", 1), ("web", 2)]);
    };
    check(&cluster);
    let pruned = ApplyRequest { prune: true, ..shop(&["app"], Vec::new()) };
    let plan = of_apply(&cluster.state, &pruned, manager(&cluster)).expect("valid");
    carry_out(&mut cluster, &plan, 0);
    assert!(cluster.state.services.is_empty());
    check(&cluster);
}

#[test]
fn a_denial_names_the_clients_and_their_ports() {
    let (_, reason) = verdict(&running("web:80 admin:80"), "cron", 80, Protocol::Tcp);
    let allowed = "allowed only by: allow_from of service shop_db (admin, web on 80/tcp)";
    assert!(reason.ends_with(allowed), "{reason}");
}

#[test]
fn a_plan_shows_a_changed_port_and_a_saved_definition_changes_nothing() {
    let cluster = running("web:80/tcp image=redis:7 tier=jobs:80/tcp");
    let services = projects::describe(&cluster.state, "shop").services;
    assert_eq!(applied(&cluster, &shop(&["app"], services)), [""; 0]);
    let changed = applied(&running("web:80"), &file("web:80,81"));
    assert_eq!(changed, ["update service shop_db; allow from: web:80 -> web:80, web:81"]);
    assert_eq!(refused(&cluster, &file("web:0")).code, ErrorCode::BadService);
}

#[test]
fn a_worker_has_a_quota_of_ports() {
    let cluster = Cluster::new(3);
    let worker = || requester(&cluster.state, cluster.node(2));
    assert!(of_apply(&cluster.state, &file("web:1-256"), worker()).is_ok());
    let over = file("web:1-256 cron:1");
    let refusal = of_apply(&cluster.state, &over, worker()).expect_err("257 ports");
    assert!(refusal.message.contains("257 ports in allow_from"), "{refusal:?}");
    assert!(of_apply(&cluster.state, &over, manager(&cluster)).is_ok());
}
