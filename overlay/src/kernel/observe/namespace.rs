//! Reads all managed objects of one namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use netlink_packet_route::link::{LinkAttribute, LinkExtentMask, LinkMessage};
use netlink_packet_route::neighbour::NeighbourMessage;
use netlink_packet_route::route::RouteMessage;
use netlink_packet_route::rule::RuleMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nft::{Elements, Shape, Table};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use types::MacAddr;

use super::sandbox_addresses::{self, SandboxAddresses};
use crate::kernel::error::{NetlinkError, ObserveError};
use crate::kernel::host::sysctl_files::SysctlFiles;
use crate::kernel::host::sysctls;
use crate::kernel::netlink::addresses;
use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::client::{errno, has_ipv6};
use crate::kernel::netlink::decode::{self, RawLink};
use crate::kernel::netlink::encode::ROUTE_PROTOCOL;
use crate::kernel::netns::Netns;
use crate::kernel::nftables::reader::{WantedNames, WantedTables};
use crate::kernel::nftables::writer::{Tables, Writers, close};
use crate::kernel::prefix_routes::drop_unrouted_addresses;
use crate::kernel::wireguard;
use crate::names::{BRIDGE, HUB_LINK, LEAVING_GROUP, LINK_GROUP, bridge_port_of, is_for_engine};
use crate::plan::sysctl_device;
use crate::state::{FdbEntry, Hop, Link, LinkKind, Namespace, NetnsKey, RouteKey};

/// The time limit for reading a sandbox, excluding its tables.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The most unwanted objects that are removed one by one in a sandbox. A sandbox with more links,
/// addresses, routes and rules is treated as unreadable. The limit is also the margin in the check
/// that rewrites a table with too many elements.
const MAX_EXTRA_OBJECTS: usize = 256;
/// An upper bound on the size of one element in a dump.
const ELEMENT_BYTES: usize = 256;

/// What was found in a namespace.
pub(crate) struct NamespaceDump {
    /// The objects that overlayd manages.
    pub(crate) seen: Namespace,
    /// Its links as the kernel has them.
    pub(crate) raw: Vec<RawLink>,
    /// Addresses of the neighbours of a network or a sandbox; `None` if they are too many.
    pub(crate) neighbours: Option<Vec<IpAddr>>,
    /// The addresses on all interfaces, if the namespace is a sandbox.
    pub(crate) addresses: Option<SandboxAddresses>,
}

/// Reads a namespace.
pub(crate) async fn namespace(
    key: &NetnsKey,
    ns: &Netns,
    desired: Option<Arc<Namespace>>,
    writers: &Writers,
) -> Result<NamespaceDump, ObserveError> {
    let inside = key.clone();
    let wanted = desired.clone();
    let desired = desired.as_deref();
    let listed = ns.spawn(move || lists(&inside, wanted.as_deref()));
    let listed = match key {
        NetnsKey::Sandbox(_) => timeout(TIMEOUT, listed)
            .await
            .map_err(|_| ObserveError::Timeout { ns: key.to_string(), limit: TIMEOUT })?,
        NetnsKey::Host | NetnsKey::Tunnels | NetnsKey::Network(_) => listed.await,
    };
    let NamespaceDump { mut seen, raw, neighbours, addresses } =
        listed.map_err(|source| enter(key, source))??;
    let elements = |table: &Table| table.elements.values().map(BTreeSet::len).sum::<usize>();
    let listed = tables(key, ns, desired, writers).await?;
    for (family, listed) in &*listed {
        let wanted = desired.and_then(|desired| desired.tables.get(family));
        let mut table = listed.as_table(wanted.map(|wanted| &wanted.shape));
        let is_crowded = elements(&table) > 2 * wanted.map_or(0, elements) + MAX_EXTRA_OBJECTS;
        if is_crowded && matches!(key, NetnsKey::Sandbox(_)) {
            // Report an unknown shape, because rewriting the table is cheaper than deleting so many
            // elements.
            table = Table { shape: Shape::Unknown, elements: Elements::new() };
        }
        seen.tables.insert(*family, table);
    }
    if let Some(desired) = desired.filter(|_| !has_ipv6()) {
        assume_ipv6(&mut seen, desired);
    }
    Ok(NamespaceDump { seen, raw, neighbours, addresses })
}

/// Reads the named links and the bridge in a network's namespace. Missing links are omitted; `None`
/// on an error.
pub(crate) async fn some_links(
    key: &NetnsKey,
    ns: &Netns,
    desired: Arc<Namespace>,
    names: &BTreeSet<String>,
) -> Option<BTreeMap<String, Link>> {
    let key = key.clone();
    let mut names = names.clone();
    names.insert(BRIDGE.into());
    let read = move || {
        let mut lists = BlockingSocket::open_here(ReadBudget::ALL).ok()?;
        let mut answers = Vec::new();
        for name in names {
            match lists.request(get_link(Some(name))) {
                Err(error) if error.errno == errno::ENODEV => {}
                answer => answers.extend(answer.ok()?),
            }
        }
        let mut seen = Namespace::default();
        links(&key, &answers, &mut seen, Some(&desired)).ok()?;
        Some(seen.links)
    };
    ns.spawn(read).await.ok()?
}

/// A request for one link, or for all.
fn get_link(name: Option<String>) -> RouteNetlinkMessage {
    let mut message = LinkMessage::default();
    // Statistics would make up most of the reply.
    message.attributes.push(LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]));
    message.attributes.extend(name.map(LinkAttribute::IfName));
    RouteNetlinkMessage::GetLink(message)
}

/// Reads everything except nftables tables, in the calling thread's namespace.
fn lists(key: &NetnsKey, desired: Option<&Namespace>) -> Result<NamespaceDump, ObserveError> {
    let mut lists =
        BlockingSocket::open_here(ReadBudget::for_namespace(key, 0)).map_err(|e| enter(key, e))?;
    let mut seen = Namespace::default();
    let listed = list(key, &mut lists, "links", get_link(None))?;
    let (raw, all) = links(key, &listed, &mut seen, desired)?;
    let names: BTreeMap<u32, String> = raw.iter().map(|l| (l.index, l.name.clone())).collect();
    // In a sandbox and on the host, our routes may use links that are not ours.
    let ways = if matches!(key, NetnsKey::Sandbox(_) | NetnsKey::Host) { &all } else { &names };
    let found = addresses(key, &mut lists, &mut seen, (&names, ways))?;
    let addresses =
        matches!(key, NetnsKey::Sandbox(_)).then(|| sandbox_addresses::by_mac(&listed, &found));
    if matches!(key, NetnsKey::Network(_)) {
        neighbours(key, &mut lists, &mut seen, &names)?;
    }
    if let Some(desired) = desired {
        seen.sysctls = sysctls::read_here(&mut SysctlFiles::default(), &desired.sysctls);
        let failed = |source| ObserveError::Netlink { ns: key.to_string(), what: "routes", source };
        drop_unrouted_addresses(key, &mut lists, &names, desired, &mut seen).map_err(failed)?;
    }
    if let NetnsKey::Sandbox(_) = key {
        let nothing = Namespace::default();
        let desired = desired.unwrap_or(&nothing);
        let things =
            |ns: &Namespace| ns.links.len() + ns.addresses.len() + ns.routes.len() + ns.rules.len();
        if things(&seen) > things(desired) + MAX_EXTRA_OBJECTS {
            let what = "interfaces, addresses and routes";
            let source = NetlinkError::too_many_entries();
            return Err(ObserveError::Netlink { ns: key.to_string(), what, source });
        }
        assume_taken(&mut seen, desired, &all);
        assume_disabled_ipv6(&mut seen, desired, |device| {
            sysctls::is_ipv6_disabled_here(device).unwrap_or(false)
        });
    }
    let neighbours = match key {
        NetnsKey::Sandbox(_) if all.values().any(|name| name != "lo") => cached_neighbours(),
        _ => Some(seen.neighbours.keys().map(|(_, address)| *address).collect()),
    };
    Ok(NamespaceDump { seen, raw, neighbours, addresses })
}

/// The addresses in the neighbour cache of the calling thread's namespace, resolved or not.
fn cached_neighbours() -> Option<Vec<IpAddr>> {
    let all = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    let listed = BlockingSocket::open_here(ReadBudget::SHORT).ok()?.dump(all).ok()?;
    let address = |answer: &RouteNetlinkMessage| match answer {
        RouteNetlinkMessage::NewNeighbour(m) => Some(decode::neighbour(m)?.1),
        _ => None,
    };
    Some(listed.iter().filter_map(address).collect())
}

fn enter(key: &NetnsKey, source: io::Error) -> ObserveError {
    match source.kind() {
        io::ErrorKind::PermissionDenied => ObserveError::NotPermitted,
        _ => ObserveError::Enter { ns: key.to_string(), source },
    }
}

/// Treats routes and sysctls as present if their interface belongs to a container engine and is
/// missing or down. The engine can remove or add it at any time, and it accepts no routes until it
/// is up.
fn assume_taken(seen: &mut Namespace, desired: &Namespace, all: &BTreeMap<u32, String>) {
    let is_taken = |device: &str| {
        !desired.links.contains_key(device) && all.values().all(|name| name != device)
    };
    let routes = desired.routes.iter().filter(|(_, hop)| is_taken(&hop.device));
    seen.routes.extend(routes.map(|(key, hop)| (*key, hop.clone())));
    let switches = desired.sysctls.iter();
    let switches = switches.filter(|(path, _)| sysctl_device(path).is_some_and(is_taken));
    seen.sysctls.extend(switches.map(|(path, value)| (path.clone(), value.clone())));
}

/// Treats IPv6 routes as present if they use an engine's interface that has IPv6 disabled. The
/// kernel would reject them, and the setting belongs to the container.
fn assume_disabled_ipv6(
    seen: &mut Namespace,
    desired: &Namespace,
    is_disabled: impl Fn(&str) -> bool,
) {
    for (key, hop) in desired.routes.iter().filter(|(key, hop)| is_ipv6(key, hop)) {
        let is_missing = seen.routes.get(key) != Some(hop);
        if is_missing && !desired.links.contains_key(&hop.device) && is_disabled(&hop.device) {
            seen.routes.insert(*key, hop.clone());
        }
    }
}

fn is_ipv6(key: &RouteKey, hop: &Hop) -> bool {
    key.destination.addr().is_ipv6() || hop.gateway.is_some_and(|via| via.is_ipv6())
}

/// Treats IPv6 objects as present on a kernel without IPv6, so that IPv4 still converges.
fn assume_ipv6(seen: &mut Namespace, desired: &Namespace) {
    let addresses = desired.addresses.iter().filter(|(_, address)| address.addr().is_ipv6());
    seen.addresses.extend(addresses.cloned());
    let routes = desired.routes.iter().filter(|(key, hop)| is_ipv6(key, hop));
    seen.routes.extend(routes.map(|(key, hop)| (*key, hop.clone())));
    seen.rules.extend(desired.rules.iter().filter(|rule| rule.ipv6));
    let neighbours = desired.neighbours.iter().filter(|((_, address), _)| address.is_ipv6());
    seen.neighbours.extend(neighbours.map(|(key, mac)| (key.clone(), *mac)));
}

/// Reads overlayd's nftables tables.
async fn tables(
    key: &NetnsKey,
    ns: &Netns,
    desired: Option<&Namespace>,
    writers: &Writers,
) -> Result<Tables, ObserveError> {
    let mut wanted = WantedTables::new();
    let mut elements = 0;
    for (family, table) in desired.into_iter().flat_map(|desired| &desired.tables) {
        if let Shape::Rules(rules) = &table.shape {
            wanted.insert(*family, WantedNames::for_ruleset(rules));
        }
        elements += table.elements.values().map(BTreeSet::len).sum::<usize>();
    }
    let budget = ReadBudget::for_namespace(key, elements * ELEMENT_BYTES);
    let mut writer = writers.take(key, ns).await.map_err(|e| enter(key, e))?;
    // Large sets are slow to dump, so stay off the async runtime.
    let read = spawn_blocking(move || (writer.tables(Some(&wanted), budget), writer)).await;
    let (tables, mut writer) = read.map_err(|e| enter(key, io::Error::other(e)))?;
    if matches!(key, NetnsKey::Sandbox(_)) {
        writers.share(&mut writer);
    }
    match tables {
        Ok(_) => writers.give_back(key.clone(), writer),
        // Close the socket, because its dump may be unfinished.
        Err(_) => close([writer]),
    }
    let ns = key.to_string();
    let what = "the nftables tables";
    tables.map_err(|source| ObserveError::Netlink { ns, what, source })
}

fn list(
    key: &NetnsKey,
    lists: &mut BlockingSocket,
    what: &'static str,
    message: RouteNetlinkMessage,
) -> Result<Vec<RouteNetlinkMessage>, ObserveError> {
    let failed = |source| ObserveError::Netlink { ns: key.to_string(), what, source };
    lists.dump(message).map_err(failed)
}

/// Reads overlayd's links, identified by link group or, in a network's or the WireGuard namespace,
/// by a desired name. Also returns the names of all links that are up.
fn links(
    key: &NetnsKey,
    listed: &[RouteNetlinkMessage],
    seen: &mut Namespace,
    desired: Option<&Namespace>,
) -> Result<(Vec<RawLink>, BTreeMap<u32, String>), ObserveError> {
    let all: Vec<RawLink> = listed
        .iter()
        .filter_map(|m| match m {
            RouteNetlinkMessage::NewLink(m) => Some(decode::link(m)),
            _ => None,
        })
        .collect();
    let names: BTreeMap<u32, String> = all.iter().map(|l| (l.index, l.name.clone())).collect();
    let up = all.iter().filter(|l| l.link.up).map(|l| (l.index, l.name.clone())).collect();
    let mut ours = Vec::new();
    for mut raw in all {
        let wanted = desired.and_then(|desired| desired.links.get(&raw.name));
        let is_ours = match key {
            NetnsKey::Host => {
                let is_tagged = matches!(raw.link.kind, LinkKind::Vlan(_));
                let is_marked = raw.group == LINK_GROUP;
                let serves = wanted.filter(|_| !is_marked && is_tagged);
                if let Some(wanted) = serves {
                    // An existing VLAN that overlayd did not create is used unchanged.
                    raw.link = wanted.clone();
                }
                let is_named = raw.name.starts_with("ov-") || bridge_port_of(&raw.name).is_some();
                let is_made = is_marked && (is_tagged || is_named) || raw.name == HUB_LINK;
                is_made || serves.is_some() || is_for_engine(&raw.name, &raw.link.kind)
            }
            NetnsKey::Network(_) | NetnsKey::Tunnels => {
                [LINK_GROUP, LEAVING_GROUP].contains(&raw.group) || wanted.is_some()
            }
            NetnsKey::Sandbox(_) => raw.group == LINK_GROUP,
        };
        if is_ours {
            complete(key, &mut raw, wanted.map(|wanted| &wanted.kind))?;
        }
        if is_ours || (raw.link.kind == LinkKind::Loopback && *key != NetnsKey::Host) {
            raw.link.master = raw.master.and_then(|index| names.get(&index).cloned());
            seen.links.insert(raw.name.clone(), raw.link.clone());
            ours.push(raw);
        }
    }
    Ok((ours, up))
}

/// Fills in the attributes that a link dump omits.
fn complete(
    key: &NetnsKey,
    raw: &mut RawLink,
    wanted: Option<&LinkKind>,
) -> Result<(), ObserveError> {
    match (&mut raw.link.kind, wanted) {
        // Infer the socket's namespace from the port, which differs between plain and encrypted
        // VXLAN.
        (LinkKind::Vxlan(current), Some(LinkKind::Vxlan(wanted))) => {
            current.encrypted = wanted.encrypted && current.port == wanted.port;
            // The kernel omits an unspecified source address.
            current.local = current.local.or(wanted.local.filter(IpAddr::is_unspecified));
        }
        (LinkKind::Shared { parent, .. }, Some(LinkKind::Shared { parent: wanted, .. }))
            if parent.lowest_index == wanted.lowest_index =>
        {
            parent.clone_from(wanted);
        }
        (LinkKind::Vlan(current), Some(LinkKind::Vlan(wanted)))
            if current.parent.lowest_index == wanted.parent.index =>
        {
            current.parent.clone_from(&wanted.parent);
        }
        (LinkKind::Wireguard(current), wanted) => {
            let what = "the WireGuard peers";
            let failed = |source| ObserveError::Netlink { ns: key.to_string(), what, source };
            let tunnels;
            (*current, tunnels) = wireguard::read_here(&raw.name).map_err(failed)?;
            if let Some(LinkKind::Wireguard(wanted)) = wanted {
                // The device follows roaming peers, so another endpoint is not a difference while it
                // has a session. The hub does not roam.
                for (peer, current) in &mut current.peers {
                    current.endpoint = wanted.peers.get(peer).and_then(|wanted| wanted.endpoint);
                    let tunnel = tunnels.get(peer);
                    let has_session = tunnel.is_some_and(|tunnel| tunnel.handshake.is_some());
                    if current.endpoint.is_some() && (raw.name == HUB_LINK || !has_session) {
                        current.endpoint = tunnel.and_then(|tunnel| tunnel.endpoint);
                    }
                }
            }
        }
        _ => {}
    }
    Ok(())
}

/// Reads the addresses of our links, and the routes and policy rules with our protocol. Takes the
/// names of our links, and of the links that our routes may use. Returns the addresses of all those
/// links, by index.
fn addresses(
    key: &NetnsKey,
    lists: &mut BlockingSocket,
    seen: &mut Namespace,
    (names, ways): (&BTreeMap<u32, String>, &BTreeMap<u32, String>),
) -> Result<Vec<(u32, IpNet)>, ObserveError> {
    let failed = |source| ObserveError::Netlink { ns: key.to_string(), what: "addresses", source };
    let links: BTreeSet<u32> = names.keys().chain(ways.keys()).copied().collect();
    let found = addresses::of_links(lists, links.iter().copied()).map_err(failed)?;
    let found: Vec<_> = found.iter().filter_map(decode::address).collect();
    for &(index, address) in &found {
        match names.get(&index) {
            Some(name) if seen.links[name].kind != LinkKind::Loopback => {
                seen.addresses.insert((name.clone(), address));
            }
            _ => {}
        }
    }
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut message = RouteMessage::default();
        message.header.address_family = family;
        // Filter in the kernel: a host or a sandbox may have a million foreign routes.
        message.header.protocol = ROUTE_PROTOCOL.into();
        for answer in list(key, lists, "routes", RouteNetlinkMessage::GetRoute(message))? {
            if let RouteNetlinkMessage::NewRoute(m) = answer {
                seen.routes.extend(decode::route(&m, ways));
            }
        }
    }
    // Dump all families at once. Requesting one that the kernel lacks would fail.
    let message = RouteNetlinkMessage::GetRule(RuleMessage::default());
    for answer in list(key, lists, "policy rules", message)? {
        if let RouteNetlinkMessage::NewRule(m) = answer {
            seen.rules.extend(decode::rule(&m));
        }
    }
    Ok(found)
}

/// The FDB of the ports, and the permanent neighbours of the bridge.
fn neighbours(
    key: &NetnsKey,
    lists: &mut BlockingSocket,
    seen: &mut Namespace,
    names: &BTreeMap<u32, String>,
) -> Result<(), ObserveError> {
    let request = |family| {
        let mut message = NeighbourMessage::default();
        message.header.family = family;
        RouteNetlinkMessage::GetNeighbour(message)
    };
    let failed = |what, source| ObserveError::Netlink { ns: key.to_string(), what, source };
    let add_fdb_entry = |answer| {
        let RouteNetlinkMessage::NewNeighbour(m) = answer else { return };
        let Some((index, mac, row)) = decode::fdb(&m) else { return };
        let Some(name) = names.get(&index) else { return };
        if let (MacAddr([0, 0, 0, 0, 0, 0]), Some(vtep)) = (mac, row.vtep) {
            seen.floods.insert((name.clone(), vtep));
            return;
        }
        let entry =
            seen.fdb.entry((name.clone(), mac)).or_insert(FdbEntry { vtep: None, bridge: false });
        entry.vtep = entry.vtep.or(row.vtep);
        entry.bridge |= row.bridge;
    };
    lists
        .dump_each(request(AddressFamily::Bridge), add_fdb_entry)
        .map_err(|e| failed("the FDB", e))?;
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let add_neighbour = |answer| {
            let RouteNetlinkMessage::NewNeighbour(m) = answer else { return };
            let Some((index, address, Some(mac))) = decode::neighbour(&m) else { return };
            if let Some(name) = names.get(&index).filter(|name| *name == BRIDGE) {
                seen.neighbours.insert((name.clone(), address), mac);
            }
        };
        lists.dump_each(request(family), add_neighbour).map_err(|e| failed("neighbours", e))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_ipv6_only_ipv4_is_missed() {
        let mut desired = Namespace::default();
        for (net, via) in [("10.0.0.1/24", "10.0.0.9"), ("fd00::1/64", "fe80::9")] {
            let (net, via): (IpNet, _) = (net.parse().expect("a net"), via.parse());
            let via = via.expect("an address");
            desired.addresses.insert(("eth0".into(), net));
            desired.routes.insert(RouteKey::main(net.trunc()), Hop::via("eth0", via));
            desired.neighbours.insert(("eth0".into(), via), MacAddr([2, 0, 0, 0, 0, 1]));
        }
        let mut seen = Namespace::default();
        assume_ipv6(&mut seen, &desired);
        assert!(seen.addresses.iter().all(|(_, net)| net.addr().is_ipv6()));
        let found = (seen.addresses.len(), seen.routes.len(), seen.neighbours.len());
        assert_eq!(found, (1, 1, 1));
    }

    #[test]
    fn ipv6_routes_are_not_added_to_an_engines_link_without_ipv6() {
        let mut desired = Namespace::default();
        desired.links.insert("ours".into(), Link::loopback());
        let routes = [("::/0", "off"), ("0.0.0.0/0", "off"), ("::/0", "on"), ("::/0", "ours")];
        for (table, (to, device)) in (1..).zip(routes) {
            let key = RouteKey::new(table, to.parse().expect("a prefix"));
            desired.routes.insert(key, Hop::on_link(device));
        }
        let mut seen = Namespace::default();
        assume_disabled_ipv6(&mut seen, &desired, |device| device != "on");
        assert_eq!(seen.routes.keys().map(|key| key.table).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn routes_of_a_link_removed_by_the_engine_are_not_restored() {
        let mut desired = Namespace::default();
        desired.links.insert("lo".into(), Link::loopback());
        for (table, device) in [(1, "eth0"), (2, "eth1")] {
            let key = RouteKey::new(table, "0.0.0.0/0".parse().expect("a subnet"));
            desired.routes.insert(key, Hop::via(device, [10, 0, 0, 1].into()));
            let switch = format!("net/ipv4/conf/{device}/rp_filter");
            desired.sysctls.insert(switch, "2".into());
        }
        let mut seen = Namespace::default();
        let there = BTreeMap::from([(1, "lo".into()), (7, "eth0".into())]);
        assume_taken(&mut seen, &desired, &there);
        assert_eq!(seen.routes.values().map(|hop| &hop.device).collect::<Vec<_>>(), ["eth1"]);
        assert_eq!(seen.sysctls.keys().collect::<Vec<_>>(), ["net/ipv4/conf/eth1/rp_filter"]);
    }
}
