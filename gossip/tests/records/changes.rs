//! An incrementally derived view equals one derived from scratch.

use gossip::view::{ViewCache, derive, derive_again};
use gossip::{Body, Draft, Kind, MAX_PARTS, NameHolders, Role};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::support::{Writer, endpoint, fill, network};

/// A founder and two workers, with one network.
fn cluster() -> [Writer; 3] {
    let (mut founder, _) = Writer::founder(1);
    let [a, b] = [2, 3].map(Writer::new);
    founder.network(2, &network(&founder, 0), "app");
    founder.admit(5, &a, Role::Worker);
    founder.admit(9, &b, Role::Worker);
    [founder, a, b]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// What does not count is seldom: while any of it stands, nothing is remembered.
    #[test]
    fn whatever_is_written(
        acts in vec((0..64, 0..3_u8, 0..3_u8, 0..3_usize, 2..30_u64, any::<[bool; 2]>()), 1..40),
    ) {
        let mut nodes = cluster();
        let [app, late] = [0, 1].map(|nonce| network(&nodes[0], nonce));
        let (mut store, mut memory) = (fill(&nodes[0].records), ViewCache::default());
        for (act, node, id, name, hlc, [proves, looks]) in acts {
            let known = nodes.each_ref().map(|node| node.records.len());
            let (at, name) = (usize::from(node), ["web", "WEB", "db"][name]);
            let body = endpoint(node * 3 + id, app.id(), name);
            let claims = || body.name_claim().into_iter().collect();
            let none = NameHolders::default();
            match act {
                0 => _ = nodes[at].endpoint(hlc, &endpoint(id, late.id(), name)),
                1 => nodes[0].network(hlc, &late, "late"),
                2 => _ = nodes[at].write(hlc, &Draft { value: Some(vec![0xff]), ..body.draft() }),
                3 => _ = nodes[at].write(hlc, &Draft { key: vec![99; 16], ..body.draft() }),
                4 => _ = nodes[0].write(hlc, &NameHolders { claims: claims(), ..none }.draft()),
                5 => _ = nodes[0].write(hlc, &NameHolders { replaced: claims(), ..none }.draft()),
                6 => {
                    let [founder, _, last] = &mut nodes;
                    founder.end(Kind::Removal, hlc, last, last.records.len());
                }
                7..10 => _ = nodes[(at + 1) % 3].endpoint(hlc, &body),
                10..13 => _ = nodes[(at + 1) % 3].write(hlc, &body.tombstone()),
                13..32 => _ = nodes[at].write(hlc, &body.tombstone()),
                _ => _ = nodes[at].endpoint(hlc, &body),
            }
            for record in nodes.iter().zip(known).flat_map(|(node, known)| &node.records[known..]) {
                let _ = store.insert(record.clone());
                let _ = proves.then(|| store.prove(record.origin));
            }
            if looks {
                prop_assert_eq!(derive_again(&store, &mut memory), derive(&store));
            }
        }
    }
}

#[test]
fn the_parts_quota_applies_to_incremental_derivation() {
    let [founder, mut worker, _] = cluster();
    let (mut store, mut memory) = (fill(&founder.records), ViewCache::default());
    for id in 0..=64 {
        let mut body = endpoint(id, network(&founder, 0).id(), &format!("e{id}"));
        body.aliases = vec!["a".into(); MAX_PARTS / 64 - 1];
        let _ = store.insert(worker.endpoint(20, &body));
        let state = derive_again(&store, &mut memory);
        assert_eq!(state.endpoints.len(), usize::from(id + 1).min(64));
    }
}
