//! Enforces a network's policies with the stage, on a host whose own rules have none.

use fastpath::flow_table::{Capacity, FlowTable, Verdict};
use overlay::policies::Policies;
use overlay::{NetnsKey, port_name};

use crate::common::{APP, Host, sh};

pub(crate) fn load(host: &Host, capacity: Capacity) -> FlowTable {
    let mounts = host.kernel.mounts().clone();
    let loaded = host.ns.run(|| FlowTable::load(mounts, capacity));
    loaded.expect("entered").expect("the programs load")
}

pub(crate) fn sync(host: &Host, table: &mut FlowTable, policies: &Policies) {
    let mut intent = host.intent.clone();
    intent.networks.get_mut(&APP).expect("the network").policies = Some(policies.clone());
    table.sync(&intent).expect("a sync");
}

/// Adds the rules that act on the verdicts. The router rejects what the stage has denied.
pub(crate) fn act_on_verdicts(host: &Host, policies: &Policies) {
    let network = &host.intent.networks[&APP];
    let router = network.router_mac;
    let macs = join(policies.isolated.keys().map(ToString::to_string));
    let ports = join(policies.isolated.keys().map(|mac| port_name(*mac)));
    let passed = stamps(&[Verdict::Request, Verdict::Reply]);
    let outbound = stamps(&[Verdict::OutboundRequest, Verdict::OutboundReply]);
    let rejected = stamps(&[Verdict::Denied, Verdict::Revoked, Verdict::Full]);
    let unchecked = class(Verdict::Unchecked);
    let locals = network.endpoints.values();
    let restore = locals.flat_map(|local| {
        local.addresses.iter().map(|net| {
            let ip = if net.addr().is_ipv4() { "ip" } else { "ip6" };
            format!("{ip} saddr {} ether saddr set {};", net.addr(), local.mac)
        })
    });
    let restore: String = restore.collect();
    let script = format!(
        "sysctl -qw net.ipv4.ip_forward_update_priority=0
        nft 'table bridge ovt {{
            chain to_router {{
                type filter hook prerouting priority -280;
                meta priority none meta priority set {unchecked}
                {rejected} ether daddr set {router} meta pkttype set host
            }}
            chain restore_source {{ type filter hook output priority 0; {restore} }}
            chain deliver {{
                type filter hook postrouting priority 0;
                ether type arp accept
                icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
                {passed} accept
                oifname {ports} drop
                ether daddr {macs} drop
                {outbound} accept
                ether saddr {macs} ether daddr & 01:00:00:00:00:00 == 00:00:00:00:00:00 drop
            }}
        }}
        table inet ovt {{
            chain rejections {{
                type filter hook forward priority 0;
                {rejected} meta l4proto tcp reject with tcp reset
                {rejected} reject with icmpx type admin-prohibited
            }}
        }}'"
    );
    sh(&host.netns(&NetnsKey::Network(APP)), &script);
}

fn stamps(verdicts: &[Verdict]) -> String {
    format!("meta priority {}", join(verdicts.iter().copied().map(class)))
}

/// A verdict's stamp, as `nft` writes a priority.
fn class(verdict: Verdict) -> String {
    format!("{:x}:{:x}", verdict.stamp() >> 16, verdict.stamp() & 0xffff)
}

fn join(elements: impl Iterator<Item = String>) -> String {
    format!("{{ {} }}", elements.collect::<Vec<_>>().join(", "))
}
