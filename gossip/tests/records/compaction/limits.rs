//! The limits on the number of identities, and on the generations of managers.

use gossip::Role::{Manager, Worker};
use gossip::trust::MembershipStatus;
use gossip::*;

use super::cluster::{Cluster, Disk, recovery_key};

/// With `OVERLAYD_HISTORY=10000`, there are more logs than one reply can list.
#[test]
fn a_joining_node_fetches_all_logs_while_an_absent_member_prevents_compaction() {
    let mut cluster = Cluster::new(&[Worker]);
    let count = super::rounds() * super::ROUND;
    cluster.churn_workers(0, count);
    let joiner = cluster.join_with(0, Worker, Disk::new());
    cluster.settle(&[0, joiner]);
    assert_eq!(cluster.state(joiner).removed.len(), count);
    assert_eq!(cluster.store(joiner).logs().count(), count + 3);
}

#[test]
fn the_recovery_key_lifts_the_limit_on_generations_of_managers() {
    let mut cluster = Cluster::new(&[]);
    for host in 0..62 {
        let next = cluster.join(host, Manager);
        if host % 20 == 0 {
            cluster.remove(next, cluster.id(host));
        }
    }
    let worker = cluster.join(62, Worker);
    let chain = cluster.hosts[worker].admission_chain.clone();
    assert_eq!(chain.0.len(), AdmissionChain::MAX_RECORDS);
    assert_eq!(cluster.status(62, &chain), MembershipStatus::Member);

    let (key, now) = (cluster.key().public(), cluster.now);
    let replica = &mut cluster.hosts[62].replica;
    let token = TokenBody { key, role: Manager, expires_unix_ms: 1, uses: None };
    for draft in [replica.admission(key, Manager, AdmissionMethod::Approval), token.draft()] {
        let refused = replica.prepare(1, vec![draft]);
        assert!(matches!(refused, Err(PrepareError::ChainTooLong)), "{refused:?}");
    }
    replica.recover(now, 1, &recovery_key(), replica.node()).expect("the right key");
    let next = cluster.join(62, Manager);
    let chain = cluster.hosts[next].admission_chain.clone();
    assert_eq!((chain.0.len(), cluster.status(62, &chain)), (3, MembershipStatus::Member));
}
