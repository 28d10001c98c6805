//! The chains that hash a flow to a slot.
//!
//! `nft` 1.0.2 and older reject a hash in a concatenation. The slot therefore passes through the
//! priority field of the connection's first packet, because those versions accept that field's
//! type. The packet mark would also do, but it belongs to policy routing.

use nft::Rules;

use crate::service::{Affinity, IpFamily};
use crate::slots::CLASSES;

/// Declares one chain per class (slot count) and affinity, named by [`pick_chain`]. Each computes
/// the slot and continues with the rules that `dnat` returns, which read it from [`SLOT`].
///
/// The slot is a hash of the flow, not a counter, so that two racing first packets of a socket get
/// the same slot. `ports` names the fields that are hashed along with the client's address.
pub(crate) fn pick_chains(
    table: &mut Rules,
    prefix: &str,
    ports: &str,
    dnat: impl Fn(&str, IpFamily) -> String,
) {
    let families = [("ip", IpFamily::V4), ("ip6", IpFamily::V6)];
    let next = format!("{prefix}_to_slot");
    let lookups = families.map(|(name, family)| dnat(name, family));
    // A transaction can lower the class between a packet's two lookups, and so delete its slot.
    // Every class has slot 0.
    table.chain(&next, None, [&lookups[..], &[format!("{SLOT} set 0")], &lookups[..]].concat());
    for affinity in [Affinity::None, Affinity::ClientIp] {
        let flow = match affinity {
            Affinity::None => format!(" . {ports}"),
            Affinity::ClientIp => String::new(),
        };
        for class in CLASSES {
            let rules = families.map(|(name, _)| {
                format!("{SLOT} set jhash {name} saddr{flow} mod {class} seed {SEED} goto {next}")
            });
            table.chain(&pick_chain(prefix, affinity, class), None, rules);
        }
    }
}

/// The chain that picks a slot.
pub(crate) fn pick_chain(prefix: &str, affinity: Affinity, class: u32) -> String {
    let by = match affinity {
        Affinity::None => "flow",
        Affinity::ClientIp => "client",
    };
    format!("{prefix}_{by}_{class}")
}

/// The field that holds the slot.
pub(crate) const SLOT: &str = "meta priority";

/// The type of [`SLOT`]. `nft` lists it in hexadecimal, as `0:1f`, and slot 0 as `none`.
pub(crate) const SLOT_TYPE: &str = "classid";

/// The hash seed is fixed, so that affinity is the same on all nodes and across restarts.
const SEED: &str = "0x5eed";
