//! Maps addresses to indices in a subnet, and subnets to indices in a pool. Also validates subnets
//! and pools.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};

use crate::span::Span;

/// The reason why a subnet is not valid for a network.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubnetError {
    /// The address has host bits set.
    #[error("{net} has host bits set; the subnet is {}", net.trunc())]
    HostBits {
        /// The subnet as it was given.
        net: IpNet,
    },
    /// No address is left for an endpoint.
    #[error(
        "{net} has no room for endpoints: a gateway and one endpoint need /{largest} or shorter"
    )]
    TooSmall {
        /// The subnet.
        net: IpNet,
        /// The longest prefix allowed.
        largest: u8,
    },
    /// The subnet would shadow too much of the address space.
    #[error("{net} is too large for a network: the prefix length must be at least {shortest}")]
    TooLarge {
        /// The subnet.
        net: IpNet,
        /// The shortest prefix allowed.
        shortest: u8,
    },
    /// The subnet overlaps a special-purpose range.
    #[error("{net} cannot be given to hosts: {special} is reserved for {purpose}")]
    Special {
        /// The subnet.
        net: IpNet,
        /// The range that it overlaps.
        special: IpNet,
        /// The purpose of that range.
        purpose: &'static str,
    },
}

/// A pool that IPv4 subnets are taken from, as `10.128.0.0/9,20`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pool {
    net: Ipv4Net,
    prefix: u8,
}

/// An invalid subnet pool.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The syntax is invalid.
    #[error("{text:?} is not a valid pool: expected CIDR[,PREFIX], such as 10.64.0.0/16,26")]
    Malformed {
        /// The text.
        text: String,
    },
    /// The range is not a valid subnet.
    #[error(transparent)]
    Subnet(#[from] SubnetError),
    /// The subnets would be larger than the pool, too small, or too many.
    #[error(
        "{net} cannot be split into /{prefix} subnets: the prefix must be from /{shortest} to /{longest}"
    )]
    Prefix {
        /// The range.
        net: Ipv4Net,
        /// The length that was wanted.
        prefix: u8,
        /// The shortest prefix allowed.
        shortest: u8,
        /// The longest prefix allowed.
        longest: u8,
    },
}

impl Pool {
    /// The range.
    pub fn net(&self) -> Ipv4Net {
        self.net
    }

    /// Prefix length of its subnets.
    pub fn prefix(&self) -> u8 {
        self.prefix
    }
}

impl FromStr for Pool {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        let malformed = || PoolError::Malformed { text: text.to_owned() };
        let mut parts = text.splitn(2, ',').map(str::trim);
        let net: Ipv4Net = parts.next().and_then(|net| net.parse().ok()).ok_or_else(malformed)?;
        let prefix = match parts.next() {
            Some(prefix) => prefix.parse().map_err(|_| malformed())?,
            // A network cannot grow, so it gets a large subnet if the pool has at least 256 of them.
            None if net.prefix_len() <= 12 => 20,
            None => 24,
        };
        check(net.into())?;
        let shortest = net.prefix_len();
        let longest = (net.prefix_len() + POOL_BITS).min(30);
        if !(shortest..=longest).contains(&prefix) {
            return Err(PoolError::Prefix { net, prefix, shortest, longest });
        }
        Ok(Self { net, prefix })
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},{}", self.net, self.prefix)
    }
}

/// Validates a network's subnet. It needs room for the gateway and one endpoint, and its addresses
/// must be assignable.
///
/// # Errors
/// The subnet has host bits set, is too small or too large, or overlaps a special-purpose range
/// (RFC 6890, RFC 4291).
pub fn check(net: IpNet) -> Result<(), SubnetError> {
    if net != net.trunc() {
        return Err(SubnetError::HostBits { net });
    }
    let largest = net.max_prefix_len() - 2;
    if net.prefix_len() > largest {
        return Err(SubnetError::TooSmall { net, largest });
    }
    check_range(net)
}

/// Checks that all addresses of a range can be assigned to hosts, and that the range is not too
/// large.
///
/// # Errors
/// The range is too large, or overlaps a special-purpose range.
pub fn check_range(net: IpNet) -> Result<(), SubnetError> {
    for (special, purpose) in SPECIAL {
        let special: IpNet = special.parse().expect("a subnet");
        if overlap(net, special) {
            return Err(SubnetError::Special { net, special, purpose });
        }
    }
    let shortest = if net.addr().is_ipv4() { 8 } else { 32 };
    if net.prefix_len() < shortest {
        return Err(SubnetError::TooLarge { net, shortest });
    }
    Ok(())
}

/// Whether two subnets have an address in common.
pub fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// All addresses of a subnet, as indices.
pub fn space(net: IpNet) -> Span {
    let host_bits = u32::from(net.max_prefix_len() - net.prefix_len());
    let last = if host_bits == 128 { u128::MAX } else { (1 << host_bits) - 1 };
    Span::new(0, last).expect("0 is the least")
}

/// The address at an index of a subnet; `None` outside it.
pub fn address(net: IpNet, index: u128) -> Option<IpAddr> {
    if !space(net).contains(index) {
        return None;
    }
    Some(match net.network() {
        IpAddr::V4(first) => IpAddr::V4((u32::from(first) + index as u32).into()),
        IpAddr::V6(first) => IpAddr::V6((u128::from(first) + index).into()),
    })
}

/// The index of an address in a subnet; `None` outside it.
pub fn index(net: IpNet, address: IpAddr) -> Option<u128> {
    if !net.contains(&address) {
        return None;
    }
    number(address).checked_sub(number(net.network()))
}

/// The gateway, the same on every node: the first usable address.
pub fn gateway(net: IpNet) -> IpAddr {
    address(net, GATEWAY).unwrap_or(net.network())
}

/// The indices that are never assigned to endpoints: the network address (in IPv6 the subnet-router
/// anycast address, RFC 4291 section 2.6.1), the gateway, and the IPv4 broadcast address.
pub fn reserved(net: IpNet) -> BTreeSet<u128> {
    let mut reserved = BTreeSet::from([0, GATEWAY]);
    if let IpNet::V4(_) = net {
        reserved.insert(space(net).last());
    }
    reserved
}

/// The subnets of length `prefix` in a pool, as indices; `None` if no such subnet fits.
pub fn pool_space(pool: IpNet, prefix: u8) -> Option<Span> {
    let bits = prefix.checked_sub(pool.prefix_len()).filter(|_| prefix <= pool.max_prefix_len())?;
    Span::new(0, if bits == 128 { u128::MAX } else { (1 << bits) - 1 })
}

/// The subnet at an index of a pool; `None` outside it.
pub fn of_pool(pool: IpNet, prefix: u8, index: u128) -> Option<IpNet> {
    pool_space(pool, prefix)?.contains(index).then_some(())?;
    let host_bits = u32::from(pool.max_prefix_len() - prefix);
    let first = address(pool, index.checked_shl(host_bits).unwrap_or(0))?;
    IpNet::new(first, prefix).ok()
}

/// The indices of a pool whose subnets overlap `net`; `None` if none does.
pub fn covered(pool: IpNet, prefix: u8, net: IpNet) -> Option<Span> {
    let space = pool_space(pool, prefix)?;
    if net.contains(&pool) {
        return Some(space);
    }
    if !pool.contains(&net) {
        return None;
    }
    let host_bits = u32::from(pool.max_prefix_len() - prefix);
    let shift = |address| index(pool, address).map(|i| i.checked_shr(host_bits).unwrap_or(0));
    Span::new(shift(net.network())?, shift(net.broadcast())?)
}

/// The indices of a pool to exclude from allocation. Indices that overlap `never` are always
/// excluded. Those that overlap `discouraged` are excluded, smallest subnet first, as long as a
/// quarter of the pool remains. So subnets that peers merely report cannot block the whole pool.
pub fn avoided(pool: IpNet, prefix: u8, never: &[IpNet], discouraged: &[IpNet]) -> BTreeSet<u128> {
    let covered = |net: &IpNet| covered(pool, prefix, *net);
    let mut avoided: BTreeSet<u128> =
        never.iter().filter_map(covered).flat_map(|span| span.first()..=span.last()).collect();
    let Some(space) = pool_space(pool, prefix) else { return avoided };
    let spans: BTreeSet<_> = discouraged.iter().filter_map(covered).collect();
    let mut spans: Vec<_> = spans.into_iter().collect();
    spans.sort_by_key(Span::count);
    for span in spans {
        let more: Vec<_> =
            (span.first()..=span.last()).filter(|index| !avoided.contains(index)).collect();
        if (avoided.len() + more.len()) as u128 > space.count() * 3 / 4 {
            break;
        }
        avoided.extend(more);
    }
    avoided
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u32::from(address).into(),
        IpAddr::V6(address) => address.into(),
    }
}

/// Index of the gateway.
const GATEWAY: u128 = 1;
/// A pool has at most 2^`POOL_BITS` subnets, because some operations enumerate them.
const POOL_BITS: u8 = 16;
/// Special-purpose ranges, with their purposes.
const SPECIAL: [(&str, &str); 8] = [
    ("0.0.0.0/8", "hosts that have no address yet"),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local addresses"),
    ("224.0.0.0/4", "multicast"),
    ("255.255.255.255/32", "broadcast"),
    // unspecified, loopback, IPv4-mapped and translated addresses
    ("::/8", "special-purpose addresses"),
    ("fe80::/10", "link-local addresses"),
    ("ff00::/8", "multicast"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn net(text: &str) -> IpNet {
        text.parse().expect("a subnet")
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn addresses_and_indices_round_trip_at_the_boundary_values() {
        for (subnet, last, last_index) in [
            ("10.128.0.0/24", "10.128.0.255", 255),
            ("255.255.255.252/30", "255.255.255.255", 3),
            ("fd00::/64", "fd00::ffff:ffff:ffff:ffff", u64::MAX.into()),
            ("::/0", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", u128::MAX),
        ] {
            let subnet = net(subnet);
            assert_eq!(space(subnet).last(), last_index);
            assert_eq!(address(subnet, last_index), Some(ip(last)));
            assert_eq!(index(subnet, ip(last)), Some(last_index));
            assert_eq!(index(subnet, subnet.network()), Some(0));
        }
        assert_eq!(address(net("10.128.0.0/24"), 256), None);
        assert_eq!(index(net("10.128.0.0/24"), ip("10.128.1.0")), None);
        assert_eq!(index(net("10.128.0.0/24"), ip("fd00::1")), None);
    }

    #[test]
    fn network_gateway_and_broadcast_are_reserved() {
        assert_eq!(reserved(net("10.0.0.0/29")), BTreeSet::from([0, 1, 7]));
        assert_eq!(reserved(net("fd00::/64")), BTreeSet::from([0, 1]));
        assert_eq!(gateway(net("10.0.0.0/29")), ip("10.0.0.1"));
        assert_eq!(gateway(net("fd00::/64")), ip("fd00::1"));
    }

    #[test]
    fn a_subnet_needs_room_for_one_endpoint() {
        assert_eq!(check(net("10.0.0.0/30")), Ok(()));
        assert_eq!(check(net("fd00::/126")), Ok(()));
        for small in ["10.0.0.0/31", "10.0.0.0/32", "fd00::/127"] {
            assert!(matches!(check(net(small)), Err(SubnetError::TooSmall { .. })), "{small}");
        }
        let error = check(net("10.0.0.5/24")).expect_err("host bits");
        assert_eq!(error.to_string(), "10.0.0.5/24 has host bits set; the subnet is 10.0.0.0/24");
    }

    #[test]
    fn special_purpose_and_oversized_subnets_are_rejected() {
        for good in ["10.0.0.0/8", "203.0.113.0/24", "2001:db8::/64", "fd00::/64", "240.0.0.0/24"] {
            assert_eq!(check(net(good)), Ok(()), "{good}");
        }
        for special in [
            "0.0.0.0/0",
            "0.0.0.0/24",
            "127.1.0.0/16",
            "169.254.9.0/24",
            "224.0.0.0/24",
            "239.1.0.0/16",
            "255.255.255.0/24",
            "::/0",
            "::/64",
            "::ffff:10.0.0.0/120",
            "fe80::/64",
            "febf::/64",
            "ff02::/64",
        ] {
            let refused = check(net(special));
            assert!(matches!(refused, Err(SubnetError::Special { .. })), "{special}: {refused:?}");
        }
        for large in ["10.0.0.0/7", "fc00::/7", "2000::/16"] {
            let refused = check(net(large));
            assert!(matches!(refused, Err(SubnetError::TooLarge { .. })), "{large}: {refused:?}");
        }
    }

    #[test]
    fn a_pool_is_a_range_and_the_length_of_its_subnets() {
        for (text, shown) in [
            ("10.64.0.0/12", "10.64.0.0/12,20"),
            ("10.64.0.0/12,24", "10.64.0.0/12,24"),
            ("10.64.0.0/13", "10.64.0.0/13,24"),
            ("10.64.0.0/16, 26", "10.64.0.0/16,26"),
            ("10.0.0.0/8", "10.0.0.0/8,20"),
            ("10.9.9.0/24", "10.9.9.0/24,24"),
        ] {
            assert_eq!(text.parse::<Pool>().expect(text).to_string(), shown);
        }
        for bad in [
            "",
            "10.0.0.0",
            "10.0.0.1/8",
            "10.0.0.0/8,25",
            "10.9.9.0/25",
            "10.0.0.0/16,31",
            "fd00::/48",
        ] {
            assert!(bad.parse::<Pool>().is_err(), "{bad}");
        }
    }

    #[test]
    fn soft_exclusions_cover_at_most_three_quarters_of_a_pool() {
        let pool = net("10.128.0.0/9");
        let avoided = |never: &[&str], discouraged: &[&str]| {
            let nets = |texts: &[&str]| texts.iter().map(|text| net(text)).collect::<Vec<_>>();
            avoided(pool, 24, &nets(never), &nets(discouraged))
        };
        let all = avoided(&["10.128.1.9/32"], &["0.0.0.0/0", "10.128.4.0/23", "192.168.0.0/16"]);
        assert_eq!(all, BTreeSet::from([1, 4, 5]));
        assert_eq!(avoided(&[], &["10.128.0.0/10"]).len(), 1 << 14);
        assert_eq!(avoided(&[], &["10.128.0.0/10", "10.192.0.0/10"]).len(), 1 << 14);
        assert_eq!(avoided(&["10.0.0.0/8"], &[]).len(), 1 << 15, "what is certain counts in full");
    }

    #[test]
    fn a_pool_counts_its_subnets() {
        let pool = net("10.128.0.0/9");
        assert_eq!(pool_space(pool, 24).map(|s| s.last()), Some(32_767));
        assert_eq!(of_pool(pool, 24, 0), Some(net("10.128.0.0/24")));
        assert_eq!(of_pool(pool, 24, 32_767), Some(net("10.255.255.0/24")));
        assert_eq!(of_pool(pool, 24, 32_768), None);
        assert_eq!(of_pool(net("fd12:3456:789a::/48"), 64, 2), Some(net("fd12:3456:789a:2::/64")));
        assert_eq!(pool_space(pool, 8), None);
    }

    #[test]
    fn a_subnet_covers_the_pool_indices_it_overlaps() {
        let pool = net("10.128.0.0/9");
        let covered = |text| covered(pool, 24, net(text)).map(|s| (s.first(), s.last()));
        assert_eq!(covered("10.128.1.0/24"), Some((1, 1)));
        assert_eq!(covered("10.128.1.128/25"), Some((1, 1)));
        assert_eq!(covered("10.128.4.0/22"), Some((4, 7)));
        assert_eq!(covered("10.0.0.0/8"), Some((0, 32_767)));
        assert_eq!(covered("10.0.0.0/9"), None);
        assert_eq!(covered("fd00::/64"), None);
    }

    proptest! {
        #[test]
        fn every_subnet_of_a_pool_covers_its_own_index(index in 0u128..32_768) {
            let pool = net("10.128.0.0/9");
            let subnet = of_pool(pool, 24, index).expect("within the pool");
            prop_assert_eq!(covered(pool, 24, subnet), Some(Span::one(index)));
        }
    }
}
