//! Makes a TCP client retry a connection that one of several backends has refused.
//!
//! A stopping server closes its listener before any host can withdraw it. So the namespace that
//! does the NAT drops the resets that answer a SYN, for [`WINDOW_MS`] from the first one. Conntrack
//! has deleted the connection by then, so each retransmitted SYN picks from the current backends.
//! An attempt is identified by the acknowledgement number of its resets. If a set is full, the
//! reset passes. So does a reset with a non-zero window, which marks a policy's denial.
//!
//! A SYN that gets no reply keeps its backend, even after that is withdrawn. A restarted container
//! has the same address, and refuses the retransmission until it listens. One reset from an address
//! without a slot is therefore dropped at any time.
//!
//! A client may try IPv6 first and fall back to a server that listens on IPv4 only. IPv6 resets are
//! therefore dropped only if the destination has accepted an IPv6 connection before.

use std::collections::BTreeSet;
use std::net::IpAddr;

use nft::{DYNAMIC_SET_SIZE, Elements, Rules, add_element, element};

use crate::service::{IpFamily, Service};

/// The rule that sends a backend's SYN-ACKs and resets to the chains of [`declare`].
pub(crate) const ENTRY: &str = "tcp flags & (syn | rst) != 0 jump vip_retry";

/// Declares the sets and chains. They must see replies before the source is translated back.
///
/// In a namespace with other DNAT rules, `destinations` names the sets of the addresses that this
/// table balances, without the family's digit.
pub(crate) fn declare(table: &mut Rules, destinations: Option<&[&str]>) {
    for d in IpFamily::BOTH.map(IpFamily::digit) {
        table.set(format!("vip_retry_from{d}"), format!("type ipv{d}_addr"));
        table.set(format!("vip_serving{d}"), format!("type ipv{d}_addr"));
    }
    let dynamic = |key, timeout| {
        format!("{key}; size {DYNAMIC_SET_SIZE}; flags dynamic,timeout; timeout {timeout}")
    };
    let window = format!("{WINDOW_MS}ms");
    table.set("vip_retry_open", dynamic("typeof tcp ackseq", window.as_str()));
    table.set("vip_retry_seen", dynamic("typeof tcp ackseq", "30s"));
    table.set("vip_retry_moved", dynamic("typeof tcp ackseq", "30s"));
    table.set("vip_retry_accepts6", dynamic("type ipv6_addr . inet_service", "1d"));
    let destination = "ct original ip6 daddr . ct original proto-dst";
    let ipv6 = "meta nfproto ipv6 meta l4proto tcp";
    table.chain(
        "vip_retry",
        None,
        [
            // Only the reset that answers a SYN has sequence number 0 (RFC 9293, 3.10.7.1).
            "tcp flags & rst != 0 tcp sequence 0 tcp window 0 goto vip_retry_refused".into(),
            format!("{ipv6} tcp flags & syn != 0 update @vip_retry_accepts6 {{ {destination} }}"),
        ],
    );
    table.chain(
        "vip_retry_refused",
        None,
        [
            // A sandbox's reply to itself has its source translated back already.
            "ct reply ip saddr != @vip_serving4 jump vip_retry_withdrawn".into(),
            "ct reply ip6 saddr != @vip_serving6 jump vip_retry_withdrawn".into(),
            "ip saddr @vip_retry_from4 jump vip_retry_drop".into(),
            format!("{ipv6} ip6 saddr @vip_retry_from6 {destination} @vip_retry_accepts6 jump vip_retry_drop"),
            // The client gets this reset, so the destination may have stopped accepting IPv6.
            format!("{ipv6} delete @vip_retry_accepts6 {{ {destination} }}"),
        ],
    );
    table.chain(
        "vip_retry_drop",
        None,
        [
            "tcp ackseq @vip_retry_open drop",
            "tcp ackseq != @vip_retry_seen add @vip_retry_seen { tcp ackseq } add @vip_retry_open { tcp ackseq } drop",
        ],
    );
    let once = "tcp ackseq != @vip_retry_moved add @vip_retry_moved { tcp ackseq } drop";
    let once_for = |set: &&str| {
        [("ip", 4), ("ip6", 6)].map(|(ip, d)| format!("ct original {ip} daddr @{set}{d} {once}"))
    };
    let rules = match destinations {
        Some(sets) => sets.iter().flat_map(once_for).collect(),
        None => vec![once.to_owned()],
    };
    table.chain("vip_retry_withdrawn", None, rules);
}

/// Adds the addresses of the backends that own slots.
pub(crate) fn add_serving(elements: &mut Elements, owners: &[IpAddr]) {
    for owner in BTreeSet::from_iter(owners) {
        add_element(
            elements,
            format!("vip_serving{}", IpFamily::for_address(*owner).digit()),
            element![*owner],
        );
    }
}

/// Adds the addresses of the backends that another eligible backend of `service` can replace.
pub(crate) fn add_backends(elements: &mut Elements, service: &Service) {
    let eligible = service.backends.values().filter(|backend| backend.is_eligible()).count();
    let replaceable = service.backends.values().filter(|b| eligible > usize::from(b.is_eligible()));
    for address in
        replaceable.flat_map(|b| IpFamily::BOTH.map(|family| b.address(family))).flatten()
    {
        add_element(
            elements,
            format!("vip_retry_from{}", IpFamily::for_address(address).digit()),
            element![address],
        );
    }
}

/// How long an attempt's resets are dropped. Common TCP stacks retransmit a SYN after 1 s and after
/// 3 s, so the last attempt is made after 3 s.
const WINDOW_MS: u32 = 2500;
