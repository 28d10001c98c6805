//! Computes the desired [`NodeState`] from an [`Intent`].

mod egress;
mod fast_path;
pub(crate) mod floating;
mod host_routes;
mod hub;
mod mac_hosts;
mod mesh;
mod path_limit;
pub(crate) mod physical;
pub(crate) mod rules;
mod sandbox_routes;
mod traffic;
mod tunnel_ports;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use nft::{Elements, Family, Rules, Shape, Table, Value, add_element, element};
use types::link_local;

use crate::forwarding::{self, ForwardingMode, IPV4_SYSCTL, IPV6_SYSCTL, OVERLAY_ONLY};
use crate::intent::{Engine, Intent, LocalEndpoint, NetworkIntent, Tunnels};
use crate::names::{BRIDGE, UPLINK, WIREGUARD, alias, port_name, uplink_name};
use crate::policies;
use crate::state::{FdbEntry, Hop, Link, LinkKind, Namespace, NetnsKey, NodeState, Port, RouteKey};

/// The metric of fallback routes, so that a sandbox's own routes take precedence.
const LAST: u32 = 1 << 16;

/// Conntrack timeouts in seconds, for every namespace that may do NAT. A flow breaks if its entry
/// expires while it is idle. A half-closed TCP connection may wait long for its reply (the kernel's
/// default is a minute), and UDP flows with replies get five minutes (RFC 4787, section 4.3).
const TIMES: [(&str, u32); 2] = [
    ("net/netfilter/nf_conntrack_tcp_timeout_close_wait", 3600),
    ("net/netfilter/nf_conntrack_udp_timeout_stream", 300),
];

/// Whether new conntrack entries report their deletion.
pub(crate) const EVENTS_SYSCTL: &str = "net/netfilter/nf_conntrack_events";
/// How long conntrack keeps a connection after its first FIN.
pub(crate) const FIN_WAIT_SYSCTL: &str = "net/netfilter/nf_conntrack_tcp_timeout_fin_wait";
/// With a shorter timeout, the load balancer's rules take a half-closed connection for a closed one.
#[cfg(feature = "kernel")]
pub(crate) const MIN_FIN_WAIT_S: u32 = 32;
/// How long conntrack keeps a connection that both ends have closed.
pub(crate) const TIME_WAIT_SYSCTL: &str = "net/netfilter/nf_conntrack_tcp_timeout_time_wait";
/// The kernel's value.
#[cfg(feature = "kernel")]
pub(crate) const DEFAULT_TIME_WAIT_S: &str = "120";
/// Replaces the default, with which 2,200 connections a second fill a table. The number is
/// unusual, so that it can be told from an operator's.
pub(crate) const SHORT_TIME_WAIT_S: &str = "9";

impl NodeState {
    /// Computes the desired kernel state for an intent.
    pub fn from_intent(intent: &Intent) -> Self {
        let mut namespaces = BTreeMap::from([(NetnsKey::Host, host(intent))]);
        if let Some(tunnels) = &intent.tunnels {
            namespaces.insert(NetnsKey::Tunnels, sealed(intent, tunnels));
        }
        let physical_defaults = sandbox_routes::with_physical_default(intent);
        for (vni, network) in &intent.networks {
            namespaces.insert(NetnsKey::Network(*vni), hidden(intent, *vni, network));
            for own in network.endpoints.values() {
                let peer = (NetnsKey::Network(*vni), port_name(own.mac));
                let link = Link { mac: Some(own.mac), ..veth(network, peer) };
                endpoint(&mut namespaces, *vni, &network.gateways, own, link);
                floating::tolerate(&mut namespaces, own, network.floating.keys());
                let is_there = own.engine != Some(Engine { sandbox_mounted: false });
                if is_there && !own.ifname.is_empty() {
                    let ns = namespaces.entry(NetnsKey::Sandbox(own.sandbox.clone())).or_default();
                    if !own.default_route || own.fwmark.is_some() {
                        add_prefix_routes(ns, network, own);
                    }
                    if network.multicast && !physical_defaults.contains(own.sandbox.as_str()) {
                        sandbox_routes::multicast(ns, own);
                    }
                    sandbox_routes::add(ns, *vni, network, own);
                    path_limit::sandbox(ns, network, &own.ifname, &own.addresses);
                }
            }
        }
        for network in intent.physical.values() {
            for endpoint in network.endpoints.values() {
                physical::endpoint(&mut namespaces, network, endpoint);
                floating::tolerate(&mut namespaces, endpoint, network.floating.iter());
            }
        }
        let mut state = Self::default();
        // Sandboxes that need only loopback and a table mostly have the same rules, so they share
        // one value.
        let mut bare_by_rules = BTreeMap::new();
        for name in &intent.sandboxes {
            let key = NetnsKey::Sandbox(name.clone());
            if let Some(ns) = namespaces.get_mut(&key) {
                ns.links.insert("lo".into(), Link::loopback());
                continue;
            }
            let bare =
                bare_by_rules.entry(intent.rules.get(&key).map(Arc::as_ptr)).or_insert_with(|| {
                    let links = [("lo".into(), Link::loopback())].into();
                    with_rules(intent, &key, Namespace { links, ..Namespace::default() })
                });
            state.namespaces.insert(key, bare.clone());
        }
        for (key, ns) in namespaces {
            let ns = with_rules(intent, &key, ns);
            state.namespaces.insert(key, ns);
        }
        state
    }
}

/// Adds the intent's extra rules to a namespace, and the conntrack settings if it may do NAT. This
/// function is called only for managed namespaces, so rules for others are ignored.
fn with_rules(intent: &Intent, key: &NetnsKey, mut ns: Namespace) -> Arc<Namespace> {
    for (family, rules) in intent.rules.get(key).into_iter().flat_map(|tables| tables.iter()) {
        ns.tables.entry(*family).or_insert_with(Table::empty).merge(rules);
    }
    let translates = match key {
        NetnsKey::Host => !intent.networks.is_empty(),
        NetnsKey::Tunnels => false,
        NetnsKey::Network(_) | NetnsKey::Sandbox(_) => true,
    };
    if translates {
        ns.sysctls.extend(TIMES.map(|(path, seconds)| (path.to_string(), seconds.to_string())));
        // Strict tracking marks a segment outside the window as invalid, and so may every segment of
        // a connection whose handshake it missed. Such a segment skips the NAT and draws a reset.
        ns.sysctls.insert("net/netfilter/nf_conntrack_tcp_be_liberal".into(), "1".into());
        // By default, the loss of an entry is not reported if it was created while no agent ran.
        let events = if needs_events(intent, key) { "1" } else { "0" };
        ns.sysctls.insert(EVENTS_SYSCTL.into(), events.into());
    }
    if matches!(key, NetnsKey::Network(_) | NetnsKey::Sandbox(_)) {
        ns.sysctls.insert(TIME_WAIT_SYSCTL.into(), SHORT_TIME_WAIT_S.into());
        ns.sysctls.insert(FIN_WAIT_SYSCTL.into(), "120".into());
    }
    Arc::new(ns)
}

/// Only a router of the routing mesh has connections that the agent resumes.
fn needs_events(intent: &Intent, key: &NetnsKey) -> bool {
    let NetnsKey::Network(vni) = key else { return true };
    intent.networks.get(vni).is_some_and(|network| network.mesh.is_some())
}

fn host(intent: &Intent) -> Namespace {
    let mut ns = Namespace::default();
    for (vni, network) in &intent.networks {
        let Some(uplink) = &network.uplink else {
            continue;
        };
        let name = uplink_name(*vni);
        let peer = (NetnsKey::Network(*vni), UPLINK.to_string());
        ns.links.insert(name.clone(), veth(network, peer));
        for address in &uplink.host {
            ns.addresses.insert((name.clone(), *address));
        }
        // An internal network gets no host route. Its published ports use the uplink's own
        // addresses.
        for gateway in network.gateways.iter().filter(|_| !network.internal) {
            if let Some(via) = same_family(&uplink.inner, gateway.addr()) {
                ns.routes.insert(RouteKey::main(gateway.trunc()), Hop::via(&name, via));
            }
        }
        for address in &uplink.host {
            let (sysctl, current) = match address {
                IpNet::V4(_) => (IPV4_SYSCTL, &intent.forwarding.ipv4),
                IpNet::V6(_) => {
                    ns.sysctls.insert(accept_dad(&name), "0".into());
                    (IPV6_SYSCTL, &intent.forwarding.ipv6)
                }
            };
            if current.mode != ForwardingMode::Unrestricted {
                ns.sysctls.insert(sysctl.into(), OVERLAY_ONLY.into());
            }
        }
        mesh::host(&mut ns, *vni, uplink, network.mesh.is_some());
    }
    let tagged = intent.vlans.iter().map(|(name, tagged)| (name.clone(), Link::tagged(tagged)));
    ns.links.extend(tagged);
    ns.tables.insert(Family::Inet, host_table(intent));
    host_routes::add(&mut ns, intent);
    if let Some(link) = &intent.hub {
        hub::add(&mut ns, intent, link);
    }
    for (vni, network) in &intent.networks {
        path_limit::router(&mut ns, network, &uplink_name(*vni), &[]);
        fast_path::host(&mut ns, &intent.underlay, *vni, network);
    }
    ns
}

fn host_table(intent: &Intent) -> Table {
    let mut elements = mac_hosts::plain_elements(intent);
    for member in &intent.members.sources {
        let set = if member.is_ipv4() { "members4" } else { "members6" };
        add_element(&mut elements, set, element![*member]);
    }
    for (peer, interface) in &intent.underlay.vpn_peers {
        if Value::from(&**interface).is_plain() {
            let digit = policies::digit(*peer);
            add_element(&mut elements, format!("vpn_links{digit}"), element![*peer, &**interface]);
            add_element(&mut elements, format!("vpn_peers{digit}"), element![*peer]);
        }
    }
    if intent.underlay.trusted.is_some() {
        let routes = &intent.underlay.trusted_routes;
        for link in routes.untrusted_links.iter().filter(|link| Value::from(&***link).is_plain()) {
            add_element(&mut elements, "untrusted_links", element![&**link]);
        }
        for peer in &routes.peers {
            let set = format!("trusted_peers{}", policies::digit(*peer));
            add_element(&mut elements, set, element![*peer]);
        }
    }
    let mut ruleset = rules::host(&intent.underlay);
    let has_uplinks = intent.networks.values().any(|network| network.uplink.is_some());
    let is_hub = intent.hub.as_ref().is_some_and(|hub| hub.forwards);
    forwarding::restrict(&mut ruleset, &intent.forwarding, has_uplinks || is_hub);
    Table { shape: Shape::Rules(ruleset), elements }
}

/// The namespace for the VXLAN sockets of encrypted networks. Its only path to other hosts is the
/// WireGuard device.
fn sealed(intent: &Intent, tunnels: &Tunnels) -> Namespace {
    let mut ns = Namespace::default();
    ns.links.insert("lo".into(), Link::loopback());
    let link = Link {
        kind: LinkKind::Wireguard(tunnels.wireguard.clone()),
        mtu: Some(tunnels.mtu),
        alias: "overlayd".into(),
        ..Link::loopback()
    };
    ns.links.insert(WIREGUARD.into(), link);
    ns.addresses.insert((WIREGUARD.into(), tunnels.address.into()));
    let rules = rules::sealed(&intent.underlay.ports);
    let table = Table {
        shape: Shape::Rules(rules),
        elements: mac_hosts::encrypted_elements(intent, tunnels),
    };
    ns.tables.insert(Family::Inet, table);
    ns
}

fn hidden(intent: &Intent, vni: u32, network: &NetworkIntent) -> Namespace {
    let network = &*floating::with_holders(network);
    let mut ns = Namespace::default();
    ns.links.insert("lo".into(), Link::loopback());
    let bridge = Link { mac: Some(network.router_mac), ..link(network, LinkKind::Bridge) };
    ns.links.insert(BRIDGE.into(), bridge);
    tunnel_ports::add(&mut ns, intent, vni, network);
    for gateway in &network.gateways {
        ns.addresses.insert((BRIDGE.into(), *gateway));
    }
    for (range, via) in &network.routes {
        // A prefix without a gateway gets an on-link route. It is then unreachable, and does not
        // fall back to the uplink.
        let hop = Hop { device: BRIDGE.into(), gateway: *via, local: false, mtu: None };
        ns.routes.insert(RouteKey::main(*range), hop);
    }
    if let Some(uplink) = &network.uplink {
        ns.links.insert(UPLINK.into(), veth(network, (NetnsKey::Host, uplink_name(vni))));
        for address in &uplink.inner {
            ns.addresses.insert((UPLINK.into(), *address));
        }
        for address in &uplink.host {
            let key = RouteKey::main(default_destination(address.addr()));
            ns.routes.insert(key, Hop::via(UPLINK, address.addr()));
        }
    }
    for endpoint in network.endpoints.values() {
        let mut port = Link {
            master: Some(BRIDGE.into()),
            port: Some(Port::SANDBOX),
            ..veth(network, (NetnsKey::Sandbox(endpoint.sandbox.clone()), endpoint.ifname.clone()))
        };
        if endpoint.engine.is_some() {
            port.kind = LinkKind::Veth { peer: None };
        }
        let name = port_name(endpoint.mac);
        ns.links.insert(name.clone(), port);
        ns.fdb.insert((name, endpoint.mac), FdbEntry { vtep: None, bridge: true });
        for address in &endpoint.addresses {
            ns.neighbours.insert((BRIDGE.into(), address.addr()), endpoint.mac);
        }
    }
    for (mac, remote) in &network.remotes {
        for address in &remote.addresses {
            ns.neighbours.insert((BRIDGE.into(), *address), *mac);
        }
        if network.multicast {
            // IPv6 multicast is sent from the link-local address, which replies must resolve.
            ns.neighbours.insert((BRIDGE.into(), link_local(*mac).into()), *mac);
        }
    }
    for mac in network.routers.keys() {
        // The remote kernel responds at this address even while its agent is down.
        ns.neighbours.insert((BRIDGE.into(), link_local(*mac).into()), *mac);
    }
    if let Some(mesh) = &network.mesh {
        mesh::network(&mut ns, vni, network, mesh);
    }
    ns.sysctls = hidden_sysctls(network);
    let rules = rules::network(network.router_mac, network.internal);
    let table = Table { shape: Shape::Rules(rules), elements: Elements::new() };
    ns.tables.insert(Family::Inet, table);
    ns.tables.insert(Family::Bridge, guards_table(network));
    if !network.routes.is_empty() {
        let rules = Rules { ruleset: rules::routed_prefixes(&network.routes), ..Rules::default() };
        ns.tables.entry(Family::Inet).or_insert_with(Table::empty).merge(&rules);
    }
    if let Some(routers) = network.egress {
        let rules = egress::add_routes(&mut ns, vni, network, routers);
        ns.tables.entry(Family::Inet).or_insert_with(Table::empty).merge(&rules);
    }
    if network.multicast {
        let rules =
            Rules { ruleset: rules::multicast(network.tunnel_pattern()), ..Rules::default() };
        ns.tables.entry(Family::Bridge).or_insert_with(Table::empty).merge(&rules);
    }
    if network.records_traffic {
        let rules = Rules { ruleset: traffic::rules(network.tunnel_pattern()), ..Rules::default() };
        ns.tables.entry(Family::Bridge).or_insert_with(Table::empty).merge(&rules);
    }
    path_limit::router(&mut ns, network, BRIDGE, &network.gateways);
    if let Some(rules) = path_limit::bridge_rules(network) {
        ns.tables.entry(Family::Bridge).or_insert_with(Table::empty).merge(&rules);
    }
    if network.mesh.is_some() {
        ns.tables.entry(Family::Inet).or_insert_with(Table::empty).merge(&rules::server_resets());
    }
    if let Some(policies) = &network.policies {
        let rules = [
            (Family::Inet, policies::routed(network, policies)),
            (Family::Bridge, policies::bridged(network, policies)),
        ];
        for (family, rules) in rules {
            ns.tables.entry(family).or_insert_with(Table::empty).merge(&rules);
        }
    }
    fast_path::network(&mut ns, vni, network);
    ns
}

/// The sysctls of a network's namespace. A new namespace inherits IPv4 sysctls from the initial
/// one, so every relevant sysctl is set explicitly.
fn hidden_sysctls(network: &NetworkIntent) -> BTreeMap<String, String> {
    let mut sysctls: BTreeMap<String, String> = [
        ("net/ipv4/ip_forward", "1"),
        ("net/ipv6/conf/all/forwarding", "1"),
        ("net/ipv4/conf/all/rp_filter", "0"),
        ("net/ipv4/conf/default/rp_filter", "0"),
        ("net/ipv4/conf/br0/rp_filter", "0"),
        ("net/ipv4/conf/br0/accept_local", "1"),
        ("net/ipv4/conf/all/send_redirects", "0"),
        ("net/ipv4/conf/default/send_redirects", "0"),
        ("net/ipv4/conf/br0/send_redirects", "0"),
        // IPv6 is enabled on the bridge, but not on its ports.
        ("net/ipv6/conf/default/disable_ipv6", "1"),
        ("net/ipv6/conf/br0/disable_ipv6", "0"),
        ("net/ipv6/conf/br0/accept_dad", "0"),
        // The `inet` table is for routed traffic. Only the `bridge` table should see bridged
        // frames.
        ("net/bridge/bridge-nf-call-iptables", "0"),
        ("net/bridge/bridge-nf-call-ip6tables", "0"),
        ("net/bridge/bridge-nf-call-arptables", "0"),
    ]
    .map(|(k, v)| (k.to_string(), v.to_string()))
    .into();
    if network.uplink.is_some() {
        sysctls.insert("net/ipv4/conf/up0/rp_filter".into(), "0".into());
        sysctls.insert("net/ipv6/conf/up0/disable_ipv6".into(), "0".into());
        sysctls.insert(accept_dad(UPLINK), "0".into());
    }
    sysctls
}

fn guards_table(network: &NetworkIntent) -> Table {
    let mut elements: Elements = Elements::new();
    for endpoint in network.endpoints.values() {
        let port = port_name(endpoint.mac);
        let mut add = |set, value: Value| add_element(&mut elements, set, element![&*port, value]);
        add("port_mac", endpoint.mac.into());
        let addresses = endpoint.addresses.iter().map(IpNet::addr);
        let addresses = addresses.chain([link_local(endpoint.mac).into()]);
        for address in addresses.clone() {
            add(if address.is_ipv4() { "port_ip4" } else { "port_ip6" }, address.into());
        }
        let has = |ip: &IpAddr| endpoint.addresses.iter().any(|own| own.addr() == *ip);
        for (range, _) in network.routes.iter().filter(|(_, via)| via.as_ref().is_some_and(has)) {
            let set = if range.addr().is_ipv4() { "port_net4" } else { "port_net6" };
            add(set, (*range).into());
        }
        for address in addresses {
            if let IpAddr::V6(address) = address {
                let target = Value::Raw(address.octets());
                add_element(&mut elements, "nd_targets", element![target.clone()]);
                add_element(&mut elements, "nd_macs", element![target => endpoint.mac]);
            }
        }
    }
    Table { shape: Shape::Rules(rules::guards(network.tunnel_pattern())), elements }
}

/// Routes a network's routed prefixes through its gateway, in a sandbox whose default routes may
/// use another interface. The endpoint that is the prefix's gateway gets no such route.
fn add_prefix_routes(ns: &mut Namespace, network: &NetworkIntent, own: &LocalEndpoint) {
    let is_own = |ip: &IpAddr| own.addresses.iter().any(|own| own.addr() == *ip);
    for (range, _) in network.routes.iter().filter(|(_, via)| !via.as_ref().is_some_and(is_own)) {
        if let Some(gateway) = same_family(&network.gateways, range.addr()) {
            // The sandbox's own routes take precedence.
            let key = RouteKey { metric: LAST, ..RouteKey::main(*range) };
            ns.routes.entry(key).or_insert(Hop::via(&own.ifname, gateway));
        }
    }
}

/// Adds an endpoint's objects to its sandbox. `link` is its interface.
pub(crate) fn endpoint(
    namespaces: &mut BTreeMap<NetnsKey, Namespace>,
    vni: u32,
    gateways: &[IpNet],
    endpoint: &LocalEndpoint,
    link: Link,
) {
    if endpoint.engine == Some(Engine { sandbox_mounted: false }) {
        return;
    }
    let ns = namespaces.entry(NetnsKey::Sandbox(endpoint.sandbox.clone())).or_default();
    match endpoint.engine {
        None => sandbox(ns, vni, gateways, endpoint, link),
        // The engine manages the interface. overlayd adds only loopback, its tables and the reply
        // routes.
        Some(_) => {
            ns.links.insert("lo".into(), Link::loopback());
            answers(ns, vni, gateways, endpoint);
        }
    }
}

fn sandbox(ns: &mut Namespace, vni: u32, gateways: &[IpNet], endpoint: &LocalEndpoint, link: Link) {
    ns.links.insert("lo".into(), Link::loopback());
    let name = &endpoint.ifname;
    ns.links.insert(name.clone(), link);
    for address in &endpoint.addresses {
        ns.addresses.insert((name.clone(), *address));
        if address.addr().is_ipv6() {
            // Enable IPv6, which container engines disable in sandboxes without an IPv6 address.
            ns.sysctls.insert(format!("net/ipv6/conf/{name}/disable_ipv6"), "0".into());
            ns.sysctls.insert(accept_dad(name), "0".into());
        }
        let Some(via) = same_family(gateways, address.addr()) else { continue };
        let destination = default_destination(via);
        if endpoint.default_route {
            ns.routes.entry(RouteKey::main(destination)).or_insert(Hop::via(name, via));
        }
    }
    answers(ns, vni, gateways, endpoint);
}

/// Adds an on-link default route through a device, for the address family of `like`.
pub(crate) fn default_by_device(ns: &mut Namespace, device: &str, like: IpAddr) {
    let hop = Hop::on_link(device);
    ns.routes.entry(RouteKey::main(default_destination(like))).or_insert(hop);
}

fn answers(ns: &mut Namespace, vni: u32, gateways: &[IpNet], endpoint: &LocalEndpoint) {
    let Some(fwmark) = endpoint.fwmark else { return };
    for address in &endpoint.addresses {
        if let Some(via) = same_family(gateways, address.addr()) {
            mesh::answers(ns, vni, fwmark, via, Hop::via(&endpoint.ifname, via));
        }
    }
}

/// The sysctl for duplicate address detection, which is unnecessary because one allocator assigns
/// all addresses. While the link-local address is tentative, for a second or two, the kernel
/// resolves no neighbours for forwarded packets.
fn accept_dad(device: &str) -> String {
    format!("net/ipv6/conf/{device}/accept_dad")
}

fn veth(network: &NetworkIntent, peer: (NetnsKey, String)) -> Link {
    link(network, LinkKind::Veth { peer: Some(peer) })
}

fn link(network: &NetworkIntent, kind: LinkKind) -> Link {
    Link {
        kind,
        mac: None,
        mtu: Some(network.mtu),
        up: true,
        master: None,
        port: None,
        alias: alias(&network.name),
    }
}

fn same_family(addresses: &[IpNet], like: IpAddr) -> Option<IpAddr> {
    addresses.iter().map(IpNet::addr).find(|a| a.is_ipv4() == like.is_ipv4())
}

fn default_destination(like: IpAddr) -> IpNet {
    match like {
        IpAddr::V4(_) => IpNet::V4(Ipv4Net::default()),
        IpAddr::V6(_) => IpNet::V6(Ipv6Net::default()),
    }
}
