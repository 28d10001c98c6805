//! Variables, secrets and YAML syntax, from the files to the model and the diagnostics.

use compose::{ParsedStack, Request, Source, read};

fn try_read(env: &str, compose: &str) -> Result<ParsedStack, String> {
    let request = Request {
        files: vec![Source { name: "f".into(), text: compose.into() }],
        env_files: vec![Source { name: ".env".into(), text: env.into() }],
        directory: Some("shop".into()),
        ..Request::default()
    };
    read(&request).map_err(|problems| problems.to_string())
}

#[track_caller]
fn valid(env: &str, compose: &str) -> ParsedStack {
    try_read(env, compose).unwrap_or_else(|problems| panic!("{compose}\n{problems}"))
}

/// The errors or notices.
fn messages(env: &str, compose: &str) -> String {
    let notices = |parsed: ParsedStack| parsed.notices.iter().map(|n| format!("{n}\n")).collect();
    try_read(env, compose).map_or_else(|problems| problems, notices)
}

fn web(settings: &str) -> String {
    format!("services:\n  web:\n    {settings}")
}

#[test]
fn replicas_are_decided_from_interpolated_values() {
    let env = "DIR=/srv\nRO=ro\nMODE=replicated\nDRIVER=local";
    let cases = [
        ("deploy: {replicas: '${N:-1}'}", true),
        ("scale: ${N:-1}", true),
        ("deploy: {mode: $MODE, replicas: 1}", true),
        ("volumes: ['${DIR}/html:/data']", false),
        ("volumes: ['data:/data:$RO']", false),
        ("volumes: ['data:/data']\nvolumes: {data: {driver: $DRIVER}}", true),
    ];
    for (settings, is_one) in cases {
        let stack = valid(env, &web(settings)).stack;
        assert_eq!(stack.services["web"].one_replica, is_one, "{settings}");
    }
}

#[test]
fn variables_that_only_the_engine_needs_may_be_unset() {
    let unread = "environment: {A: '${GONE:?}', B: $GONE}\n    command: ${GONE\nx-a: ${GONE:?}";
    assert!(!messages("", &web(unread)).contains("GONE"));
    let notices = valid("", &web("volumes: ['${GONE:?}:/data']")).notices;
    assert!(notices.iter().any(|n| n.message.contains("`GONE` is not set")), "{notices:?}");
    assert!(try_read("", &web("hostname: ${GONE:?}")).is_err());
}

#[test]
fn interpolated_value_is_a_string_and_is_not_interpolated_again() {
    let compose = web("hostname: $N\n    labels: {a: $Z, b: $O, c: $D}");
    let stack = valid("N=12\nZ=null\nO=017\nD='$N'", &compose).stack;
    let service = &stack.services["web"];
    assert!(service.networks["shop_default"].aliases.contains("12"));
    assert_eq!(service.labels.values().collect::<Vec<_>>(), ["null", "017", "$N"]);
}

#[test]
fn unset_variable_has_one_notice() {
    let shown = messages("A='is gone'", &web("labels: {a: $A$GONE, b: $GONE}"));
    assert!(shown.contains("f:3:17: notice: variable `GONE` is not set"), "{shown}");
    assert_eq!(shown.matches("`GONE`").count(), 1, "{shown}");
}

#[test]
fn invalid_env_line_is_an_error_only_if_overlayd_needs_its_variable() {
    let compose = web("ports: ['${BIND:-0.0.0.0}:80:80']\n    environment: {A: $OTHER}");
    valid("OTHER='open\nsome text\n", &compose);
    valid("BIND 127.0.0.1\nBIND=127.0.0.1\n", &compose);
    valid("KEY='a\nBIND=b'\nsome text\n", &compose);
    let stray_quote = "OTHER='x\nBIND=127.0.0.1\nZ='y'";
    for env in [
        "BIND 127.0.0.1",
        "set BIND=::1",
        "A='::1\nBIND=$A",
        "BIND=0.0.0.0\nBIND=\"::1",
        stray_quote,
    ] {
        let problems = try_read(env, &compose).expect_err(env);
        assert!(problems.contains("variable `BIND` has no valid definition"), "{problems}");
    }
    assert!(try_read("COMPOSE_PROJECT_NAME='open", &compose).is_err());
}

#[test]
fn no_message_has_a_value_from_a_variable() {
    let settings = [
        "ports: ['${S}:80']",
        "ports: ['x${S}y:80:80/$S']",
        "ports: [{target: $S, published: $S, mode: $S, host_ip: $S, name: a.$S}]",
        "expose: [$S]",
        "hostname: $S!",
        "networks: [$S]",
        "links: [$S]",
        "extends: $S",
        "network_mode: $S",
        "profiles: [$S]",
        "stop_grace_period: $S",
        "healthcheck: {test: [$S, x], retries: $S, disable: $S}",
        "hostname: ${GONE:?$S}",
        "x-overlayd: {allow_to: ['$S:0', 'https://u:$S@a'], sources: $S}",
        "x-overlayd: {allow_from: [$S], vip: $S, external: $S, interface: $S/, weight: $S}",
        "image: x\nnetworks: {a: {name: $S!}, b: {driver: $S}, c: {ipam: {config: [subnet: $S]}}}",
        "image: x\nname: $S!",
    ];
    let values =
        ["Hunter2", "hunter", "hunter:2/hunter", "a` hunter `b", "a\" hunter\nhunter", "hun.ter"];
    for value in values {
        let env = format!("S='{value}'");
        let project = messages(&format!("COMPOSE_PROJECT_NAME='{value}!'"), &web(""));
        let shown = project + &settings.map(|s| messages(&env, &web(s))).join("\n");
        assert!(shown.matches("error: ").count() >= settings.len(), "{shown}");
        assert!(!shown.to_lowercase().replace('.', "").contains("hunter"), "{shown}");
    }
}

#[test]
fn message_shows_the_template_and_keeps_its_own_words() {
    let shown = messages("PORT=80\nIP=port", &web("ports: ['$IP:${PORT}:1', '80:x']"));
    assert!(
        shown.contains("invalid port `$IP:${PORT}:1`: `${IP}` is not an IP address"),
        "{shown}"
    );
    assert!(shown.contains("invalid port `80:x`"), "{shown}");
    assert_eq!(shown.matches("such as 8080:80").count(), 2, "{shown}");

    let shown = messages("MODE=hots", &web("ports: [{target: 80, mode: $MODE}]"));
    assert!(shown.ends_with("`ingress` or `host`, not `$MODE`"), "{shown}");

    let shown = messages("P=4711", &web("ports: ['$P:80', '$P:81']"));
    assert!(shown.contains("port ${P} of service `web`") && !shown.contains("4711"), "{shown}");
}

#[test]
fn notices_name_the_variables_that_go_into_records() {
    let env = "A=a1\nB=b1\nC=c1\nD=d1\nPORT=80\nHOST=h\nAPI_TOKEN=t\nOFF=o\nOLD=old";
    let compose = "services:
  web:
    ports: ['$PORT:80']
    hostname: $HOST
    container_name: $API_TOKEN
    environment: {A: $OFF}
    labels: [a=$A, 'p=${COMPOSE_PROJECT_NAME}', 'd=${GONE:-x}', old=$OLD]
    healthcheck: {test: 'login $B $$OFF'}
  api: {x-overlayd: {healthcheck: {http: {port: $PORT, path: /$C}}}}
  off: {profiles: [off], labels: {a: $OFF}}
networks: {default: {labels: {a: $D}}}
---
services: {web: {labels: {old: new}}}";
    let notices = valid(env, compose).notices;
    let messages = notices.iter().map(|notice| notice.message.as_str());
    let mut found = Vec::from_iter(messages.filter(|message| message.contains("can read")));
    found.sort_unstable();
    let expected = [
        "after `apply`, every cluster member can read the value of `B`",
        "every cluster member can read the value of `A`, `API_TOKEN`, `C`, `D`",
    ];
    assert_eq!(found, expected);
}

#[test]
fn secret_variable_in_a_health_check_stays_out_of_records() {
    let env = "DB_PASSWORD=hunter2\nDB_USER=shop";
    let health = |test: &str| {
        let compose = format!("services: {{db: {{image: db, healthcheck: {{test: {test}}}}}}}");
        let stack = valid(env, &compose).stack;
        format!("{:?} {:?}", stack.services["db"].health, stack.startup.withheld_checks)
    };
    for test in ["'ping -p$DB_PASSWORD'", "[CMD, ping, -a, '${DB_PASSWORD}']"] {
        assert_eq!(health(test), r#"Engine {"db"}"#);
    }
    assert!(health("'ping -u$DB_USER'").contains("-ushop"));
    for settings in [
        "healthcheck: {test: 'ping -p$DB_PASSWORD'}",
        "image: db, x-overlayd: {healthcheck: {http: {port: 80, path: '/?key=$DB_PASSWORD'}}}",
    ] {
        let shown = messages(env, &format!("services: {{db: {{{settings}}}}}"));
        assert!(
            shown.contains("could read `DB_PASSWORD`") && !shown.contains("hunter2"),
            "{shown}"
        );
    }
}

/// The expected values come from Compose 5.5.1.
#[test]
fn yaml_is_read_as_in_compose() {
    let cases = [
        ("labels: {a: 1.10}", "1.1"),
        ("labels: {a: '1.10'}", "1.10"),
        ("labels: {a: !!int '017'}", "15"),
        ("labels: {a: !!str 017}", "017"),
        ("labels: {a: !override 017}", "017"),
        ("labels: !other {a: !other 017}", "017"),
        ("!!merge <<: {labels: {a: x}}", "x"),
        ("labels: {a: x, <<: !reset {b: y}}", "x"),
        ("labels:\n      a: |\n        no line feed", "no line feed"),
        ("image: &a first\nx-a: &a second\n---\nservices: {web: {labels: {a: *a}}}", "second"),
        ("image: 'é'# comment\n    labels: {a: \"'#\"#comment\n    }# comment", "'#"),
        ("command: [é, -, --, -]\n    labels: {a: -}", "-"),
        ("command: [-]\n    labels: {a: '[-, -]'}", "[-, -]"),
        ("labels: {\n\ta:\tx\n}", "x"),
        ("ports: [\n\t80,\n \t'81'\n\t]\n    labels: [\n\ta=x]", "x"),
        ("labels:\n      a: |-#comment\n        x", "x"),
        ("labels: {a: Ã\u{9f}} # Ã\u{9f}", "Ã\u{9f}"),
        ("labels:\n      a: \"two\nlines\"", "two lines"),
        ("ports: [::1:80:80]\n    labels: {a: x}\n...\n", "x"),
    ];
    for (settings, expected) in cases {
        let stack = valid("", &web(settings)).stack;
        let labels: Vec<_> = stack.services["web"].labels.values().collect();
        assert_eq!(labels, [expected], "{settings}");
    }
    assert!(messages("", &web("ports: !overide [80]")).contains("tag `!overide` has no effect"));
    let stack = valid("", &web("ports: [0x50, 017, 1_000, {target: 0o21}]")).stack;
    let targets: Vec<_> = stack.services["web"].ports.iter().map(|port| port.target).collect();
    assert_eq!(targets, [80, 15, 1_000, 17]);
}
