//! The link and the rules that the eBPF fast path needs.
//!
//! The handoff link is a veth pair without addresses, over which the programs move frames between a
//! network and the host. They do nothing while the link is missing. An encrypted network has only
//! that switch: an empty bridge with the same name.

use nft::{Family, Rules, SharedChain, Table};

use super::veth;
use crate::intent::{NetworkIntent, Underlay};
use crate::names::{HANDOFF, handoff_name};
use crate::policies::TURNED;
use crate::state::{LinkKind, Namespace, NetnsKey};

/// The packet mark with which the router lets the programs cache a flow. They clear it.
const CONFIRMED: u32 = 0x2f76_0000;

/// Adds the host's end.
pub(super) fn host(ns: &mut Namespace, underlay: &Underlay, vni: u32, network: &NetworkIntent) {
    if network.fast_path && !network.encrypted {
        let name = handoff_name(vni);
        ns.sysctls.insert(format!("net/ipv6/conf/{name}/disable_ipv6"), "1".into());
        // `bpf_fib_lookup` finds no route for a device that does not forward.
        ns.sysctls.insert(format!("net/ipv4/conf/{name}/forwarding"), "1".into());
        if underlay.address.is_ipv6() {
            ns.sysctls.insert(format!("net/ipv6/conf/{name}/forwarding"), "1".into());
        }
        ns.links.insert(name, veth(network, (NetnsKey::Network(vni), HANDOFF.into())));
    }
}

/// Adds the network's end, and the router's rules.
pub(super) fn network(ns: &mut Namespace, vni: u32, network: &NetworkIntent) {
    if !network.fast_path {
        return;
    }
    let mut link = veth(network, (NetnsKey::Host, handoff_name(vni)));
    if network.encrypted {
        link.kind = LinkKind::Bridge;
    }
    ns.links.insert(HANDOFF.into(), link);
    if network.policies.is_some() || network.mesh.is_some() {
        // Conntrack misses most segments of a cached connection, so it cannot check their numbers.
        ns.sysctls.insert("net/netfilter/nf_conntrack_tcp_ignore_invalid_rst".into(), "1".into());
        ns.tables.entry(Family::Inet).or_insert_with(Table::empty).merge(&confirmations(network));
    }
}

/// Marks the accepted packets of clients. A TCP connection is confirmed only while it has the long
/// timeout of an established connection without unacknowledged data.
fn confirmations(network: &NetworkIntent) -> Rules {
    let mut rules = Rules::default();
    let requests = [
        format!("ct direction original ct mark != {TURNED} goto fast_path_request"),
        format!("ct direction reply ct mark {TURNED} goto fast_path_request"),
    ];
    // Without policies, only the connections of published ports need a confirmation.
    let candidates =
        if network.policies.is_some() { "ct status & dnat == 0" } else { "ct mark != 0" };
    rules.share(SharedChain::FORWARDED, [format!("{candidates} jump fast_path")]);
    if network.mesh.is_some() && !network.encrypted {
        // Conntrack must have seen a reply, because it misses those of a cached UDP flow.
        let published = "ct direction original ct state established ct status dnat";
        rules.share(SharedChain::FORWARDED, [format!("{published} jump fast_path_request")]);
    }
    rules.chain("fast_path", None, requests);
    let confirm = ["meta l4proto udp", "ct status assured ct expiration > 2d"];
    rules.chain(
        "fast_path_request",
        None,
        confirm.map(|condition| format!("{condition} meta mark set {CONFIRMED:#x}")),
    );
    rules
}
