//! ARP and IPv6 neighbour discovery: announces changed MAC addresses, and probes for address
//! conflicts.

pub(super) mod announce;
pub(super) mod arp_probe;
pub(super) mod limits;
pub(super) mod recent_addresses;
