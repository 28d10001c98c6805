//! The crate's input: what this host should take part in, in the words of networks and endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use imbl::{OrdMap, OrdSet};
use ipnet::{IpNet, Ipv6Net};
use nft::Tables;
use words::MacAddr;
use words::spec::Protocol;

use crate::sharing::{Parent, Sharing, Tagged};
use crate::state::{NetnsKey, Wireguard};

/// Everything that this host's data plane should carry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intent {
    /// This host's place in the underlay.
    pub underlay: Underlay,
    /// Verified underlay addresses of the other members, of each at least the one that it is sent to: VXLAN from anyone else is dropped.
    pub members: BTreeSet<Vec<IpAddr>>,
    /// The kernel's own WireGuard, if that carries encrypted networks. Otherwise their frames leave this host by the file of a TAP alone, and
    /// whoever has that open carries them.
    pub tunnels: Option<Tunnels>,
    /// The networks with a local endpoint, by VNI. Every other network of ours is removed.
    pub networks: BTreeMap<u32, NetworkIntent>,
    /// Physical networks with a local endpoint, by VNI, which is a number like another there.
    pub physical: BTreeMap<u32, PhysicalIntent>,
    /// VLANs that physical networks are on here, by name of the interface. One that is there already stays as it is, and stays.
    pub tagged: BTreeMap<String, Tagged>,
    /// Sandboxes that are served names, also if nothing else of ours is there: then their loopback device alone is up.
    pub sandboxes: OrdSet<String>,
    /// Rules beside our own, for the tables of this host, its networks and its sandboxes. Those for another namespace are left out.
    pub rules: OrdMap<NetnsKey, Tables>,
}

/// This host's place in the underlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Underlay {
    /// Source of this host's VXLAN; unspecified where its routes say by which link each host is reached.
    pub address: IpAddr,
    /// UDP port where this host's agent listens to the others.
    pub gossip: u16,
    /// UDP ports, the same on every host of the cluster.
    pub ports: Ports,
}

/// UDP ports of the data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// Plain VXLAN.
    pub vxlan: u16,
    /// WireGuard.
    pub wireguard: u16,
    /// VXLAN inside WireGuard: never on the wire.
    pub encrypted: u16,
}

/// This host's WireGuard device, which carries all its encrypted networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnels {
    /// Its key, and those of others.
    pub wireguard: Wireguard,
    /// This host's address inside, and the subnet that all hosts have theirs in.
    pub address: Ipv6Net,
    /// Bytes of MTU inside.
    pub mtu: u32,
}

/// One network on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkIntent {
    /// For people: goes into link aliases.
    pub name: String,
    /// Bytes of MTU inside.
    pub mtu: u32,
    /// Its frames leave this host inside WireGuard or not at all.
    pub encrypted: bool,
    /// The anycast gateway in each family, with the subnet's prefix length.
    pub gateways: Vec<IpNet>,
    /// MAC of this node's bridge.
    pub router_mac: MacAddr,
    /// Nothing that a sandbox begins leaves by the uplink, and the host does not route into the network: only answers pass.
    pub internal: bool,
    /// Whether multicast and broadcast go to all hosts that take part, and not only to the sandboxes here.
    pub multicast: bool,
    /// The way to the host. An internal network has one only while it publishes a port.
    pub uplink: Option<Uplink>,
    /// Ranges beyond it that an endpoint leads to, by that endpoint's address; nothing leads there while that is not known.
    pub routes: BTreeMap<IpNet, Option<IpAddr>>,
    /// The router by which leaves what its endpoints begin with the outside, if that is another host's.
    pub egress: Option<MacAddr>,
    /// What its published ports take, while it has any.
    pub mesh: Option<Mesh>,
    /// Who may reach whom, unless everybody may reach everybody.
    pub policies: Option<Policies>,
    /// Endpoints on this host, by a key that is stable for the endpoint's life.
    pub endpoints: OrdMap<String, LocalEndpoint>,
    /// Endpoints on other hosts, by MAC.
    pub remotes: OrdMap<MacAddr, RemoteEndpoint>,
    /// The other members that take part, by their router's MAC.
    pub routers: BTreeMap<MacAddr, RemoteRouter>,
}

/// What the rules of published ports take besides themselves: answers of connections that came in by another node are marked, and go by one
/// neighbour, whose MAC the rules replace by that of the node's router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mesh {
    /// The bit that every such mark has.
    pub mark: u32,
    /// The neighbour: a link-local address that nobody has.
    pub neighbour: Ipv6Addr,
    /// Its MAC, which nobody has either.
    pub mac: MacAddr,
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
    /// Whether the sandbox's default routes go by this network's gateways.
    pub default_route: bool,
    /// On an interface without the default routes: which packets go by this network's gateways all the same.
    pub fwmark: Option<Fwmark>,
    /// The container engine that has the end in the sandbox, if one has.
    pub engine: Option<Engine>,
}

/// A container engine that takes an interface, moves it into its sandbox, names it and gives it addresses and routes. Then the bridge's end
/// alone is ours: the kernel driver's `make_engine_pair` makes both on the engine's demand, and neither is made anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Engine {
    /// Its sandbox is mounted, so that there can be tables in it.
    pub sandbox_mounted: bool,
}

/// Packets with this mark under this mask are answers of connections that came in by an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fwmark {
    /// The mark.
    pub mark: u32,
    /// Its bits that count.
    pub mask: u32,
}

/// An endpoint on another host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteEndpoint {
    /// Where its host takes VXLAN: its underlay address, or the one inside its tunnels if the network is encrypted.
    pub vtep: IpAddr,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
}

/// Another member that takes part in a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteRouter {
    /// Where it takes VXLAN, as for [`RemoteEndpoint`].
    pub vtep: IpAddr,
}

/// A physical network on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PhysicalIntent {
    /// For people: goes into link aliases.
    pub name: String,
    /// VNI, which is a number like another there.
    pub vni: u32,
    /// Bytes of MTU, the parent's at most; `None` leaves what stands.
    pub mtu: Option<u32>,
    /// The interface of the host that is on it.
    pub parent: Parent,
    /// Bytes of MTU that ports on the parent have, if that is a bridge. `None` while it is missing or unfit: then they wait for it, since an engine
    /// never gets its ends again.
    pub ports: Option<u32>,
    /// How the sandboxes' links share that.
    pub sharing: Sharing,
    /// The routers there, one of each family at most, with the subnet's prefix length.
    pub gateways: Vec<IpNet>,
    /// Endpoints on this host, by a key that is stable for the endpoint's life.
    pub endpoints: OrdMap<String, LocalEndpoint>,
}

/// Who may reach the closed endpoints of a network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policies {
    /// Endpoints that are reached only as allowed, on whatever host, by their MAC. Those that the same may reach share a number, from 1 to 2³¹ - 1.
    pub closed: OrdMap<MacAddr, u32>,
    /// What reaches them; answers pass.
    pub allowed: BTreeSet<Allowed>,
    /// Whether it is written down who connects to whom: see [`SEEN`](crate::policies::SEEN).
    pub watched: bool,
}

/// Something that reaches closed endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Allowed {
    /// Everything that an endpoint with this address sends to those of this number.
    Host(u32, IpAddr),
    /// What an endpoint with this address sends to a port of theirs.
    Port(u32, IpAddr, ProtocolPort),
    /// What anybody sends to a port of theirs, also from outside the network, if it is published.
    Anybody(u32, ProtocolPort),
}

/// A protocol and a port.
pub type ProtocolPort = (Protocol, u16);
