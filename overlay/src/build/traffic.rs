//! The rules that record which remote MACs a network's bridge exchanges traffic with. The agent
//! probes their hosts first.

use nft::{Chain, Ruleset, Set};

use crate::names::RECENT_MACS;

/// The rules for the bridge table. `add` does not refresh an element, so only one frame per timeout
/// writes to the set.
pub(super) fn rules(tunnel: &str) -> Ruleset {
    // Ignore link-local traffic, which includes the probes themselves. Ignore multicast too,
    // because it goes to every host.
    let chain = |hook: &str, directions: &[(&str, &str)]| {
        let ignored = [
            "ip6 daddr fe80::/10 accept",
            "ether daddr & 01:00:00:00:00:00 != 00:00:00:00:00:00 accept",
        ];
        let record = |(port, field): &(&str, &str)| {
            format!(r#"{port} "{tunnel}" add @{RECENT_MACS} {{ ether {field} }}"#)
        };
        let rules = ignored.map(String::from).into_iter().chain(directions.iter().map(record));
        (
            format!("traffic_{hook}"),
            Chain::base(format!("type filter hook {hook} priority 100"), rules),
        )
    };
    let sent = ("oifname", "daddr");
    let received = ("iifname", "saddr");
    // Keep the set small: the kernel allocates hash buckets for the full size, and both the kernel
    // and the agent walk them each second. While the set is full, further MACs are not recorded.
    let set = Set::from_spec("type ether_addr; size 3072; flags dynamic,timeout; timeout 3s");
    Ruleset {
        sets: [(RECENT_MACS.into(), set)].into(),
        chains: [chain("forward", &[sent, received]), chain("output", &[sent])].into(),
        ..Ruleset::default()
    }
}
