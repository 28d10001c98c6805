//! Shows DNS queries with port 53, as the application sent them.
//!
//! NAT moves a query for 127.0.0.11:53 to the keeper's port before it reaches loopback. With that
//! port, the filter `port 53` would match only responses, and tcpdump would not decode the query as
//! DNS.

use std::net::Ipv4Addr;

use keeper::DNS_LISTEN_ADDRESS;

pub(super) const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
pub(super) const PORT: u16 = 53;
pub(super) const NAT_PORT: u16 = DNS_LISTEN_ADDRESS.port();
// Offsets in an Ethernet frame with an IPv4 header that has no options.
pub(super) const ETHER_TYPE_AT: usize = 12;
const PROTOCOL_AT: usize = 23;
pub(super) const DESTINATION_AT: usize = 30;
pub(super) const PORT_AT: usize = 36;

/// Restores the destination port of a loopback frame if it is a query. Checksums on loopback do not
/// cover the ports.
pub(super) fn restore(frame: &mut [u8]) {
    const IPV4_WITHOUT_OPTIONS: [u8; 3] = [0x08, 0x00, 0x45];
    const TCP_AND_UDP: [u8; 2] = [6, 17];
    let has = |at: usize, bytes: &[u8]| frame.get(at..at + bytes.len()) == Some(bytes);
    if has(PORT_AT, &NAT_PORT.to_be_bytes())
        && has(DESTINATION_AT, &RESOLVER.octets())
        && has(ETHER_TYPE_AT, &IPV4_WITHOUT_OPTIONS)
        && TCP_AND_UDP.contains(&frame[PROTOCOL_AT])
    {
        frame[PORT_AT..PORT_AT + 2].copy_from_slice(&PORT.to_be_bytes());
    }
}
