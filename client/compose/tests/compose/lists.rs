//! `allow_to` and `sources` are applied or reported, and never dropped silently.

use compose::{ParsedStack, Request, Source, read};

fn try_read(texts: &[&str]) -> Result<ParsedStack, String> {
    let files = texts
        .iter()
        .zip(["a", "b"])
        .map(|(text, name)| Source { name: name.into(), text: (*text).into() })
        .collect();
    read(&Request { files, project: Some("p".into()), ..Request::default() })
        .map_err(|problems| problems.to_string())
}

fn service(keys: &str) -> String {
    format!("services: {{web: {{image: i, {keys}}}}}\n{NETWORKS}")
}

fn network(keys: &str) -> String {
    format!("networks: {{app: {{{keys}, x-overlayd: {{allow_to: []}}}}}}")
}

const NETWORKS: &str = "networks:
  engine: {driver: weave}
  lan: {driver: macvlan, driver_opts: {parent: eth0}, ipam: {config: [subnet: 192.0.2.0/24]}}";
const PORT: &str = "{target: 80, published: 80, x-overlayd: {sources: ['::1']}}";

#[test]
fn lists_are_read_in_canonical_form() {
    let text =
        service(&format!("ports: [{PORT}, 81], x-overlayd: {{sources: [], allow_to: A.test}}"));
    let stack = try_read(&[&text, &network("name: app")]).expect("valid").stack;
    let web = &stack.services["web"];
    assert_eq!(web.allow_to, Some(["a.test".into()].into()));
    assert_eq!(web.ports[0].sources, Some(["::1/128".into()].into()));
    assert_eq!((&web.sources, &web.ports[1].sources), (&Some([].into()), &None));
    assert_eq!(stack.networks["app"].request.allow_to, Some([].into()));
}

#[test]
fn errors_have_their_line() {
    for key in ["allow_to", "sources"] {
        let error = |value: &str| {
            try_read(&[&format!("services:\n web:\n  x-overlayd:\n   {key}: {value}")])
                .expect_err("refused")
        };
        assert!(error("\n    - 10.0.0.0/8\n    - 10.0.0.0/33").starts_with("a:6:7: error"));
        assert!(error("[*.example.org]").contains("quote a wildcard"));
        let long: Vec<_> = (0..1025).map(|n| format!("10.0.{}.{}", n / 256, n % 256)).collect();
        for value in ["", "''", "[null]", "{a: 1}", "[a: 1]", "false", &format!("{long:?}")] {
            assert!(error(value).starts_with("a:4:"), "{}", error(value));
        }
    }
}

#[test]
fn a_list_that_would_have_no_effect_is_refused() {
    for (text, expected) in [
        (service("allow_to: []"), "move it under"),
        (service("allow-to: []"), "set `allow_to` under"),
        (service("deploy: {sources: []}"), "set it under"),
        (service("networks: {default: {allow_to: []}}"), "set `allow_to` under"),
        (service("x-overlay: {allow_to: []}"), "did you mean `x-overlayd`"),
        (service("network_mode: host, x-overlayd: {allow_to: []}"), "cannot restrict"),
        (service(&format!("network_mode: bridge, ports: [{PORT}]")), "cannot restrict"),
        (service(&format!("networks: [default, engine], ports: [{PORT}]")), "may publish"),
        (service(&format!("networks: [lan], ports: [{PORT}]")), "physical network"),
        (service("networks: [default, lan], x-overlayd: {allow_to: []}"), "physical network"),
        (service(&format!("ports: [{PORT}, '79-81:79-81']")), "without its `sources`"),
        (network("external: true"), "which is external"),
        (network("driver: ipvlan"), "not an overlay"),
        (network("driver: weave"), "not an overlay"),
    ] {
        let error = try_read(&[&text]).expect_err(&text);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn dns_servers_beside_a_list_get_a_notice() {
    let text = service("dns: 192.0.2.53, x-overlayd: {allow_to: []}");
    let notices = try_read(&[&text]).expect("valid").notices;
    assert!(notices.iter().any(|notice| notice.message.contains("`dns` resolve no names")));
}

#[test]
fn a_listed_name_that_extra_hosts_overrides_gets_a_notice() {
    let conflicts = |text: &str| {
        let notices = try_read(&[text]).expect("valid").notices;
        notices.iter().any(|notice| notice.to_string().contains("`extra_hosts` overrides"))
    };
    for (hosts, list, expected) in [
        ("['host.docker.internal:host-gateway']", "'host.docker.internal:9100'", true),
        ("['host.docker.internal:host-gateway']", "'host.overlayd.internal:9100'", true),
        ("['docker-host=host-gateway']", "'host.docker.internal:9100'", true),
        ("['host.docker.internal:host-gateway']", "api.test", false),
        ("['API.test=192.0.2.1']", "'*.test:443'", true),
        ("{api.test: 192.0.2.1}", "'api.test:443', '192.0.2.0/24:80'", true),
        ("{api.test: 192.0.2.1}", "'api.test:443', '192.0.2.0/24:443'", false),
        ("{api.test: [192.0.2.1, '2001:db8::1']}", "api.test, 192.0.2.1", true),
        ("['api.test:[2001:db8::1]']", "api.test, '2001:db8::/32'", false),
        ("['api.test:127.0.0.1']", "'*.test'", false),
    ] {
        let text = service(&format!("extra_hosts: {hosts}, x-overlayd: {{allow_to: [{list}]}}"));
        assert_eq!(conflicts(&text), expected, "{text}");
    }
    assert!(conflicts(
        "services: {web: {image: i, extra_hosts: ['api.test:192.0.2.1']}}
networks: {default: {x-overlayd: {allow_to: [api.test]}}}"
    ));
}

#[test]
fn a_later_file_narrows_a_list_and_lifts_it_only_explicitly() {
    let base = service(&format!("ports: [{PORT}], x-overlayd: {{allow_to: [a, b]}}"));
    let entries = |keys: &str| {
        let parsed = try_read(&[&base, &service(keys)]);
        parsed.map(|parsed| parsed.stack.services["web"].allow_to.as_ref().map(|list| list.len()))
    };
    assert_eq!(entries("x-overlayd: {drain: 1s}"), Ok(Some(2)));
    assert_eq!(entries("x-overlayd: {allow_to: []}"), Ok(Some(0)));
    assert_eq!(entries("x-overlayd: {allow_to: !reset []}"), Ok(None));
    assert!(entries("ports: ['80:80']").expect_err("refused").contains("without its `sources`"));
    assert!(entries("ports: !override ['80:80']").is_ok());
    let text = "services:
  base: {x-overlayd: {allow_to: [a], sources: []}}
  web: {extends: base, x-overlayd: {allow_to: []}}";
    let web = &try_read(&[text]).expect("valid").stack.services["web"];
    assert_eq!([&web.allow_to, &web.sources], [&Some([].into()); 2]);
}
