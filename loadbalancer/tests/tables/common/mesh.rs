//! Three hosts `hA`, `hB`, `hC` and a client `cl` on one link. Each host has networks with this
//! crate's tables, and sandboxes. The links, addresses, routes and sysctls that the tables need are
//! set up manually.

use std::collections::BTreeSet;

use loadbalancer::{
    Host, HostNetwork, MESH_MARK, MacAddr, Network, Node, PLACEHOLDER_MAC, PLACEHOLDER_NEIGHBOUR,
    Rules, Service, bridge, host, network,
};

use super::{Lab, lab};

pub(crate) const HOSTS: [(&str, u8); 3] = [("A", 1), ("B", 2), ("C", 3)];
const GROUP: u32 = 0x6f76;

/// Stands in for the rules of crate `overlay` that the mesh needs.
const HOST_REST: &str = "table inet rest {
    chain post { type nat hook postrouting priority srcnat; iifgroup 28534 oifgroup != 28534 masquerade; }
}";
const NETWORK_REST: &str = "table inet rest {
    chain redirects { type filter hook output priority filter; icmpv6 type nd-redirect drop; }
}";

pub(crate) struct Mesh {
    pub(crate) lab: Lab,
    /// The host and network number of each network namespace.
    networks: Vec<(&'static str, u8)>,
    /// The services of network 1. `seen_by` sets each backend's `local` flag for a host.
    pub(crate) services: Vec<Service>,
    /// Which host each backend runs on.
    places: Vec<(String, &'static str)>,
}

pub(crate) fn mesh() -> Mesh {
    let lab = lab();
    lab.namespace("fab");
    lab.sh("fab", "ip link add br0 type bridge; ip link set br0 up");
    for (ns, n) in [("hA", 1), ("hB", 2), ("hC", 3), ("cl", 9)] {
        lab.namespace(ns);
        lab.sh("fab", &format!("ip link add {ns} type veth peer name eth0 netns @{ns}; ip link set {ns} master br0 up"));
        lab.sh(ns, &format!(
            "ip addr add 192.0.2.{n}/24 dev eth0; ip addr add 2001:db8::{n}/64 dev eth0 nodad; ip link set eth0 up"
        ));
    }
    for (h, _) in HOSTS {
        let host = format!("h{h}");
        lab.sh(&host, "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1");
        lab.nft(&host, HOST_REST);
    }
    Mesh { lab, networks: Vec::new(), services: Vec::new(), places: Vec::new() }
}

pub(crate) fn router(host: &str) -> MacAddr {
    MacAddr([2, 0xaa, 0, 0, 0, number(host)])
}

pub(crate) fn number(host: &str) -> u8 {
    HOSTS.into_iter().find(|(h, _)| *h == host).expect("one of the hosts").1
}

/// The namespace of a network on a host.
pub(crate) fn inner(net: u8, host: &str) -> String {
    format!("n{net}{host}")
}

impl Mesh {
    /// Creates a network's namespace on a host. Call it before adding sandboxes to the network.
    pub(crate) fn network(&mut self, host: &'static str, net: u8) {
        let (lab, ns) = (&self.lab, inner(net, host));
        let (mac, n, outer) = (router(host), number(host), format!("h{host}"));
        lab.namespace(&ns);
        lab.nft(&ns, NETWORK_REST);
        lab.sh(&ns, "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.default.send_redirects=0
            for t in ip ip6; do f=/proc/sys/net/bridge/bridge-nf-call-${t}tables; if [ -e $f ]; then echo 0 > $f; fi; done");
        lab.sh(&outer, &format!(
            "ip link add vx0 netns @{ns} type vxlan id {} dstport 4789 local 192.0.2.{n} nolearning
             ip link add ov-{net} type veth peer name up0 netns @{ns}
             ip addr add 169.254.{net}.1/30 dev ov-{net}; ip addr add fdff:{net}::1/126 dev ov-{net} nodad
             ip link set ov-{net} up group {GROUP}; sysctl -qw net.ipv4.conf.ov-{net}.route_localnet=1
             ip -6 route add local ::1 dev ov-{net} table local metric {net}
             ip route add 10.0.{net}.0/24 via 169.254.{net}.2 2>/dev/null || true",
            4095 + u16::from(net),
        ));
        lab.sh(&ns, &format!(
            "ip link add br0 address {mac} type bridge; ip link set br0 up mtu 1450; ip link set vx0 master br0 up
             ip link set vx0 type bridge_slave neigh_suppress on learning off; sysctl -qw net.ipv4.conf.br0.accept_local=1
             ip addr add 10.0.{net}.1/24 dev br0; ip addr add fd0{net}::1/64 dev br0 nodad
             ip addr add 169.254.{net}.2/30 dev up0; ip addr add fdff:{net}::2/126 dev up0 nodad; ip link set up0 up
             ip route add default via 169.254.{net}.1; ip -6 route add default via fdff:{net}::1
             bridge fdb add {PLACEHOLDER_MAC} dev vx0 master static
             ip neigh add {PLACEHOLDER_NEIGHBOUR} dev br0 lladdr {PLACEHOLDER_MAC} nud permanent
             ip -4 route add default via inet6 {PLACEHOLDER_NEIGHBOUR} dev br0 table 100; ip -6 route add default via {PLACEHOLDER_NEIGHBOUR} dev br0 table 100
             ip rule add fwmark {MESH_MARK}/{MESH_MARK} lookup 100; ip -6 rule add fwmark {MESH_MARK}/{MESH_MARK} lookup 100"
        ));
        for (peer, p) in HOSTS.into_iter().filter(|(peer, _)| *peer != host) {
            lab.sh(
                &ns,
                &format!(
                    "bridge fdb add {} dev vx0 dst 192.0.2.{p} self master static",
                    router(peer)
                ),
            );
        }
        lab.sh(&outer, &format!(
            "ip route replace 10.0.{net}.0/24 via 169.254.{net}.2; ip -6 route replace fd0{net}::/64 via fdff:{net}::2"
        ));
        self.networks.push((host, net));
    }

    /// Connects a sandbox to a network. For `eth0`, it also creates the sandbox and its default
    /// routes.
    pub(crate) fn leg(
        &mut self,
        sandbox: &str,
        (host, net, last): (&'static str, u8, u8),
        ifname: &str,
    ) {
        let (lab, ns) = (&self.lab, inner(net, host));
        let mac = MacAddr([2, 0x42, 0, 0, net, last]);
        if ifname == "eth0" {
            lab.namespace(sandbox);
        }
        lab.sh(&ns, &format!(
            "ip link add p{last} type veth peer name {ifname} netns @{sandbox} mtu 1450 address {mac}; ip link set p{last} master br0 up mtu 1450"
        ));
        lab.sh(sandbox, &format!(
            "ip addr add 10.0.{net}.{last}/24 dev {ifname}; ip addr add fd0{net}::{last}/64 dev {ifname} nodad; ip link set {ifname} up"
        ));
        if ifname == "eth0" {
            lab.sh(
                sandbox,
                &format!(
                    "ip route add default via 10.0.{net}.1; ip -6 route add default via fd0{net}::1"
                ),
            );
        }
        let n = number(host);
        for (peer, _) in self.networks.iter().filter(|(h, k)| *k == net && *h != host) {
            lab.sh(&inner(net, peer), &format!(
                "bridge fdb add {mac} dev vx0 dst 192.0.2.{n} self master static
                 ip neigh add 10.0.{net}.{last} lladdr {mac} dev br0 nud permanent; ip neigh add fd0{net}::{last} lladdr {mac} dev br0 nud permanent"
            ));
        }
        self.places.push((sandbox.into(), host));
    }

    /// The services as a host sees them.
    pub(crate) fn seen_by(&self, host: &str) -> Vec<Service> {
        let mut services = self.services.clone();
        for service in &mut services {
            for (key, backend) in &mut service.backends {
                backend.local = self.places.contains(&(key.clone(), place(host)));
            }
        }
        services
    }

    /// The tables of network 1 on a host: `inet` and `bridge`.
    pub(crate) fn tables(&self, host: &str) -> [Rules; 2] {
        let services = self.seen_by(host);
        let peers = HOSTS.into_iter().map(|(peer, _)| peer).filter(|peer| *peer != host);
        let network_of = Network {
            services: services.iter().collect(),
            router: router(host),
            routers: peers.map(router).collect(),
            tunnel: "vx0",
            encrypted_routers: None,
            beyond: Vec::new(),
        };
        [network(&network_of), bridge(&network_of)]
    }

    /// Reloads all host and network tables.
    pub(crate) fn load(&self) {
        for (h, n) in HOSTS {
            let services = self.seen_by(h);
            let mine = self.networks.iter().filter(|(host, _)| *host == h);
            let table = host(&Host {
                group: GROUP,
                interfaces: Vec::new(),
                v4: Some([192, 0, 2, n].into()),
                v6: Some(format!("2001:db8::{n}").parse().expect("an address")),
                uplinks: Vec::new(),
                networks: mine.map(|(_, net)| host_network(*net, &services)).collect(),
            });
            self.lab.load(&format!("h{h}"), &table);
        }
        for (host, net) in &self.networks {
            let [mut inet, bridge] = self.tables(host);
            if *net != 1 {
                let peers = Network {
                    services: Vec::new(),
                    router: router(host),
                    routers: HOSTS
                        .iter()
                        .filter(|(p, _)| p != host)
                        .map(|(p, _)| router(p))
                        .collect(),
                    tunnel: "vx0",
                    encrypted_routers: None,
                    beyond: Vec::new(),
                };
                inet = network(&peers);
            }
            self.lab.load(&inner(*net, host), &inet);
            self.lab.load_as(nft::Family::Bridge, &inner(*net, host), &bridge);
        }
    }

    /// Addresses of the nodes, as sandboxes know them.
    pub(crate) fn nodes(&self) -> Vec<Node> {
        let both = |(h, n): (&'static str, u8)| {
            let here = self.places.iter().filter(move |(_, host)| *host == h);
            let backends: BTreeSet<String> = here.map(|(key, _)| key.clone()).collect();
            let addresses = [format!("192.0.2.{n}"), format!("2001:db8::{n}")];
            addresses.map(|a| Node {
                address: a.parse().expect("an address"),
                backends: backends.clone(),
            })
        };
        HOSTS.into_iter().flat_map(both).collect()
    }
}

fn place(host: &str) -> &'static str {
    HOSTS.into_iter().find(|(h, _)| *h == host).expect("one of the hosts").0
}

fn host_network(net: u8, services: &[Service]) -> HostNetwork<'_> {
    let parse = |text: String| text.parse().expect("an address");
    HostNetwork {
        uplink: format!("ov-{net}"),
        inner: vec![parse(format!("169.254.{net}.2")), parse(format!("fdff:{net}::2"))],
        subnets: [format!("10.0.{net}.0/24"), format!("fd0{net}::/64")]
            .map(|subnet| subnet.parse().expect("a subnet"))
            .into(),
        services: services.iter().filter(|_| net == 1).collect(),
    }
}
