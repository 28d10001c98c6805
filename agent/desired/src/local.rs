//! State that only this host has: its sandboxes, its interfaces, and the host-local numbers that it
//! has allocated.

mod as_map;
mod paths;
mod places;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use gossip::{Endpoint, EndpointId, NetworkId, NodeId};
use imbl::OrdMap;
use ipnet::IpNet;
use keeper_types::{HostPort, Process};
use overlay::HostLink;
use overlay::Secret;
use serde::{Deserialize, Serialize};

pub use paths::{PathMtu, PathMtus};
pub use places::{LocalEndpoint, Places};

/// The host-local inputs of the desired state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNode {
    /// This node.
    pub id: NodeId,
    /// Its underlay address.
    pub underlay: IpAddr,
    /// Whether the routing table chooses the source address for each peer, instead of `underlay`.
    pub by_route: bool,
    /// See [`overlay::Underlay::vpn_peers`].
    pub vpn_peers: BTreeMap<IpAddr, String>,
    /// See [`overlay::TrustedRoutes::peers`].
    pub trusted_peers: BTreeSet<IpAddr>,
    /// The [privileged ports](crate::source_ports::CANDIDATES) on which the host has a TCP listener.
    pub listening: BTreeSet<u16>,
    /// The UDP port for gossip.
    pub gossip: u16,
    /// Its WireGuard private key.
    pub tunnel: Secret,
    /// The private key of its link to the hub.
    pub hub_key: Secret,
    /// Whether encrypted networks and the link to the hub use the kernel's WireGuard.
    pub wireguard_in_kernel: bool,
    /// The MTU of its underlay interface in bytes, less the overhead of the hub if there is one.
    pub underlay_mtu: u32,
    /// The measured paths to other hosts.
    pub paths: Arc<PathMtus>,
    /// The host-local state that persists across restarts.
    pub persisted: Arc<PersistentState>,
    /// The addresses of the host's interfaces, except link-local ones.
    pub interfaces: Interfaces,
    /// The parent interfaces of physical networks that exist on this host.
    pub parents: BTreeMap<String, HostLink>,
    /// Whether the host's own interfaces have IPv6.
    pub ipv6: bool,
    /// The host's IP forwarding settings.
    pub forwarding: overlay::forwarding::HostForwarding,
    /// The host's own routes and policy rules.
    pub routing: Arc<overlay::host_routing::HostRouting>,
    /// The TTL of DNS records, in seconds.
    pub dns_ttl: u32,
    /// Upstream DNS servers. Empty means those in the host's `/etc/resolv.conf`.
    pub dns_upstreams: Vec<SocketAddr>,
    /// The address of the host's DNS server, if it has one.
    pub dns_listen: Option<SocketAddr>,
    /// Whether sandboxes count their flows. It does not change while the agent runs.
    pub counts_flows: bool,
    /// Whether the eBPF fast path is loaded.
    pub fast_path: bool,
}

impl LocalNode {
    /// The source address of this host's tunnels; unspecified if the routing table chooses it.
    pub fn source(&self) -> IpAddr {
        match (self.by_route, self.underlay) {
            (false, address) => address,
            (true, IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
            (true, IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    /// The sandbox and interface of a local endpoint. `None` for a remote one, or if the local
    /// entry is missing, as it can be during an attach or detach.
    pub(crate) fn place(&self, endpoint: &Endpoint) -> Option<&LocalEndpoint> {
        (endpoint.node == self.id).then(|| self.persisted.endpoints.get(&endpoint.body.id))?
    }
}

/// An endpoint whose interface a container engine manages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineEndpoint {
    /// The path at which the engine mounts the sandbox's namespace; empty until the engine reports
    /// it.
    pub key: String,
    /// Whether the namespace is also mounted in overlayd's run directory.
    pub mounted: bool,
    /// An interface of the sandbox that is not overlayd's. If the default route uses such an
    /// interface, this field names that one.
    pub elsewhere: Option<EngineInterface>,
    /// The engine process that created the endpoint, if known. A restarted engine does not resume
    /// unfinished operations.
    pub daemon: Option<Process>,
}

/// A sandbox interface that belongs to the container engine, not to overlayd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineInterface {
    /// Its name in the sandbox.
    pub ifname: String,
    /// Its addresses, except link-local ones.
    pub addresses: Vec<IpNet>,
}

/// The host-local state that persists across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistentState {
    /// Sandboxes of this node's endpoints.
    pub endpoints: Places,
    /// The local endpoints that a container engine manages.
    #[serde(with = "as_map")]
    pub engines: OrdMap<EndpointId, EngineEndpoint>,
    /// The overlayd network of each Docker network, by Docker's id.
    pub docker_networks: BTreeMap<String, NetworkId>,
    /// The namespace path of each endpoint that was attached by path. The endpoint is deleted when
    /// that namespace is removed.
    #[serde(with = "as_map")]
    pub given: OrdMap<EndpointId, String>,
    /// Slot of each network's uplink, by VNI: slot `n` is the `n`th /31 of 169.254.240.0/20.
    pub uplinks: BTreeMap<u32, u16>,
    /// The published ports that the keeper last reported as bound. Only these are forwarded, so
    /// another program's traffic is never taken.
    pub held: BTreeSet<HostPort>,
    /// DNS servers that sandboxes use instead of the host's. Stored in the file's tail.
    #[serde(skip)]
    pub name_servers: OrdMap<String, Vec<IpAddr>>,
}

impl PersistentState {
    /// Returns a network's uplink slot, and assigns the lowest free one if it has none. `None` if
    /// all are taken.
    pub fn take_uplink(&mut self, vni: u32) -> Option<u16> {
        if let Some(slot) = self.uplinks.get(&vni) {
            return Some(*slot);
        }
        let taken: BTreeSet<u16> = self.uplinks.values().copied().collect();
        let free = (0..UPLINK_SLOTS).find(|slot| !taken.contains(slot))?;
        self.uplinks.insert(vni, free);
        Some(free)
    }
}

/// Addresses by interface.
pub type Interfaces = BTreeMap<String, BTreeSet<IpAddr>>;

/// Number of /31s in 169.254.240.0/20.
const UPLINK_SLOTS: u16 = 2048;
