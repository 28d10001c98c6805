//! The key of a removed manager has no effect, whatever it signs and at whichever log position.

use crate::support::{Writer, in_both_orders, network, store_of};
use gossip::view::derive;
use gossip::{
    Admission, AdmissionMethod, Body, ClusterState, Draft, Hash, JoinToken, NetworkBody, NodeKey,
    Record, Removal, Role, Store,
};
use proptest::prelude::*;
use proptest::sample::Index;

/// A founder, a worker and a removed manager. The manager had admitted another worker and created a
/// network, and its log has holes.
struct Cluster {
    founder: Writer,
    manager: Writer,
    worker: Writer,
    let_in: Writer,
    app: NetworkBody,
}

fn cluster() -> Cluster {
    let (mut founder, _) = Writer::founder(1);
    let (mut manager, worker, let_in) = (Writer::new(2), Writer::new(3), Writer::new(4));
    founder.admit(10, &manager, Role::Manager);
    founder.admit(11, &worker, Role::Worker);
    // Version 2 supersedes version 1, which leaves a hole.
    manager.facts(12, "old");
    manager.facts(13, "new");
    manager.admit(14, &let_in, Role::Worker);
    let app = network(&manager, 1);
    manager.network(15, &app, "app");
    founder.remove(20, &manager, manager.records.len());
    Cluster { founder, manager, worker, let_in, app }
}

impl Cluster {
    fn store(&self) -> Store {
        store_of(&[&self.founder, &self.manager, &self.worker, &self.let_in])
    }

    /// The state after adding `records`, checked in both arrival orders.
    fn with(&self, records: &[Record]) -> ClusterState {
        let writers = [&self.founder, &self.manager, &self.let_in, &self.worker];
        let [first, later] = in_both_orders(&writers, records);
        assert_eq!(derive(&first), derive(&later), "the order of arrival matters");
        derive(&later)
    }

    fn unchanged_by(&self, records: &[Record]) {
        assert_eq!(substance(self.with(records)), substance(derive(&self.store())));
    }
}

fn substance(mut state: ClusterState) -> ClusterState {
    state.refused.clear();
    state
}

fn admission(of: &Writer, previous: Option<Hash>) -> Draft {
    Admission {
        key: of.key.public(),
        role: Role::Manager,
        via: AdmissionMethod::Approval,
        previous,
    }
    .draft()
}

fn removal(of: &Writer, previous: Option<Hash>) -> Draft {
    Removal { node: of.id(), head: None, previous, tips: Some(Vec::new()) }.draft()
}

#[test]
fn what_it_had_done_stays() {
    let cluster = cluster();
    let state = derive(&cluster.store());
    assert!(state.removed[&cluster.manager.id()].is_settled);
    assert!(state.nodes.contains_key(&cluster.let_in.id()));
    assert_eq!(state.networks[&cluster.app.id()].settings.name, "app");
    assert_eq!(state.refused, []);
}

#[test]
fn an_admission_inserted_in_a_hole_is_invalid() {
    let cluster = cluster();
    let accomplice = Writer::new(9);
    for previous in [None, cluster.manager.tip, Some(Hash::of(&[b"nothing"]))] {
        let slipped = cluster.manager.slip_in((1, 1), 5, &admission(&accomplice, previous));
        cluster.unchanged_by(&[slipped]);
    }
}

#[test]
fn a_removal_inserted_in_a_hole_is_invalid() {
    let cluster = cluster();
    for victim in [&cluster.founder, &cluster.worker, &cluster.let_in, &cluster.manager] {
        let slipped = cluster.manager.slip_in((1, 1), 5, &removal(victim, None));
        cluster.unchanged_by(&[slipped]);
    }
}

#[test]
fn a_fork_of_its_log_takes_nothing_away_and_adds_nothing() {
    let cluster = cluster();
    let accomplice = Writer::new(9);
    let tip = cluster.manager.records.iter().find(|record| record.kind == 2).expect("one");
    for at in [tip.at(), (2, 1), (2, 100)] {
        let other = cluster.manager.slip_in(at, 5, &admission(&accomplice, None));
        let after =
            cluster.manager.slip_in((3, 200), 6, &removal(&cluster.let_in, Some(other.hash())));
        cluster.unchanged_by(&[other, after]);
    }
}

#[test]
fn a_record_held_back_while_others_follow_it_is_of_no_use_later() {
    let (mut founder, _) = Writer::founder(1);
    let (mut manager, worker, accomplice) = (Writer::new(2), Writer::new(3), Writer::new(9));
    founder.admit(10, &manager, Role::Manager);
    let held_back = manager.slip_in((1, 1), 11, &admission(&accomplice, None));
    manager.version = 1;
    manager.tip = Some(held_back.hash());
    manager.admit(12, &worker, Role::Worker);
    let mut store = store_of(&[&founder, &manager]);
    assert!(derive(&store).nodes.contains_key(&worker.id()), "a member's word needs no chain");
    for record in remove(&mut founder, &store, &manager) {
        let _ = store.insert(record);
    }
    let _ = store.insert(held_back);
    let state = derive(&store);
    assert!(state.nodes.contains_key(&worker.id()), "the removal's manifest names its admission");
    assert!(!state.nodes.contains_key(&accomplice.id()) && state.is_removed(manager.id()));
}

#[test]
fn admissions_in_transit_disconnect_no_node() {
    let cluster = cluster();
    let mut store = Store::new(cluster.founder.records[0].clone()).expect("a genesis");
    let mut late = cluster.manager.records.clone();
    late.extend(cluster.founder.records.iter().cloned());
    let tip = late.iter().position(|record| record.kind == 2).expect("the admission");
    let tip = late.remove(tip);
    for record in late {
        let _ = store.insert(record);
    }
    let state = derive(&store);
    assert!(!state.removed[&cluster.manager.id()].is_settled);
    let _ = store.insert(tip);
    let state = derive(&store);
    assert!(state.removed[&cluster.manager.id()].is_settled);
    assert!(state.nodes.contains_key(&cluster.let_in.id()));
}

#[test]
fn a_removed_manager_cannot_create_change_or_remove_networks() {
    let cluster = cluster();
    let (manager, id) = (&cluster.manager, cluster.app.id());
    let mut again = Writer { records: Vec::new(), live: manager.live.clone(), ..Writer::new(2) };
    again.version = manager.version;
    again.network(30, &network(manager, 2), "late");
    again.settings(31, id, 9, "renamed");
    again.remove_network(32, id);
    let settings = manager.records.iter().find(|record| record.kind == 35).expect("its settings");
    let tombstone = Draft { kind: 35, key: settings.key().to_vec(), value: None };
    again.write(33, &tombstone);
    let in_a_hole = manager.slip_in((1, 1), 5, &network(manager, 3).draft());
    again.records.push(in_a_hole);
    cluster.unchanged_by(&again.records);
}

#[test]
fn its_tokens_let_nobody_in() {
    let (mut founder, id) = Writer::founder(1);
    let mut manager = Writer::new(2);
    founder.admit(10, &manager, Role::Manager);
    let app = network(&manager, 1);
    manager.network(11, &app, "app");
    let token = JoinToken::new(id, [7; 32]);
    manager.write(12, &token.body(Role::Manager, u64::MAX, None).draft());
    let mut store = store_of(&[&founder, &manager]);
    assert_eq!(derive(&store).tokens.len(), 1);
    for record in remove(&mut founder, &store, &manager) {
        let _ = store.insert(record);
    }
    let state = derive(&store);
    assert!(state.tokens.is_empty(), "it knows the secret");
    assert_eq!(state.networks[&app.id()].settings.name, "app");
}

#[test]
fn records_of_nodes_admitted_after_the_removal_are_not_stored() {
    let cluster = cluster();
    let mut accomplice = Writer::new(9);
    accomplice.facts(30, "evil");
    accomplice.network(31, &network(&accomplice, 7), "evil");
    let mut store = cluster.store();
    let _ = store.insert(cluster.manager.slip_in((2, 50), 30, &admission(&accomplice, None)));
    for record in accomplice.records {
        let _ = store.insert(record);
    }
    assert!(store.log(accomplice.key.id()).is_some());
    let replica = cluster.founder.replica(&store);
    assert!(replica.store().log(accomplice.key.id()).is_none());
    assert!(replica.store().log(cluster.let_in.id()).is_none(), "it has written nothing");
    assert!(replica.store().log(cluster.manager.id()).is_some());
}

/// What `founder`'s agent writes to remove `node`.
fn remove(founder: &mut Writer, store: &Store, node: &Writer) -> Vec<Record> {
    let drafts = founder.replica(store).removal(node.id());
    drafts.iter().map(|draft| founder.write(20, draft)).collect()
}

#[test]
fn removing_the_remover_does_not_validate_late_admissions() {
    let (mut founder, _) = Writer::founder(1);
    let (mut remover, mut manager) = (Writer::new(2), Writer::new(3));
    let (let_in, accomplice) = (Writer::new(4), Writer::new(9));
    founder.admit(10, &remover, Role::Manager);
    founder.admit(11, &manager, Role::Manager);
    manager.admit(12, &let_in, Role::Worker);
    let app = network(&manager, 1);
    manager.network(13, &app, "app");
    remover.remove(20, &manager, manager.records.len());
    manager.write(21, &admission(&accomplice, manager.tip));
    let mut store = store_of(&[&founder, &remover, &manager]);
    for record in remove(&mut founder, &store, &remover) {
        let _ = store.insert(record);
    }
    let before = derive(&store);
    assert!(before.removed[&manager.id()].by == [remover.id()].into());
    for record in remove(&mut founder, &store, &manager) {
        let _ = store.insert(record);
    }
    let state = derive(&store);
    assert!(state.removed[&manager.id()].by.contains(&founder.id()));
    assert!(state.networks.contains_key(&app.id()));
    let mut members = [founder.id(), let_in.id()];
    members.sort();
    assert_eq!(state.nodes.keys().copied().collect::<Vec<_>>(), members);
}

#[test]
fn an_old_format_removal_keeps_records_below_its_position() {
    let Cluster { mut founder, manager, worker, let_in, app } = cluster();
    founder.records.retain(|record| record.kind != 3 && record.kind != 40);
    let head = manager.records.last().map(|record| (record.epoch, record.version, record.hash()));
    let removal = Removal { node: manager.id(), head, previous: founder.tip, tips: None };
    let record = founder.write(20, &removal.draft());
    assert_eq!(Removal::decode(&record).expect("as written"), removal);
    let state = derive(&store_of(&[&founder, &manager, &worker, &let_in]));
    assert!(state.nodes.contains_key(&let_in.id()) && state.networks.contains_key(&app.id()));
    assert!(state.removed.contains_key(&manager.id()));
    // The old format lets the removed key fill a hole in its log. The current format adds `tips` to
    // prevent that.
    let accomplice = Writer::new(9);
    let mut store = store_of(&[&founder, &manager, &worker, &let_in]);
    let _ = store.insert(manager.slip_in((1, 1), 5, &admission(&accomplice, None)));
    assert!(derive(&store).nodes.contains_key(&accomplice.id()));
}

#[test]
fn the_recovery_key_outranks_every_manager_and_cannot_be_removed() {
    let Cluster { mut founder, manager, worker, let_in, .. } = cluster();
    let mut recovery = Writer { key: NodeKey::from_seed([0xee; 32]), ..Writer::new(0) };
    let fresh = Writer::new(7);
    founder.remove(30, &recovery, 0);
    recovery.remove(31, &founder, founder.records.len() - 1);
    recovery.admit(32, &fresh, Role::Manager);
    let store = store_of(&[&founder, &manager, &worker, &let_in, &recovery]);
    let state = derive(&store);
    let members: Vec<_> = state.nodes.keys().copied().collect();
    let mut expected = vec![worker.id(), let_in.id(), fresh.id()];
    expected.sort();
    assert_eq!(members, expected);
    assert_eq!(state.removed.len(), 2);
    let admission_chain =
        store.admission_chain_of(fresh.id()).expect("admitted").verify().expect("a chain");
    assert_eq!(
        (admission_chain.node(), admission_chain.issuers),
        (fresh.id(), vec![recovery.id()])
    );
}

/// A record signed by the removed key: its content, log position and predecessor.
fn attack() -> impl Strategy<Value = (u8, u64, u64, u8, Index)> {
    (0..6u8, 1..3u64, 1..12u64, 0..3u8, any::<Index>())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 256,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn whatever_it_signs_changes_nothing(
        attacks in prop::collection::vec(attack(), 1..20),
        arrival in any::<u64>(),
    ) {
        let cluster = cluster();
        let manager = &cluster.manager;
        let mut signed: Vec<Record> = Vec::new();
        for (what, epoch, version, previous, index) in attacks {
            let previous = match previous {
                0 => None,
                1 => manager.tip,
                _ if signed.is_empty() => Some(Hash::of(&[b"nothing"])),
                _ => Some(signed[index.index(signed.len())].hash()),
            };
            let members = [&cluster.founder, &cluster.worker, &cluster.let_in, manager];
            let draft = match what {
                0 => admission(&Writer::new(9), previous),
                1 => admission(&Writer::new(10), previous),
                2 | 3 => removal(members[index.index(members.len())], previous),
                4 => network(manager, 5).draft(),
                _ => {
                    let settings = manager.records.iter().find(|r| r.kind == 35).expect("its own");
                    Draft { kind: 35, key: settings.key().to_vec(), value: None }
                }
            };
            signed.push(manager.slip_in((epoch, version), arrival % 40, &draft));
        }
        let before = substance(derive(&cluster.store()));
        prop_assert_eq!(substance(cluster.with(&signed)), before.clone());
        let mut proved = cluster.store();
        let _ = proved.prove(manager.id());
        for record in signed {
            let _ = proved.insert(record);
            let _ = proved.prove(manager.id());
        }
        prop_assert_eq!(substance(derive(&proved)), before);
    }
}
