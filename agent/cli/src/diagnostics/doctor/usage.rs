//! The features that this host uses now. They decide whether a finding already breaks traffic, or
//! is only a note.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use api::client::Client;
use api::types::{Network, Status};
use config::Config;
use firewall::Interfaces;
use overlay::kernel::current_netns;
use overlay::uplink_name;

use super::neighbours;

/// The traffic that depends on this host's settings.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The name and VNI of each overlay network here. It is empty without an agent.
    pub(super) networks: Vec<(String, u32)>,
    /// Whether a network here has outbound access.
    pub(super) outbound: bool,
    /// Whether the host publishes ports.
    pub(super) published: bool,
    /// Whether both a network and the host have IPv6 addresses.
    pub(super) ipv6: bool,
    /// The most IPv4 and IPv6 neighbour entries that the endpoints here need.
    pub(super) neighbours: [u64; 2],
    /// The ports for traffic between hosts.
    pub(super) ports: Vec<UnderlayPort>,
    /// The interfaces on which traffic from other hosts may arrive.
    pub(super) underlay_links: Vec<String>,
    pub(super) underlay_is_ipv6: bool,
}

/// A UDP port that other hosts send to.
#[derive(Debug)]
pub(super) struct UnderlayPort {
    pub(super) port: u16,
    /// The feature that needs it.
    pub(super) purpose: &'static str,
    pub(super) is_used: bool,
}

impl Usage {
    /// Reads the usage from the agent. Without an agent, every network is assumed to have outbound
    /// access, and no underlay port is considered to be in use.
    pub(super) async fn read(
        client: &Client,
        status: Option<&Status>,
        config: &Config,
        ours: &Interfaces,
        published: bool,
    ) -> Self {
        let node = status.and_then(|status| status.node.as_ref());
        let (networks, endpoints) = match node {
            Some(_) => (client.networks().await.ok(), client.endpoints(false).await.ok()),
            None => (None, None),
        };
        let is_known = networks.is_some();
        let mut networks = networks.unwrap_or_default();
        networks.retain(|network| ours.uplinks.contains(&uplink_name(network.vni)));
        let paths = status.and_then(|status| status.paths.as_ref());
        let has_remote_endpoint = |network: &Network, encrypted: bool| {
            let is_encrypted = |host: &String| {
                network.encrypted || paths.is_some_and(|paths| paths.encrypted.contains(host))
            };
            let on_it = endpoints.iter().flatten().filter(|e| e.network == network.name);
            let mut remote = on_it.filter(|e| node.is_some_and(|node| node.name != e.node));
            remote.any(|endpoint| is_encrypted(&endpoint.node) == encrypted)
        };
        // The cluster's ports may differ from this host's configuration, so a port is treated as
        // used only if it is bound.
        let tunnel = |port, purpose, encrypted| {
            let has_traffic =
                networks.iter().any(|network| has_remote_endpoint(network, encrypted));
            UnderlayPort { port, purpose, is_used: has_traffic && is_bound(port) }
        };
        let advertised = node.and_then(|node| node.address.as_ref()?.parse::<SocketAddr>().ok());
        let gossip = advertised.map_or(config.ports.gossip, |address| address.port());
        let misses_peers =
            status.is_some_and(|status| status.members.suspect + status.members.down > 0);
        let ports = vec![
            UnderlayPort {
                port: gossip,
                purpose: "gossip",
                is_used: misses_peers && is_bound(gossip),
            },
            tunnel(config.ports.vxlan, "unencrypted traffic", false),
            tunnel(config.ports.wireguard, "encrypted traffic", true),
        ];

        let mut addresses = current_netns::addresses().unwrap_or_default();
        addresses.retain(|(_, address)| is_routable(address.addr()));
        let (inner, mut outer): (Vec<_>, Vec<_>) =
            addresses.into_iter().partition(|(link, _)| ours.uplinks.contains(link));
        outer.retain(|(link, _)| link != "docker0");
        let has_ipv6 =
            |side: &[(String, ipnet::IpNet)]| side.iter().any(|(_, a)| a.addr().is_ipv6());
        let network_has_ipv6 = if is_known {
            networks.iter().flat_map(|n| &n.subnets).any(|subnet| subnet.addr().is_ipv6())
        } else {
            has_ipv6(&inner)
        };
        Self {
            outbound: if is_known {
                networks.iter().any(|network| !network.internal)
            } else {
                !ours.uplinks.is_empty()
            },
            published,
            ipv6: network_has_ipv6 && has_ipv6(&outer),
            neighbours: node
                .zip(endpoints.as_ref())
                .map_or([0; 2], |(node, all)| neighbours::needed(all, &node.name)),
            ports,
            underlay_links: outer.into_iter().map(|(link, _)| link).collect(),
            underlay_is_ipv6: advertised.is_some_and(|address| address.is_ipv6()),
            networks: networks.into_iter().map(|network| (network.name, network.vni)).collect(),
        }
    }

    /// Whether the host forwards traffic for overlayd.
    pub(super) fn forwards(&self) -> bool {
        self.outbound || self.published
    }
}

fn is_routable(address: IpAddr) -> bool {
    !address.is_loopback() && !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// Whether a UDP port is bound in this network namespace (`/proc/net/udp`, see proc(5)).
fn is_bound(port: u16) -> bool {
    let suffix = format!(":{port:04X}");
    ["/proc/net/udp", "/proc/net/udp6"].iter().any(|table| {
        let table = fs::read_to_string(table).unwrap_or_default();
        let mut local = table.lines().filter_map(|line| line.split_ascii_whitespace().nth(1));
        local.any(|address| address.ends_with(&suffix))
    })
}
