//! Decides whether a network's DNS names resolve to IPv4 only.
//!
//! Under Compose, a network has no IPv6 unless the file asks for it. overlayd keeps such a network
//! dual stack for the clients of published ports, and omits only its AAAA records.

use api::types::NetworkRequest;
use gossip::Network;

/// The `ipv4_only_dns` setting that applying `wanted` gives a new or `existing` network.
pub(crate) fn is_ipv4_only(wanted: &NetworkRequest, existing: Option<&Network>) -> bool {
    let asks_for_ipv6 = wanted.ipv6 == Some(true)
        || wanted.ipv4 == Some(false)
        || wanted.subnets.iter().any(|subnet| subnet.addr().is_ipv6());
    match (wanted.ipv4_only_dns, existing) {
        (Some(explicit), _) => explicit,
        _ if asks_for_ipv6 => false,
        (None, Some(network)) => network.settings.ipv4_only_dns,
        // A network without an IPv6 subnet does not need the setting.
        (None, None) => wanted.ipv6.is_none() && !wanted.is_physical(),
    }
}
