//! Odd values that Compose accepts, restrictions that must not be lost, and the notices about them.

use api::compose::HOST_BINDING;
use api::types::{HealthGate, Probe, Published, ServiceRequest, run};
use compose::{ParsedStack, Problems, Request, Source, read};

fn try_read(text: &str) -> Result<ParsedStack, Problems> {
    let files = vec![Source { name: "f".into(), text: text.into() }];
    read(&Request { files, project: Some("p".into()), ..Request::default() })
}

fn parsed(text: &str) -> ParsedStack {
    try_read(text).unwrap_or_else(|problems| panic!("{text}\n{problems}"))
}

fn refusal(text: &str) -> String {
    try_read(text).expect_err(text).to_string()
}

fn notices(text: &str) -> Vec<String> {
    parsed(text).notices.iter().map(ToString::to_string).collect()
}

fn with_service(keys: &str) -> String {
    format!("services: {{web: {{image: i, {keys}}}}}")
}

fn with_network(keys: &str) -> String {
    format!("services: {{web: {{}}}}\nnetworks: {{default: {{{keys}}}}}")
}

fn with_option(option: &str) -> String {
    with_network(&format!("driver_opts: {{com.docker.network.bridge.{option}}}"))
}

fn web(keys: &str) -> ServiceRequest {
    parsed(&with_service(keys)).stack.services.remove("web").expect("the service")
}

fn ports(list: &str) -> String {
    let ports = web(&format!("ports: [{list}]")).ports.into_iter().map(|port| {
        let published = match port.published {
            Published::Fixed(first) => run(first, port.count),
            _ => "any".into(),
        };
        let name = port.name.map(|name| format!("={name}")).unwrap_or_default();
        format!("{published}:{}/{}{name}", run(port.target, port.count), port.protocol)
    });
    ports.collect::<Vec<_>>().join(" ")
}

#[test]
fn ports_may_be_empty_repeated_or_in_any_case() {
    let cases = [
        ("'${A:-}:${B:-}:80'", "any:80/tcp"),
        ("{target: 80, published: 0, protocol: '', mode: '', name: ''}", "any:80/tcp"),
        ("{target: 80.0, published: '', protocol: UDP, name: DNS}", "any:80/udp=dns"),
        ("{target: 80, name: Web UI}, 0x51", "any:80/tcp any:81/tcp"),
        ("'1:2', '1:2/TCP', '0.0.0.0:1:2', 80, 80", "1:2/tcp any:80/tcp"),
        ("'1-5:11-15', '3:13'", "1-2:11-12/tcp 4-5:14-15/tcp 3:13/tcp"),
        ("'1:11', '2:12'", "1:11/tcp 2:12/tcp"),
    ];
    for (list, expected) in cases {
        assert_eq!(ports(list), expected, "{list}");
    }
    let expanded: Vec<_> = (1..=300).map(|n| format!("'{n}:{n}'")).collect();
    assert_eq!(ports(&expanded.join(", ")), "1-300:1-300/tcp");
    let expose = web("expose: ['', 0, '80:80', 38412/sctp, 53/UDP]").expose;
    assert_eq!(
        expose.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["53/udp", "38412/sctp"]
    );
}

#[test]
fn shared_and_sctp_ports_reach_the_agent() {
    assert_eq!(ports("'1:2/sctp', {target: 3, protocol: SCTP}"), "1:2/sctp any:3/sctp");
    let stack = parsed("services: {a: {ports: ['80:80']}, b: {ports: ['80:81']}}").stack;
    assert!(stack.services.values().all(|service| service.ports.len() == 1));
}

#[test]
fn health_checks_keep_composes_values() {
    let health = |keys: &str| web(&format!("healthcheck: {{{keys}}}")).health;
    assert_eq!(health("test: x, interval: 0s, timeout: '0', retries: 0"), health("test: x"));
    assert_eq!(health("test: []"), HealthGate::Engine);
    assert_eq!(health("test: [NONE, x]"), HealthGate::Disabled);
    let HealthGate::Check(check) =
        health("test: [CMD-SHELL, a, ''], interval: +1500us, start_period: 20w, retries: 1e4")
    else {
        panic!("no check")
    };
    assert_eq!(
        check.probe,
        Probe::Exec { command: ["/bin/sh", "-c", "a", ""].map(Into::into).into() }
    );
    assert_eq!(
        (check.interval_ms, check.start_period_ms, check.retries),
        (2, 12_096_000_000, 10_000)
    );
    assert_eq!(web("stop_grace_period: 48h").drain_grace_ms, Some(172_800_000));
    assert_eq!(web("stop_grace_period: -1s").drain_grace_ms, Some(u64::MAX));
}

#[test]
fn unquoted_label_values_are_formatted_as_by_compose() {
    let labels = "labels: {a: 1.50, b: 0x10, c: True, d: 010, e: 1_000, f: 1e6, g: '1.0', h: 1.2.3, i: -0, j: 09}";
    let values: Vec<_> = web(labels).labels.into_values().collect();
    assert_eq!(values, ["1.5", "16", "true", "8", "1000", "1e+06", "1.0", "1.2.3", "-0", "9"]);
}

#[test]
fn network_settings_may_be_empty_split_or_repeated() {
    let network = |keys: &str| parsed(&with_network(keys)).stack.networks["default"].clone();
    let empty = "name: '', driver_opts: {com.docker.network.driver.mtu: ''}, ipam: {config: [{subnet: '', gateway: ''}]}";
    assert_eq!(network(empty), network(""));
    let split =
        "ipam: {config: [{gateway: 10.5.0.9}, {subnet: 10.5.0.0/24}, {subnet: 10.5.0.1/24}]}";
    assert_eq!(
        network(split),
        network("ipam: {config: [{subnet: 10.5.0.0/24, gateway: 10.5.0.9}]}")
    );
    assert_eq!(
        network("enable_ipv6: false, ipam: {config: [{subnet: 'fd00::/64'}]}").request.ipv6,
        Some(false)
    );
    assert_eq!(
        network("driver_opts: {com.docker.network.driver.mtu: 1200}").request.mtu,
        Some(1_280)
    );
    assert_eq!(network("external: true, driver: macvlan"), network("external: true"));

    let twins =
        parsed("networks: {a: {name: s}, b: {name: s}, c: {name: s, external: true}}").stack;
    assert_eq!(twins.networks.values().filter(|network| !network.external).count(), 1);
}

#[test]
fn services_that_overlayd_cannot_serve_are_left_to_the_engine() {
    let text = "
services:
  a: {networks: [host]}
  b: {provider: {type: model}}
  tasks.c: {}
  d: {network_mode: host, networks: []}
  e: {networks: [host, default], profiles: ['']}
networks: {host: {external: true}}";
    let stack = parsed(text).stack;
    assert_eq!(stack.services.keys().collect::<Vec<_>>(), ["e"]);
    assert_eq!(stack.networks.keys().collect::<Vec<_>>(), ["default"]);
}

#[test]
fn only_keys_that_were_meant_for_overlayd_are_errors() {
    assert_eq!(
        notices(&format!("x-overlay: 1\n{}", with_service("pre_start: [], x-a: 1"))),
        [""; 0]
    );
    for key in ["hosts", "network_name", "enviroment", "x-overlay"] {
        let notices = notices(&with_service(&format!("{key}: 1")));
        assert!(notices.len() == 1 && notices[0].contains(key), "{notices:?}");
    }
    for key in ["port", "Networks", "helthchek", "allow_from", "overlayd"] {
        assert!(refusal(&with_service(&format!("{key}: 1"))).contains("unknown key"), "{key}");
    }
    assert!(refusal(&with_network("encrypted: true")).contains("move it under `x-overlayd`"));
}

#[test]
fn restrictions_are_honoured_or_refused() {
    let network = |text: String| parsed(&text).stack.networks["default"].request.clone();
    assert!(network(with_option("enable_icc: 'false'")).isolated);
    assert!(!network(with_option("enable_icc: 'true'")).isolated);
    assert_eq!(network(with_option("host_binding_ipv4: '::1'")).labels[HOST_BINDING], "::1");
    assert_eq!(network(with_option("host_binding_ipv4: 0.0.0.0")), network(with_network("")));
    for option in ["enable_ip_masquerade: 0", "inhibit_ipv4: 'true'", "gateway_mode_ipv4: isolated"]
    {
        assert!(refusal(&with_option(option)).contains("`internal: true`"), "{option}");
        assert!(
            network(with_option(option).replace("driver_opts", "internal: true, driver_opts"))
                .internal
        );
    }
    let refused = [
        (with_option("gateway_mode_ipv6: routed"), "hosts' addresses"),
        (with_option("host_binding_ipv4: localhost"), "an IP address"),
        (with_service("ports: [{target: 80, ip: 127.0.0.1}]"), "`host_ip`"),
        (with_service("network_mode: host, x-overlayd: {allow_from: a}"), "cannot restrict"),
        (with_network("driver: weave, x-overlayd: {encrypted: true}"), "cannot protect"),
    ];
    for (text, expected) in refused {
        assert!(refusal(&text).contains(expected), "{text}");
    }
}

#[test]
fn the_host_binding_follows_dockers_gateway_network() {
    let text = "
services:
  one: {ports: ['80:80'], networks: [b]}
  two: {ports: ['80:80'], networks: {a: , c: {gw_priority: 1}}}
  open: {ports: ['0.0.0.0:81:80'], networks: [a, b]}
networks:
  a:
  b: {driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.2}}
  c: {driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.3}}";
    assert_eq!(parsed(text).stack.services["two"].ports[0].host_ip, "127.0.0.3".parse().ok());
    assert_eq!(notices(text), [""; 0]);
    let unbound = refusal(&text.replace("0.0.0.0:", ""));
    assert!(unbound.starts_with("f:5:") && unbound.contains("on all addresses"), "{unbound}");
}

#[test]
fn equal_notices_are_one_line_with_escaped_text() {
    let services: String = (1..=49).map(|n| format!("  s{n}:\n    \"q\\e\": 1\n")).collect();
    let files = vec![Source { name: "a\nb".into(), text: format!("services:\n{services}") }];
    let read = read(&Request { files, project: Some("p".into()), ..Request::default() });
    let notices: Vec<_> = read.expect("valid").notices.iter().map(ToString::to_string).collect();
    let expected = r"a\nb:3:5: notice: unknown key `q\u{1b}` is ignored by overlayd (49 times; also a\nb:5:5, a\nb:7:5, ...)";
    assert_eq!(notices, [expected]);
}
