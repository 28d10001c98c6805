//! IP forwarding on the host, for overlay traffic only.
//!
//! Outbound traffic and published ports need forwarding, but the kernel's switch is global: it
//! would make the host a router between all its interfaces. overlayd therefore sets the switch to
//! 2, and while it is 2, drops all other forwarded packets.
//!
//! The kernel treats every value but 0 as on, and other software writes 1. The value thus shows
//! which program enabled forwarding, with no stored state. Docker reads 2 as off, and behaves as it
//! would without overlayd: its iptables backend writes 1 and sets its own drop policy, and its
//! nftables backend fails until the operator writes 1.

use std::collections::BTreeSet;

use nft::{Chain, DYNAMIC_SET_SIZE, Ruleset, Set};

/// The counter of forwarded packets that are dropped because they are not overlay traffic.
pub const DROP_COUNTER: &str = "not_a_router";
/// The sysctl that enables IPv4 forwarding.
pub const IPV4_SYSCTL: &str = "net/ipv4/ip_forward";
/// The sysctl that enables IPv6 forwarding.
pub const IPV6_SYSCTL: &str = "net/ipv6/conf/all/forwarding";
/// The value of those sysctls while only overlayd needs forwarding.
pub const OVERLAY_ONLY: &str = "2";

/// The host's forwarding settings, as read from the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostForwarding {
    /// IPv4.
    pub ipv4: Forwarding,
    /// IPv6.
    pub ipv6: Forwarding,
}

/// The forwarding settings of one IP version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forwarding {
    /// The global switch.
    pub mode: ForwardingMode,
    /// Indexes of the interfaces on which the operator has enabled forwarding individually.
    pub routed_interfaces: BTreeSet<u32>,
}

/// The value of the global forwarding sysctl.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ForwardingMode {
    /// 0.
    #[default]
    Off,
    /// [`OVERLAY_ONLY`].
    OverlayOnly,
    /// The operator or other software has enabled forwarding. overlayd neither restricts nor
    /// changes it.
    Unrestricted,
}

pub(crate) fn is_global_sysctl(path: &str) -> bool {
    path == IPV4_SYSCTL || path == IPV6_SYSCTL
}

/// Adds the restriction to the host's rules, for each IP version that only overlayd has enabled or
/// is about to enable.
pub(crate) fn restrict(ruleset: &mut Ruleset, forwarding: &HostForwarding, is_needed: bool) {
    ruleset.counters.insert(DROP_COUNTER.into());
    let mut drops = Vec::new();
    for (version, Forwarding { mode, routed_interfaces }) in
        [("ipv4", &forwarding.ipv4), ("ipv6", &forwarding.ipv6)]
    {
        if *mode == ForwardingMode::OverlayOnly || *mode == ForwardingMode::Off && is_needed {
            let routed: String =
                routed_interfaces.iter().map(|index| format!(" iif != {index}")).collect();
            drops.push(format!("meta nfproto {version}{routed} counter name {DROP_COUNTER} drop"));
        }
    }
    if drops.is_empty() {
        return;
    }
    let accepts = [
        // With br_netfilter, bridged frames pass this hook too, with the bridge as both interfaces.
        // nft cannot compare two fields, so the rule looks the pair up in a set that holds only
        // equal pairs.
        "meta iifkind \"bridge\" update @same_bridge { iif . iif } iif . oif @same_bridge accept"
            .into(),
    ];
    let limits = format!("size {DYNAMIC_SET_SIZE}; flags dynamic,timeout; timeout 1h");
    let pairs = format!("type iface_index . iface_index; {limits}");
    ruleset.sets.insert("same_bridge".into(), Set::from_spec(pairs));
    ruleset
        .chains
        .insert("overlay_only".into(), Chain::jumped_to(accepts.into_iter().chain(drops)));
    // Overlay traffic has left the chain by then.
    ruleset
        .chains
        .entry("forward".into())
        .and_modify(|chain| chain.rules.push("goto overlay_only".into()));
}
