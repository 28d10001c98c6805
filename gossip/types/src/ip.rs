//! Classifies IP addresses.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;

/// Whether an address is private (RFC 1918), shared (RFC 6598) or unique local (RFC 4193).
pub fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private() || SHARED_RANGE.contains(&address),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Carrier-grade NAT and Tailscale take their addresses from this range.
const SHARED_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);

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
