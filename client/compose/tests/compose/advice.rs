//! Follows the hints that differ by dialect.

use compose::{Dialect, ParsedStack, Problems, Request, Source};

/// The diagnostics of a file whose service has `settings`, and whose network has `network`.
fn diagnostics(dialect: Dialect, settings: &str, network: &str) -> String {
    let text = format!(
        "x-base: &base {{x-overlayd: {{allow_to: []}}}}\n\
         services: {{web: {{image: web, {settings}}}}}\n\
         networks: {{default: {{{network}}}}}\n"
    );
    let files = vec![Source { name: "shop.yaml".into(), text }];
    let request = Request { files, project: Some("shop".into()), dialect, ..Request::default() };
    let (Ok(ParsedStack { notices: found, .. }) | Err(Problems(found))) = compose::read(&request);
    Problems(found).to_string()
}

/// Requires a hint that ends with `advice` for the `faulty` settings and network, and no diagnostic
/// for the `corrected` ones.
#[track_caller]
fn follow(dialect: Dialect, faulty: [&str; 2], advice: &str, corrected: [&str; 2]) {
    let before = diagnostics(dialect, faulty[0], faulty[1]);
    assert!(before.ends_with(advice), "{before}");
    assert_eq!(diagnostics(dialect, corrected[0], corrected[1]), "");
}

#[test]
fn each_dialect_has_its_way_to_the_hosts_network() {
    let faulty = ["ports: ['1000-30000:1000-30000']", ""];
    follow(Dialect::Compose, faulty, "`network_mode: host`", ["network_mode: host", ""]);
    follow(Dialect::Swarm, faulty, "network named `host`", ["", "external: true, name: host"]);
}

#[test]
fn swarm_files_get_no_keys_of_compose() {
    let port = "ports: ['80:80']";
    let on_bridge = [port, "external: true, name: bridge"];
    follow(Dialect::Swarm, on_bridge, "`bridge` to use the routing mesh", [port, ""]);

    let small = ["", "ipam: {config: [{subnet: 10.9.0.0/30}]}"];
    let large = ["", "ipam: {config: [{subnet: 10.9.0.0/24}]}"];
    follow(Dialect::Swarm, small, "a larger `subnet`", large);

    let hidden = ["<<: *base, x-overlayd: {drain: 1s}", ""];
    let repeated = ["<<: *base, x-overlayd: {drain: 1s, allow_to: []}", ""];
    follow(Dialect::Swarm, hidden, "repeat the key", repeated);

    follow(Dialect::Swarm, ["user: !name app", ""], "remove the tag", ["user: app", ""]);
}
