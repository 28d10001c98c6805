//! Source lists: the rules in the host's table that drop unlisted clients of published ports.
//!
//! A map gives a port's list number, which is passed on in the packet's priority field. The ranges
//! are in hash sets, one for every fourth prefix length, so a packet costs at most 8 lookups (IPv6:
//! 32) whatever the size of the list. An interval set would refuse overlapping ranges, so an edit
//! would have to remove a range before it adds the replacement.
//!
//! Sets are filled in the order of their names, and emptied in reverse. The names here sort so that
//! a list is complete while a port refers to it, and a port has its list while it is forwarded.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nft::{Elements, Rules, add_element, element};

use crate::service::{IpFamily, Protocol};

/// The dynamic sets (IPv4, IPv6) that count dropped packets by
/// `CLIENT . HOST ADDRESS . PROTOCOL . PUBLISHED PORT`.
pub const DENIED: [&str; 2] = ["mesh_denied4", "mesh_denied6"];
/// The most elements in each of [`DENIED`].
pub const DENIED_SIZE: usize = 4096;
const DROP_COUNTER: &str = "refused_by_sources";
/// Prefix lengths are rounded up to a multiple of this, so a range takes at most 8 elements.
const STRIDE: u8 = 4;
/// The prefix lengths that are looked up first.
const COMMON_LENGTHS: [u8; 6] = [24, 32, 48, 56, 64, 128];

/// The clients that may use a port, apart from the host's own programs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Clients {
    /// Source ranges, which may overlap.
    pub ranges: BTreeSet<IpNet>,
    /// The host ends of the uplinks whose traffic is allowed from any address.
    pub uplinks: BTreeSet<String>,
}

/// A protocol, a port and a host address, as in [`PortMapping`](crate::PortMapping).
pub type Port = (Protocol, u16, Option<IpAddr>);

/// The restricted ports of a host, by their allowed clients.
pub type RestrictedPorts = BTreeMap<Clients, Vec<Port>>;

/// Adds the sets and chains to the host's table. They do not depend on the lists.
pub fn declare(table: &mut Rules) {
    table.set("mesh_acl_from_link", "type classid . ifname");
    let mut deny = Vec::new();
    for (family, denied) in IpFamily::BOTH.into_iter().zip(DENIED) {
        let d = family.digit();
        let name = keyword(family);
        let address = format!("ipv{d}_addr");
        let port = "inet_proto . inet_service";
        for prefix in prefixes(family) {
            table.set(range_set(prefix), format!("type classid . {address}"));
        }
        table.map(format!("mesh_acl_port{d}"), format!("type {port} : classid"));
        table.map(format!("mesh_acl_port_at{d}"), format!("type {address} . {port} : classid"));
        let limits = format!("size {DENIED_SIZE}; flags dynamic,timeout; timeout 1h");
        table.set(denied, format!("type {address} . {address} . {port}; {limits}; counter"));
        deny.push(format!(
            "update @{denied} {{ {name} saddr . {name} daddr . meta l4proto . th dport counter }}"
        ));
    }
    // The drop is a rule of its own, because a full set ends the rule that updates it.
    deny.push(format!("counter name {DROP_COUNTER} drop"));
    table.ruleset.counters.insert(DROP_COUNTER.into());
    table.chain("mesh_acl_deny", None, deny);
    REQUESTS.declare(table);
    UDP_REPLIES.declare(table);
}

/// The filter for one direction of a connection.
struct Filter {
    chain: &'static str,
    hook: &'static str,
    /// Rules that accept the packets that are not checked.
    skip: &'static [&'static str],
    client_address: &'static str,
    client_link: &'static str,
    host_address: &'static str,
    host_port: &'static str,
    denial: &'static str,
}

/// Runs after conntrack, and before the DNAT of overlayd and of the container engines.
const REQUESTS: Filter = Filter {
    chain: "mesh_acl_in",
    hook: "type filter hook prerouting priority -110",
    skip: &["ct direction reply accept", r#"iifname "lo" accept"#],
    client_address: "saddr",
    client_link: "iifname",
    host_address: "daddr",
    host_port: "dport",
    denial: "goto mesh_acl_deny",
};

/// Runs after the NAT is reversed. Unlike TCP, a UDP server can keep sending to a removed client
/// without any packet from it.
const UDP_REPLIES: Filter = Filter {
    chain: "mesh_acl_out",
    hook: "type filter hook postrouting priority 110",
    skip: &["meta l4proto != udp accept", "ct direction original accept", r#"oifname "lo" accept"#],
    client_address: "daddr",
    client_link: "oifname",
    host_address: "saddr",
    host_port: "sport",
    denial: "drop",
};

impl Filter {
    fn declare(&self, table: &mut Rules) {
        let Self { chain, client_address, client_link, host_address, host_port, .. } = self;
        let pass = "meta priority set 0 accept";
        let mut find_list: Vec<_> = self.skip.iter().map(ToString::to_string).collect();
        for family in IpFamily::BOTH {
            let d = family.digit();
            let name = keyword(family);
            let port = format!("meta l4proto . th {host_port}");
            find_list.extend([
                format!("meta priority set {name} {host_address} . {port} map @mesh_acl_port_at{d} goto {chain}{d}"),
                format!("meta nfproto ipv{d} meta priority set {port} map @mesh_acl_port{d} goto {chain}{d}"),
            ]);
            let mut check = vec![format!("fib {host_address} type != local {pass}")];
            check.extend(prefixes(family).into_iter().map(|prefix| {
                let mask = prefix.netmask();
                let set = range_set(prefix);
                format!("meta priority . {name} {client_address} & {mask} @{set} {pass}")
            }));
            check.push(format!("meta priority . {client_link} @mesh_acl_from_link {pass}"));
            check.push(self.denial.into());
            table.chain(&format!("{chain}{d}"), None, check);
        }
        table.chain(chain, Some(self.hook), find_list);
    }
}

/// The elements of the sets that [`declare`] adds.
pub fn elements(restricted: &RestrictedPorts) -> Elements {
    let mut elements = Elements::new();
    let mut taken = BTreeSet::new();
    let mut add = |set: String, element| add_element(&mut elements, set, element);
    for (clients, ports) in restricted {
        let mut list = clients.digest();
        while !taken.insert(list) {
            list = list.wrapping_add(1);
        }
        for part in clients.ranges.iter().flat_map(split) {
            add(range_set(part), element![list, part.network()]);
        }
        for uplink in &clients.uplinks {
            add("mesh_acl_from_link".into(), element![list, uplink.as_str()]);
        }
        for &(protocol, port, address) in ports {
            let families = IpFamily::BOTH.into_iter();
            for family in families
                .filter(|family| address.is_none_or(|at| IpFamily::for_address(at) == *family))
            {
                let (map, element) = match address.filter(|at| !at.is_unspecified()) {
                    Some(at) => ("mesh_acl_port_at", element![at, protocol, port => list]),
                    None => ("mesh_acl_port", element![protocol, port => list]),
                };
                add(format!("{map}{}", family.digit()), element);
            }
        }
    }
    elements
}

impl Clients {
    /// The FNV-1a hash of the contents. It numbers a list independently of the other lists.
    fn digest(&self) -> u32 {
        let text = format!("{:?}{:?}", self.ranges, self.uplinks);
        text.bytes().fold(0x811c_9dc5, |h, b| (h ^ u32::from(b)).wrapping_mul(0x0100_0193))
    }
}

/// Splits a range into prefixes of the next length that has a set.
fn split(range: &IpNet) -> impl Iterator<Item = IpNet> + use<> {
    let length = range.prefix_len().max(1).next_multiple_of(STRIDE);
    range.subnets(length).expect("the stride divides the length of an address")
}

/// One prefix of each length that has a set, in lookup order.
fn prefixes(family: IpFamily) -> Vec<IpNet> {
    let zero: IpAddr = match family {
        IpFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
        IpFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
    };
    let lengths = (STRIDE..=128).step_by(STRIDE.into());
    let mut prefixes: Vec<_> = lengths.filter_map(|length| IpNet::new(zero, length).ok()).collect();
    prefixes.sort_by_key(|prefix| !COMMON_LENGTHS.contains(&prefix.prefix_len()));
    prefixes
}

fn range_set(prefix: IpNet) -> String {
    format!("mesh_acl_from{}_{}", IpFamily::for_address(prefix.addr()).digit(), prefix.prefix_len())
}

fn keyword(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "ip",
        IpFamily::V6 => "ip6",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_of_any_length_is_split_exactly_into_declared_sets() {
        let mut table = Rules::default();
        declare(&mut table);
        for address in [IpAddr::from([0xff; 4]), [0xff_u8; 16].into(), [0x5a_u8; 16].into()] {
            for range in (0..=128).filter_map(|length| IpNet::new(address, length).ok()) {
                let parts: Vec<_> = split(&range.trunc()).collect();
                assert!(
                    parts.iter().all(|part| table.ruleset.sets.contains_key(&range_set(*part)))
                );
                assert!(parts.iter().all(|part| range.contains(part)), "{range}");
                assert_eq!(parts.len(), 1 << (parts[0].prefix_len() - range.prefix_len()));
            }
        }
    }

    #[test]
    fn ranges_sort_before_their_ports_and_those_before_the_dnat() {
        let mut table = Rules::default();
        declare(&mut table);
        table.ruleset.sets.retain(|name, _| !DENIED.contains(&name.as_str()));
        assert!(table.ruleset.sets.values().is_sorted_by_key(|set| set.map));
        let dnat = crate::host(&crate::Host::default()).ruleset.sets;
        assert!(table.ruleset.sets.keys().next_back() < dnat.keys().next());
    }
}
