use overlay::PathLimit;
use proptest::prelude::*;

use super::samples::{VNI, address, intent, local, mac, remote};
use super::*;
use crate::layout::{self, Links};

const LIMIT: PathLimit = PathLimit { unfragmented: 1300, ipv4: 1300, ipv6: 1300 };

fn peer(device: u8) -> Peer {
    Peer { device: device.into(), source: address(9) }
}

fn from_scratch(intent: &Intent, peers: &Peers) -> Desired {
    let mut desired = Desired::default();
    desired.update(Input::new(intent, peers));
    desired
}

/// Applies `change`, and returns the last byte of each entry's MAC. Endpoint 1 is local, 2 is on a
/// fast path peer, and 3 is on a host that is not such a peer.
fn entries_after(change: impl FnOnce(&mut NetworkIntent)) -> Vec<u8> {
    let mut intent = intent();
    let network = intent.networks.get_mut(&VNI).expect("the network");
    network.endpoints.insert("a".into(), local(1));
    network.remotes.extend([(mac(2), remote(2)), (mac(3), remote(3))]);
    change(network);
    let desired = from_scratch(&intent, &[(address(2), peer(1))].into());
    desired.keys(VNI).map(|(_, mac)| mac.0[5]).collect()
}

#[test]
fn remote_endpoints_need_a_usable_peer_and_no_path_limit() {
    assert_eq!(entries_after(|_| {}), [1, 2]);
    assert_eq!(entries_after(|n| n.path_limit = Some(LIMIT)), [1]);
}

#[test]
fn encrypted_watched_and_disabled_networks_have_no_entries() {
    assert!(entries_after(|n| n.encrypted = true).is_empty());
    assert!(entries_after(|n| n.fast_path = false).is_empty());
    let watch =
        |n: &mut NetworkIntent| n.policies.get_or_insert_default().record_connections = true;
    assert!(entries_after(watch).is_empty());
}

#[test]
fn isolated_endpoints_have_no_entries() {
    for (isolated, left) in [(1, 2), (2, 1)] {
        let entries = entries_after(|n| {
            n.policies.get_or_insert_default().isolated.insert(mac(isolated), 1);
        });
        assert_eq!(entries, [left]);
    }
}

#[test]
fn mac_of_two_endpoints_has_no_entry() {
    assert_eq!(entries_after(|n| drop(n.endpoints.insert("b".into(), local(1)))), [2]);
    assert_eq!(entries_after(|n| drop(n.remotes.insert(mac(1), remote(2)))), [2]);
}

#[test]
fn remote_entry_has_the_layout_of_the_c_struct() {
    let links = Links { handoff: 1, host_handoff: 2, tunnel: 3 };
    let bytes = layout::endpoint(Entry::Remote(&remote(2), peer(5)), 0, links, 6);
    assert_eq!(&bytes[..12], [0_u32, 5, 6].map(u32::to_ne_bytes).as_flattened());
    assert_eq!(bytes[12..16], [10, 0, 1, 2]);
    assert_eq!(bytes[16..42], [0; 26]);
    assert_eq!(bytes[42..48], [0xff, 0xff, 198, 51, 100, 2]);
    assert_eq!(bytes[58..], [0xff, 0xff, 198, 51, 100, 9]);
}

fn edit(intent: &mut Intent, peers: &mut Peers, (kind, vni, a, b): (u8, u32, u8, u8)) {
    let empty = || samples::intent().networks.remove(&VNI).expect("the network");
    let network = intent.networks.entry(vni).or_insert_with(empty);
    match kind {
        0..3 => drop(network.endpoints.insert(a.to_string(), local(b))),
        3 => drop(network.endpoints.remove(&a.to_string())),
        4..7 => drop(network.remotes.insert(mac(a), remote(b))),
        7 => drop(network.remotes.remove(&mac(a))),
        8 => drop(network.policies.get_or_insert_default().isolated.insert(mac(a), 1)),
        9 => network.policies = None,
        10 => network.policies.get_or_insert_default().record_connections = a == 0,
        11 => network.path_limit = (a == 0).then_some(LIMIT),
        12 => network.mtu = 1400 + u32::from(a),
        13 => drop(intent.networks.remove(&vni)),
        14 => drop(peers.remove(&address(a))),
        _ => drop(peers.insert(address(a), peer(b))),
    }
}

proptest! {
    #[test]
    fn incremental_equals_from_scratch_and_reports_exactly_the_changes(
        batches in prop::collection::vec(
            prop::collection::vec((0..18_u8, VNI..VNI + 2, 0..4_u8, 0..4_u8), 0..4),
            1..30,
        ),
    ) {
        let (mut intent, mut peers, mut desired) = (intent(), Peers::new(), Desired::default());
        for batch in batches {
            batch.into_iter().for_each(|step| edit(&mut intent, &mut peers, step));
            let before = desired.clone();
            let changes = desired.update(Input::new(&intent, &peers));
            let expected = from_scratch(&intent, &peers);
            prop_assert_eq!(&desired.local_keys, &expected.local_keys);

            let keys = (VNI..VNI + 2).flat_map(|vni| before.keys(vni).chain(expected.keys(vni)));
            let changed = keys.filter(|key| {
                before.entry(*key) != expected.entry(*key)
                    || before.settings(key.0) != expected.settings(key.0)
            });
            prop_assert_eq!(changes.entries, changed.collect::<BTreeSet<_>>());
            prop_assert_eq!(desired.update(Input::new(&intent, &peers)), Changes::default());
        }
    }
}
