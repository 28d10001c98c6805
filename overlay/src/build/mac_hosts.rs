//! Checks that a VXLAN packet comes from the host that has its inner source MAC.
//!
//! One set of `OUTER SOURCE . INNER MAC` would do, but `nft` 1.0.2 and older reject a raw payload in a concatenation. The check
//! therefore takes two lookups, and the packet's priority field carries the result of the first to the second:
//!
//! ```text
//!   mac_hosts         VNI and inner source MAC -> host ID
//!   hosts4, hosts6    outer source . host ID
//! ```
//!
//! The second lookup also proves membership, so a valid packet needs no other. The VNI is in the key because a MAC is unique
//! only within its network. IDs depend only on the list of hosts, which every [`Scope`](crate::Scope) contains in full.

use std::collections::BTreeMap;
use std::net::IpAddr;

use nft::{Elements, Ruleset, Set, Value, add_element, element};
use words::MacAddr;

use crate::intent::Intent;

/// Sorts after `hosts4` and `hosts6`: a large change is applied in that order, and must add an ID before a MAC refers to it.
const MAP: &str = "mac_hosts";
/// After the UDP header and the VXLAN flags: VNI (3 bytes), a reserved byte, inner destination MAC, inner source MAC.
const HEADERS: &str = "@th,96,128";
const VNI_AND_SOURCE: &str = "0xffffff00000000000000ffffffffffff";

/// Declares the map and the sets.
pub(super) fn declare(rules: &mut Ruleset) {
    rules.sets.insert(MAP.into(), Set::map(format!("typeof {HEADERS} : meta priority")));
    for d in [4, 6] {
        rules.sets.insert(format!("hosts{d}"), Set::of(format!("type ipv{d}_addr . classid")));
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

/// The elements for all encrypted networks, or for all unencrypted ones.
pub(super) fn elements(intent: &Intent, encrypted: bool) -> Elements {
    // The source addresses of each host, by its VTEP.
    let sources: BTreeMap<IpAddr, Vec<IpAddr>> = if encrypted {
        let peers = intent.tunnels.iter().flat_map(|tunnels| tunnels.wireguard.peers.values());
        let addresses = peers.flat_map(|peer| peer.addresses.iter().copied().map(IpAddr::V6));
        addresses.map(|address| (address, vec![address])).collect()
    } else {
        intent.members.iter().filter_map(|all| Some((*all.first()?, all.clone()))).collect()
    };
    let ids = host_ids(sources.keys().copied());
    let mut elements = Elements::new();
    for (vtep, addresses) in &sources {
        for address in addresses {
            let set = if address.is_ipv4() { "hosts4" } else { "hosts6" };
            add_element(&mut elements, set, element![*address, ids[vtep]]);
        }
    }
    for (vni, network) in intent.networks.iter().filter(|(_, of)| of.encrypted == encrypted) {
        let remotes = network.remotes.iter().map(|(mac, remote)| (*mac, remote.vtep));
        let routers = network.routers.iter().map(|(mac, router)| (*mac, router.vtep));
        for (mac, vtep) in routers.chain(remotes) {
            if let Some(id) = ids.get(&vtep) {
                add_element(&mut elements, MAP, element![key(*vni, mac) => *id]);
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

/// A unique ID for each VTEP: its 31-bit FNV-1a hash, or the next free number. It is a hash so that a host that joins or leaves
/// does not renumber the others.
fn host_ids(vteps: impl Iterator<Item = IpAddr>) -> BTreeMap<IpAddr, u32> {
    let hash = |vtep| {
        let address = match vtep {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let step = |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        address.octets().into_iter().fold(0x811c_9dc5, step) >> 1
    };
    let mut hashed: Vec<_> = vteps.map(|vtep| (hash(vtep), vtep)).collect();
    hashed.sort_unstable();
    let mut last = 0;
    let assign = |(hash, vtep): (u32, IpAddr)| {
        last = hash.max(last + 1);
        (vtep, last)
    };
    hashed.into_iter().map(assign).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn hosts_keep_their_ids_when_others_leave() {
        let hosts = || (0..1000_u32).map(|n| IpAddr::from((0x0a00_0000 + n).to_be_bytes()));
        let all = host_ids(hosts());
        assert!(host_ids(hosts().step_by(2)).iter().all(|(vtep, id)| all[vtep] == *id));
    }

    #[test]
    fn hosts_with_the_same_hash_get_different_ids() {
        let colliding = COLLIDING.map(|text| text.parse::<IpAddr>().expect("an address"));
        let alone = colliding.map(|vtep| host_ids([vtep].into_iter())[&vtep]);
        assert_eq!(alone[0], alone[1]);
        assert_eq!(BTreeSet::from_iter(host_ids(colliding.into_iter()).into_values()).len(), 2);
    }

    const COLLIDING: [&str; 2] = ["2001:db8::e8ce:f7a7:972e", "2001:db8::a94a:2d0:e1d0"];
}
