//! An incrementally derived view equals one derived from scratch.

use std::time::Instant;

use gossip::service::Health;
use gossip::view::{ViewCache, derive, derive_again};
use gossip::{
    AdmissionChain, Body, Draft, Kind, MAX_PARTS, Participation, Record, Replica, ReplicaConfig,
    Role,
};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::any_history::{Act, Cluster, act};
use crate::support::three::{Three, health};
use crate::support::{Writer, endpoint, fill, network, store_of};

/// A founder and two workers, with one network.
fn cluster() -> [Writer; 3] {
    let (mut founder, _) = Writer::founder(1);
    let [a, b] = [2, 3].map(Writer::new);
    founder.network(2, &network(&founder, 0), "app");
    founder.admit(5, &a, Role::Worker);
    founder.admit(9, &b, Role::Worker);
    [founder, a, b]
}

/// Writes, each with the number of steps by which its records are delayed.
fn history() -> impl Strategy<Value = Vec<(Act, usize)>> {
    vec((act(), prop_oneof![4 => Just(0), 1 => 1..12_usize]), 1..60)
}

/// The initial records, and those that arrive in each step.
fn arrivals(history: &[(Act, usize)]) -> (Vec<Record>, Vec<Vec<Record>>) {
    let mut cluster = Cluster::new();
    let initial = cluster.nodes[0].records.clone();
    let mut steps = vec![Vec::new(); history.len() + 12];
    for (step, (act, delay)) in history.iter().enumerate() {
        steps[step + delay].extend(cluster.write(act));
    }
    steps.retain(|records| !records.is_empty());
    (initial, steps)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// The cache is also used with earlier stores, which lack some admissions and other permanent
    /// records.
    #[test]
    fn whatever_is_written(history in history(), choices in vec((any::<bool>(), 0..12_usize), 72)) {
        let (initial, steps) = arrivals(&history);
        let (mut store, mut cache) = (fill(&initial), ViewCache::default());
        let mut earlier = Vec::new();
        for (records, (proves, looks)) in steps.into_iter().zip(choices) {
            earlier.push(store.clone());
            for record in records {
                let origin = record.origin;
                let _ = store.insert(record);
                let _ = proves.then(|| store.prove(origin));
            }
            let seen = match looks {
                0..3 => continue,
                3 => &earlier[earlier.len() / 2],
                _ => &store,
            };
            prop_assert_eq!(derive_again(seen, &mut cache), derive(seen));
        }
    }

    /// A replica also drops the records of removed nodes.
    #[test]
    fn whatever_a_replica_receives(history in history()) {
        let (initial, steps) = arrivals(&history);
        let config = ReplicaConfig {
            key: Writer::new(4).key,
            admission_chain: AdmissionChain(vec![initial[0].clone()]),
            booted: false,
        };
        let now = Instant::now();
        let mut replica = Replica::new(config, initial, now, 30, 1).expect("a genesis");
        let mut cache = ViewCache::default();
        for records in steps {
            let Some(from) = replica.members().0.keys().next().copied() else { break };
            replica.handle_push(now, 30, from, records);
            prop_assert_eq!(derive_again(replica.store(), &mut cache), derive(replica.store()));
        }
    }
}

#[test]
fn unchanged_parts_of_the_state_keep_their_memory() {
    let mut three = Three::new();
    three.founder.write(13, &three.service(1, "web").draft());
    three.founder.write(13, &three.founder.grant(three.worker.id(), 1).draft());
    let web = three.endpoint(1, "web", None);
    three.worker.endpoint(14, &web);
    three.worker.write(14, &health(&web, Health::Healthy).draft());
    three
        .worker
        .write(14, &Draft { value: Some(vec![0xff]), ..three.endpoint(2, "", None).draft() });
    let mut store = store_of(&[&three.founder, &three.worker]);
    let mut cache = ViewCache::default();
    let before = derive_again(&store, &mut cache);
    let records = [
        three.worker.endpoint(20, &three.endpoint(3, "db", None)),
        three.worker.write(20, &Participation { network: three.app() }.draft()),
        three.founder.admit(21, &Writer::new(8), Role::Worker),
        three.founder.admit(22, &Writer::new(9), Role::Manager),
    ];
    for record in records {
        let _ = store.insert(record);
        let now = derive_again(&store, &mut cache);
        assert_ne!(now, before);
        assert!(now.networks.ptr_eq(&before.networks) && now.services.ptr_eq(&before.services));
        assert!(now.health.ptr_eq(&before.health) && now.range_grants.ptr_eq(&before.range_grants));
        assert!(now.refused.ptr_eq(&before.refused) && now.refused.len() == 1);
    }
}

/// A demotion is valid only once the records before it are stored. The last of those to arrive may
/// be a plain admission.
#[test]
fn a_late_admission_completes_a_demotion() {
    for is_of_demoter in [false, true] {
        let Three { mut founder, mut manager, .. } = Three::new();
        let (mut store, mut cache) = (fill(&founder.records), ViewCache::default());
        let missing = [
            founder.admit(20, &Writer::new(8), Role::Worker),
            manager.admit(20, &Writer::new(9), Role::Worker),
        ];
        let _ = store.insert(founder.end(Kind::Demotion, 21, &manager, 1));
        assert!(derive_again(&store, &mut cache).is_manager(manager.id()));
        let _ = store.insert(missing[usize::from(!is_of_demoter)].clone());
        assert!(!derive_again(&store, &mut cache).is_manager(manager.id()));
    }
}

#[test]
fn only_the_facts_of_an_overfull_log_stay_valid() {
    let [founder, mut worker, _] = cluster();
    let app = network(&founder, 0).id();
    worker.facts(10, "worker");
    worker.write(10, &Participation { network: app }.draft());
    worker.endpoint(10, &endpoint(1, app, "web"));
    let small = store_of(&[&founder, &worker]);
    let mut overfull = small.clone();
    while !overfull.is_overfull(worker.id()) {
        let (key, value) = (worker.version.to_be_bytes().into(), vec![0; Record::MAX_VALUE]);
        let _ = overfull.insert(worker.write(11, &Draft { kind: 30, key, value: Some(value) }));
    }
    let mut cache = ViewCache::default();
    for (store, valid) in [(&small, 1), (&overfull, 0), (&small, 1)] {
        let state = derive_again(store, &mut cache);
        let node = &state.nodes[&worker.id()];
        assert_eq!((state.endpoints.len(), node.participations.len()), (valid, valid));
        assert!(node.facts.is_some());
    }
}

#[test]
fn the_digest_follows_the_logs_and_clones_keep_theirs() {
    let [founder, mut worker, _] = cluster();
    let mut store = fill(&founder.records);
    let (before, digest) = (store.clone(), store.digest());
    let record = worker.facts(10, "worker");
    let _ = store.insert(record.clone());
    assert_ne!(store.digest(), digest);
    assert_eq!(store.digest(), store_of(&[&founder, &worker]).digest());
    assert_eq!(before.digest(), digest);
    let changed: Vec<_> = before.changed_logs(&store).map(|(origin, _)| origin).collect();
    assert_eq!(changed, [record.origin]);
}

#[test]
fn the_parts_quota_applies_to_incremental_derivation() {
    let [founder, mut worker, _] = cluster();
    let (mut store, mut memory) = (fill(&founder.records), ViewCache::default());
    let app = network(&founder, 0).id();
    for id in 0..=64 {
        let mut body = endpoint(id, app, &format!("e{id}"));
        body.aliases = vec!["a".into(); MAX_PARTS / 64 - 1];
        let _ = store.insert(worker.endpoint(20, &body));
        let state = derive_again(&store, &mut memory);
        assert_eq!(state.endpoints.len(), usize::from(id + 1).min(64));
        assert_eq!(state.refused.len(), usize::from(id == 64));
    }
    let _ = store.insert(worker.write(21, &endpoint(0, app, "").tombstone()));
    let state = derive_again(&store, &mut memory);
    assert_eq!((state.endpoints.len(), state.refused.len()), (64, 0));
}
