//! The crate's input: the networks and endpoints that this host should provide.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ipnet::{IpNet, Ipv6Net};
use nft::Tables;
use types::MacAddr;
use types::spec::Protocol;

use crate::members::Members;
use crate::names::{ANY_TUNNEL, SECOND_TUNNEL, TUNNEL};
use crate::sharing::{Parent, Sharing, Vlan};
use crate::state::{NetnsKey, Wireguard};

/// Everything that this host's data plane should provide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intent {
    /// This host's underlay address and ports.
    pub underlay: Underlay,
    /// The underlay addresses of the other members. VXLAN from any other source is dropped.
    pub members: Members,
    /// The kernel WireGuard device, if it is in use. Otherwise encrypted networks get a TAP, and
    /// the process that has the TAP open encrypts their frames.
    pub tunnels: Option<Tunnels>,
    /// The link to the hub, if the cluster has one.
    pub hub: Option<HubLink>,
    /// The overlay networks that have a local endpoint, by VNI. Any other is removed from this
    /// host.
    pub networks: BTreeMap<u32, NetworkIntent>,
    /// The physical networks that have a local endpoint, by VNI.
    pub physical: BTreeMap<u32, PhysicalIntent>,
    /// The VLAN interfaces that physical networks need, by name. A VLAN interface that overlayd did
    /// not create is never changed or removed.
    pub vlans: BTreeMap<String, Vlan>,
    /// The host's IP forwarding settings. They decide whether forwarding is restricted to overlay
    /// traffic.
    pub forwarding: crate::forwarding::HostForwarding,
    /// The host's own routes and policy rules. They decide whether replies of published ports need
    /// policy routing.
    pub routing: Arc<crate::host_routing::HostRouting>,
    /// The sandboxes that get DNS. Their loopback device is brought up even if they have no
    /// endpoint.
    pub sandboxes: OrdSet<String>,
    /// Additional nftables rules for the host, its networks and its sandboxes. Rules for any other
    /// namespace are ignored.
    pub rules: OrdMap<NetnsKey, Tables>,
}

/// This host's underlay address and ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Underlay {
    /// The source address of VXLAN packets. If it is unspecified, the routing table chooses one per
    /// peer.
    pub address: IpAddr,
    /// The peers that get VXLAN only through a VPN, each with that VPN's interface.
    pub vpn_peers: BTreeMap<IpAddr, String>,
    /// The ranges that plain VXLAN may be sent from and to. `None` allows all addresses, and also
    /// the link to the hub.
    pub trusted: Option<Vec<IpNet>>,
    /// The peers that get no VXLAN through untrusted interfaces. It applies only with `trusted`.
    pub trusted_routes: TrustedRoutes,
    /// The source ports of outbound TCP connections that a workload opens from a port below 1024.
    /// With `None`, they get ephemeral ports as all others do.
    pub privileged_ports: Option<RangeInclusive<u16>>,
    /// The UDP port of this host's agent.
    pub gossip_port: u16,
    /// UDP ports, the same on every host of the cluster.
    pub ports: Ports,
}

/// Keeps plain VXLAN off a public interface, whose default route matches the private peers while
/// their own link is down.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustedRoutes {
    /// The addresses that this host has reached through an interface that is not untrusted. Others
    /// may use any interface, as they do with policy-based IPsec.
    pub peers: BTreeSet<IpAddr>,
    /// The interfaces that have an untrusted address. An interface with an advertised trusted address
    /// is exempt.
    pub untrusted_links: BTreeSet<String>,
}

impl TrustedRoutes {
    /// Whether plain VXLAN to `peer` may leave through `link`.
    pub fn allows(&self, peer: IpAddr, link: &str) -> bool {
        !(self.peers.contains(&peer) && self.untrusted_links.contains(link))
    }
}

/// UDP ports of the data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// Plain VXLAN.
    pub vxlan: u16,
    /// WireGuard.
    pub wireguard: u16,
    /// VXLAN inside WireGuard. This port never appears on the underlay.
    pub encrypted: u16,
}

/// The kernel WireGuard device that all encrypted networks of this host share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnels {
    /// The device's key, port and peers.
    pub wireguard: Wireguard,
    /// This host's address inside the tunnels, with the prefix that all hosts share.
    pub address: Ipv6Net,
    /// The MTU inside the tunnels, in bytes.
    pub mtu: u32,
    /// The tunnel address of each peer to which this host sends plain VXLAN, by its VTEP. Such a
    /// peer may still choose to send through WireGuard.
    pub plain_peers: BTreeMap<IpAddr, IpAddr>,
}

/// The WireGuard link between this host and the hub, or on the hub, to all members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubLink {
    /// This host's relay address, with the prefix that all members share.
    pub address: IpNet,
    /// The link's MTU, in bytes.
    pub mtu: u32,
    /// Its UDP port.
    pub port: u16,
    /// The kernel device's configuration. Without it the link is a TUN, and the process that has the
    /// TUN open encrypts its packets.
    pub wireguard: Option<Wireguard>,
    /// Whether this host is the hub.
    pub forwards: bool,
    /// The relay addresses of the managers, which may connect with SSH.
    pub managers: BTreeSet<IpAddr>,
    /// The relay addresses of the members to which this host has a direct path.
    pub direct: BTreeSet<IpAddr>,
    /// The underlay addresses of the members whose direct tunnel has failed, and is relayed.
    pub detours: BTreeSet<IpAddr>,
}

/// One overlay network on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkIntent {
    /// The network's name, used in link aliases.
    pub name: String,
    /// The MTU of its endpoints, in bytes.
    pub mtu: u32,
    /// Set while a path to another host of the network is too narrow for `mtu`.
    pub path_limit: Option<PathLimit>,
    /// Whether frames may leave this host only inside WireGuard.
    pub encrypted: bool,
    /// Set if the network's encrypted port is [`SECOND_TUNNEL`]. The prefix contains the VTEPs behind
    /// that port. [`TUNNEL`] then carries plain VXLAN, or is absent if `encrypted` is set.
    pub second_tunnel: Option<IpNet>,
    /// The anycast gateway in each family, with the subnet's prefix length.
    pub gateways: Vec<IpNet>,
    /// MAC of this node's bridge.
    pub router_mac: MacAddr,
    /// Whether the network is cut off from the outside: only replies leave through the uplink, and
    /// the host has no route into it.
    pub internal: bool,
    /// Whether multicast and broadcast reach the other hosts of the network.
    pub multicast: bool,
    /// Whether the network has the link and the rules that the eBPF fast path needs.
    pub fast_path: bool,
    /// Whether the bridge records the remote MACs that it exchanges traffic with.
    pub records_traffic: bool,
    /// The veth pair to the host. An internal network has one only while it publishes a port.
    pub uplink: Option<Uplink>,
    /// Prefixes that are routed through an endpoint, each with that endpoint's address. A prefix is
    /// unreachable while the address is `None`.
    pub routes: BTreeMap<IpNet, Option<IpAddr>>,
    /// The routers of the egress hosts, if outbound connections leave through another host.
    pub egress: Option<EgressRouters>,
    /// The reserved addresses that sandboxes may add to their interfaces, each with the MAC of the
    /// endpoint that holds it.
    pub floating: BTreeMap<IpAddr, Option<MacAddr>>,
    /// Routing mesh parameters, while the network has published ports.
    pub mesh: Option<Mesh>,
    /// The network policies; `None` allows all traffic.
    pub policies: Option<Policies>,
    /// The local endpoints whose outbound traffic the router must see, if the network has the rules
    /// of [`outbound`](crate::outbound).
    pub restricted: Option<OrdSet<MacAddr>>,
    /// Endpoints on this host, by a key that is stable for the endpoint's life.
    pub endpoints: OrdMap<String, LocalEndpoint>,
    /// Endpoints on other hosts, by MAC.
    pub remotes: OrdMap<MacAddr, RemoteEndpoint>,
    /// The other hosts of the network, by the MAC of their router.
    pub routers: OrdMap<MacAddr, RemoteRouter>,
}

impl NetworkIntent {
    /// The bridge port for plain VXLAN, if the network has one.
    pub fn plain_port(&self) -> Option<&'static str> {
        (!self.encrypted).then_some(TUNNEL)
    }

    /// The bridge port for WireGuard, if the network has one.
    pub fn encrypted_port(&self) -> Option<&'static str> {
        match self.second_tunnel {
            Some(_) => Some(SECOND_TUNNEL),
            None => self.encrypted.then_some(TUNNEL),
        }
    }

    /// Whether the network has both a plain and an encrypted port.
    pub fn has_both_ports(&self) -> bool {
        !self.encrypted && self.second_tunnel.is_some()
    }

    /// Whether frames to a VTEP travel inside WireGuard.
    pub fn is_encrypted_to(&self, vtep: IpAddr) -> bool {
        self.encrypted || self.second_tunnel.is_some_and(|prefix| prefix.contains(&vtep))
    }

    /// The interface name that matches the network's tunnel ports in a rule.
    pub fn tunnel_pattern(&self) -> &'static str {
        if self.second_tunnel.is_some() { ANY_TUNNEL } else { TUNNEL }
    }

    /// The MAC of each remote router and endpoint, with its VTEP.
    pub(crate) fn vteps(&self) -> impl Iterator<Item = (MacAddr, IpAddr)> {
        let routers = self.routers.iter().map(|(mac, router)| (*mac, router.vtep));
        routers.chain(self.remotes.iter().map(|(mac, remote)| (*mac, remote.vtep)))
    }
}

/// The router of the egress host in each address family. A family without one leaves through this
/// host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EgressRouters {
    /// The router for IPv4.
    pub ipv4: Option<MacAddr>,
    /// The router for IPv6.
    pub ipv6: Option<MacAddr>,
}

/// The largest packets that this host sends into a network, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathLimit {
    /// The largest packet that fits every path after encapsulation. The TCP MSS is clamped to fit
    /// it.
    pub unfragmented: u32,
    /// The MTU of IPv4 routes. A packet larger than `unfragmented` is fragmented after
    /// encapsulation.
    pub ipv4: u32,
    /// The MTU of IPv6 routes.
    pub ipv6: u32,
}

/// The lowest MTU of an interface with IPv6 (RFC 8200, section 5). Hosts use IPv6 between them on
/// every network.
pub const IPV6_MIN_MTU: u32 = 1280;

/// Routing parameters of the routing mesh. Replies on connections that arrived through another node
/// are marked and routed to a placeholder neighbour. The rules then replace its MAC with that of
/// the node's router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mesh {
    /// The packet mark bit that identifies replies to route back through another node.
    pub mark: u32,
    /// The placeholder neighbour's link-local address, which no interface has.
    pub neighbour: Ipv6Addr,
    /// The placeholder neighbour's MAC, which no interface has.
    pub mac: MacAddr,
    /// A second placeholder, for the encrypted port of a network that has both ports. The bridge
    /// chooses the port before the MAC is replaced. It gets the packets whose mark is exactly `mark`.
    pub second: Option<(Ipv6Addr, MacAddr)>,
}

/// A veth pair between a network's namespace and the host, with one host-local subnet per family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    /// Addresses of the host's end, one per family.
    pub host: Vec<IpNet>,
    /// Addresses of the network's end, one per family.
    pub inner: Vec<IpNet>,
}

/// An interface in a sandbox on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalEndpoint {
    /// The sandbox: its namespace is mounted at `<run-dir>/netns/sb-<sandbox>`.
    pub sandbox: String,
    /// Name of the interface inside the sandbox: `eth0`, `eth1`…
    pub ifname: String,
    /// Its MAC.
    pub mac: MacAddr,
    /// Its addresses, with the subnet's prefix length.
    pub addresses: Vec<IpNet>,
    /// Whether the sandbox's default routes use this network's gateways.
    pub default_route: bool,
    /// Whether outbound traffic uses this network although the default routes use another.
    pub overrides_default: bool,
    /// The mark of packets that use this network's gateways, whatever the sandbox's other routes
    /// say.
    pub fwmark: Option<Fwmark>,
    /// Set if a container engine manages the sandbox's end of the link.
    pub engine: Option<Engine>,
}

/// A container engine that moves an interface into its sandbox, names it, and configures its
/// addresses and routes.
///
/// overlayd manages only the bridge's end. `Kernel::make_engine_pair` creates both ends on request,
/// and neither is ever recreated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Engine {
    /// Whether the sandbox's namespace is mounted, so that nftables tables can be written in it.
    pub sandbox_mounted: bool,
}

/// The firewall mark of replies on connections that arrived through one interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fwmark {
    /// The mark.
    pub mark: u32,
    /// The bits of the mark that are compared.
    pub mask: u32,
}

/// An endpoint on another host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteEndpoint {
    /// The VTEP of its host: the underlay address, or the tunnel address if the path is
    /// encrypted.
    pub vtep: IpAddr,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
}

/// Another member that takes part in a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteRouter {
    /// The member's VTEP, as for [`RemoteEndpoint`].
    pub vtep: IpAddr,
}

/// A physical network on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PhysicalIntent {
    /// The network's name, used in link aliases.
    pub name: String,
    /// Identifies the network. It is not sent on the wire.
    pub vni: u32,
    /// The MTU of endpoints in bytes, at most the parent's. `None` leaves it unchanged.
    pub mtu: Option<u32>,
    /// The host interface that is connected to the network.
    pub parent: Parent,
    /// The MTU of ports on the parent, in bytes, if the parent is a bridge.
    ///
    /// `None` while the bridge is missing or unusable. The ports then stay detached instead of
    /// being deleted, because a container engine never takes a replacement interface.
    pub port_mtu: Option<u32>,
    /// How sandboxes attach to the parent.
    pub sharing: Sharing,
    /// The reserved addresses that sandboxes may add to their interfaces.
    pub floating: BTreeSet<IpAddr>,
    /// The network's routers, at most one per family, with the subnet's prefix length.
    pub gateways: Vec<IpNet>,
    /// Endpoints on this host, by a key that is stable for the endpoint's life.
    pub endpoints: OrdMap<String, LocalEndpoint>,
}

/// The network policies of one network, resolved to addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policies {
    /// The isolated (default deny) endpoints on all hosts, by MAC. Endpoints with the same allow
    /// rules share a group number, from 1 to 2³¹ - 1.
    pub isolated: OrdMap<MacAddr, u32>,
    /// The allow rules. Replies always pass.
    pub allowed: BTreeSet<AllowRule>,
    /// Whether connections are recorded: see [`SEEN`](crate::policies::SEEN).
    pub record_connections: bool,
}

/// Allows traffic to a group of isolated endpoints. The first field is the group number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AllowRule {
    /// All traffic from the endpoint with this address.
    Host(u32, IpAddr),
    /// Traffic from the endpoint with this address to one port.
    Port(u32, IpAddr, ProtocolPort),
    /// Traffic from any source to one port, also from outside the network if the port is published.
    AnySource(u32, ProtocolPort),
    /// Traffic to one port that another host's routing mesh forwards.
    Mesh(u32, ProtocolPort),
}

/// A protocol and a port.
pub type ProtocolPort = (Protocol, u16);
