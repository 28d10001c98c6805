//! Lists all addresses and routes of the calling thread's network namespace, including those that
//! overlayd did not create.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::net::UnixDatagram;

use ipnet::IpNet;
use netlink_packet_route::address::AddressAttribute;
use rustix::io::Errno;
use rustix::net::netdevice::{index_to_name, name_to_index};
use types::MacAddr;

use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::{addresses, decode, lookup};
use crate::state::{Link, LinkKind};

/// All addresses with their interfaces, in the kernel's order. An IPv4 address with a label, such
/// as `eth0:1`, is listed under that label. `getifaddrs(3)` does the same, but does not detect an
/// interrupted dump.
///
/// # Errors
/// The addresses cannot be listed, or keep changing.
pub fn addresses() -> io::Result<Vec<(String, IpNet)>> {
    let mut socket = BlockingSocket::open_here(ReadBudget::ALL)?;
    // The ioctl needs a socket of any family.
    let ioctl = UnixDatagram::unbound()?;
    let mut addresses = Vec::new();
    for message in addresses::all(&mut socket).map_err(io::Error::other)? {
        let Some(address) = decode::any_address(&message) else { continue };
        let label = message.attributes.into_iter().find_map(|attribute| match attribute {
            AddressAttribute::Label(label) => Some(label),
            _ => None,
        });
        match label.map_or_else(|| index_to_name(&ioctl, message.header.index), Ok) {
            Ok(name) => addresses.push((name, address)),
            // The interface was just deleted, or its name is not UTF-8.
            Err(Errno::NODEV | Errno::ILSEQ) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(addresses)
}

/// The interfaces that connect a sandbox to the outside, except those with one of the `known`
/// addresses. Tunnels and bridges are omitted, because their traffic leaves by another interface.
///
/// # Errors
/// The addresses cannot be listed, or there are too many.
pub fn other_exits(known: &[IpAddr]) -> io::Result<Vec<String>> {
    let mut socket = BlockingSocket::open_here(ReadBudget::SHORT)?;
    let mut addressed = BTreeSet::new();
    let mut excluded = BTreeSet::new();
    for message in addresses::all(&mut socket).map_err(io::Error::other)? {
        let links = match decode::any_address(&message).map(|net| net.addr()) {
            Some(IpAddr::V6(address)) if address.is_unicast_link_local() => continue,
            Some(address) if known.contains(&address) => &mut excluded,
            _ => &mut addressed,
        };
        links.insert(message.header.index);
    }
    let is_exit = |link: &Link| match &link.kind {
        LinkKind::Veth { .. } | LinkKind::Shared { .. } | LinkKind::Vlan(_) => true,
        // A physical device has no kind.
        LinkKind::Other(kind) => kind == "unknown",
        _ => false,
    };
    let mut exits = Vec::new();
    for index in addressed.difference(&excluded) {
        let found = lookup::link_at(&mut socket, *index).map_err(io::Error::other)?;
        exits.extend(found.filter(|raw| raw.link.up && is_exit(&raw.link)).map(|raw| raw.name));
    }
    Ok(exits)
}

/// The index of an interface.
///
/// # Errors
/// The interface does not exist.
pub fn index(link: &str) -> io::Result<u32> {
    // The ioctl needs a socket of any family.
    Ok(name_to_index(UnixDatagram::unbound()?, link)?)
}

/// The MAC of an interface, if the interface exists and has one.
///
/// # Errors
/// The kernel rejects the request.
pub fn mac(link: &str) -> io::Result<Option<MacAddr>> {
    let mut socket = BlockingSocket::open_here(ReadBudget::ALL)?;
    let link = lookup::link_named(&mut socket, link).map_err(io::Error::other)?;
    // The decoder omits the loopback device's MAC, which is all zeros.
    let is_loopback = |link: &Link| link.kind == Link::loopback().kind;
    Ok(link.and_then(|raw| raw.link.mac.or(is_loopback(&raw.link).then_some(MacAddr([0; 6])))))
}

/// A route from `/proc/net` (`proc_pid_net(5)`). For IPv4, only the main table is listed there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The destination prefix.
    pub destination: IpNet,
    /// The gateway; unspecified for an on-link route.
    pub gateway: IpAddr,
    /// The route with the lowest metric wins.
    pub metric: u32,
    /// The output interface.
    pub link: String,
}

/// The routes that overlayd did not create, without default, link-local and multicast routes. A
/// `/1` counts as a default route, because VPNs use two of them to override the real one.
pub fn foreign_routes() -> impl Iterator<Item = Route> {
    routes(u64::MAX).filter(Route::is_foreign)
}

/// The default routes, IPv4 first, without overlayd's fallback routes. Only the first MiB of each
/// table is read, because a sandbox may have millions of routes.
pub fn default_routes() -> impl Iterator<Item = Route> {
    routes(1 << 20)
        .filter(|route| route.destination.prefix_len() == 0 && route.metric < LAST_RESORT)
}

/// The interface of the IPv4 default route, ignoring overlayd's fallback routes.
pub fn default_link() -> Option<String> {
    let routes = default_routes().filter(|r| r.gateway.is_ipv4());
    routes.min_by_key(|route| route.metric).map(|route| route.link)
}

/// The routes in the first `bytes` of each table. The IPv6 table is missing if IPv6 is disabled.
fn routes(bytes: u64) -> impl Iterator<Item = Route> {
    let open = |table| File::open(format!("/proc/thread-self/net/{table}")).ok();
    let lines =
        move |table: File| BufReader::new(table.take(bytes)).split(b'\n').map_while(Result::ok);
    let tables = ["route", "ipv6_route"].map(open).into_iter().flatten();
    tables.flat_map(lines).filter_map(|line| Route::read(&String::from_utf8_lossy(&line)))
}

impl Route {
    fn read(line: &str) -> Option<Self> {
        let hex = |text| u32::from_str_radix(text, 16).ok();
        let v4 = |text| Some(Ipv4Addr::from(hex(text)?.to_ne_bytes()).into());
        let v6 = |text| Some(Ipv6Addr::from(u128::from_str_radix(text, 16).ok()?).into());
        let fields: Vec<_> = line.split_ascii_whitespace().collect();
        let (destination, gateway, metric, link) = match fields[..] {
            [link, to, via, _, _, _, metric, mask, _, _, _] => {
                // Older kernels print the metric as a signed number.
                let metric = metric.parse::<i64>().ok()? as u32;
                (IpNet::with_netmask(v4(to)?, v4(mask)?), v4(via)?, metric, link)
            }
            // Skip IPv6 routes through `lo`, because the kernel lists unreachable routes with that
            // interface.
            [to, length, _, _, via, metric, _, _, _, link] if link != "lo" => {
                (IpNet::new(v6(to)?, hex(length)?.try_into().ok()?), v6(via)?, hex(metric)?, link)
            }
            _ => return None,
        };
        Some(Self { destination: destination.ok()?, gateway, metric, link: link.to_owned() })
    }

    fn is_foreign(&self) -> bool {
        let to = self.destination.addr();
        let is_local =
            matches!(to, IpAddr::V6(to) if to.is_unicast_link_local() || to.is_multicast());
        let is_ours = self.link.starts_with("ov-") || self.link == "lo";
        !is_ours && !is_local && self.destination.prefix_len() > 1
    }
}

/// The lower bound for the metrics of overlayd's fallback default routes.
const LAST_RESORT: u32 = 1 << 24;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_kernel_are_read() {
        let v4 = |link, to, mask| format!("{link}\t{to}\t0102000A\t0003\t0\t0\t9\t{mask}\t0\t0\t0");
        let v6 = |link, to: u128, bits| {
            format!("{to:032x} {bits} {0:032} 00 {0:031}1 00000400 1 0 3 {link}", 0)
        };
        for (line, said) in [
            (v4("eth0", "0002000A", "00FFFFFF"), Some("10.0.2.0/24 10.0.2.1 9 eth0 true")),
            (v4("ov-1", "0002000A", "00FFFFFF"), Some("10.0.2.0/24 10.0.2.1 9 ov-1 false")),
            (v4("tun0", "00000080", "00000080"), Some("128.0.0.0/1 10.0.2.1 9 tun0 false")),
            (v4("eth0", "00000000", "00000000"), Some("0.0.0.0/0 10.0.2.1 9 eth0 false")),
            (v4("Iface", "Destination", "Mask"), None),
            (v6("eth0", 0xfd << 120, "40"), Some("fd00::/64 ::1 1024 eth0 true")),
            (v6("eth0", 0xfe80 << 112, "40"), Some("fe80::/64 ::1 1024 eth0 false")),
            (v6("eth0", 0, "00"), Some("::/0 ::1 1024 eth0 false")),
            (v6("lo", 0, "00"), None),
        ] {
            let say = |route: Route| {
                let Route { destination, gateway, metric, link } = &route;
                format!("{destination} {gateway} {metric} {link} {}", route.is_foreign())
            };
            assert_eq!(Route::read(&line).map(say).as_deref(), said, "{line}");
        }
    }
}
