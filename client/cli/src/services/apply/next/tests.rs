use api::types::{Change, FieldChange, Service};
use compose::{Request, Source, read};

use super::*;
use crate::fixtures;

fn parse(services: &str) -> Stack {
    let text = format!("name: shop\nservices:\n{services}");
    let files = vec![Source { name: "shop.yaml".into(), text }];
    read(&Request { files, ..Request::default() }).expect("a good stack").stack
}

/// A project with these services, and with containers given as service and node.
fn cluster(services: &[&str], containers: &[(&str, &str)]) -> Observed {
    let service = |name: &&str| Service {
        name: format!("shop_{name}"),
        backends: containers.iter().filter(|(key, _)| key == name).count(),
        nodes: Vec::new(),
        ..fixtures::services().remove(0)
    };
    let endpoint = |&(key, node): &(&str, &str)| Endpoint {
        node: node.into(),
        network: "shop_default".into(),
        labels: [(SERVICE.to_owned(), key.to_owned())].into(),
        ..fixtures::endpoints().remove(0)
    };
    Observed {
        services: services.iter().map(service).collect(),
        endpoints: containers.iter().map(endpoint).collect(),
        ..Observed::default()
    }
}

fn update(key: &str) -> Change {
    let name = format!("shop_{key}");
    Change { action: "update".into(), subject: "service".into(), name, id: None, fields: vec![] }
}

fn commands(stack: &Stack, observed: &Observed) -> Vec<String> {
    let text = steps(stack, observed, "dc");
    text.lines().filter_map(|line| line.strip_prefix("    ")).map(str::to_owned).collect()
}

#[test]
fn services_without_backends_are_started() {
    let stack =
        parse("  web: {image: x}\n  db: {build: db}\n  cache: {}\n  idle: {image: x, scale: 0}");
    let all = ["web", "db", "cache", "idle"];
    let expected = "
No container yet: db, web. Run this on each host, listing the services that it should run:
    dc up -d --no-deps db web

No backend yet: cache. Start one on any host:
    overlayd run --network shop_default --service shop_cache -- COMMAND
";
    assert_eq!(steps(&stack, &cluster(&all, &[]), "dc"), expected);
    let running = [("db", "h1"), ("cache", "h1"), ("web", "h2")];
    assert_eq!(commands(&stack, &cluster(&all, &running[..2])), ["dc up -d --no-deps web"]);
    assert_eq!(steps(&stack, &cluster(&all, &running), "dc"), "");
}

#[test]
fn a_stack_is_deployed_if_it_is_unchanged_and_all_its_servers_run() {
    let stack = parse("  web: {image: x}\n  db: {image: x}\n  job: {image: x, restart: 'no'}");
    assert!(!cluster(&[], &[("web", "h1")]).is_deployed(&stack));
    let mut observed = cluster(&[], &[("web", "h1"), ("db", "h2")]);
    assert!(observed.is_deployed(&stack));
    observed.changes.push(update("web"));
    assert!(!observed.is_deployed(&stack));
}

#[test]
fn sidecars_are_started_and_updated_with_their_owner() {
    let mut stack = parse(
        "
  vpn: {image: x}
  web: {image: x}
  app: {image: x, network_mode: 'service:vpn'}
  probe: {image: x, network_mode: host}
  tool: {image: x, network_mode: none, profiles: [debug]}",
    );
    let expected = "
These must share a host: app with vpn.
Left to the container engine: app, probe. Run this on each host, listing the services that it should run:
    dc up -d --no-deps app probe vpn
";
    let mut observed = cluster(&["vpn", "web"], &[("vpn", "h1"), ("web", "h1")]);
    assert_eq!(steps(&stack, &observed, "dc"), expected);
    observed.changes.push(update("vpn"));
    assert_eq!(commands(&stack, &observed)[0], "dc up -d --no-deps app vpn");
    stack.startup.engine_only = ["-v".into(), "a'; b\n".into()].into();
    let text = steps(&stack, &observed, "dc");
    assert!(text.ends_with("--no-deps -- -v 'a'\\''; b\\n'\n"), "{text}");
}

#[test]
fn an_old_port_or_network_is_found_without_a_change_in_the_plan() {
    let mut observed = cluster(&["web"], &[("web", "h2")]);
    observed.endpoints[0].ports = fixtures::endpoints().remove(1).ports;
    for (settings, count) in [
        ("ports: ['8080:80']", 0),
        ("ports: ['8079-8081:79-81']", 0),
        ("ports: [80]", 0),
        ("ports: ['8081:80']", 1),
        ("ports: []", 1),
    ] {
        let stack = parse(&format!("  web: {{image: x, {settings}}}"));
        assert_eq!(commands(&stack, &observed).len(), count, "{settings}");
    }
    observed.services[0].backends = 0;
    let stack = parse("  web: {image: x, ports: [80]}\nnetworks: {default: {name: new}}");
    assert_eq!(commands(&stack, &observed), ["dc up -d --force-recreate --no-deps web"]);
}

#[test]
fn a_renamed_service_is_replaced_and_an_inactive_one_is_kept() {
    let stack = parse("  new: {image: x}\n  db: {image: x}\n  tool: {image: x, profiles: [debug]}");
    let running = [("old", "h1"), ("db", "h1"), ("old", "h2"), ("tool", "h2")];
    let mut observed = cluster(&["new", "old", "db", "tool"], &running);
    observed.networks = vec!["shop_default".into(), "shop_former".into()];
    let expected = [
        "docker compose -p shop rm --stop --force old",
        "docker compose -p shop rm --stop --force old",
        "dc up -d --no-deps new",
        "overlayd service rm shop_old",
        "overlayd wait --converged --reachable",
        "overlayd network rm shop_former",
    ];
    assert_eq!(commands(&stack, &observed), expected);
}

#[test]
fn a_job_is_listed_only_if_it_changed_or_a_missing_service_needs_it() {
    let stack = parse(
        "
  job: {image: x}
  web: {image: x, depends_on: {job: {condition: service_completed_successfully}}}",
    );
    let mut observed = cluster(&["job", "web"], &[("web", "h1")]);
    assert!(commands(&stack, &observed).is_empty());
    observed.changes.push(update("job"));
    assert_eq!(commands(&stack, &observed), ["dc up -d --no-deps job"]);
    assert_eq!(commands(&stack, &cluster(&["job", "web"], &[])), ["dc up -d --no-deps job web"]);
}

#[test]
fn the_dependencies_of_all_files_are_named() {
    let stack = parse(
        "
  a: {image: x}
  b: {image: x}
  web: {image: x, depends_on: {a: {condition: service_healthy}}}
---
services: {web: {depends_on: [b]}}",
    );
    let text = steps(&stack, &cluster(&["a", "b", "web"], &[]), "dc");
    assert!(
        text.contains("web needs a (service_healthy), web needs b (service_started)"),
        "{text}"
    );
}

#[test]
fn a_new_dependency_starts_before_its_dependent_is_updated() {
    let stack = parse(
        "
  db: {image: x}
  extra: {image: x}
  job: {image: x, depends_on: [db]}
  web: {image: x, depends_on: {job: {condition: service_completed_successfully}}}",
    );
    let running = [("db", "h1"), ("old", "h1"), ("web", "h1")];
    let mut observed = cluster(&["db", "extra", "job", "web"], &running);
    observed.changes = ["db", "job", "web"].map(update).into();
    let expected = [
        "docker compose -p shop rm --stop --force old",
        "dc up -d --no-deps db",
        "dc up -d --no-deps job",
        "dc up -d --no-deps web",
        "dc up -d --no-deps extra",
    ];
    assert_eq!(commands(&stack, &observed), expected);
}

#[test]
fn a_service_is_removed_before_its_container_moves_to_the_host_network() {
    let stack = parse("  web: {image: x, network_mode: host}\n  db: {image: x}");
    let observed = cluster(&["web", "db"], &[("web", "h1"), ("db", "h1")]);
    let expected = ["overlayd service rm shop_web", CONVERGE.trim(), "dc up -d --no-deps web"];
    assert_eq!(commands(&stack, &observed), expected);
}

#[test]
fn taking_a_host_down_warns_about_other_files_and_repeats_jobs() {
    let stack = parse("  web: {image: x}\n  job: {image: x, restart: no}");
    let mut observed = cluster(&["web", "job"], &[("web", "h1")]);
    observed.local_networks.insert("h2".into(), ["shop_default".to_owned()].into());
    let text = steps(&stack, &observed, "dc");
    assert!(text.contains("other files") && text.ends_with("--no-deps job web\n"), "{text}");
}

#[test]
fn containers_follow_the_nodes_of_their_service() {
    let stack = parse("  web: {image: x}");
    let mut observed = cluster(&["web"], &[("web", "h1")]);
    (observed.services[0].nodes, observed.services[0].backends) = (vec!["h2".into()], 0);
    assert_eq!(commands(&stack, &observed), ["dc rm --stop --force web", "dc up -d --no-deps web"]);
    assert!(steps(&stack, &observed, "dc").contains("Start web only on h2."));
    observed.services[0].nodes.insert(0, "h1".into());
    assert_eq!(steps(&stack, &observed, "dc"), "");
    let fields = vec![FieldChange { field: "nodes".into(), before: None, after: None }];
    observed.changes.push(Change { fields, ..update("web") });
    assert!(steps(&stack, &observed, "dc").contains("Start web only on h1, h2."));
}

#[test]
fn a_dependency_that_is_not_restarted_is_a_job_only_if_it_must_complete() {
    for (condition, count) in [("healthy", 1), ("started", 1), ("completed_successfully", 0)] {
        let services = "
  db: {image: x, restart: no}
  web: {image: x, depends_on: {db: {condition: service_STATE}}}";
        let stack = parse(&services.replace("STATE", condition));
        let observed = cluster(&["db", "web"], &[("web", "h1")]);
        assert_eq!(commands(&stack, &observed).len(), count, "{condition}");
    }
}
