//! Managers that come and go after compaction has left gaps in their hash chains.

use gossip::Role::{Manager, Worker};
use gossip::*;

use super::cluster::Cluster;

/// Host 1 has admitted and removed many workers, then admitted host 2, and has compacted its log.
fn compacted() -> Cluster {
    let mut cluster = Cluster::new(&[Manager]);
    let workers = cluster.churn_workers(1, 44);
    cluster.join(1, Worker);
    retire(&mut cluster, 1, &workers);
    let log = cluster.store(0).log(cluster.id(1)).expect("a log");
    assert_eq!(log.of_kind(Kind::Admission).count(), 1);
    cluster
}

/// Manager `by` lists `workers` as retired, however recently they were removed. All hosts then
/// compact their records.
fn retire(cluster: &mut Cluster, by: usize, workers: &[NodeId]) {
    let nodes = [(None, workers.iter().copied().collect())].into();
    cluster.write(by, vec![Retirement { nodes, ..Retirement::default() }.draft()]);
    cluster.settle_all();
}

#[test]
fn a_manager_whose_chain_has_only_dead_records_and_a_gap_can_leave() {
    let mut cluster = Cluster::new(&[Manager]);
    let workers = cluster.churn_workers(1, 46);
    retire(&mut cluster, 1, &workers[..44]);
    retire(&mut cluster, 1, &workers[44..]);
    let manager = cluster.id(1);
    let records = cluster.write(1, cluster.hosts[1].replica.removal(manager));
    cluster.push(manager, 0, records);
    assert!(cluster.state(0).removed[&manager].is_settled);
}

#[test]
fn a_list_outlives_its_writer_and_the_manager_that_removed_it() {
    let mut cluster = Cluster::new(&[Manager, Manager]);
    let workers = cluster.churn_workers(1, 44);
    retire(&mut cluster, 1, &workers);
    // Host 0 outranks host 2, so both removals are valid.
    cluster.remove(0, cluster.id(1));
    cluster.remove(2, cluster.id(0));
    let mut records = cluster.hosts[0].disk.clone();
    records.extend(cluster.hosts[2].disk.clone());
    let store = Store::load(cluster.written[0].clone(), records.into_values().collect());
    let state = view::derive(&store.expect("a genesis"));
    assert_eq!(state.nodes.len(), 1);
    assert!(workers.iter().all(|worker| state.is_removed(*worker)));
}

#[test]
fn the_decisions_of_a_compacted_manager_outlive_it() {
    for how in ["removed", "demoted", "left"] {
        let mut cluster = compacted();
        let (manager, worker) = (cluster.id(1), cluster.id(2));
        let first_admission = cluster.departed[0].0[2].at();
        let (writer, drafts) = match how {
            "removed" => (0, cluster.hosts[0].replica.removal(manager)),
            "demoted" => (0, cluster.hosts[0].replica.demotion(manager)),
            _ => (1, cluster.hosts[1].replica.removal(manager)),
        };
        let records = cluster.write(writer, drafts);
        cluster.push(cluster.id(writer), 2, records.clone());
        cluster.push(manager, 0, records);
        let state = cluster.state(2);
        assert!(state.nodes.contains_key(&worker) && !state.is_manager(manager), "{how}");
        cluster.settle(&[0, 2]);
        cluster.check(&[0, 2]);

        // The former manager's key signs a new admission for a gap in its log.
        let (key, (epoch, version)) = (cluster.key().public(), first_admission);
        let via = AdmissionMethod::Approval;
        let draft = Admission { key, role: Manager, via, previous: None }.draft();
        let stamp = Stamp { epoch, version, hlc: Hlc(1) };
        let forged = LiveSet::default().sign(&cluster.hosts[1].key, stamp, &draft).expect("short");
        cluster.push(worker, 0, vec![forged]);
        assert!(!cluster.state(0).nodes.contains_key(&key.id()), "{how}");
    }
}

#[test]
fn a_demotion_stays_valid_after_its_writer_compacts_and_its_target_erases_its_log() {
    let mut cluster = Cluster::new(&[Manager]);
    let mut workers = cluster.churn_workers(0, 10);
    cluster.churn_workers(1, 2);
    cluster.settle_all();
    let demoted = cluster.id(1);
    let drafts = cluster.hosts[0].replica.demotion(demoted);
    cluster.write(0, drafts);
    workers.extend(cluster.churn_workers(0, 44));
    retire(&mut cluster, 0, &workers);
    assert!(cluster.store(0).log(cluster.id(0)).expect("its own").size().records < 44);
    let others = cluster.hosts[0].disk.values().filter(|record| record.origin != demoted);
    let store = Store::load(cluster.written[0].clone(), others.cloned().collect());
    assert!(!view::derive(&store.expect("a genesis")).is_manager(demoted));
}

#[test]
fn the_old_networks_of_a_demoted_manager_are_retired_without_a_rejection() {
    let mut cluster = Cluster::new(&[Manager]);
    cluster.churn_networks([1; 3], 64);
    cluster.settle_all();
    let demoted = cluster.id(1);
    let drafts = cluster.hosts[0].replica.demotion(demoted);
    cluster.write(0, drafts);
    cluster.churn_networks([0; 3], 64);
    cluster.settle_all();
    cluster.check(&[0, 1]);
    assert_eq!(cluster.state(1).retired.networks.len(), 64);
}

#[test]
fn removed_workers_stay_removed_when_their_list_is_lost_with_its_writer() {
    let mut cluster = Cluster::new(&[Manager, Worker]);
    // The manager with the lowest id also lists the workers that left by themselves.
    let [lister, remover] = if cluster.id(0) < cluster.id(1) { [0, 1] } else { [1, 0] };
    let workers = cluster.churn_workers(lister, 130);
    cluster.pull(remover, lister);
    cluster.upkeep(remover);
    cluster.pull(lister, remover);
    cluster.settle(&[lister, 2]);
    assert!(cluster.store(2).log(workers[0]).is_none());

    cluster.remove(remover, cluster.id(lister));
    cluster.settle(&[remover, 2]);
    cluster.check(&[remover, 2]);
    assert_eq!(cluster.state(2).nodes.len(), 2);
}
