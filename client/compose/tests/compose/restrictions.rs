//! A restriction that a file states is enforced, or is an error.

use api::types::{Dialect, Network};
use compose::{Document, Request, Source, Stack, read, read_document};
use serde_json::{Value, json};

const DIALECTS: [Dialect; 2] = [Dialect::Compose, Dialect::Swarm];

fn request(dialect: Dialect, texts: &[&str]) -> Request {
    let files = texts.iter().map(|text| Source { name: "f".into(), text: (*text).into() });
    Request {
        files: files.collect(),
        project: Some("p".into()),
        environment: [
            ("DB_PASSWORD", "s3"),
            ("HTPASSWD", "/users"),
            ("BASIC_AUTH", "login"),
            ("SECRET_DOMAIN", "a.test"),
        ]
        .map(|(name, value)| (name.into(), value.into()))
        .into(),
        dialect,
        ..Request::default()
    }
}

pub(super) fn try_read(dialect: Dialect, texts: &[&str]) -> Result<Stack, String> {
    read(&request(dialect, texts))
        .map(|parsed| parsed.stack)
        .map_err(|problems| problems.to_string())
}

/// A file with these settings of service `web` and of its default network.
pub(super) fn file(service: &str, network: &str) -> String {
    format!(
        "services: {{web: {{image: i, {service}}}}}
networks:
  default: {{{network}}}
  engine: {{driver: weave}}
  lan: {{driver: macvlan, driver_opts: {{parent: eth0}}, ipam: {{config: [subnet: 192.0.2.0/24]}}}}"
    )
}

/// The cluster's network `default`, with these `settings`.
pub(super) fn live_network(settings: &Value) -> Network {
    let mut network = json!({
        "id": "1", "name": "default", "driver": "overlay", "vni": 1, "subnets": [], "gateways": [],
        "encrypted": false, "internal": false, "labels": {}, "endpoints": 0, "state": "active",
    });
    for (key, value) in settings.as_object().expect("an object") {
        network[key] = value.clone();
    }
    serde_json::from_value(network).expect("the API's form")
}

/// The errors for `stack` in a cluster whose network `default` has these `settings`.
pub(super) fn cluster_errors(stack: &Stack, settings: &Value) -> String {
    let errors = stack.check_against(&[live_network(settings)]);
    assert!(errors.is_empty() || stack.depends_on_cluster());
    errors.iter().map(ToString::to_string).collect()
}

#[track_caller]
fn assert_invalid(dialect: Dialect, texts: &[&str], expected: &str) {
    let Err(text) = try_read(dialect, texts) else { panic!("{dialect:?} accepts {texts:?}") };
    let mut errors = text.lines().filter(|line| line.contains("error: "));
    assert!(errors.any(|line| line.contains(expected)), "{texts:?}: {text}");
}

/// Asserts that the files cannot be deployed, but can be read to remove their stack.
#[track_caller]
fn assert_refused(dialect: Dialect, texts: &[&str], expected: &str) {
    assert_invalid(dialect, texts, expected);
    if let Err(problems) = read(&Request { lenient: true, ..request(dialect, texts) }) {
        panic!("{dialect:?} {texts:?}: {problems}");
    }
}

#[test]
fn an_external_network_must_have_the_stated_restrictions() {
    let binding = "driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}";
    let icc = "driver_opts: {com.docker.network.bridge.enable_icc: 'false'}";
    for (stated, complying, lacking) in [
        ("internal: true", json!({"internal": true}), json!({})),
        ("driver_opts: {encrypted: ''}", json!({"encrypted": true}), json!({})),
        ("x-overlayd: {encrypted: true}", json!({"encrypted": true}), json!({})),
        ("x-overlayd: {isolated: true}", json!({"isolated": true}), json!({})),
        (icc, json!({"isolated": true}), json!({})),
        ("x-overlayd: {hosts: false}", json!({}), json!({"hosts": true})),
        ("x-overlayd: {discovery: false}", json!({}), json!({"discovery": true})),
        ("x-overlayd: {egress: [a, b]}", json!({"egress": ["b"]}), json!({"egress": ["b", "c"]})),
        (binding, json!({"labels": {"overlayd.host_binding": "127.0.0.1"}}), json!({})),
    ] {
        for dialect in DIALECTS {
            let text = file("", &format!("external: true, {stated}"));
            let stack = try_read(dialect, &[&text]).expect(stated);
            assert_eq!(cluster_errors(&stack, &complying), "", "{stated}");
            let errors = cluster_errors(&stack, &lacking);
            assert!(errors.starts_with("f:3:") && errors.contains("lacks"), "{stated}: {errors}");
            let built_in = file("", &format!("external: true, name: host, {stated}"));
            assert_refused(dialect, &[&built_in], "built-in");
        }
    }
}

#[test]
fn a_restriction_without_effect_is_refused_in_both_dialects() {
    let services = [
        ("x-overlay: {allow_from: []}", "`x-overlay` is ignored"),
        ("x_overlayd: {allow_from: []}", "`x_overlayd`"),
        ("x-overlay: {failover: false}", "`x-overlay` is ignored"),
        ("deploy: {x-overlay: {nodes: [a]}}", "`x-overlay`"),
        ("deploy: {allow_from: []}", "`allow_from`"),
        ("alow_from: []", "`alow_from`"),
        ("networks: {default: {internal: true}}", "`internal`"),
        ("ports: !overide []", "`!overide`"),
        ("networks: [default, engine], x-overlayd: {allow_to: []}", "can bypass"),
        ("networks: [default, engine], x-overlayd: {allow_from: []}", "any client"),
        ("networks: [default, engine], ports: [80], x-overlayd: {ingress: a}", "may publish"),
        ("networks: [engine], ports: [{target: 80, x-overlayd: {interface: lo}}]", "`interface`"),
        ("networks: [engine], x-overlayd: {alow_to: []}", "`alow_to`"),
    ];
    let networks = [
        ("x-overlay: {isolated: true}", "`x-overlay` is ignored"),
        ("external: true, x-overlayd: {isolate: true}", "`isolate`"),
        ("driver: weave, x-overlayd: {egress: a}", "`egress`"),
        ("driver: overlay, attachable: false", "`attachable: false`"),
        ("driver_opts: {encryption: ''}", "`encryption`"),
        ("driver: overlay, driver_opts: {com.docker.network.bridge.enable_icc: 'false'}", "icc"),
        ("driver_opts: {com.docker.network.enable_ip_masquerade: 'false'}", "masquerade"),
        (
            "driver: macvlan, driver_opts: {parent: eth1, encrypted: ''}, ipam: {config: [subnet: 10.0.0.0/24]}",
            "`encrypted`",
        ),
    ];
    for dialect in DIALECTS {
        for (keys, expected) in services {
            // Older versions refuse some of these too, so lenient reading need not accept them.
            assert_invalid(dialect, &[&file(keys, "")], expected);
        }
        for (keys, expected) in networks {
            assert_refused(dialect, &[&file("", keys)], expected);
        }
        let on_lan = file("networks: [default, lan]", "x-overlayd: {allow_to: []}");
        assert_refused(dialect, &[&on_lan], "can bypass");
        let on_host = file("ports: ['127.0.0.1:80:80']", "external: true, name: host");
        let on_host = match dialect {
            Dialect::Compose => file("ports: ['127.0.0.1:80:80'], network_mode: host", ""),
            Dialect::Swarm => on_host,
        };
        assert_refused(dialect, &[&on_host], "no effect on the host's network");
    }
}

#[test]
fn allow_from_takes_ports() {
    let with = |entries: &str| file(&format!("x-overlayd: {{allow_from: {entries}}}"), "");
    for dialect in DIALECTS {
        let text = with("[Web:80, 'web:53/UDP,90-91', '*:1', a=b:2/tcp, image=redis:7]");
        let stack = try_read(dialect, &[&text]).expect("valid");
        let entries = Vec::from_iter(stack.services["web"].allow_from.clone().expect("a list"));
        assert_eq!(entries.join(" "), "*:1 a=b:2/tcp image=redis:7 web:53/udp web:80 web:90-91");
        for (entries, error) in [
            ("[web:80,443]", "`443` in `allow_from` is a port without a client"),
            ("[web:53, 53/udp]", "port without a client"),
            ("[web: 80]", "must be a string"),
            ("['web:']", "from 1 to 65535"),
            ("[web:80/icmp]", "tcp, udp or sctp"),
            ("['a=b:65536/tcp']", "from 1 to 65535"),
        ] {
            assert_invalid(dialect, &[&with(entries)], error);
        }
    }
}

#[test]
fn allow_from_is_refused_on_an_external_physical_network() {
    let text = file("x-overlayd: {allow_from: []}", "external: true");
    let stack = try_read(Dialect::Compose, &[&text]).expect("valid");
    assert_eq!(cluster_errors(&stack, &json!({})), "");
    assert!(cluster_errors(&stack, &json!({"driver": "macvlan"})).contains("physical"));
}

/// A Compose stack whose service is on the external network `default` and on its own, `app`.
fn beside_external(service: &str, external: &str, own: &str) -> Stack {
    let text = file(
        &format!("networks: [default, app], {service}"),
        &format!("external: true, {external}"),
    );
    try_read(Dialect::Compose, &[&format!("{text}\n  app: {{name: app, {own}}}")]).expect("valid")
}

#[test]
fn allow_to_is_refused_beside_an_external_physical_network() {
    let list = "x-overlayd: {allow_to: []}";
    for stack in [beside_external("", "", list), beside_external(list, "", "")] {
        assert_eq!(cluster_errors(&stack, &json!({})), "");
        assert!(
            cluster_errors(&stack, &json!({"driver": "macvlan"})).contains("`allow_to` cannot")
        );
    }
}

#[test]
fn an_external_host_binding_must_apply_to_each_port() {
    let binding = "driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}";
    let bound = json!({"labels": {"overlayd.host_binding": "127.0.0.1"}});
    let errors = |ports, own| cluster_errors(&beside_external(ports, binding, own), &bound);
    assert!(errors("ports: ['80:80']", "").contains("all addresses"));
    assert_eq!(errors("ports: ['0.0.0.0:80:80']", ""), "");
    assert_eq!(errors("ports: ['80:80']", "internal: true"), "");
}

#[test]
fn an_external_physical_network_opens_no_port_of_an_internal_one() {
    let stack = beside_external("ports: ['80:80']", "", "internal: true");
    assert_eq!(cluster_errors(&stack, &json!({})), "");
    assert!(cluster_errors(&stack, &json!({"driver": "macvlan"})).contains("has `ports`"));
}

#[test]
fn a_merge_key_cannot_hide_a_restriction() {
    let hiding = |base: &str, own: &str| {
        file(&format!("<<: {{x-overlayd: {{{base}}}}}, x-overlayd: {own}"), "")
    };
    for base in ["allow_to: []", "allow_from: []", "nodes: a", "failover: false"] {
        for dialect in DIALECTS {
            assert_refused(dialect, &[&hiding(base, "{drain: 1s}")], "does not apply");
            try_read(dialect, &[&hiding(base, &format!("{{{base}}}"))]).expect("repeated");
        }
        try_read(Dialect::Compose, &[&hiding(base, "!override {}")]).expect("explicit");
    }
    let error = try_read(Dialect::Compose, &[&hiding("nodes: a", "{}")]).expect_err("hidden");
    assert!(error.contains("`x-overlayd: !override`"), "{error}");
    try_read(Dialect::Compose, &[&hiding("weight: 2, failover: true", "{}")]).expect("harmless");
    let network = file("", "<<: {x-overlayd: {encrypted: true}}, x-overlayd: {mtu: 1400}");
    assert_refused(Dialect::Compose, &[&network], "`encrypted` does not apply");
}

#[test]
fn compose_files_publish_no_port_from_internal_networks() {
    let published = |dialect, service: &str, network: &str| {
        let text = file(&format!("ports: ['80:80', '127.0.0.1:81:81'], {service}"), network);
        let stack = try_read(dialect, &[&(text + "\n  open:")]).expect("valid");
        stack.services["web"].ports.len()
    };
    assert_eq!(published(Dialect::Compose, "", "internal: true"), 0);
    assert_eq!(published(Dialect::Compose, "", "internal: true, external: true"), 0);
    assert_eq!(published(Dialect::Compose, "networks: [default, lan]", "internal: true"), 0);
    assert_eq!(published(Dialect::Compose, "networks: [default, open]", "internal: true"), 2);
    assert_eq!(published(Dialect::Compose, "networks: [default, engine]", "internal: true"), 2);
    assert_eq!(published(Dialect::Swarm, "", "internal: true"), 2);

    let stack =
        try_read(Dialect::Compose, &[&file("ports: [80]", "external: true")]).expect("valid");
    assert_eq!(cluster_errors(&stack, &json!({})), "");
    assert!(cluster_errors(&stack, &json!({"internal": true})).contains("has `ports`"));
}

#[test]
fn restrictions_that_swarm_ignores_are_refused() {
    let tmpfs = |options| format!("volumes: [{{type: tmpfs, target: /a, tmpfs: {{{options}}}}}]");
    for (keys, expected) in [
        ("network_mode: none", "`network_mode`"),
        ("network_mode: 'service:vpn'", "`network_mode`"),
        ("security_opt: [apparmor=strict]", "`security_opt`"),
        ("cgroup_parent: limited", "`cgroup_parent`"),
        ("ipc: none", "`ipc`"),
        ("volumes: ['/a:/a:readonly']", "`readonly`"),
        ("volumes: ['/a:/a:ro,noexec']", "`noexec`"),
        ("volumes: [{type: bind, source: /a, target: /a, bind: {read_only: true}}]", "`read_only`"),
        (&tmpfs("mode: 0700"), "`mode`"),
    ] {
        assert_refused(Dialect::Swarm, &[&file(keys, "")], expected);
    }
    for keys in [
        "network_mode: host, userns_mode: host, security_opt: ['label:disable', seccomp=unconfined]",
        "volumes: ['/a:/a:ro,z']",
        &tmpfs("mode: 1777"),
        &tmpfs("mode: 01777"),
        &tmpfs("mode: 0777"),
        "security_opt: [apparmor=docker-default, seccomp=builtin]",
    ] {
        try_read(Dialect::Swarm, &[&(file(keys, "") + "\n---\n")]).expect(keys);
    }
    let later = file("", "") + "\n---\nnetworks: {default: {internal: true}}";
    assert_refused(Dialect::Swarm, &[&later], "first YAML document");
}

#[test]
fn swarm_files_keep_no_new_privileges() {
    let text = file("security_opt: ['no-new-privileges:true', seccomp=unconfined]", "");
    let yaml = try_read(Dialect::Swarm, &[&text, &text]).expect("valid").startup.document.to_yaml();
    assert_eq!(yaml.matches("no-new-privileges:true").count(), 1, "{yaml}");
    assert!(!yaml.contains("seccomp"), "{yaml}");
}

#[test]
fn a_later_swarm_file_cannot_drop_a_networks_restriction() {
    let binding = "driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}";
    for keys in ["internal: true", "driver_opts: {encrypted: ''}", binding] {
        let first = file("", keys);
        assert_refused(Dialect::Swarm, &[&first, &file("", "attachable: true")], "would drop");
        try_read(Dialect::Swarm, &[&first, &first]).expect(keys);
    }
    try_read(Dialect::Swarm, &[&file("", "internal: true"), &file("", "internal: false")])
        .expect("explicit");
}

#[test]
fn a_release_that_an_older_version_accepted_can_still_be_read() {
    let text = file("networks: [default, engine], x-overlayd: {allow_to: []}", "driver: bridge");
    let mut saved = serde_json::to_string(
        &try_read(Dialect::Compose, &[&text.replace("weave", "overlay")])
            .expect("valid")
            .startup
            .document,
    )
    .expect("serializable");
    saved = saved.replace("\"overlay\"", "\"weave\"");
    let document: Document = serde_json::from_str(&saved).expect("a document");
    assert_refused(Dialect::Compose, &[&document.to_yaml()], "can bypass");
    read_document(&document, "p", Dialect::Compose).expect("still valid");
}
