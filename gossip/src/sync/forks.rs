//! Property tests of forked logs: anti-entropy terminates, and the next epoch makes all nodes
//! converge without losing permanent records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use proptest::prelude::*;
use types::{Hash, NodeId};

use super::answer::answer;
use super::message::{self, SyncReply, SyncRequest};
use super::session::{Resume, Session};
use crate::body::Kind;
use crate::genesis::{self, GenesisParams};
use crate::hlc::Hlc;
use crate::keys::NodeKey;
use crate::live::LiveSet;
use crate::record::{Draft, Record, Stamp};
use crate::store::Store;

/// Something the forking node writes.
#[derive(Clone, Debug)]
enum Act {
    Endpoint(u8, u8),
    RemoveEndpoint(u8),
    Grant(u8),
    Settings(u8, bool),
}

fn acts(most: usize) -> impl Strategy<Value = Vec<Act>> {
    let few = || 0..4u8;
    let act = prop_oneof![
        4 => (few(), few()).prop_map(|(key, value)| Act::Endpoint(key, value)),
        2 => few().prop_map(Act::RemoveEndpoint),
        2 => few().prop_map(Act::Grant),
        1 => (few(), any::<bool>()).prop_map(|(key, there)| Act::Settings(key, there)),
    ];
    prop::collection::vec(act, 0..most)
}

fn draft(act: &Act) -> Draft {
    let draft = |kind: Kind, key: u8, value: Option<u8>| Draft {
        kind: kind as u16,
        key: vec![key],
        value: value.map(|value| vec![value]),
    };
    match act {
        Act::Endpoint(key, value) => draft(Kind::Endpoint, *key, Some(*value)),
        Act::RemoveEndpoint(key) => draft(Kind::Endpoint, *key, None),
        Act::Grant(key) => draft(Kind::RangeGrant, *key, Some(0)),
        Act::Settings(key, there) => draft(Kind::NetworkSettings, *key, there.then_some(0)),
    }
}

/// The writer of one log, which can fork it at any position.
struct Writer {
    key: NodeKey,
    genesis: Record,
}

impl Writer {
    fn new() -> Self {
        let key = NodeKey::from_seed([1; 32]);
        let params = GenesisParams::new("lab", key.public(), [0; 32]);
        let (genesis, _) = genesis::create(params, &key, Hlc(1)).expect("a short name");
        Self { key, genesis }
    }

    /// Appends `acts` to `before`. `branch` makes the records of two branches differ even for equal
    /// acts.
    fn write(&self, before: &[Record], acts: &[Act], branch: u64) -> Vec<Record> {
        let mut live: LiveSet = LiveSet::default();
        before.iter().for_each(|record| live.apply(record));
        let first = before.last().map_or(1, |record| record.version + 1);
        let sign = |(version, act)| {
            let stamp = Stamp { epoch: 1, version, hlc: Hlc(version * 10 + branch) };
            live.sign(&self.key, stamp, &draft(act)).expect("short")
        };
        let written: Vec<_> = (first..).zip(acts).map(sign).collect();
        [before, &written].concat()
    }

    fn store(&self, records: &[Record]) -> Store {
        Store::load(self.genesis.clone(), records.to_vec()).expect("a genesis")
    }

    /// Opens a higher epoch in its own store.
    fn open_epoch(&self, store: &mut Store) {
        self.cover(store, 1, Vec::new());
    }

    /// Runs rounds until all stores are equal, and adds the records that peers return to
    /// `stores[own]`. Returns whether the stores became equal.
    fn heal(&self, stores: &mut [Store], own: usize) -> bool {
        (0..8).any(|_| {
            let mut returned = Vec::new();
            let equal = round(stores, &mut returned);
            let log = stores[own].log(self.key.id()).expect("the genesis");
            returned.retain(|record| {
                log.get(&record.record_key()).is_none_or(|held| held.at() < record.at())
            });
            returned.sort_by_key(Record::at);
            let returned: BTreeMap<_, _> =
                returned.into_iter().map(|record| (record.record_key(), record)).collect();
            if !returned.is_empty() {
                self.cover(&mut stores[own], 0, returned.into_values().collect());
            }
            equal
        })
    }

    /// Writes a head that also covers `returned`, and increases the epoch by `raise`.
    fn cover(&self, store: &mut Store, raise: u64, mut returned: Vec<Record>) {
        let origin = self.key.id();
        let log = store.log(origin).expect("the genesis");
        let all = log.live().chain(log.head());
        let (epoch, version) = all.fold((0, 0), |(epoch, version), record| {
            (record.epoch.max(epoch), record.version.max(version))
        });
        let stamp = Stamp { epoch: epoch + raise, version: version + 1, hlc: Hlc(1_000) };
        let facts = Draft { kind: Kind::NodeFacts as u16, key: vec![], value: Some(vec![1]) };
        let mut live = log.whole_live_set();
        returned.iter().for_each(|record| live.apply(record));
        returned.push(live.sign(&self.key, stamp, &facts).expect("short"));
        let _ = store.insert_own(origin, returned);
        assert!(store.prove(origin).0, "its own log is whole");
    }
}

/// One comparison, to its end. Returns whether both were equal.
fn compare(asker: &mut Store, answerer: &Store, returned: &mut Vec<Record>) -> bool {
    let resume = &mut Resume::new();
    let (now, peer) = (Instant::now(), NodeId::from_bytes([9; 16]));
    let (mut session, mut request) = Session::start(now, peer, message::digest(asker), None);
    let mut equal = false;
    for _ in 0..100 {
        let reply = answer(answerer, peer, &request);
        equal |= reply == SyncReply::Equal;
        let step = session.handle(now, asker, resume, reply);
        assert_eq!(step.faulty, None);
        returned.extend(step.lost);
        match step.next {
            Some(next) => request = next,
            None => return equal,
        }
    }
    panic!("a comparison without end");
}

/// Compares every store with every other. Returns whether all were equal.
fn round(stores: &mut [Store], returned: &mut Vec<Record>) -> bool {
    let mut equal = true;
    for asker in 0..stores.len() {
        for answerer in (0..stores.len()).filter(|at| *at != asker) {
            let other = stores[answerer].clone();
            equal &= compare(&mut stores[asker], &other, returned);
        }
    }
    equal
}

fn grants(store: &Store) -> BTreeSet<Hash> {
    let logs = store.logs().flat_map(|(_, log)| log.of_kind(Kind::RangeGrant));
    logs.map(Record::hash).collect()
}

fn settings(store: &Store) -> BTreeSet<Vec<u8>> {
    let records = store.logs().flat_map(|(_, log)| log.of_kind(Kind::NetworkSettings));
    records.map(|record| record.key().to_vec()).collect()
}

/// A store whose repair of a fork waits for the origin to take a record back.
fn repairing(writer: &Writer) -> Store {
    let genesis = std::slice::from_ref(&writer.genesis);
    let one = writer.write(genesis, &[Act::Settings(1, false)], 1);
    let acts = [Act::Endpoint(1, 0), Act::Endpoint(0, 0), Act::Endpoint(2, 0)];
    let other = writer.write(genesis, &[&acts[..], &[Act::Settings(1, true)]].concat(), 2);
    let mut healer = writer.store(&one);
    writer.open_epoch(&mut healer);

    // This store is complete up to version 3, and its record of the disputed key is above that
    // version. The healer's record of that key is below it.
    let mut repairing = writer.store(&other[..3]);
    let _ = repairing.insert(other[4].clone());
    let mut returned = Vec::new();
    compare(&mut repairing, &healer, &mut returned);
    assert_eq!(returned, [other[4].clone()]);
    repairing
}

/// Whether the store lists the writer's log, provided that it has a complete head.
fn serves(writer: &Writer, store: &Store) -> bool {
    let origin = writer.key.id();
    let listing = SyncRequest::Listing { origin, after: None };
    store.log(origin).is_some_and(|log| log.complete_head().is_none())
        || answer(store, origin, &listing) != SyncReply::Unavailable
}

#[test]
fn a_node_whose_repair_waits_for_the_origin_serves_the_log() {
    let writer = Writer::new();
    let (genesis, repairing) = (std::slice::from_ref(&writer.genesis), repairing(&writer));
    assert!(serves(&writer, &repairing));
    let mut third = writer.store(&writer.write(genesis, &[Act::Endpoint(3, 0)], 3));
    compare(&mut third, &repairing, &mut Vec::new());
    assert!(compare(&mut third, &repairing, &mut Vec::new()));
}

#[test]
fn a_log_that_contradicts_its_head_is_served_without_that_head() {
    let writer = Writer::new();
    let (origin, genesis) = (writer.key.id(), std::slice::from_ref(&writer.genesis));
    let mut store = writer.store(&writer.write(genesis, &[Act::Endpoint(1, 0), Act::Grant(0)], 1));
    let _ = store.insert_listed(writer.write(genesis, &[Act::Settings(1, true)], 2).remove(1));
    let reply = answer(&store, origin, &SyncRequest::Range { origin, above: (0, 0) });
    assert!(
        matches!(reply, SyncReply::Range(range) if range.head.is_none() && range.records.len() == 4)
    );
    assert!(!serves(&writer, &store));
}

#[test]
fn a_node_serves_the_log_at_every_step_of_a_repair() {
    let writer = Writer::new();
    let genesis = std::slice::from_ref(&writer.genesis);
    let mut asker = writer.store(&writer.write(genesis, &[Act::Endpoint(1, 0)], 1));
    let mut healer = writer.store(&writer.write(genesis, &[Act::Endpoint(2, 0)], 2));
    writer.open_epoch(&mut healer);
    let (now, peer) = (Instant::now(), writer.key.id());
    let (mut session, first) = Session::start(now, peer, message::digest(&asker), None);
    let mut next = Some(first);
    while let Some(request) = next {
        let reply = answer(&healer, peer, &request);
        next = session.handle(now, &mut asker, &mut Resume::new(), reply).next;
        assert!(serves(&writer, &asker), "after {request:?}");
    }
    assert_eq!(asker.digest(), healer.digest());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_next_epoch_heals_a_fork_however_it_had_spread(
        common in acts(6),
        branches in (acts(8), acts(8)),
        seen in prop::collection::vec((any::<bool>(), any::<bool>(), 0..20usize), 4),
        compared_before in 0..3usize,
        healer in 0..4usize,
    ) {
        let writer = Writer::new();
        let before = writer.write(std::slice::from_ref(&writer.genesis), &common, 0);
        let one = writer.write(&before, &branches.0, 1);
        let other = writer.write(&before, &branches.1, 2);
        let hold = |(has_one, has_other, len): &(bool, bool, usize)| {
            let part = |records: &[Record]| records[..records.len().min(before.len() + len)].to_vec();
            let mut held = before.clone();
            held.extend(has_one.then(|| part(&one)).unwrap_or_default());
            held.extend(has_other.then(|| part(&other)).unwrap_or_default());
            writer.store(&held)
        };
        let mut stores: Vec<_> = seen.iter().map(hold).collect();
        for _ in 0..compared_before {
            round(&mut stores, &mut Vec::new());
            prop_assert!(stores.iter().all(|store| serves(&writer, store)));
        }
        let given: BTreeSet<_> = stores.iter().flat_map(grants).collect();
        let written: BTreeSet<_> = stores.iter().flat_map(settings).collect();

        writer.open_epoch(&mut stores[healer]);
        prop_assert!(writer.heal(&mut stores, healer), "not equal after eight rounds");
        for store in &stores {
            prop_assert_eq!(&settings(store), &written, "no key of cluster scope is lost");
            prop_assert!(grants(store).is_superset(&given), "what is permanent is nowhere lost");
            prop_assert_eq!(&grants(store), &grants(&stores[0]));
            let log = store.log(writer.key.id()).expect("the genesis");
            prop_assert!(log.is_complete() && log.epoch() == 2);
        }
        // Unlisted authority records became strays on every node. The next head absorbs them,
        // unless another record has their key.
        writer.open_epoch(&mut stores[healer]);
        prop_assert!(writer.heal(&mut stores, healer));
        let strays = |store: &Store| store.logs().any(|(_, log)| log.can_absorb());
        prop_assert!(!stores.iter().any(strays));
        prop_assert!(stores.iter().all(|store| grants(store).is_superset(&given)));
    }
}
