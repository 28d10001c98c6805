//! History stays bounded, and compaction neither loses nor revives anything.

pub(crate) mod cluster;
mod faults;
mod limits;
mod managers;
mod projects;

use std::time::Instant;

use gossip::Role::{Manager, Worker};
use gossip::*;

use cluster::Cluster;

/// `OVERLAYD_HISTORY=10000` sets the number of networks and hosts, and `--no-capture` shows the
/// sizes.
fn rounds() -> usize {
    let count =
        std::env::var("OVERLAYD_HISTORY").map_or(200, |text| text.parse().expect("a number"));
    count / ROUND
}

/// The number of networks or hosts that are added and removed between two synchronisations.
const ROUND: usize = 50;

/// Prints what a store holds, and how long a derivation from scratch takes.
fn report(what: &str, store: &Store) {
    let mut size = Size::default();
    store.logs().flat_map(|(_, log)| log.live()).for_each(|record| size += record);
    let time = |_| {
        let started = Instant::now();
        drop(view::derive(store));
        started.elapsed()
    };
    let (time, logs) = ((0..3).map(time).min().expect("three runs"), store.logs().count());
    eprintln!("{what}: {size:?}, {logs} logs, derived from scratch in {time:?}");
}

/// Reports the store of host 2, and what it would hold without compaction.
fn compare(what: &str, cluster: &Cluster) {
    let records = cluster.written.iter().filter(|record| !is_of_compaction(record));
    let whole = Store::load(cluster.written[0].clone(), records.cloned().collect());
    report(&format!("{what}, not compacted"), &whole.expect("a genesis"));
    report(&format!("{what}, compacted"), cluster.store(2));
}

fn is_of_compaction(record: &Record) -> bool {
    let kinds = [Kind::Retirement, Kind::RetirementAck, Kind::RingBase, Kind::Manifest];
    kinds.iter().any(|kind| *kind as u16 == record.kind)
}

#[test]
fn removed_networks_leave_only_their_ids() {
    let mut cluster = Cluster::new(&[Manager, Worker]);
    let (app, _, drafts) = cluster.network(0);
    cluster.write(0, drafts);
    report("fresh", cluster.store(2));
    for _ in 0..rounds() {
        cluster.churn_networks([0, 2, 1], ROUND);
        cluster.settle_all();
    }
    let count = rounds() * ROUND;
    compare(&format!("{count} networks"), &cluster);
    let size = cluster.size(2);
    // Each network that is not compacted yet has 8 records.
    assert!(size.records < 128 * 8 + 64 + count / 50, "{size:?}");
    cluster.check(&[0, 1, 2]);
    let state = cluster.state(2);
    let used = state.nodes[&cluster.id(0)].written.records;
    assert!(used < 128 * 5 + 64, "their creator still uses {used} records of its quota");
    assert_eq!(state.networks.keys().collect::<Vec<_>>(), [&app]);
    assert_eq!((state.services.len(), state.policies.len()), (1, 1));
    assert_eq!(state.vnis.union(&state.retired.vnis).count(), count + 1, "no VNI is free again");
}

#[test]
fn removed_workers_leave_only_their_ids_and_token_uses() {
    let mut cluster = Cluster::new(&[Manager, Worker]);
    let key = cluster.key().public();
    let token = TokenBody { key, role: Worker, expires_unix_ms: u64::MAX, uses: Some(1 << 20) };
    cluster.write(0, vec![token.draft()]);
    cluster.via = AdmissionMethod::Token(key);
    report("fresh", cluster.store(2));
    let count = 2 * ROUND + rounds() * ROUND;
    for _ in 0..count / ROUND {
        cluster.churn_workers(0, ROUND);
        cluster.settle_all();
    }
    compare(&format!("{count} hosts"), &cluster);
    let size = cluster.size(2);
    // Each worker that is not compacted yet has 3 records, and each manager may have a partial
    // batch.
    assert!(size.records < 192 * 3 + 64 + count / 50, "{size:?}");
    cluster.check(&[0, 1, 2]);
    let state = cluster.state(2);
    assert_eq!((state.nodes.len(), state.tokens[&key].used as usize), (3, count));
    assert!((64..192).contains(&state.removed.len()), "recent ones keep their names");

    let old = cluster.departed[0].clone();
    let worker = Admission::decode(&old.0[1]).expect("an admission").key;
    assert!(state.retired.nodes.contains(&worker.id()));
    let again = cluster.hosts[1].replica.admission(worker, Worker, AdmissionMethod::Approval);
    cluster.write(1, vec![again]);
    assert!(!cluster.state(1).nodes.contains_key(&worker.id()), "a new admission is void");
    let again = cluster.hosts[1].replica.admission(worker, Manager, AdmissionMethod::Approval);
    cluster.write(1, vec![again]);
    cluster.settle_all();
    assert!(cluster.state(2).is_removed(worker.id()), "also as a manager");
    assert_eq!(cluster.state(2).nodes.len(), 3);
}

#[test]
fn a_cluster_with_little_history_does_not_compact() {
    let mut cluster = Cluster::new(&[]);
    cluster.churn_networks([0; 3], 127);
    cluster.churn_workers(0, 127);
    cluster.settle_all();
    assert!(!cluster.written.iter().any(is_of_compaction));
}

#[test]
fn the_log_of_a_removed_manager_keeps_the_grants_of_retired_networks() {
    let mut cluster = Cluster::new(&[Manager]);
    let (network, _, mut drafts) = cluster.network(1);
    drafts.push(cluster.grant(1, cluster.id(0), RingId::Addresses4(network), (2, 9), None).draft());
    cluster.write(1, drafts);
    cluster.settle_all();
    cluster.remove(0, cluster.id(1));
    let list = Retirement { networks: [network].into(), ..Retirement::default() };
    cluster.write(0, vec![list.draft()]);
    cluster.settle(&[0]);
    let state = cluster.state(0);
    assert!(state.networks[&network].removing, "its service keeps it");
    assert_eq!(state.range_grants.len(), 1);
}

/// A build at level 6 cannot read such a grant, and drops it. The digests of both must match.
/// Managers are trusted to write one only from level 7.
#[test]
fn only_the_log_of_a_removed_manager_keeps_grants_of_a_later_pool() {
    for (role, level, kept) in [(Manager, Level::PATHS, 1), (Worker, Level::HISTORY, 0)] {
        let mut cluster = Cluster::new(&[role]);
        cluster.write(0, vec![ClusterLevel { level }.draft()]);
        let writer = cluster.id(1);
        let grant = cluster.grant(1, cluster.id(0), RingId::LaterPool([1; 8]), (2, 9), None);
        cluster.write(1, vec![grant.draft()]);
        cluster.settle_all();
        cluster.remove(0, writer);
        cluster.settle(&[0]);
        let log = cluster.store(0).log(writer).expect("its facts stay");
        assert_eq!(log.of_kind(Kind::RangeGrant).count(), kept, "{role:?}");
    }
}

#[test]
fn a_grant_of_a_later_pool_to_a_retired_worker_is_not_compacted() {
    let mut cluster = Cluster::new(&[Worker]);
    let retired = cluster.churn_workers(0, 200)[0];
    let grant = cluster.grant(1, retired, RingId::LaterPool([1; 8]), (2, 9), None);
    cluster.write(1, vec![grant.draft()]);
    cluster.settle_all();
    let state = cluster.state(0);
    assert!(state.retired.nodes.contains(&retired));
    assert_eq!(state.range_grants.len(), 1);
}

#[test]
fn a_retired_worker_accepts_the_proof_of_its_removal() {
    let mut cluster = Cluster::new(&[Worker]);
    let (manager, worker) = (cluster.id(0), cluster.id(1));
    cluster.remove(0, worker);
    cluster.churn_workers(0, 130);
    cluster.settle(&[0]);
    assert!(cluster.store(0).key_of(worker).is_none());
    let proof = cluster.hosts[0].replica.removal_proof(&[worker]);
    assert!(cluster.hosts[1].replica.is_removed(cluster.now, 0, manager, proof));
    assert!(cluster.state(1).is_removed(worker));
}

#[test]
fn a_worker_is_retired_only_after_a_base_overrides_its_grants() {
    let mut cluster = Cluster::new(&[]);
    let workers = cluster.churn_workers(0, 200);
    let (ring, holder) = (RingId::Vnis, cluster.id(0));
    let covered = cluster.grant(0, workers[0], ring, (0, 9), None);
    let partly_covered = cluster.grant(0, workers[1], ring, (10, 19), None);
    let base = RingBase { ring, generation: 1, holder, ranges: vec![(0, 18)] };
    let parent = Some(Hash::from_bytes(base.key().try_into().expect("a hash")));
    let later = cluster.grant(0, workers[2], ring, (0, 4), parent);
    cluster.write(0, vec![covered.draft(), partly_covered.draft(), base.draft(), later.draft()]);
    cluster.settle_all();
    let state = cluster.state(0);
    let is_retired = |n: usize| state.retired.nodes.contains(&workers[n]);
    assert_eq!([0, 1, 2].map(is_retired), [true, false, false]);
    assert_eq!(state.range_grants.len(), 2);
    cluster.check(&[0]);
}

/// After its retirement, only the donor itself still stores its public key. No other node can tell
/// that the grant is forged.
#[test]
fn a_forged_grant_of_a_retired_donor_gives_the_same_state_from_scratch() {
    let mut cluster = Cluster::new(&[Worker]);
    let (manager, donor) = (cluster.id(0), cluster.id(1));
    let mut forged = cluster.grant(0, manager, RingId::Vnis, (0, 9), None);
    forged.grant.from = donor;
    cluster.write(0, vec![forged.draft()]);
    cluster.settle_all();
    assert_eq!([0, 1].map(|host| cluster.state(host).refused.len()), [1, 1]);
    let list = Retirement { nodes: [(None, [donor].into())].into(), ..Retirement::default() };
    let list = cluster.write(0, vec![list.draft()]);
    cluster.push(manager, 1, list);
    for (host, has_key) in [(0, false), (1, true)] {
        let state = cluster.state(host);
        assert!(state.retired.nodes.contains(&donor), "host {host}");
        assert_eq!(cluster.store(host).key_of(donor).is_some(), has_key, "host {host}");
        let is_rejected =
            state.refused.iter().any(|rejected| rejected.kind == Kind::RangeGrant as u16);
        assert_eq!(is_rejected, has_key, "host {host}");
        assert_eq!(view::derive(cluster.store(host)).refused, state.refused, "host {host}");
    }
}

#[test]
fn a_worker_is_retired_once_the_network_of_its_grant_is_removed() {
    let mut cluster = Cluster::new(&[]);
    let worker = cluster.churn_workers(0, 128)[0];
    let (network, service, mut drafts) = cluster.network(0);
    drafts.push(cluster.grant(0, worker, RingId::Addresses4(network), (2, 9), None).draft());
    cluster.write(0, drafts);
    cluster.settle_all();
    assert!(cluster.state(0).retired.nodes.is_empty());
    let removal = service::ServiceRemoval { service };
    cluster.write(0, vec![removal.draft(), NetworkRemoval { network }.draft()]);
    cluster.settle_all();
    assert!(cluster.state(0).retired.nodes.contains(&worker));
}

#[test]
fn an_absent_worker_is_awaited_only_once_workers_can_be_retired() {
    let mut cluster = Cluster::new(&[Worker]);
    for (count, awaited) in [(126, vec![]), (2, vec![cluster.id(1)])] {
        cluster.churn_workers(0, count);
        cluster.settle(&[0]);
        assert_eq!(cluster.state(0).compaction_waits_for(), awaited);
    }
}
