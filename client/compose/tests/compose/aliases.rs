//! Aliases, links and static addresses: a file that Compose accepts is accepted.

use api::types::ServiceRequest;
use compose::{ParsedStack, Request, Source, read};

fn parse(text: &str) -> ParsedStack {
    let files = vec![Source { name: "stack.yaml".into(), text: text.into() }];
    let request = Request { files, directory: Some("shop".into()), ..Request::default() };
    read(&request).unwrap_or_else(|problems| panic!("{problems}"))
}

fn aliases(service: &ServiceRequest) -> Vec<&String> {
    service.networks.values().flat_map(|on| &on.aliases).collect()
}

fn links(service: &ServiceRequest) -> Vec<String> {
    service.links.iter().map(|(alias, target)| format!("{alias}={target}")).collect()
}

#[track_caller]
fn assert_notices(parsed: &ParsedStack, expected: &[&str]) {
    let notices: Vec<_> = parsed.notices.iter().map(ToString::to_string).collect();
    let notices = notices.join("\n");
    for text in expected {
        assert!(notices.contains(text), "no `{text}` in:\n{notices}");
    }
    assert_eq!(notices.is_empty(), expected.is_empty(), "{notices}");
}

#[test]
fn links_belong_to_the_linking_service() {
    let parsed = parse(
        "services:
           a: {links: ['One:DB', two, 'two:', 'two:two', 'two:s3.example.']}
           b: {links: ['two:db'], external_links: ['Old_redis_1:cache', plain, '']}
           One: {}
           two: {}
           db: {}",
    );
    let services = &parsed.stack.services;
    assert_eq!(links(&services["a"]), ["db=one", "s3.example=two"]);
    assert_eq!(links(&services["b"]), ["cache=old_redis_1", "db=two"]);
    assert!(services.values().all(|service| aliases(service).is_empty()));
    assert_notices(&parsed, &[]);
}

#[test]
fn links_that_cannot_resolve_are_dropped() {
    let parsed = parse(
        "services:
           a: {links: ['host:x', 'idle:y', 'apart:z', 'b:no name']}
           b: {}
           host: {network_mode: host}
           idle: {profiles: [debug]}
           apart: {networks: [other]}
networks: {other: {}}",
    );
    assert!(parsed.stack.services["a"].links.is_empty());
    assert_notices(&parsed, &["`a` and `apart` share no network", "alias is not a valid DNS name"]);
}

#[test]
fn an_alias_may_be_the_name_of_another_service() {
    for web in ["hostname: DB", "container_name: db", "networks: {default: {aliases: [db]}}"] {
        let parsed = parse(&format!("services: {{web: {{{web}}}, db: {{}}}}"));
        assert_eq!(aliases(&parsed.stack.services["web"]), ["db"]);
        assert_notices(&parsed, &["`db` resolves only to service `db`"]);
    }
}

#[test]
fn empty_and_repeated_values_are_skipped() {
    let parsed = parse(
        "services:
           web:
             hostname: '${HOST:-}'
             networks: {default: {aliases: ['', www, WWW, web], ipv4_address: '', ipv6_address: ''}}",
    );
    let web = &parsed.stack.services["web"];
    assert_eq!(aliases(web), ["www"]);
    assert!(!web.lenient_aliases);
    assert_notices(&parsed, &[]);
}

#[test]
fn invalid_dns_names_are_left_for_the_agent_to_ignore() {
    let long = "a".repeat(64);
    for (name, is_reported) in [("*.example", true), ("a b", true), (&long, true), ("mx.", false)] {
        let parsed = parse(&format!("services: {{web: {{hostname: '{name}'}}}}"));
        let web = &parsed.stack.services["web"];
        assert_eq!(aliases(web), [name]);
        assert!(web.lenient_aliases, "{name}");
        assert_notices(&parsed, if is_reported { &["not a valid DNS name"] } else { &[] });
    }
}

#[test]
fn a_bad_static_address_is_a_notice() {
    for (address, notice) in [
        ("ipv4_address: 10.6.0.9", "is not in 10.5.0.0/24"),
        ("ipv4_address: 10.5.0.1", "is the gateway"),
        ("ipv4_address: 10.5.0.255", "not a usable host address"),
        ("ipv4_address: 10.5.0.9", "already used by service `a`"),
        ("ipv4_address: '${NET:-}.0.9'", "not an IPv4 address"),
        ("ipv6_address: 10.5.0.8", "not an IPv6 address"),
        ("ipv6_address: 'fd00::9'", "needs an IPv6 subnet"),
    ] {
        let text = "services:
  a: {networks: {default: {ipv4_address: 10.5.0.9}}}
  b: {networks: {default: {ADDRESS}}}
networks: {default: {ipam: {config: [{subnet: 10.5.0.0/24}]}}}";
        assert_notices(&parse(&text.replace("ADDRESS", address)), &[notice]);
    }
}
