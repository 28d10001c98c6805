//! Published ports on the two hosts: the rules of crate `loadbalancer` go into the intents as the
//! agent passes them.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use loadbalancer::{
    Affinity, Backend, EndpointMode, HostNetwork, MESH_MARK, PLACEHOLDER_MAC,
    PLACEHOLDER_NEIGHBOUR, PortMapping, Protocol, PublishMode, Service, SourceIp,
};
use overlay::kernel::netns::Netns;
use overlay::{Family, LINK_GROUP, Mesh, NetnsKey, NetworkIntent, Rules, uplink_name};

use super::python::Python;
use super::{APP, Host, Lab, OTHER};

const SERVER: &str = include_str!("../../../../loadbalancer/tests/common/server.py");
const CLIENT: &str = include_str!("../../../../loadbalancer/tests/common/client.py");

/// A service on network `APP` with one backend, published on every host for TCP and UDP.
pub(crate) fn service(name: &str, port: u16, backend: u8) -> Service {
    let published = |protocol| PortMapping {
        protocol,
        port,
        target: 80,
        mode: PublishMode::Ingress,
        host_ip: None,
        source: SourceIp::Keep,
        held: true,
    };
    let backend = Backend {
        v4: Some([10, 128, 1, backend].into()),
        v6: Some(format!("fd00:0:0:1::{backend}").parse().expect("an address")),
        weight: 1,
        local: false,
        same_site: false,
        healthy: true,
        reachable: true,
        draining: false,
    };
    Service {
        name: name.into(),
        mode: EndpointMode::DnsRoundRobin,
        affinity: Affinity::None,
        consistent_buckets: None,
        local_first: false,
        backends: BTreeMap::from([(name.to_string(), backend)]),
        ports: [Protocol::Tcp, Protocol::Udp].map(published).into(),
    }
}

impl Lab {
    /// Publishes the services on both hosts, and enables strict reverse path filtering.
    pub(crate) async fn publish(&mut self, services: &[Service]) {
        for host in &mut self.hosts {
            let n = host.number;
            host.sh(&format!(
                "ip addr replace 2001:db8::{n}/64 dev eth0 nodad
                 sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1"
            ));
            host.publish(services);
            host.settle().await;
        }
    }
}

impl Host {
    fn publish(&mut self, services: &[Service]) {
        let network = self.network(APP);
        network.mesh = Some(Mesh {
            mark: MESH_MARK,
            neighbour: PLACEHOLDER_NEIGHBOUR,
            mac: PLACEHOLDER_MAC,
            second: None,
        });
        let inside = loadbalancer::Network {
            services: services.iter().collect(),
            router: network.router_mac,
            routers: network.routers.keys().copied().collect(),
            tunnel: "vx0",
            encrypted_routers: None,
            beyond: Vec::new(),
        };
        let tables = [loadbalancer::network(&inside), loadbalancer::bridge(&inside)];
        self.bring(NetnsKey::Network(APP), tables);
        let networks = [APP, OTHER].map(|vni| HostNetwork {
            services: services.iter().filter(|_| vni == APP).collect(),
            ..host_network(vni, &self.intent.networks[&vni])
        });
        let table = loadbalancer::host(&loadbalancer::Host {
            group: LINK_GROUP,
            v4: Some([192, 0, 2, self.number].into()),
            v6: Some(format!("2001:db8::{}", self.number).parse().expect("an address")),
            uplinks: Vec::new(),
            interfaces: Vec::new(),
            networks: networks.into(),
        });
        self.bring(NetnsKey::Host, [table]);
    }

    /// Rules for the tables of a namespace: `inet`, then `bridge`.
    pub(crate) fn bring(&mut self, ns: NetnsKey, tables: impl IntoIterator<Item = Rules>) {
        let tables = [Family::Inet, Family::Bridge].into_iter().zip(tables);
        self.intent.rules.insert(ns, overlay::Tables::new(tables.collect()));
    }
}

fn host_network(vni: u32, network: &NetworkIntent) -> HostNetwork<'static> {
    let inner = network.uplink.iter().flat_map(|uplink| &uplink.inner);
    HostNetwork {
        uplink: uplink_name(vni),
        inner: inner.map(|net| net.addr()).collect(),
        subnets: network.gateways.iter().map(|net| net.trunc()).collect(),
        services: Vec::new(),
    }
}

/// Starts a server on port 80 that replies with `name` and the client's address. It runs until it
/// is dropped.
pub(crate) fn serve(ns: &Netns, name: &str) -> Python {
    Python::start(ns, SERVER, &[name, "80"])
}

/// The server's reply at each address. If the TCP and UDP replies differ, they are joined with
/// ` | `.
pub(crate) fn ask(
    client: &Netns,
    options: &[&str],
    port: u16,
    addresses: &[&str],
) -> BTreeMap<String, String> {
    let port = port.to_string();
    let run = || {
        Command::new("python3")
            .args(["-c", CLIENT])
            .args(options)
            .args(["all", &port])
            .args(addresses)
            .output()
    };
    let output = client.run(run).expect("entered").expect("python3 runs");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut answers: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for line in said.lines() {
        let mut parts = line.splitn(3, ' ').skip(1);
        let (address, answer) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""));
        answers.entry(address.into()).or_default().insert(answer.into());
    }
    answers
        .into_iter()
        .map(|(address, both)| (address, both.into_iter().collect::<Vec<_>>().join(" | ")))
        .collect()
}

/// Asserts the reply at each address, over TCP and UDP.
#[track_caller]
pub(crate) fn assert_answers(client: &Netns, port: u16, expected: &[(&str, &str)]) {
    let addresses: Vec<&str> = expected.iter().map(|(address, _)| *address).collect();
    let expected =
        expected.iter().map(|(address, said)| (address.to_string(), said.to_string())).collect();
    assert_eq!(ask(client, &[], port, &addresses), expected);
}
