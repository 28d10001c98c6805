//! Classifies IP addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The private ranges (RFC 1918), the shared one of carrier-grade NAT and Tailscale (RFC 6598), and
/// the unique local one (RFC 4193).
pub const PRIVATE_RANGES: [IpNet; 5] = [
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0), 7)),
];

/// Whether an address is in one of the [`PRIVATE_RANGES`].
pub fn is_private(address: IpAddr) -> bool {
    PRIVATE_RANGES.iter().any(|range| range.contains(&address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shared_range_is_private() {
        let check = |address: &str| is_private(address.parse().unwrap());
        assert_eq!(["10.0.0.1", "100.127.0.1", "fd00::1"].map(check), [true; 3]);
        assert_eq!(["100.128.0.1", "2001:db8::1"].map(check), [false; 2]);
    }
}
