//! Counts the connections and bytes of services, in the namespace that does the NAT.
//!
//! The counters are dynamic set elements that packets create, so the agent writes none and table
//! comparison ignores them. An element expires a day after its last packet. Rewriting a whole table
//! resets its counters.
//!
//! ```text
//!   in a sandbox         vip_count_*    original destination . backend        a virtual address, or a node's
//!   in a network         mesh_count_*   backend . protocol . its port         traffic through a published port
//! ```
//! A packet without DNAT costs only two conntrack status checks.

use nft::{DYNAMIC_SET_SIZE, Rules, SharedChain};

use crate::events::mute_closed;
use crate::pick::SLOT;
use crate::retry;

/// A kind of traffic counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrafficCounter {
    /// New connections, counted by their first packets.
    Connections,
    /// Packets from clients.
    Sent,
    /// Packets from backends.
    Received,
}

impl TrafficCounter {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Connections, Self::Sent, Self::Received];

    /// The sets of a sandbox's table, IPv4 and IPv6: `ORIGINAL DESTINATION . BACKEND`.
    pub fn in_sandbox(self) -> [String; 2] {
        self.sets("vip")
    }

    /// The sets of a network's table, IPv4 and IPv6: `BACKEND . PROTOCOL . PORT`, the port being
    /// the backend's own.
    pub fn in_network(self) -> [String; 2] {
        self.sets("mesh")
    }

    fn sets(self, prefix: &str) -> [String; 2] {
        let what = match self {
            Self::Connections => "new",
            Self::Sent => "sent",
            Self::Received => "received",
        };
        ["4", "6"].map(|ip| format!("{prefix}_count_{what}{ip}"))
    }
}

/// The base chains that count a sandbox's traffic, for the output and the input hook. Their rules
/// accept no packet, so other rules can follow them.
pub const COUNTER_CHAINS: [&str; 2] = ["vip_count_out", "vip_count_in"];

/// Adds the counters for the connections to services that a sandbox opens or forwards.
pub(crate) fn in_sandbox(table: &mut Rules) {
    let sent = "vip_count_sent";
    let received = "vip_count_received";
    let key = |ip: &str, side: &str| format!("ct original {ip} daddr . {ip} {side}");
    declare(table, "vip", |address| format!("type {address} . {address}"), key);
    let destinations = ["vip_all", "mesh_nodes"];
    retry::declare(table, Some(&destinations));
    let requests = format!("ct status dnat ct direction original jump {sent}");
    let replies = format!("ct status dnat ct direction reply jump {received}");
    // A client behind the sandbox can get the sandbox itself as its backend. The requests then pass
    // the input hook, and the replies pass the output hook.
    let own_requests = format!("ct status dnat ct direction original iif != lo jump {sent}_own");
    let own_replies = format!("ct status dnat ct direction reply oif != lo jump {received}_own");
    for next in [sent, received] {
        let rules = destinations.map(|set| {
            [("ip", 4), ("ip6", 6)]
                .map(|(ip, d)| format!("ct original {ip} daddr @{set}{d} goto {next}"))
        });
        table.chain(&format!("{next}_own"), None, rules.concat());
        table.ruleset.chains.entry(next.into()).and_modify(|chain| chain.rules.push(mute_closed()));
    }
    // These chains run before a reply's source is un-NATed at priority 100.
    for (chain, hook, rules) in [
        (COUNTER_CHAINS[0], "output", [&requests, &own_replies]),
        (COUNTER_CHAINS[1], "input", [&replies, &own_requests]),
        ("vip_count_forwarded", "forward", [&requests, &replies]),
    ] {
        table.chain(chain, Some(&format!("type filter hook {hook} priority 10")), rules);
    }
}

/// Adds the counters for traffic that enters a network through published ports. Packets with DNAT
/// skip the later rules of the shared chain.
pub(crate) fn in_network(table: &mut Rules) {
    let key = |ip: &str, side: &str| {
        let port = if side == "daddr" { "dport" } else { "sport" };
        format!("{ip} {side} . meta l4proto . th {port}")
    };
    let kind = |address: &str| format!("type {address} . inet_proto . inet_service");
    declare(table, "mesh", kind, key);
    retry::declare(table, None);
    table.share(
        SharedChain::FORWARDED,
        [
            "ct direction original ct status dnat goto mesh_count_sent",
            "ct status dnat goto mesh_count_received",
        ],
    );
}

/// Declares the counter sets and the chains that update them. `key` builds the key from the family
/// and the packet field with the backend's address.
fn declare(
    table: &mut Rules,
    prefix: &str,
    kind: impl Fn(&str) -> String,
    key: impl Fn(&str, &str) -> String,
) {
    let families = [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")];
    let update = |counted: TrafficCounter, side: &str| {
        let both = families.iter().zip(counted.sets(prefix));
        let rule = |((family, _), set): (&(&str, &str), String)| {
            format!("update @{set} {{ {} counter }}", key(family, side))
        };
        both.map(rule).collect::<Vec<_>>()
    };
    let new = format!("{prefix}_count_new");
    let mut sent = update(TrafficCounter::Sent, "daddr");
    sent.push(format!("ct state new jump {new}"));
    let mut first = update(TrafficCounter::Connections, "daddr");
    // Clear the slot from the priority field, so that a qdisc does not read it as a priority. Every
    // packet that was given a slot passes this chain.
    first.push(format!("{SLOT} set 0"));
    table.chain(&new, None, first);
    table.chain(&format!("{prefix}_count_sent"), None, sent);
    let mut received = update(TrafficCounter::Received, "saddr");
    // Every reply of a backend passes here, so retries need no hook of their own.
    received.push(retry::ENTRY.into());
    table.chain(&format!("{prefix}_count_received"), None, received);
    for counted in TrafficCounter::ALL {
        for ((_, address), set) in families.iter().zip(counted.sets(prefix)) {
            let kind = kind(address);
            let limits = format!("size {DYNAMIC_SET_SIZE}; flags dynamic,timeout; timeout 1d");
            table.set(set, format!("{kind}; {limits}; counter"));
        }
    }
}
