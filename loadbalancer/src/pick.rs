//! The chains that hash a flow to a slot.

use nft::Rules;

use crate::service::{Affinity, Ip};
use crate::slots::CLASSES;

/// One chain per class and affinity, named by [`pick_chain`]: each translates by one lookup of `key . slot` in `<maps>4` or `<maps>6`.
/// A hash of the flow, not a counter: two first packets of a socket that race never disagree. `ports` is what of it varies besides the
/// client's address (a key with an IPv6 address and a port leaves no register for the port again).
pub(crate) fn pick_chains(
    table: &mut Rules,
    prefix: &str,
    key: impl Fn(Ip) -> String,
    ports: &str,
    maps: &str,
) {
    for affinity in [Affinity::None, Affinity::ClientIp] {
        for class in CLASSES {
            let rules = Ip::BOTH.map(|ip| {
                    let (family, saddr) = match ip {
                        Ip::V4 => ("ip", "ip saddr"),
                        Ip::V6 => ("ip6", "ip6 saddr"),
                    };
                    let flow = match affinity {
                        Affinity::None => format!(" . {ports}"),
                        Affinity::ClientIp => String::new(),
                    };
                    format!(
                        "dnat {family} to {} . jhash {saddr}{flow} mod {class} seed {SEED} map @{maps}{}",
                        key(ip),
                        ip.digit()
                    )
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

/// The type of a slot's number in a key. Not `jhash`: listing a map declared with it crashes nft 1.0.6.
pub(crate) const SLOT: &str = "numgen inc mod 4096";

/// The same everywhere and always, so that affinity survives nodes and restarts.
const SEED: &str = "0x5eed";
