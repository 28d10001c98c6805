//! Networks and the request to create one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Endpoint;

/// The desired settings of a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRequest {
    /// The network's name.
    pub name: String,
    /// `overlay` (the default), or `bridge`, `macvlan` or `ipvlan` for a physical network that the
    /// hosts are connected to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver: Option<String>,
    /// The `macvlan` or `ipvlan` mode of a physical network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// The host interface that is connected to a physical network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Overrides of `parent`, keyed by node name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parents: BTreeMap<String, String>,
    /// Subnets, at most one per family. An enabled family without one gets a subnet from the
    /// cluster's pool.
    #[serde(default)]
    pub subnets: Vec<IpNet>,
    /// Gateway addresses, at most one per family. The default is the first address of the subnet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    /// The ranges to allocate endpoint addresses from, at most one per family. The default is the
    /// whole subnet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ip_ranges: Vec<IpNet>,
    /// Addresses to exclude from allocation, keyed by a name for their user.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub aux_addresses: BTreeMap<String, IpAddr>,
    /// Static routes: each key is a range outside the network, and its value names the endpoint
    /// that is the next hop, such as a VPN gateway.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: BTreeMap<IpNet, String>,
    /// The egress nodes, in order of preference. Outbound traffic leaves through the first
    /// available one. By default it leaves through each endpoint's own host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub egress: Vec<String>,
    /// Whether IPv4 is enabled. The default is `true`.
    #[serde(default)]
    pub ipv4: Option<bool>,
    /// Whether IPv6 is enabled. The default is `true`.
    #[serde(default)]
    pub ipv6: Option<bool>,
    /// Whether names resolve to IPv4 addresses only. The default is `false`, except that `apply`
    /// sets it on a new network that does not ask for IPv6, and keeps it on an existing one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv4_only_dns: Option<bool>,
    /// Whether hosts serve the network's containers on a read-only Docker API socket. Only a
    /// manager may change it. The default is `false`, and `apply` keeps an existing value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discovery: Option<bool>,
    /// The label prefixes that discovery shows besides the built-in ones. The default is none, and
    /// `apply` keeps an existing list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discovery_labels: Option<BTreeSet<String>>,
    /// Whether traffic between hosts is encrypted even between trusted addresses. The default is the
    /// cluster's setting. `apply` can turn it on for an existing network, but not off.
    #[serde(default)]
    pub encrypted: Option<bool>,
    /// Whether to block traffic to destinations outside the network.
    #[serde(default)]
    pub internal: bool,
    /// Whether to deny traffic between endpoints unless a policy allows it.
    #[serde(default)]
    pub isolated: bool,
    /// The destinations outside their networks that its containers may connect to, such as
    /// `api.example.com:443`, `*.example.org` or `192.0.2.0/24:53/udp`. Omit it to allow all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_to: Option<BTreeSet<String>>,
    /// Whether to forward multicast and broadcast to other hosts. By default they stay on the
    /// sender's host.
    #[serde(default)]
    pub multicast: bool,
    /// Whether every host can reach the endpoints, including hosts that have none on the network.
    #[serde(default)]
    pub hosts: bool,
    /// Labels for the network.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The MTU in bytes. By default each host derives it from its underlay interface.
    #[serde(default)]
    pub mtu: Option<u16>,
}

impl NetworkRequest {
    /// Whether it is for a physical network (bridge, macvlan or ipvlan).
    pub fn is_physical(&self) -> bool {
        self.driver.as_deref().is_some_and(|driver| driver != "overlay")
    }

    /// Whether it turns discovery on or gives label prefixes.
    pub fn uses_discovery(&self) -> bool {
        self.discovery == Some(true) || self.discovery_labels.iter().any(|list| !list.is_empty())
    }
}

/// The settings to change on a network. An absent one keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkUpdate {
    /// `true` encrypts the network on every path, permanently. It needs protocol level 7; an older
    /// agent ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// Whether names resolve to IPv4 addresses only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv4_only_dns: Option<bool>,
    /// Whether hosts serve the network's containers on a read-only Docker API socket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discovery: Option<bool>,
    /// The label prefixes that discovery shows besides the built-in ones. It replaces the list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discovery_labels: Option<BTreeSet<String>>,
}

/// A network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The network's ID.
    pub id: String,
    /// The network's name.
    pub name: String,
    /// `overlay`, `bridge`, `macvlan` or `ipvlan`.
    pub driver: String,
    /// The `macvlan` or `ipvlan` mode of a physical network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// The host interface that is connected to a physical network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Overrides of `parent`, keyed by node name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parents: BTreeMap<String, String>,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// Its subnets.
    pub subnets: Vec<IpNet>,
    /// Its gateway addresses, which are the same on every node.
    pub gateways: Vec<IpAddr>,
    /// The ranges that endpoint addresses are allocated from; absent if the whole subnets are used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ip_ranges: Vec<IpNet>,
    /// Addresses that are excluded from allocation, keyed by a name for their user.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub aux_addresses: BTreeMap<String, IpAddr>,
    /// Static routes: each key is a range outside the network, and its value names the endpoint
    /// that is the next hop.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: BTreeMap<IpNet, String>,
    /// The egress nodes, in order of preference; absent if outbound traffic leaves through each
    /// endpoint's own host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub egress: Vec<String>,
    /// Whether traffic between hosts is encrypted even between trusted addresses.
    pub encrypted: bool,
    /// Whether traffic to destinations outside the network is blocked.
    pub internal: bool,
    /// Whether traffic between endpoints is denied unless a policy allows it.
    #[serde(default)]
    pub isolated: bool,
    /// The destinations outside their networks that its containers may connect to; absent if it has
    /// no list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_to: Option<Vec<String>>,
    /// Whether multicast and broadcast are forwarded to other hosts.
    #[serde(default)]
    pub multicast: bool,
    /// Whether every host can reach the endpoints, including hosts that have none on the network.
    #[serde(default)]
    pub hosts: bool,
    /// Whether names resolve to IPv4 addresses only, even if the network has IPv6.
    #[serde(default)]
    pub ipv4_only_dns: bool,
    /// Whether a container's `/etc/hosts` omits its own IPv6 address on this network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv4_only_hostname: bool,
    /// Whether hosts serve its containers on a read-only Docker API socket.
    #[serde(default)]
    pub discovery: bool,
    /// The label prefixes that discovery shows besides the built-in ones.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub discovery_labels: BTreeSet<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The number of its endpoints in the whole cluster.
    pub endpoints: usize,
    /// `active`, `conflicted`, `suspended` (an older network has its VNI) or `removing`.
    pub state: String,
}

impl Network {
    /// The names of the options that are on, as `overlayd network create` spells them.
    pub fn flags(&self) -> impl Iterator<Item = &'static str> {
        let flags = [
            (self.encrypted, "encrypted"),
            (self.internal, "internal"),
            (self.isolated, "isolated"),
            (self.multicast, "multicast"),
            (self.hosts, "hosts"),
            (self.ipv4_only_dns, "ipv4-only-dns"),
            (self.discovery, "discovery"),
        ];
        flags.into_iter().filter_map(|(is_set, name)| is_set.then_some(name))
    }
}

/// A network with its endpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkDetail {
    /// The network.
    #[serde(flatten)]
    pub network: Network,
    /// The MTU on this node in bytes; `null` if this node is not on the network.
    pub mtu: Option<u32>,
    /// The name of the node that created the network.
    pub created_by: String,
    /// The name of the node that requested it, which differs if a worker relayed the request.
    pub requested_by: String,
    /// Its endpoints.
    pub attached: Vec<Endpoint>,
}
