//! The handoff link: a veth pair without addresses, over which the fast path moves frames between a
//! network and the host.
//!
//! The eBPF programs do nothing while the link is missing. An older agent without the fast path
//! removes the link as a leftover, which turns the programs off.

use super::veth;
use crate::intent::{NetworkIntent, Underlay};
use crate::names::{HANDOFF, handoff_name};
use crate::state::{Namespace, NetnsKey};

/// Adds the host's end.
pub(super) fn host(ns: &mut Namespace, underlay: &Underlay, vni: u32, network: &NetworkIntent) {
    if network.fast_path {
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

/// Adds the network's end.
pub(super) fn network(ns: &mut Namespace, vni: u32, network: &NetworkIntent) {
    if network.fast_path {
        ns.links.insert(HANDOFF.into(), veth(network, (NetnsKey::Host, handoff_name(vni))));
    }
}
