//! Compaction with absent nodes, old disks, partitions and any order of arrival.

use std::collections::BTreeSet;

use gossip::Role::{Manager, Worker};
use gossip::service::{ServiceBody, ServiceRemoval};
use gossip::*;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::cluster::{Cluster, Disk};
use crate::support::three::service;

fn count(cluster: &Cluster, host: usize, kind: Kind) -> usize {
    cluster.store(host).logs().map(|(_, log)| log.of_kind(kind).count()).sum()
}

#[test]
fn a_worker_that_was_away_brings_nothing_back() {
    let mut cluster = Cluster::new(&[Manager, Worker]);
    // Write more range grants than the per-log limit `MAX_STRAYS` (128).
    cluster.churn_networks([0, 2, 1], 140);
    cluster.pull(2, 0);
    cluster.churn_networks([0, 0, 1], 64);
    cluster.settle(&[0, 1]);
    assert_eq!((count(&cluster, 0, Kind::Network), cluster.state(2).networks.len()), (64, 140));
    cluster.pull(0, 2);
    assert!(cluster.state(0).networks.is_empty());
    cluster.settle_all();
    cluster.check(&[0, 1, 2]);
    assert_eq!((count(&cluster, 2, Kind::Network), cluster.state(2).range_grants.len()), (64, 64));
}

#[test]
fn an_absent_manager_delays_dropping_and_keeps_its_service() {
    let mut cluster = Cluster::new(&[Manager]);
    let (network, own_service, drafts) = cluster.network(0);
    cluster.write(0, drafts);
    cluster.settle_all();
    let late: ServiceBody = service(7, "late", network);
    cluster.write(1, vec![late.draft()]);
    let removal = ServiceRemoval { service: own_service };
    cluster.write(0, vec![removal.draft(), NetworkRemoval { network }.draft()]);
    cluster.churn_networks([0; 3], 130);
    cluster.settle(&[0]);
    assert!(cluster.state(0).retired.networks.contains(&network));
    assert_eq!(count(&cluster, 0, Kind::Network), 131);
    assert_eq!(cluster.state(0).compaction_waits_for(), [cluster.id(1)]);
    cluster.settle_all();
    assert!(cluster.state(0).compaction_waits_for().is_empty());
    cluster.check(&[0, 1]);
    assert_eq!(count(&cluster, 0, Kind::Network), 65);
    assert!(cluster.state(0).networks[&network].removing);
}

#[test]
fn a_backup_from_before_the_compaction_revives_and_loses_nothing() {
    for is_trusted in [false, true] {
        let mut cluster = Cluster::new(&[Manager]);
        let (old, _, drafts) = cluster.network(0);
        let worker = cluster.join(0, Worker);
        cluster.write(0, drafts);
        let backup = cluster.hosts[0].disk.clone();
        let service = ServiceId::from_bytes(*old.as_bytes());
        let removal = ServiceRemoval { service };
        cluster.write(0, vec![removal.draft(), NetworkRemoval { network: old }.draft()]);
        cluster.remove(0, cluster.id(worker));
        cluster.churn_networks([0; 3], 128);
        cluster.churn_workers(0, 130);
        cluster.churn_workers(0, 64);
        let (new, _, drafts) = cluster.network(0);
        cluster.write(0, drafts);
        cluster.settle(&[0, 1]);
        assert!(cluster.state(1).retired.nodes.contains(&cluster.id(worker)));

        cluster.restart(0, backup, true);
        if is_trusted {
            cluster.hosts[0].replica.trust_disk().expect("it has a log");
            cluster.upkeep(0);
        }
        cluster.settle(&[1, 0]);
        let state = cluster.state(1);
        assert_eq!(state.networks.keys().collect::<Vec<_>>(), [&new]);
        assert!(state.nodes.len() == 2 && state.is_removed(cluster.id(worker)));
        cluster.check(&[0, 1]);
    }
}

#[test]
fn both_sides_of_a_partition_list_and_neither_drops_until_it_heals() {
    let mut cluster = Cluster::new(&[Manager]);
    for side in [0, 1] {
        cluster.churn_networks([side; 3], 128);
        cluster.settle(&[side]);
        assert_eq!(cluster.state(side).retired.networks.len(), 64);
        assert_eq!(count(&cluster, side, Kind::Network), 128);
    }
    cluster.settle_all();
    cluster.check(&[0, 1]);
    assert!(cluster.state(0).networks.is_empty());
    assert_eq!(count(&cluster, 0, Kind::Network), 2 * 64);
}

#[test]
fn a_joining_node_that_first_meets_a_retired_key_and_an_old_disk_keeps_nothing_of_them() {
    let mut cluster = Cluster::new(&[Worker]);
    cluster.churn_networks([0, 1, 0], 128);
    let retired = cluster.churn_workers(0, 130)[0];
    cluster.pull(1, 0);
    let backup = cluster.hosts[1].disk.clone();
    cluster.settle_all();
    cluster.restart(1, backup, true);

    let joiner = cluster.join_with(0, Worker, Disk::new());
    let (chain, now) = (cluster.departed[0].clone(), cluster.now);
    cluster.hosts[joiner].replica.learn(now, 0, chain);
    cluster.pull(joiner, 1);
    assert_eq!(count(&cluster, joiner, Kind::Network), 128);
    cluster.settle_all();
    cluster.check(&[0, 1, joiner]);
    assert_eq!(count(&cluster, joiner, Kind::Network), 64);
    assert!(cluster.store(joiner).key_of(retired).is_none());
}

#[test]
fn a_node_that_is_killed_before_its_disk_deletes_anything_needs_no_peer_to_continue() {
    let mut cluster = Cluster::new(&[Worker]);
    cluster.churn_networks([0, 1, 0], 128);
    cluster.churn_workers(0, 130);
    let mut kills = BTreeSet::new();
    for (host, writes) in [(0, false), (0, true), (1, false), (1, true)].repeat(8) {
        let mut disk = cluster.hosts[host].disk.clone();
        if writes {
            cluster.upkeep(host);
        } else {
            cluster.pull(host, 1 - host);
        }
        disk.extend(cluster.hosts[host].disk.clone());
        if disk != cluster.hosts[host].disk && (writes || !kills.contains(&(host, writes))) {
            cluster.restart(host, disk, false);
            assert_eq!(cluster.hosts[host].replica.own_log(), OwnLog::Current, "host {host}");
            kills.insert((host, writes));
        }
    }
    assert_eq!(kills.len(), 4);
    cluster.settle_all();
    cluster.check(&[0, 1]);
    assert_eq!(count(&cluster, 1, Kind::Network), 64);
    assert!(cluster.state(1).nodes.values().all(|node| node.epoch == 1));
}

#[test]
fn workers_and_removed_managers_cannot_retire_anything() {
    let mut cluster = Cluster::new(&[Manager, Manager, Worker]);
    let created: Vec<_> = (0..20).map(|_| cluster.network(1)).collect();
    cluster.write(1, created.iter().flat_map(|(.., drafts)| drafts.clone()).collect());
    cluster.settle_all();
    let list = Retirement {
        networks: created.iter().map(|(network, ..)| *network).collect(),
        services: created.iter().map(|(_, service, _)| *service).collect(),
        ..Retirement::default()
    };
    let (ring, holder) = (RingId::Vnis, cluster.id(3));
    let base = RingBase { ring, generation: 1, holder, ranges: vec![(0, u128::MAX)] };
    cluster.write(3, vec![list.draft(), base.draft()]);
    cluster.settle_all();
    assert_eq!(cluster.state(1).retired.digest, None);
    assert_eq!(cluster.state(1).networks.len(), 20);

    // Host 1 receives the removed manager's records before the removal.
    cluster.remove(0, cluster.id(2));
    let nodes = [(None, [cluster.id(3)].into())].into();
    cluster.write(2, vec![list.draft()]);
    cluster.settle(&[1, 2]);
    assert!(cluster.state(1).networks.is_empty());
    assert_eq!(count(&cluster, 1, Kind::Network), 20, "host 0 has not acknowledged the list");
    cluster.write(2, vec![Retirement { nodes, ..Retirement::default() }.draft()]);
    cluster.pull(1, 2);
    assert_eq!(cluster.state(1).nodes.len(), 3);

    let removal = cluster.store(0).log(cluster.id(0)).expect("its own").of_kind(Kind::Removal);
    let (removal, now) = (AdmissionChain(removal.cloned().collect()), cluster.now);
    cluster.hosts[1].replica.learn(now, 0, removal);
    let nodes = [(None, [cluster.id(0)].into())].into();
    let against_remover = cluster.write(2, vec![Retirement { nodes, ..list }.draft()]);
    cluster.push(cluster.id(3), 1, against_remover);
    cluster.settle(&[0, 1, 3]);
    for host in [0, 1, 3] {
        let state = cluster.state(host);
        assert_eq!((state.networks.len(), state.services.len(), state.nodes.len()), (20, 20, 3));
        assert!(state.nodes[&cluster.id(3)].facts.is_some());
    }
}

/// `OVERLAYD_HISTORY_SEEDS=100` runs more seeds. With `OVERLAYD_HISTORY=500`, each run is long
/// enough to retire workers too.
#[test]
fn random_churn_with_partitions_and_old_disks_converges_to_the_model() {
    let seeds =
        std::env::var("OVERLAYD_HISTORY_SEEDS").map_or(1, |text| text.parse().expect("a count"));
    for seed in 0..seeds {
        eprintln!("seed {seed}");
        random_churn(&mut StdRng::seed_from_u64(seed));
    }
}

fn random_churn(rng: &mut StdRng) {
    let mut cluster = Cluster::new(&[Manager, Worker]);
    let (mut managers, worker) = ([0, 1], 2);
    let mut backups: Vec<_> = cluster.hosts.iter().map(|host| host.disk.clone()).collect();
    let mut networks = BTreeSet::new();
    cluster.churn_networks([0, worker, 0], 128);
    cluster.pull(1, 0);
    for _ in 0..super::rounds() {
        managers.shuffle(rng);
        let [one, other] = managers;
        let hosts = [one, other, worker];
        cluster.churn_networks([one, worker, managers[rng.random_range(0..2)]], 13);
        cluster.churn_workers(one, 30);
        let (network, _, drafts) = cluster.network(other);
        cluster.write(other, drafts);
        networks.insert(network);
        // Compaction stops at a random step, on a random part of the cluster.
        for _ in 0..rng.random_range(0..16) {
            let [host, peer] = [(); 2].map(|()| hosts[rng.random_range(0..3)]);
            let before = cluster.state(host);
            if host != peer {
                cluster.pull(host, peer);
            }
            cluster.upkeep(host);
            let after = cluster.state(host);
            assert!(after.nodes.keys().all(|node| !before.is_removed(*node)));
            assert!(
                before
                    .networks
                    .keys()
                    .all(|id| { after.networks.contains_key(id) || !networks.contains(id) })
            );
        }
        let host = hosts[rng.random_range(0..3)];
        match rng.random_range(0..6) {
            0 => backups[host] = cluster.hosts[host].disk.clone(),
            1 | 2 => {
                cluster.settle(&hosts);
                cluster.restart(host, backups[host].clone(), true);
                cluster.settle(&hosts);
            }
            3 => {
                cluster.pull(one, other);
                cluster.remove(one, cluster.id(other));
                managers = [one, cluster.join(one, Manager)];
                backups.push(cluster.hosts[managers[1]].disk.clone());
            }
            _ => cluster.settle(&hosts),
        }
    }
    let hosts = [managers[0], managers[1], worker];
    cluster.settle(&hosts);
    let state = cluster.state(worker);
    assert_eq!(state.networks.keys().copied().collect::<BTreeSet<_>>(), networks);
    let members: BTreeSet<_> = hosts.iter().map(|host| cluster.id(*host)).collect();
    assert_eq!(state.nodes.keys().copied().collect::<BTreeSet<_>>(), members);
    assert!(!state.retired.networks.is_empty());
    cluster.check(&hosts);

    // Replaying all compacted records, in any order, changes nothing.
    let genesis = cluster.written[0].clone();
    let mut states = (0..2).map(|_| {
        cluster.written.shuffle(rng);
        view::derive(&Store::load(genesis.clone(), cluster.written.clone()).expect("a genesis"))
    });
    let (all, again) = (states.next().expect("two"), states.next().expect("two"));
    assert!(all == again);
    assert!(
        all.nodes.keys().eq(state.nodes.keys()) && all.services.keys().eq(state.services.keys())
    );
    assert!(all.networks == state.networks && all.policies == state.policies);
}
