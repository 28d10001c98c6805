//! Property tests of the store and the view, for any history and any arrival order.

use crate::support::{Writer, endpoint, fill, network};
use gossip::trust::{Challenge, Reveal, TokenOffer, TokenProof};
use gossip::view::derive;
use gossip::{
    AdmissionChain, AdmissionMethod, Body, Draft, JoinToken, Kind, LiveSet, Record, Role, Store,
    wire,
};
use proptest::prelude::*;
use proptest::sample::Index;

/// A write by an honest or dishonest node. The `u8` fields have few values, so that records
/// collide.
#[derive(Clone, Debug)]
enum Act {
    Admit {
        node: u8,
        manager: bool,
        by_token: bool,
    },
    Remove {
        node: u8,
        seen: Index,
        demotes: bool,
    },
    Facts,
    Network {
        nonce: u8,
        name: u8,
    },
    Settings {
        nonce: u8,
        revision: u8,
        name: u8,
    },
    RemoveNetwork {
        nonce: u8,
    },
    Endpoint {
        id: u8,
        nonce: u8,
        name: u8,
    },
    RemoveEndpoint {
        id: u8,
        nonce: u8,
    },
    Grant {
        to: u8,
        serial: u8,
        forged: bool,
    },
    Token {
        seed: u8,
    },
    Unknown {
        kind: u16,
    },
    Malformed {
        kind: u16,
    },
    /// A copy of one of this node's records with one bit flipped. It is in no log.
    Forge {
        byte: Index,
    },
}

fn act() -> impl Strategy<Value = Act> {
    let few = || 0..3u8;
    let node = || 0..NODES;
    prop_oneof![
        3 => (node(), any::<bool>(), any::<bool>())
            .prop_map(|(node, manager, by_token)| Act::Admit { node, manager, by_token }),
        2 => (node(), any::<Index>(), any::<bool>())
            .prop_map(|(node, seen, demotes)| Act::Remove { node, seen, demotes }),
        1 => Just(Act::Facts),
        2 => (few(), few()).prop_map(|(nonce, name)| Act::Network { nonce, name }),
        2 => (few(), few(), few())
            .prop_map(|(nonce, revision, name)| Act::Settings { nonce, revision, name }),
        1 => few().prop_map(|nonce| Act::RemoveNetwork { nonce }),
        3 => (few(), few(), few())
            .prop_map(|(id, nonce, name)| Act::Endpoint { id, nonce, name }),
        1 => (few(), few()).prop_map(|(id, nonce)| Act::RemoveEndpoint { id, nonce }),
        1 => (node(), few(), any::<bool>())
            .prop_map(|(to, serial, forged)| Act::Grant { to, serial, forged }),
        1 => few().prop_map(|seed| Act::Token { seed }),
        1 => (5..1_000u16).prop_map(|kind| Act::Unknown { kind }),
        1 => (1..40u16).prop_map(|kind| Act::Malformed { kind }),
        1 => any::<Index>().prop_map(|byte| Act::Forge { byte }),
    ]
}

/// A sequence of (node, timestamp, action).
fn history() -> impl Strategy<Value = Vec<(u8, u64, Act)>> {
    prop::collection::vec((0..NODES, 2..50u64, act()), 1..60)
}

/// The records that a history produces, starting with the genesis.
fn records_of(history: &[(u8, u64, Act)]) -> Vec<Record> {
    let (founder, cluster) = Writer::founder(1);
    let genesis = founder.records[0].clone();
    let mut nodes = vec![founder];
    nodes.extend((1..NODES).map(|seed| Writer::new(seed + 1)));
    let mut forged = Vec::new();
    for (at, hlc, act) in history {
        let (at, hlc) = (usize::from(*at), *hlc);
        let body = |nonce: u8, nodes: &[Writer]| network(&nodes[0], nonce);
        let token = |seed: u8| JoinToken::new(cluster, [seed; 32]);
        let name = |name: &u8| format!("name{name}");
        match act {
            Act::Admit { node, manager, by_token } => {
                let role = if *manager { Role::Manager } else { Role::Worker };
                let via = if *by_token {
                    AdmissionMethod::Token(token(0).public())
                } else {
                    AdmissionMethod::Approval
                };
                let admitted = Writer::new(node + 1);
                nodes[at].admit_via(hlc, &admitted, role, via);
            }
            Act::Remove { node, seen, demotes } => {
                let node = usize::from(*node);
                let records = nodes[node].records.clone();
                let seen = seen.index(records.len() + 1);
                let removed = Writer { records, ..Writer::new(node as u8 + 1) };
                let kind = if *demotes { Kind::Demotion } else { Kind::Removal };
                nodes[at].end(kind, hlc, &removed, seen);
            }
            Act::Facts => drop(nodes[at].facts(hlc, "web")),
            Act::Network { nonce, name: n } => {
                let body = body(*nonce, &nodes);
                nodes[at].network(hlc, &body, &name(n));
            }
            Act::Settings { nonce, revision, name: n } => {
                let id = body(*nonce, &nodes).id();
                nodes[at].settings(hlc, id, u64::from(*revision), &name(n));
            }
            Act::RemoveNetwork { nonce } => {
                let id = body(*nonce, &nodes).id();
                nodes[at].remove_network(hlc, id);
            }
            Act::Endpoint { id, nonce, name: n } => {
                let body = endpoint(*id, body(*nonce, &nodes).id(), &name(n));
                nodes[at].endpoint(hlc, &body);
            }
            Act::RemoveEndpoint { id, nonce } => {
                let body = endpoint(*id, body(*nonce, &nodes).id(), "");
                nodes[at].write(hlc, &body.tombstone());
            }
            Act::Grant { to, serial, forged } => {
                let to = nodes[usize::from(*to)].id();
                let mut grant = nodes[at].grant(to, u64::from(*serial));
                grant.grant.last += u128::from(*forged);
                nodes[at].write(hlc, &grant.draft());
            }
            Act::Token { seed } => {
                let body = token(*seed).body(Role::Worker, 5, Some(1));
                nodes[at].write(hlc, &body.draft());
            }
            Act::Unknown { kind } | Act::Malformed { kind } => {
                let draft = Draft { kind: *kind, key: vec![1], value: Some(vec![0xff; 3]) };
                nodes[at].write(hlc, &draft);
            }
            Act::Forge { byte } => {
                if let Some(record) = nodes[at].records.last() {
                    let mut bytes = record.bytes().to_vec();
                    let byte = byte.index(bytes.len());
                    bytes[byte] ^= 1;
                    forged.extend(Record::parse(bytes.into()));
                }
            }
        }
    }
    let logs = nodes.into_iter().flat_map(|node| node.records);
    [genesis].into_iter().chain(logs).chain(forged).collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 128,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_order_of_arrival_with_repetitions_gives_the_same_view(
        (records, arrivals) in history().prop_map(|history| records_of(&history)).prop_flat_map(
            |records| {
                let twice = [records.clone(), records.clone()].concat();
                (Just(records), Just(twice).prop_shuffle())
            },
        ),
        proofs in prop::collection::vec(any::<Index>(), 8),
    ) {
        let straight = fill(&records);
        let proofs: Vec<_> = proofs.iter().map(|index| index.index(arrivals.len())).collect();
        let mut shuffled = Store::new(records[0].clone()).expect("the genesis comes first");
        for (at, record) in arrivals.iter().enumerate() {
            let _ = shuffled.insert(record.clone());
            if proofs.contains(&at) {
                let _ = shuffled.prove(record.origin);
            }
        }
        prop_assert_eq!(derive(&shuffled), derive(&straight));
        for (origin, log) in straight.logs() {
            let other = shuffled.log(origin).expect("the same logs");
            prop_assert_eq!(log.live_root(), other.live_root());
            prop_assert_eq!(log.head(), other.head());
            prop_assert_eq!(log.above((0, 0)), other.above((0, 0)));
        }
    }

    #[test]
    fn a_whole_log_is_proved_by_its_head_and_no_part_of_it_is(
        history in history(),
        left_out in any::<Index>(),
    ) {
        let records = records_of(&history);
        let store = fill(&records);
        for (_, log) in store.logs() {
            let head = log.head().expect("a log holds something");
            prop_assert_eq!(log.live_root(), head.live_root());
            let live: Vec<_> = log.live().collect();
            let Some(at) = (!live.is_empty()).then(|| left_out.index(live.len())) else { continue };
            let part = live.iter().enumerate().filter(|(i, _)| *i != at).map(|(_, r)| *r);
            prop_assert_ne!(part.collect::<LiveSet>().root(), head.live_root());
            for version in 1..head.version {
                let then = records.iter().find(|r| r.origin == head.origin && r.version == version);
                let then = then.expect("every version was written");
                prop_assert_eq!(log.live_set_at((1, version)).root(), then.live_root());
            }
        }
    }

    #[test]
    fn a_record_that_does_not_count_takes_nothing_away(
        history in history(),
        outsider_acts in prop::collection::vec((2..50u64, act()), 1..10),
    ) {
        // The last node is never admitted, so its records have no effect.
        let outsider = NODES - 1;
        let honest: Vec<_> = history
            .into_iter()
            .filter(|(at, _, act)| {
                let admits = matches!(act, Act::Admit { node, .. } if *node == outsider);
                *at != outsider && !admits && !matches!(act, Act::Forge { .. })
            })
            .collect();
        let mut whole = honest.clone();
        whole.extend(outsider_acts.into_iter().map(|(hlc, act)| (outsider, hlc, act)));
        let (mut with, mut without) =
            (derive(&fill(&records_of(&whole))), derive(&fill(&records_of(&honest))));
        with.refused.clear();
        without.refused.clear();
        prop_assert_eq!(with, without);
    }

    #[test]
    fn every_admitted_node_has_an_admission_chain_that_names_it(history in history()) {
        let store = fill(&records_of(&history));
        let admitted: Vec<_> = store.admitted().collect();
        for node in admitted {
            let admission_chain = store.admission_chain_of(node).expect("an admitted node has one");
            let verified = admission_chain.verify().expect("made of good records");
            prop_assert_eq!((verified.node(), verified.cluster), (node, store.cluster()));
        }
    }

    #[test]
    fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..2_000)) {
        let _ = wire::decode::<AdmissionChain, 4_096>(&bytes);
        let _ = wire::decode::<TokenOffer, 4_096>(&bytes);
        let _ = wire::decode::<TokenProof, 4_096>(&bytes);
        let _ = wire::decode::<Challenge, 4_096>(&bytes);
        let _ = wire::decode::<Reveal, 4_096>(&bytes);
        let _ = String::from_utf8_lossy(&bytes).parse::<JoinToken>();
        if let Ok(record) = Record::parse(bytes.into()) {
            let _ = AdmissionChain(vec![record.clone()]).verify();
            let _ = Store::new(record);
        }
    }

    #[test]
    fn a_damaged_record_is_read_without_panic(
        history in history(),
        flips in prop::collection::vec((any::<Index>(), any::<u8>()), 1..4),
        which in any::<Index>(),
    ) {
        let records = records_of(&history);
        let mut bytes = records[which.index(records.len())].bytes().to_vec();
        for (at, value) in flips {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        if let Ok(record) = Record::parse(bytes.into()) {
            let again: Record =
                wire::decode::<_, { 2 * Record::MAX_LEN }>(&wire::encode(&record))
                    .expect("what is well formed travels");
            prop_assert_eq!(&again, &record);
            let mut store = fill(&records);
            let _ = store.insert(record);
            let _ = derive(&store);
        }
    }
}

const NODES: u8 = 5;
