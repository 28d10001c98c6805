//! Checks that a VXLAN packet comes from the host that has its inner source MAC.
//!
//! One set of `OUTER SOURCE . INNER MAC` would do, but `nft` 1.0.2 and older reject a raw payload
//! in a concatenation. The check therefore takes two lookups, and the packet's priority field
//! carries the result of the first to the second:
//!
//! ```text
//!   mac_hosts         VNI and inner source MAC -> host ID
//!   hosts4, hosts6    outer source . host ID
//! ```
//!
//! The second lookup also proves that the sender is a member, so no separate membership check is
//! needed. The VNI is in the key because a MAC is unique only within its network.
//! [`Members`] assigns the host IDs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use nft::{Elements, Ruleset, Set, Value, add_element, element};
use types::MacAddr;

use crate::intent::{Intent, NetworkIntent, Tunnels};
use crate::members::Members;

/// The map's name must sort after `hosts4` and `hosts6`. A large change is applied in name order,
/// and must add a host ID before a MAC refers to it.
const MAP: &str = "mac_hosts";
/// The 16 bytes after the UDP header and the VXLAN flags: VNI (3 bytes), a reserved byte, inner
/// destination MAC, inner source MAC.
const HEADERS: &str = "@th,96,128";
const VNI_AND_SOURCE: &str = "0xffffff00000000000000ffffffffffff";

/// Declares the map and the sets.
pub(super) fn declare(rules: &mut Ruleset) {
    rules.sets.insert(MAP.into(), Set::map(format!("typeof {HEADERS} : meta priority")));
    for d in [4, 6] {
        rules
            .sets
            .insert(format!("hosts{d}"), Set::from_spec(format!("type ipv{d}_addr . classid")));
    }
}

/// The rule that gives `verdict` to the valid VXLAN packets of one IP version.
pub(super) fn if_valid(version: u8, verdict: &str) -> String {
    let ip = if version == 4 { "ip" } else { "ip6" };
    format!(
        "meta nfproto ipv{version} meta priority set {HEADERS} & {VNI_AND_SOURCE} map @{MAP} \
         {ip} saddr . meta priority @hosts{version} meta priority set 0 {verdict}"
    )
}

/// The elements for the plain ports of all networks.
pub(super) fn plain_elements(intent: &Intent) -> Elements {
    let networks = intent.networks.iter().filter(|(_, network)| network.plain_port().is_some());
    elements(&intent.members, networks, &BTreeMap::new())
}

/// The elements for the encrypted ports of all networks.
pub(super) fn encrypted_elements(intent: &Intent, tunnels: &Tunnels) -> Elements {
    let addresses = tunnels.wireguard.peers.values().flat_map(|peer| &peer.addresses);
    let members = addresses.map(|address| vec![address.addr()]).collect();
    let networks = intent.networks.iter().filter(|(_, network)| network.encrypted_port().is_some());
    elements(&members, networks, &tunnels.plain_peers)
}

/// `aliases` maps a VTEP of the networks to that of its member in `members`, where the two differ.
fn elements<'a>(
    members: &Members,
    networks: impl Iterator<Item = (&'a u32, &'a NetworkIntent)>,
    aliases: &BTreeMap<IpAddr, IpAddr>,
) -> Elements {
    let mut elements = Elements::new();
    for host in members.hosts.values() {
        for address in &host.sources {
            let set = if address.is_ipv4() { "hosts4" } else { "hosts6" };
            add_element(&mut elements, set, element![*address, host.id]);
        }
    }
    for (vni, network) in networks {
        for (mac, vtep) in network.vteps() {
            if let Some(host) = members.hosts.get(aliases.get(&vtep).unwrap_or(&vtep)) {
                add_element(&mut elements, MAP, element![key(*vni, mac) => host.id]);
            }
        }
    }
    elements
}

fn key(vni: u32, mac: MacAddr) -> Value {
    let mut bytes = [0; 16];
    bytes[..3].copy_from_slice(&vni.to_be_bytes()[1..]);
    bytes[10..].copy_from_slice(&mac.0);
    Value::Raw(bytes)
}
