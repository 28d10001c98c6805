//! Snapshots of the rendered tables.

use std::collections::BTreeSet;

use crate::common::{backend, network_elements, service};
use loadbalancer::{
    Affinity, Backend, Host, HostNetwork, Interface, MacAddr, Network, Node, PortMapping, Protocol,
    PublishMode, Service, SourceIp, bridge, host, network, sandbox,
};

fn published(port: u16, mode: PublishMode, host_ip: Option<&str>, source: SourceIp) -> PortMapping {
    let host_ip = host_ip.map(|ip| ip.parse().expect("an address"));
    PortMapping { protocol: Protocol::Tcp, port, target: 80, mode, host_ip, source, held: true }
}

/// One service that balances each flow over two backends on published ports, and one with client
/// affinity.
fn services() -> [Service; 2] {
    let here = Backend { local: true, ..backend(11) };
    let mut web = service("web", 100, [("b1", here), ("b2", backend(12))]);
    web.ports = vec![
        published(80, PublishMode::Ingress, None, SourceIp::Keep),
        published(81, PublishMode::Host, Some("0.0.0.0"), SourceIp::Snat),
        published(82, PublishMode::Ingress, Some("127.0.0.1"), SourceIp::Keep),
        published(82, PublishMode::Ingress, Some("192.0.2.1"), SourceIp::Keep),
    ];
    let db = service("db", 101, [("b3", backend(13))]);
    [web, Service { affinity: Affinity::ClientIp, ..db }]
}

fn mesh(services: &[Service]) -> Network<'_> {
    Network {
        services: services.iter().collect(),
        router: MacAddr([2, 0xaa, 0, 0, 0, 1]),
        routers: [2, 3].map(|n| MacAddr([2, 0xaa, 0, 0, 0, n])).into(),
        tunnel: "vx0",
        encrypted_routers: None,
        beyond: Vec::new(),
    }
}

#[test]
fn table_of_a_sandbox() {
    let services = services();
    let node = |address: &str, keys: &[&str]| Node {
        address: address.parse().expect("an address"),
        backends: keys.iter().map(ToString::to_string).collect::<BTreeSet<_>>(),
    };
    let leg = |ifname: &str, index, default, addresses: [&str; 2]| Interface {
        ifname: ifname.into(),
        index,
        default,
        marked: !default,
        routes: Vec::new(),
        addresses: addresses.map(|a| a.parse().expect("an address")).into(),
    };
    let mut table = sandbox(&[
        leg("eth0", 1, true, ["10.0.2.8/24", "fd02::8/64"]),
        leg("eth1", 2, false, ["10.0.1.8/24", "fd01::8/64"]),
    ]);
    let nodes = [node("192.0.2.1", &["b1"]), node("192.0.2.2", &["b2", "b3"])];
    table.elements.extend(network_elements(&services, &nodes));
    assert_snapshot("table_of_a_sandbox", &script("inet", &table));
}

#[test]
fn table_of_a_network() {
    let mut table = network(&mesh(&services()));
    for (set, elements) in services().iter().flat_map(loadbalancer::virtual_addresses) {
        table.elements.entry(set).or_default().extend(elements);
    }
    assert_snapshot("table_of_a_network", &script("inet", &table));
}

#[test]
fn bridge_table_of_a_network() {
    assert_snapshot("bridge_table_of_a_network", &script("bridge", &bridge(&mesh(&services()))));
}

#[test]
fn table_of_the_host() {
    let services = services();
    let table = host(&Host {
        group: 0x6f76,
        interfaces: vec![("eth0".into(), [192, 0, 2, 1].into())],
        v4: Some([192, 0, 2, 1].into()),
        v6: None,
        uplinks: vec!["169.254.240.0/20".parse().expect("a subnet")],
        networks: vec![HostNetwork {
            uplink: "ov-100001".into(),
            inner: vec![
                "169.254.240.1".parse().expect("an address"),
                "fdff::1".parse().expect("an address"),
            ],
            subnets: vec![
                "10.0.1.1/24".parse().expect("a subnet"),
                "fd01::1/64".parse().expect("a subnet"),
            ],
            services: services.iter().collect(),
        }],
    });
    assert_snapshot("table_of_the_host", &script("inet", &table));
}

/// Adding or removing a service changes only the elements of existing sets.
#[test]
fn rules_do_not_depend_on_services() {
    let all = services();
    let elements = network_elements(&all, &[]);
    let declared = sandbox(&[]).ruleset.sets;
    assert!(elements.len() > 8 && elements.keys().all(|set| declared.contains_key(set)));
    let (some, none) = (network(&mesh(&all)), network(&mesh(&[])));
    assert_eq!(some.ruleset, none.ruleset);
}

/// Both sides of a partition may publish the same port. The service whose name sorts first gets the
/// port, in the host's and the network's table.
#[test]
fn a_port_published_twice_has_one_holder() {
    let [web, mut db] = services();
    db.ports = vec![published(80, PublishMode::Ingress, None, SourceIp::Keep)];
    let table = host(&Host {
        networks: vec![HostNetwork {
            uplink: "ov-1".into(),
            inner: vec!["169.254.240.1".parse().expect("an address")],
            subnets: Vec::new(),
            services: vec![&web, &db],
        }],
        ..Host::default()
    });
    let pub4 = nft::texts(&table.elements["mesh_pub4"]);
    assert_eq!(pub4, ["tcp . 80 : 169.254.240.1 . 80", "tcp . 81 : 169.254.240.1 . 81"]);
    let services = [web, db];
    let table = network(&mesh(&services));
    // `db` is first by name. It has one backend and client affinity.
    assert!(
        nft::texts(&table.elements["mesh_pick4"]).contains(&"tcp . 80 : goto mesh_client_1".into())
    );
    assert!(nft::texts(&table.elements["mesh_slot4"]).contains(&"tcp . 80 . 0 : 10.0.1.13".into()));
}

/// Renders the rules as an `nft` script, with jump targets first and elements last.
fn script(family: &str, rules: &nft::Rules) -> String {
    let table = format!("{family} overlayd");
    let mut out = format!("add table {table}\ndelete table {table}\ntable {table} {{\n");
    for (name, nft::Set { map, spec }) in &rules.ruleset.sets {
        out += &format!("\t{} {name} {{\n\t\t{spec}\n\t}}\n", if *map { "map" } else { "set" });
    }
    let mut chains: Vec<_> = rules.ruleset.chains.iter().collect();
    chains.sort_by_key(|(_, chain)| chain.hook.is_some());
    for (name, chain) in chains {
        out += &format!("\tchain {name} {{\n");
        out.extend(chain.hook.iter().map(|hook| format!("\t\t{hook}; policy accept;\n")));
        out.extend(chain.rules.iter().map(|rule| format!("\t\t{rule}\n")));
        out += "\t}\n";
    }
    out += "}\n";
    for (set, elements) in rules.elements.iter().filter(|(_, elements)| !elements.is_empty()) {
        let all = nft::texts(elements);
        out += &format!("add element {table} {set} {{ {} }}\n", all.join(", "));
    }
    out
}

/// Compares a script with its snapshot. The end-to-end tests load the same files with other
/// versions of `nft`.
fn assert_snapshot(name: &str, script: &str) {
    insta::with_settings!({ snapshot_path => "../snapshots", prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::assert_snapshot!(name, script);
    });
}
