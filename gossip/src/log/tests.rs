//! Tests of one log.

use super::*;
use crate::hlc::Hlc;
use crate::keys::NodeKey;
use crate::record::{Draft, Stamp};

const ENDPOINT: u16 = Kind::Endpoint as u16;
const RANGE_GRANT: u16 = Kind::RangeGrant as u16;
const SETTINGS: u16 = Kind::NetworkSettings as u16;

/// Consecutive records of one log.
fn written(drafts: &[(u16, &str, Option<&str>)]) -> Vec<Record> {
    let key = NodeKey::from_seed([1; 32]);
    let mut live = LiveSet::default();
    let sign = |(version, (kind, key_text, value)): (u64, &(u16, &str, Option<&str>))| {
        let value = value.map(|value| value.as_bytes().to_vec());
        let draft = Draft { kind: *kind, key: key_text.as_bytes().to_vec(), value };
        let stamp = Stamp { epoch: 1, version, hlc: Hlc(version) };
        live.sign(&key, stamp, &draft).expect("short")
    };
    (1..).zip(drafts).map(sign).collect()
}

fn log_of<'a>(records: impl IntoIterator<Item = &'a Record>) -> Log {
    let mut log = Log::default();
    for record in records {
        log.insert(record.clone());
    }
    log
}

fn versions(records: &[&Record]) -> Vec<u64> {
    records.iter().map(|record| record.version).collect()
}

#[test]
fn authority_records_are_all_kept_and_own_ones_superseded() {
    let records = written(&[
        (RANGE_GRANT, "d", Some("1")),
        (ENDPOINT, "e", Some("1")),
        (RANGE_GRANT, "d", Some("2")),
        (ENDPOINT, "e", Some("2")),
    ]);
    let mut log = log_of(&records);
    assert_eq!(versions(&log.above((0, 0))), [1, 3, 4]);
    assert!(log.head_proves());
    let dropped = log.mark_complete(&records[3]);
    assert_eq!(dropped, [records[1].clone()]);
    assert_eq!((log.complete(), log.is_complete()), ((1, 4), true));
    log.discard(&records[0]);
    assert_eq!(log.strays().collect::<Vec<_>>(), [&records[0]]);
    assert!(log.holds(&records[0]) && log.live().any(|record| *record == records[0]));
    log.absorb();
    assert!(log.head_proves() && log.strays().next().is_none());
}

#[test]
fn a_tombstone_becomes_a_hole_once_complete_but_the_head_is_kept() {
    let records = written(&[
        (ENDPOINT, "e", Some("1")),
        (ENDPOINT, "e", None),
        (SETTINGS, "n", Some("1")),
        (SETTINGS, "n", None),
    ]);
    let mut log = log_of(&records[..2]);
    assert_eq!(log.mark_complete(&records[1]), [records[0].clone()]);
    assert_eq!(log.head(), Some(&records[1]));
    assert_eq!(log.live().count(), 0);
    assert!(matches!(log.insert(records[0].clone()), Placement::Known), "nothing is resurrected");

    log.insert(records[2].clone());
    log.insert(records[3].clone());
    assert_eq!(log.mark_complete(&records[3]), [records[1].clone(), records[2].clone()]);
    assert_eq!(log.live().collect::<Vec<_>>(), [&records[3]], "cluster scope keeps its own");
}

#[test]
fn the_state_as_of_an_earlier_version_survives_extras() {
    let records = written(&[
        (ENDPOINT, "e", Some("1")),
        (ENDPOINT, "f", Some("1")),
        (ENDPOINT, "g", Some("1")),
        (ENDPOINT, "e", Some("2")),
    ]);
    // Version 3 is missing: nothing proves the head, yet the state as of version 2 is still known.
    let log = log_of([&records[3], &records[1], &records[0]]);
    assert!(!log.head_proves());
    assert_eq!(log.live_set_at((1, 2)).root(), records[1].live_root());
    assert_eq!(versions(&log.range((0, 0), (1, 2))), [1, 2]);
    assert_eq!(versions(&log.above((0, 0))), [2, 4]);
}

#[test]
fn a_missed_tombstone_is_found_by_the_root_and_repaired_by_discarding() {
    let records =
        written(&[(ENDPOINT, "e", Some("1")), (ENDPOINT, "e", None), (ENDPOINT, "f", Some("1"))]);
    let mut log = log_of([&records[0], &records[2]]);
    assert!(!log.head_proves());
    log.discard(&records[0]);
    assert!(log.head_proves() && !log.holds(&records[0]));
}

#[test]
fn forks_resolve_the_same_way_in_any_order() {
    let one = written(&[(ENDPOINT, "e", Some("1"))]).remove(0);
    let other = written(&[(ENDPOINT, "e", Some("2"))]).remove(0);
    let (there, back) = (log_of([&one, &other]), log_of([&other, &one]));
    assert_eq!(there.head(), back.head());
    assert_eq!(there.live_root(), back.live_root());
    assert_eq!(there.above((0, 0)), back.above((0, 0)));
}

#[test]
fn a_change_below_the_complete_head_ends_the_match() {
    let records =
        written(&[(ENDPOINT, "a", Some("1")), (ENDPOINT, "b", Some("1")), (ENDPOINT, "c", None)]);
    let mut log = log_of(&records);
    log.mark_complete(&records[1]);
    assert!(log.matches(&records[1]));
    log.discard(&records[0]);
    assert!(!log.matches(&records[1]));
    log.insert_listed(records[0].clone());
    assert!(log.matches(&records[1]));
    assert!(log.matches(&records[2]));
}
