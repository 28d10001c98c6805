//! Virtual IPs. The lookup key is the address alone, for all ports and protocols.

use nft::{Elements, Rules, add_element, element};

use crate::pick::{SLOT, SLOT_TYPE, pick_chains};
use crate::publish::Destination;
use crate::retry;
use crate::service::{EndpointMode, IpFamily, Service};

/// Declares the VIP sets and maps and the DNAT chains. The entry point is a rule such as
/// `ip daddr vmap @vip_pick4`.
pub(crate) fn declare(table: &mut Rules) {
    for (family, name) in [(IpFamily::V4, "ip"), (IpFamily::V6, "ip6")] {
        let d = family.digit();
        table.set(format!("vip_all{d}"), format!("typeof {name} daddr"));
        table.map(format!("vip_pick{d}"), format!("type ipv{d}_addr : verdict"));
        table.map(format!("vip_slot{d}"), format!("type ipv{d}_addr . {SLOT_TYPE} : ipv{d}_addr"));
    }
    pick_chains(table, "vip", "th sport . th dport", |name, family| {
        format!("dnat {name} to {name} daddr . {SLOT} map @vip_slot{}", family.digit())
    });
    let refuse =
        ["meta l4proto tcp reject with tcp reset", "reject with icmpx type host-unreachable"].map(
            |with| [format!("ip daddr @vip_all4 {with}"), format!("ip6 daddr @vip_all6 {with}")],
        );
    table.chain("vip_reject", None, refuse.concat());
}

/// The rule that rejects a packet that is still addressed to a VIP after DNAT, which means that the
/// service has no backends.
pub(crate) const REFUSE: &str = "ct state invalid,new,related,untracked jump vip_reject";

/// The set elements that map a service's VIPs to its backends. They are the same in the network's
/// table and in every sandbox on it.
pub fn virtual_addresses(service: &Service) -> Elements {
    let mut elements = Elements::new();
    // A service without a VIP needs these for its published ports.
    retry::add_backends(&mut elements, service);
    let EndpointMode::Vip(vips) = &service.mode else { return elements };
    for vip in vips {
        let family = IpFamily::for_address(*vip);
        add_element(&mut elements, format!("vip_all{}", family.digit()), element![*vip]);
        let assignment = service.assign_slots(family, |_, _| true);
        Destination { service, target: None, family }.fill(
            &mut elements,
            "vip",
            &[(*vip).into()],
            &assignment,
        );
    }
    elements
}
