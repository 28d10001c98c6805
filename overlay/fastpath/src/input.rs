//! Extracts from an intent what the fast path depends on, and decides which kinds of a network's
//! traffic may use it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ipnet::IpNet;
use overlay::policies::AllowRule;
use overlay::{Intent, LocalEndpoint, MacAddr, NetworkIntent, RemoteEndpoint, RemoteRouter};

/// The route to another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The index of the underlay device, in the host's namespace.
    pub device: u32,
    /// This host's address on that route.
    pub source: IpAddr,
    /// Whether the device receives through a bridge, where netfilter may run before tc.
    pub is_bridged: bool,
}

/// The hosts that the fast path may exchange packets with, by VTEP.
pub type Peers = BTreeMap<IpAddr, Peer>;

/// The eligible networks and the usable peers. It shares the intent's large maps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Input {
    pub(crate) networks: BTreeMap<u32, NetworkInput>,
    pub(crate) peers: Peers,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct NetworkInput {
    pub(crate) settings: Settings,
    pub(crate) locals: OrdMap<String, LocalEndpoint>,
    pub(crate) remotes: OrdMap<MacAddr, RemoteEndpoint>,
    pub(crate) routers: OrdMap<MacAddr, RemoteRouter>,
    pub(crate) isolated: OrdMap<MacAddr, u32>,
    pub(crate) restricted: OrdSet<MacAddr>,
    pub(crate) allowed: Arc<BTreeSet<AllowRule>>,
}

/// The settings of a network. A change to any of them may recreate the network's links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) mtu: u32,
    pub(crate) udp_port: u16,
    /// The source address of the VXLAN device; `None` if the network is encrypted.
    pub(crate) underlay: Option<IpAddr>,
    pub(crate) router: [u8; 6],
    /// The IPv4 and the IPv6 gateway.
    pub(crate) gateways: [Option<IpNet>; 2],
    /// The addresses of the network's end of the uplink, likewise.
    pub(crate) uplink: [Option<IpNet>; 2],
    /// Whether the traffic of published ports is fast.
    pub(crate) has_mesh: bool,
    /// Whether outbound traffic is fast.
    pub(crate) has_outbound: bool,
}

impl Input {
    pub(crate) fn new(intent: &Intent, peers: &Peers) -> Self {
        let networks = intent
            .networks
            .iter()
            .filter_map(|(vni, network)| Some((*vni, NetworkInput::new(intent, network)?)));
        Self { networks: networks.collect(), peers: peers.clone() }
    }
}

impl NetworkInput {
    fn new(intent: &Intent, network: &NetworkIntent) -> Option<Self> {
        let policies = network.policies.clone().unwrap_or_default();
        if !network.fast_path || policies.record_connections {
            return None;
        }
        // The programs neither encrypt nor enforce a path limit.
        let may_leave = !network.encrypted && network.path_limit.is_none();
        // They also know no route but the default one.
        let may_route = may_leave && network.routes.is_empty();
        let settings = Settings {
            mtu: network.mtu,
            udp_port: intent.underlay.ports.vxlan,
            underlay: (!network.encrypted).then_some(intent.underlay.address),
            router: network.router_mac.0,
            gateways: by_family(&network.gateways),
            uplink: network
                .uplink
                .as_ref()
                .map(|uplink| by_family(&uplink.inner))
                .unwrap_or_default(),
            has_mesh: may_route && network.mesh.is_some(),
            has_outbound: may_route && !network.internal && network.egress.is_none(),
        };
        Some(Self {
            settings,
            locals: network.endpoints.clone(),
            remotes: if may_leave { network.remotes.clone() } else { OrdMap::new() },
            routers: if settings.has_mesh { network.routers.clone() } else { OrdMap::new() },
            isolated: policies.isolated,
            restricted: network.restricted.clone().unwrap_or_default(),
            allowed: policies.allowed.into(),
        })
    }
}

fn by_family(addresses: &[IpNet]) -> [Option<IpNet>; 2] {
    [true, false].map(|ipv4| addresses.iter().find(|net| net.addr().is_ipv4() == ipv4).copied())
}
