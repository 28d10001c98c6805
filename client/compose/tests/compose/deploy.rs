//! The settings that only `overlayd up` reads.

use std::time::Duration;

use compose::{Attribute, Constraint, Deploy, OnFailure, Request, Source, Startup, Update, read};

fn startup(text: &str) -> Startup {
    let request = Request {
        files: vec![Source { name: "shop.yaml".into(), text: text.into() }],
        project: Some("shop".into()),
        environment: [("S".into(), "hunter2".into())].into(),
        ..Request::default()
    };
    read(&request).unwrap_or_else(|problems| panic!("{problems}")).stack.startup
}

#[test]
fn placement_and_update_settings_are_read() {
    let startup = startup(
        "
services:
  web:
    image: x
    volumes: ['./a:/a:ro', '/b:/b', '~/c:/c', 'data:/d', {type: bind, source: e, target: /e}]
    x-overlayd: {nodes: h1, drain: 7s}
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 2, constraints: ['Node.Labels.Zone!= a']}
      update_config: {parallelism: 0, delay: 1s, order: stop-first, failure_action: pause, max_failure_ratio: 0.25}
  agent: {image: x, network_mode: host, deploy: {mode: global}}
  plain: {build: .}
  tool: {image: x, profiles: [debug], deploy: {replicas: many}}
",
    );
    assert!(startup.deploy_errors.is_empty(), "{:?}", startup.deploy_errors);
    let zone = Constraint { key: Attribute::Label("Zone".into()), equal: false, value: "a".into() };
    let web = Deploy {
        has_section: true,
        global: false,
        replicas: 3,
        max_per_node: Some(2),
        constraints: vec![zone],
        nodes: ["h1".into()].into(),
        update: Update {
            parallelism: 0,
            delay: Duration::from_secs(1),
            monitor: None,
            start_first: Some(false),
            on_failure: OnFailure::Pause,
            max_failure_permille: 250,
        },
        drain: Some(Duration::from_secs(7)),
        relative_targets: ["/a".into(), "/e".into()].into(),
        create_host_path: ["/a", "/b", "/c"].map(|target| (target.into(), true)).into(),
        ..Deploy::default()
    };
    assert_eq!(startup.deploy["web"], web);
    assert!(startup.deploy["agent"].global);
    let update = Update { parallelism: 1, ..Update::default() };
    assert_eq!(startup.deploy["plain"], Deploy { replicas: 1, update, ..Deploy::default() });
}

#[test]
fn unsupported_settings_leave_the_stack_valid_and_name_their_line() {
    let startup = startup(
        "services:
  web:
    image: x
    secrets: [{source: key}, local]
    post_start: [{command: x}]
    deploy:
      update_config: {delay: $S}
      placement:
        constraints:
          - engine.labels.a == $S
          - node.role == $S
          - node.hostname = h1
secrets:
  key: {external: true}
  local: {external: false, file: ./local}
  unused: {external: true}
",
    );
    let expected = [
        (5, "entrypoint"),
        (7, "a duration"),
        (10, "--label-add"),
        (11, "`manager` or `worker`"),
        (12, "KEY == VALUE"),
        (14, "--secrets-dir"),
    ];
    assert_eq!(startup.deploy_errors.len(), expected.len(), "{:?}", startup.deploy_errors);
    for (error, (line, remedy)) in startup.deploy_errors.iter().zip(expected) {
        let error = error.to_string();
        assert!(error.starts_with(&format!("shop.yaml:{line}:")), "{error}");
        assert!(error.contains(remedy) && !error.contains("hunter2"), "{error}");
    }
}
