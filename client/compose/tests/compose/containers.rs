//! What the model takes from a file's containers: static addresses, mounts, and services that start
//! together.

use api::types::EndpointMode;
use compose::{ParsedStack, Request, Source, read};

fn parse(text: &str) -> ParsedStack {
    let files = vec![Source { name: "shop.yaml".into(), text: text.into() }];
    let request = Request { files, project: Some("shop".into()), ..Request::default() };
    read(&request).unwrap_or_else(|problems| panic!("{text}\n{problems}"))
}

#[test]
fn static_addresses_are_reserved_also_for_inactive_services_and_external_networks() {
    let stack = parse(
        "
services:
  db: {networks: {app: {ipv4_address: 10.5.0.2, ipv6_address: 'fd00::2'}}}
  proxy: {networks: {edge: {ipv4_address: 10.6.0.2}}}
  tool: {profiles: [debug], networks: {edge: {ipv4_address: 10.6.0.3}}}
networks:
  app: {ipam: {config: [{subnet: 10.5.0.0/24}, {subnet: 'fd00::/64'}]}}
  edge: {external: true}
",
    )
    .stack;
    let reserved = |key: &str| format!("{:?}", stack.services[key].static_addresses);
    assert_eq!(reserved("db"), "{10.5.0.2, fd00::2}");
    assert_eq!(reserved("proxy"), "{10.6.0.2, 10.6.0.3}");
}

#[test]
fn a_subnet_without_room_for_vips_gets_dns_round_robin() {
    let on = |block: &str| {
        let parsed = parse(&format!(
            "
services:
  a: {{image: x}}
  b: {{image: x, networks: {{default: {{ipv4_address: 10.5.0.6}}}}}}
  web: {{image: x, ports: ['80:80']}}
networks: {{default: {{ipam: {{config: [{{{block}}}]}}}}}}
"
        ));
        let services = parsed.stack.services.iter();
        let dnsrr = services.filter(|(_, service)| service.mode == EndpointMode::Dnsrr);
        let notices: String = parsed.notices.iter().map(ToString::to_string).collect();
        (dnsrr.map(|(key, _)| key.as_str()).collect::<String>(), notices)
    };
    assert_eq!(on("subnet: 10.5.0.0/28").0, "");
    // The subnet has five usable addresses, and the containers need three.
    let (dnsrr, notices) = on("subnet: 10.5.0.0/29");
    assert_eq!(dnsrr, "ab");
    assert!(notices.contains("use `endpoint_mode: dnsrr`: a, b"), "{notices}");
    // Two containers and three VIPs fill the range exactly.
    let aux = "subnet: 10.5.0.0/24, ip_range: 10.5.0.8/29, aux_addresses: {x: 10.5.0.8, y: 10.5.0.9, z: 10.5.0.10";
    assert_eq!(on(&format!("{aux}}}")).0, "");
    assert_eq!(on(&format!("{aux}, w: 10.5.0.11}}")).0, "ab");
    let (_, notices) = on("subnet: 10.5.0.0/24, ip_range: 10.5.0.8/31");
    assert!(notices.contains("too few addresses") && notices.contains("`: a, b"), "{notices}");
}

#[test]
fn writable_data_is_pinned_or_flagged() {
    const PINNED: (bool, bool) = (true, false);
    const FLAGGED: (bool, bool) = (false, true);
    const NEITHER: (bool, bool) = (false, false);
    for (db, expected) in [
        ("volumes: ['./data:/data']", FLAGGED),
        ("volumes: ['~/data:/data:z']", FLAGGED),
        (r"volumes: ['C:\data:/data']", FLAGGED),
        ("volumes: ['/run/media/disk:/data']", FLAGGED),
        ("volumes: [{type: bind, source: data, target: /data}]", FLAGGED),
        ("volumes: ['bound:/data']", FLAGGED),
        ("volumes: ['./data:/data'], deploy: {mode: replicated}", FLAGGED),
        ("volumes_from: [middle]", FLAGGED),
        ("volumes_from: ['middle:ro', 'container:store']", NEITHER),
        ("volumes: ['./data:/data:z,ro', 'bound:/more:ro', /cache]", NEITHER),
        (r"volumes: ['C:\data:/data:ro', '\\.\pipe\docker_engine:/pipe']", NEITHER),
        ("volumes: [{type: bind, source: ./data, target: /data, read_only: 'True'}]", NEITHER),
        (
            "volumes: ['//var/run/docker.sock:/s', '/etc/localtime:/etc/localtime', '/:/host']",
            NEITHER,
        ),
        ("volumes: ['./my.cnf:/my.cnf', './init:/docker-entrypoint-initdb.d/']", NEITHER),
        ("volumes: ['nfs:/data']", NEITHER),
        ("volumes: ['./data:/data'], scale: 2", NEITHER),
        ("volumes: ['./data:/data'], deploy: {mode: global}", NEITHER),
        ("volumes: ['./data:/data'], x-overlayd: {nodes: [host1]}", NEITHER),
        ("volumes: ['./data:/data'], deploy: {replicas: '1'}", PINNED),
        ("volumes: ['./data:/data', 'plain:/more']", PINNED),
    ] {
        let stack = parse(&format!(
            "
services:
  db: {{{db}}}
  middle: {{volumes_from: [store]}}
  store: {{volumes: ['./data:/data'], volumes_from: [middle]}}
volumes:
  plain:
  bound: {{driver_opts: {{type: none, o: bind, device: /srv/data}}}}
  nfs: {{driver_opts: {{type: nfs, o: addr=nas, device: ':/data'}}}}
"
        ))
        .stack;
        let service = &stack.services["db"];
        assert_eq!((service.one_replica, service.host_data), expected, "{db}");
    }
}

#[test]
fn a_sidecar_flags_the_service_whose_address_it_serves_on() {
    let text = "services: {vpn: {}, db: {network_mode: 'service:vpn', volumes: ['./data:/data']}}";
    assert!(parse(text).stack.services["vpn"].host_data);
}

#[test]
fn a_static_mac_address_gets_no_notice() {
    let mac = "mac_address: '02:42:ac:11:00:77'";
    let parsed =
        parse(&format!("services:\n  a: {{{mac}}}\n  b:\n    networks:\n      default: {{{mac}}}"));
    assert!(parsed.notices.is_empty(), "{:?}", parsed.notices);
}

#[test]
fn an_unused_network_is_skipped_only_if_it_would_fail() {
    let parsed = parse(
        "
services:
  web: {image: x, networks: [current]}
  tool: {image: x, networks: [former], profiles: [debug]}
networks:
  former: {ipam: {config: [{subnet: 172.30.0.0/16}]}}
  Current: {}
  current: {ipam: {config: [{subnet: 172.30.0.0/24}]}}
  double: {ipam: {config: [{subnet: 10.5.0.0/24}, {subnet: 10.6.0.0/24}]}}
  spare: {ipam: {config: [{subnet: 172.30.1.0/24}]}}
",
    );
    assert_eq!(Vec::from_iter(parsed.stack.networks.keys()), ["current", "spare"]);
    assert_eq!(Vec::from_iter(parsed.stack.startup.unused_networks), ["spare"]);
    let skipped = parsed.notices.iter().filter(|n| n.to_string().contains("no service uses"));
    assert_eq!(skipped.count(), 3);
}
