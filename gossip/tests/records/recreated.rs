//! A node's report replaces the IDs of its own containers in the deployments.

use gossip::Role::{Manager, Worker};
use gossip::*;

use crate::compaction::cluster::Cluster;

const OWN: &str = "aaaaaaaaaaaa";
const FOREIGN: &str = "bbbbbbbbbbbb";
const NEW: &str = "cccccccccccc";

#[test]
fn node_renames_only_its_own_containers() {
    let mut cluster = Cluster::new(&[Manager, Worker]);
    let (manager, worker) = (cluster.id(1), cluster.id(2));
    let deployment = |standby: &str| {
        let task = |node| JobTask { node: Some(node), ..JobTask::default() };
        let tasks = [(FOREIGN.into(), task(manager)), (standby.into(), task(worker))].into();
        let standbys = vec![Standby { node: worker, container: standby.into() }];
        Deployment {
            project: "shop".into(),
            service: "web".into(),
            revision: 1,
            containers: [(manager, [FOREIGN.into()].into())].into(),
            failover: Some(Failover { standbys, ..Failover::default() }),
            job_versions: vec![JobVersion { tasks, ..JobVersion::default() }],
            ..Deployment::default()
        }
    };
    cluster.write(0, vec![deployment(OWN).draft()]);
    for (old, new, listed) in
        [(OWN, NEW, NEW), (FOREIGN, NEW, OWN), (OWN, FOREIGN, OWN), (OWN, "$(reboot);..", OWN)]
    {
        let recreated = [(old.into(), new.into())].into();
        cluster.write(2, vec![FailoverReport { recreated, ..FailoverReport::default() }.draft()]);
        cluster.settle_all();
        assert_eq!(cluster.state(0).deployment("shop", "web"), Some(&deployment(listed)));
    }
}
