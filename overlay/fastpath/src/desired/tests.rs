use overlay::{EgressRouters, Intent, Mesh, NetworkIntent, PathLimit, RemoteRouter};
use proptest::prelude::*;

use super::samples::{VNI, address, intent, local, mac, remote};
use super::*;
use crate::input::Peers;
use crate::layout;

const LIMIT: PathLimit = PathLimit { unfragmented: 1300, ipv4: 1300, ipv6: 1300 };
const MESH: Mesh =
    Mesh { mark: 1, neighbour: std::net::Ipv6Addr::LOCALHOST, mac: MacAddr([2; 6]), second: None };

fn peer(device: u8) -> Peer {
    Peer { device: device.into(), source: address(9), is_bridged: false }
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
fn encrypted_network_has_only_local_entries() {
    let with_router = |encrypted| {
        entries_after(|n| {
            (n.encrypted, n.mesh) = (encrypted, Some(MESH));
            n.routers.insert(mac(4), RemoteRouter { vtep: address(2) });
        })
    };
    assert_eq!(with_router(false), [1, 2, 4]);
    assert_eq!(with_router(true), [1]);
}

#[test]
fn outbound_traffic_is_fast_only_if_the_router_would_just_forward_it() {
    let is_fast = |change: fn(&mut NetworkIntent)| {
        let mut intent = intent();
        change(intent.networks.get_mut(&VNI).expect("the network"));
        from_scratch(&intent, &Peers::new()).settings(VNI).expect("eligible").has_outbound
    };
    assert!(is_fast(|_| {}));
    assert!(!is_fast(|n| n.internal = true));
    assert!(!is_fast(|n| n.encrypted = true));
    assert!(!is_fast(|n| n.path_limit = Some(LIMIT)));
    assert!(!is_fast(|n| n.egress = Some(EgressRouters { ipv4: Some(mac(4)), ipv6: None })));
    assert!(!is_fast(|n| n.routes = [(address(7).into(), None)].into()));
}

#[test]
fn watched_and_disabled_networks_have_no_entries() {
    assert!(entries_after(|n| n.fast_path = false).is_empty());
    let watch =
        |n: &mut NetworkIntent| n.policies.get_or_insert_default().record_connections = true;
    assert!(entries_after(watch).is_empty());
}

#[test]
fn isolated_endpoint_has_an_entry_with_its_group() {
    let mut intent = intent();
    let network = intent.networks.get_mut(&VNI).expect("the network");
    network.endpoints.insert("a".into(), local(1));
    network.policies.get_or_insert_default().isolated.insert(mac(1), 5);
    let desired = from_scratch(&intent, &Peers::new());
    assert_eq!(Vec::from_iter(desired.keys(VNI).map(|key| desired.group(key))), [5]);
}

#[test]
fn mac_of_two_endpoints_has_no_entry() {
    assert_eq!(entries_after(|n| drop(n.endpoints.insert("b".into(), local(1)))), [2]);
    assert_eq!(entries_after(|n| drop(n.remotes.insert(mac(1), remote(2)))), [2]);
}

#[test]
fn remote_entry_has_its_addresses_and_those_of_both_hosts() {
    let entry = layout::endpoint(Entry::Remote(&remote(2), peer(5)), 0, 6, 7);
    assert_eq!([entry.port, entry.device, entry.slot, entry.group], [0, 5, 6, 7]);
    assert_eq!(entry.ipv4.get().to_be_bytes(), [10, 0, 1, 2]);
    let addresses = [entry.ipv6, entry.vtep, entry.source].map(|own| IpAddr::from(own).to_string());
    assert_eq!(addresses, ["::", "198.51.100.2", "198.51.100.9"]);
}

fn edit(intent: &mut Intent, peers: &mut Peers, (kind, vni, a, b): (u8, u32, u8, u8)) {
    let empty = || samples::intent().networks.remove(&VNI).expect("the network");
    let network = intent.networks.entry(vni).or_insert_with(empty);
    match kind {
        0..3 => drop(network.endpoints.insert(a.to_string(), local(b))),
        3 => drop(network.endpoints.remove(&a.to_string())),
        4..7 => drop(network.remotes.insert(mac(a), remote(b))),
        7 => drop(network.remotes.remove(&mac(a))),
        8 => {
            network.policies.get_or_insert_default().isolated.insert(mac(a), 1 + u32::from(b));
        }
        9 => network.policies = None,
        10 => network.policies.get_or_insert_default().record_connections = a == 0,
        11 => network.path_limit = (a == 0).then_some(LIMIT),
        12 => network.mtu = 1400 + u32::from(a),
        13 => drop(intent.networks.remove(&vni)),
        14 => drop(peers.remove(&address(a))),
        15 => network.mesh = (a != 0).then_some(MESH),
        16 => drop(network.routers.insert(mac(a), RemoteRouter { vtep: address(b) })),
        _ => drop(peers.insert(address(a), peer(b))),
    }
}

proptest! {
    #[test]
    fn incremental_equals_from_scratch_and_reports_exactly_the_changes(
        batches in prop::collection::vec(
            prop::collection::vec((0..20_u8, VNI..VNI + 2, 0..4_u8, 0..4_u8), 0..4),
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
                    || before.group(*key) != expected.group(*key)
                    || before.settings(key.0) != expected.settings(key.0)
            });
            prop_assert_eq!(changes.entries, changed.collect::<BTreeSet<_>>());
            prop_assert_eq!(desired.update(Input::new(&intent, &peers)), Changes::default());
        }
    }
}
