//! The empty records of removed stacks are deleted, and their names can be used again.

use gossip::Role::{Manager, Worker};
use gossip::*;

use super::cluster::Cluster;

fn deployment(project: &str, revision: u64, replicas: u32) -> Deployment {
    let service = "web".into();
    Deployment { project: project.into(), service, revision, replicas, ..Deployment::default() }
}

/// Host 1 deploys each stack, and host 0 removes it.
fn churn_stacks(cluster: &mut Cluster, count: usize) {
    for number in 0..count {
        let name = format!("review-{number}");
        let project = Project { name: name.clone(), revision: 2, ..Project::default() };
        let runs = RunHistory { project: name.clone(), revision: 2, ..RunHistory::default() };
        let deployed = vec![
            deployment(&name, 1, 1).draft(),
            Project { revision: 1, is_swarm: true, ..project.clone() }.draft(),
            RunHistory { revision: 1, runs: vec![Default::default()], ..runs.clone() }.draft(),
        ];
        cluster.write(1, deployed);
        cluster.write(0, vec![deployment(&name, 2, 0).draft(), project.draft(), runs.draft()]);
        if number % 50 == 49 {
            cluster.settle_all();
        }
    }
}

#[test]
fn removed_stacks_leave_only_their_data() {
    let mut cluster = Cluster::new(&[Manager, Worker]);
    let data = [(cluster.id(2), String::new())].into();
    let with_data = Deployment { data, ..deployment("database", 2, 0) };
    cluster.write(0, vec![with_data.draft(), deployment("redeployed", 2, 0).draft()]);
    cluster.write(1, vec![deployment("redeployed", 3, 1).draft()]);
    churn_stacks(&mut cluster, 300);

    let size = cluster.size(2);
    assert!(size.records < 2 * 192 + 64, "of 1,800 records, these remain: {size:?}");
    cluster.check(&[0, 1, 2]);
    let state = cluster.state(2);
    assert_eq!(state.deployment("database", "web"), Some(&with_data));
    let running = state.deployments.values().filter(|record| record.replicas > 0);
    assert_eq!(Vec::from_iter(running), [&deployment("redeployed", 3, 1)]);
    assert_eq!(state.deployment("review-0", "web"), None);
    assert!(!state.projects.contains_key("review-0") && !state.runs.contains_key("review-0"));
}

#[test]
fn retired_key_accepts_only_a_higher_revision() {
    let mut cluster = Cluster::new(&[Manager]);
    churn_stacks(&mut cluster, 100);
    let key = Deployment::key_of("review-0", "web");
    assert_eq!(cluster.state(1).retired.revision(Kind::Deployment, &key), 2);
    for (revision, is_valid) in [(1, false), (3, true)] {
        cluster.write(1, vec![deployment("review-0", revision, 1).draft()]);
        cluster.settle_all();
        assert_eq!(cluster.state(0).deployments.contains_key(&key), is_valid);
    }
}

#[test]
fn pin_is_retired_only_with_a_deployment_that_has_no_data() {
    let mut cluster = Cluster::new(&[Manager]);
    let node = cluster.id(1);
    let pin = |project: &str| {
        let service = format!("{project}_web");
        service::PinnedNode { service, revision: 4, node: Some(node), others: [].into() }
    };
    cluster.write(1, ["stateless", "database", "applied"].map(|name| pin(name).draft()).into());
    cluster.settle_all();
    let data = [(node, String::new())].into();
    let with_data = Deployment { data, ..deployment("database", 2, 0) };
    let emptied = [with_data, deployment("stateless", 2, 0), deployment("applied-later", 2, 0)];
    cluster.write(0, emptied.map(|record| record.draft()).into());
    cluster.settle_all();
    cluster.write(1, vec![pin("applied-later").draft()]);
    churn_stacks(&mut cluster, 100);

    cluster.check(&[0, 1]);
    let state = cluster.state(1);
    let retired = ["stateless", "database", "applied", "applied-later"]
        .map(|name| state.retired.revision(Kind::PinnedNode, &pin(name).key()));
    assert_eq!(retired, [4, 0, 0, 0]);
}
