//! Reads the policy rules and routes of the calling thread's network namespace.
//! [`crate::host_routing`] has the design.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::net::UnixDatagram;
use std::{fs, io};

use ipnet::IpNet;
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteNextHopFlags, RouteType, RouteVia,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::net::netdevice::index_to_name;

use crate::host_routing::{
    ForeignRoute, ForeignRule, HostRouting, ReplyPath, ReplyRouting, SET_BY_OVERLAYD,
    SRC_VALID_MARK_SYSCTL,
};
use crate::kernel::error::NetlinkError;
use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::decode;
use crate::kernel::netlink::encode::ROUTE_PROTOCOL;
use crate::state::{Hop, RouteKey};

/// Reads and analyses the routing of the calling thread's network namespace.
///
/// # Errors
/// The rules or routes cannot be listed.
pub fn host_routing() -> io::Result<HostRouting> {
    let mut socket = BlockingSocket::open_here(ReadBudget::ALL)?;
    let rules = socket.dump(RouteNetlinkMessage::GetRule(RuleMessage::default()));
    let rules: Vec<_> = rules.map_err(io::Error::other)?.iter().filter_map(rule).collect();
    let routing = HostRouting::new(&rules, routes()?.as_deref());
    Ok(HostRouting { owns_src_valid_mark: owns_src_valid_mark(), ..routing })
}

/// The uplinks on which strict reverse path filtering may drop requests, because overlayd must
/// leave `src_valid_mark` off.
pub fn filtered_uplinks(replies: &ReplyRouting) -> Vec<&str> {
    let uplinks = replies.paths.iter().filter(|path| path.is_uplink());
    let mut devices: Vec<_> = uplinks.map(ReplyPath::device).collect();
    devices.sort_unstable();
    devices.dedup();
    if replies.ipv6 || !replies.routes_by_mark || devices.len() < 2 {
        return Vec::new();
    }
    // For `rp_filter` and `src_valid_mark`, the kernel uses the higher of the device's value and
    // the `all` value.
    let effective = |device: &str, name: &str| {
        let read = |of| sysctl(&format!("net/ipv4/conf/{of}/{name}")).parse::<u8>().unwrap_or(0);
        read("all").max(read(device))
    };
    devices.retain(|on| effective(on, "rp_filter") == 1 && effective(on, "src_valid_mark") == 0);
    devices
}

/// Whether `src_valid_mark`, now at `current`, needs no change to satisfy `wanted`. Another
/// program's 1 is never overwritten.
pub(super) fn src_valid_mark_satisfies(current: &str, wanted: &str) -> bool {
    current == wanted || !["0", SET_BY_OVERLAYD].contains(&current)
}

/// Sets `src_valid_mark`, unless another program has enabled it.
pub(crate) fn set_src_valid_mark(value: &str) -> io::Result<()> {
    if src_valid_mark_satisfies(&sysctl(SRC_VALID_MARK_SYSCTL), value) {
        return Ok(());
    }
    fs::write(format!("/proc/sys/{SRC_VALID_MARK_SYSCTL}"), value)
}

fn owns_src_valid_mark() -> bool {
    sysctl(SRC_VALID_MARK_SYSCTL) == SET_BY_OVERLAYD
}

fn sysctl(path: &str) -> String {
    fs::read_to_string(format!("/proc/sys/{path}")).unwrap_or_default().trim().to_owned()
}

fn rule(message: &RouteNetlinkMessage) -> Option<ForeignRule> {
    let RouteNetlinkMessage::NewRule(message) = message else { return None };
    let header = &message.header;
    let is_ip = [AddressFamily::Inet, AddressFamily::Inet6].contains(&header.family);
    if !is_ip || decode::rule(message).is_some() {
        return None;
    }
    let mut priority = 0;
    let mut table = u32::from(header.table);
    let mut source = None;
    let mut mark = 0;
    let is_inverted = header.flags.contains(RuleFlags::Invert);
    let mut destination = None;
    let mut interface = None;
    let mut has_other_selectors = is_inverted || header.tos != 0;
    // Accept only plain interface names, because the name goes into an nftables rule.
    let is_plain =
        |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(number) => priority = *number,
            RuleAttribute::Table(number) => table = *number,
            RuleAttribute::Source(address) => source = IpNet::new(*address, header.src_len).ok(),
            RuleAttribute::Destination(address) => {
                destination = IpNet::new(*address, header.dst_len).ok();
            }
            RuleAttribute::Iifname(name) if is_plain(name) => interface = Some(name.clone()),
            RuleAttribute::FwMark(number) => (mark, has_other_selectors) = (*number, true),
            // The kernel lists these for every rule.
            RuleAttribute::Protocol(_) | RuleAttribute::SuppressPrefixLen(u32::MAX) => {}
            _ => has_other_selectors = true,
        }
    }
    let rejecting = [RuleAction::Prohibit, RuleAction::Unreachable, RuleAction::Blackhole];
    Some(ForeignRule {
        ipv6: header.family == AddressFamily::Inet6,
        priority,
        source: source.filter(|_| !is_inverted).map(|net| net.trunc()),
        destination: destination.filter(|_| !is_inverted).map(|net| net.trunc()),
        interface: interface.filter(|_| !is_inverted),
        needs_mark: mark != 0 && !is_inverted,
        has_other_selectors,
        rejects: rejecting.contains(&header.action),
        table: (header.action == RuleAction::ToTable).then_some(table),
    })
}

/// The foreign routes of all tables but `local`; `None` if they exceed the read budget, as a full
/// BGP table does.
fn routes() -> io::Result<Option<Vec<ForeignRoute>>> {
    let mut socket = BlockingSocket::open_here(ReadBudget::HOST_ROUTES)?;
    // The ioctl needs a socket of any family.
    let ioctl = UnixDatagram::unbound()?;
    let mut names = BTreeMap::new();
    let mut routes = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut request = RouteMessage::default();
        request.header.address_family = family;
        let answers = match socket.dump(RouteNetlinkMessage::GetRoute(request)) {
            Err(error) if error.message == NetlinkError::too_many_entries().message => {
                return Ok(None);
            }
            answers => answers.map_err(io::Error::other)?,
        };
        for answer in answers {
            let RouteNetlinkMessage::NewRoute(message) = answer else { continue };
            // Check each route's family, because a kernel without IPv6 answers an IPv6 dump with
            // other families.
            let Some(key) = key(&message).filter(|_| message.header.address_family == family)
            else {
                continue;
            };
            match message.header.kind {
                RouteType::Unicast => {}
                RouteType::BlackHole | RouteType::Unreachable | RouteType::Prohibit => {
                    routes.push(ForeignRoute { key, via: None });
                    continue;
                }
                _ => continue,
            }
            for (index, gateway) in next_hops(&message) {
                let name = names.entry(index).or_insert_with(|| index_to_name(&ioctl, index).ok());
                let Some(name) = name.as_ref().filter(|n| *n != "lo" && !n.starts_with("ov-"))
                else {
                    continue;
                };
                let hop = Hop { gateway, mtu: decode::route_mtu(&message), ..Hop::on_link(name) };
                routes.push(ForeignRoute { key, via: Some((index, hop)) });
            }
        }
    }
    Ok(Some(routes))
}

/// `None` for overlayd's own routes, cached ones, those of the local table, and link-local or
/// multicast destinations.
fn key(message: &RouteMessage) -> Option<RouteKey> {
    let header = &message.header;
    let mut address: IpAddr = match header.address_family {
        AddressFamily::Inet => Ipv4Addr::UNSPECIFIED.into(),
        _ => Ipv6Addr::UNSPECIFIED.into(),
    };
    let mut table = u32::from(header.table);
    let mut metric = 0;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(destination) => address = decode::ip(destination)?,
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Priority(number) => metric = *number,
            // Skip a route with encapsulation, which overlayd's copy of the route would lack.
            RouteAttribute::Encap(_) => return None,
            _ => {}
        }
    }
    let is_skipped = u8::from(header.protocol) == ROUTE_PROTOCOL
        || header.flags.contains(RouteFlags::Cloned)
        || table == RouteKey::LOCAL
        || address.is_multicast()
        || matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    let destination = IpNet::new(address, header.destination_prefix_length).ok()?;
    (!is_skipped).then_some(RouteKey { table, destination, metric })
}

/// The interface index and gateway of each usable next hop.
fn next_hops(message: &RouteMessage) -> Vec<(u32, Option<IpAddr>)> {
    let gateway = |attributes: &[RouteAttribute]| {
        attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Gateway(address) => decode::ip(address),
            RouteAttribute::Via(RouteVia::Inet6(address)) => Some((*address).into()),
            _ => None,
        })
    };
    let mut hops = Vec::new();
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => hops.push((*index, gateway(&message.attributes))),
            RouteAttribute::MultiPath(all) => {
                let alive = all.iter().filter(|hop| !hop.flags.contains(RouteNextHopFlags::Dead));
                hops.extend(alive.map(|hop| (hop.interface_index, gateway(&hop.attributes))));
            }
            _ => {}
        }
    }
    hops
}
