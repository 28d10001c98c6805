//! Which copy of the data survives a scale-down, and what the plan says about the others.

use crate::model::{Container, Health, Plan, Service, Source, State};
use crate::plan::simulation::{Cluster, hostname, stateful, stateless, swarm};
use crate::plan::tests::{database, deployed, nodes, up};
use crate::plan::text;

fn scale(cluster: &mut Cluster, replicas: u32) -> Plan {
    cluster.service("db").deploy.replicas = replicas;
    up(cluster)
}

/// Deploys `db` on h3, which no other rule prefers, and then adds a replica on h1.
fn scaled_up(mut db: Service) -> Cluster {
    db.deploy.constraints = hostname(true, "h3");
    let mut cluster = deployed([db]);
    cluster.service("db").deploy.constraints.clear();
    scale(&mut cluster, 2);
    cluster
}

fn original(cluster: &mut Cluster) -> &mut Container {
    &mut cluster.host("h3").containers[0]
}

fn databases() -> Vec<Service> {
    let sources = [Source::Volume("v".into()), Source::Anonymous, Source::Absolute("/srv".into())];
    let services = sources.map(|source| stateful("db", 1, source));
    [services.clone(), services.map(swarm)].concat()
}

const MISHAPS: [fn(&mut Cluster); 6] = [
    |cluster| original(cluster).restarts = 1,
    |cluster| original(cluster).state = State::Restarting,
    |cluster| original(cluster).health = Some(Health::Unhealthy),
    |cluster| original(cluster).state = State::Exited(1),
    |cluster| cluster.node("h3").drained = true,
    |cluster| cluster.down = vec!["h3"],
];

#[test]
fn the_older_data_survives_whatever_happened_to_its_replica() {
    for db in databases() {
        for (index, mishap) in MISHAPS.iter().enumerate() {
            let mut cluster = scaled_up(db.clone());
            let volumes = original(&mut cluster).volumes.clone();
            cluster.service("db").version = "2".into();
            up(&mut cluster);
            mishap(&mut cluster);
            let warnings = scale(&mut cluster, 1).warnings;
            assert_eq!(nodes(&cluster, "db"), "h3", "mishap {index} of {db:?}");
            assert_eq!(original(&mut cluster).volumes, volumes);
            assert!(
                matches!(&warnings[..], [line] if line.contains("stays on h1")),
                "{warnings:?}"
            );
            assert_eq!(up(&mut cluster).warnings.concat(), "");
        }
    }
}

#[test]
fn the_older_data_survives_a_prune_unless_it_is_anonymous() {
    for db in databases() {
        let mut cluster = scaled_up(db.clone());
        cluster.host("h3").containers.clear();
        let warnings = scale(&mut cluster, 1).warnings.concat();
        if db.mounts[0].source == Source::Anonymous {
            assert!(warnings.contains("volume anonymous1 stays on h3"), "{warnings}");
        } else {
            assert_eq!(nodes(&cluster, "db"), "h3");
        }
    }
}

#[test]
fn the_older_anonymous_volume_of_one_host_survives() {
    for mishap in &MISHAPS[..4] {
        let mut db = stateful("db", 1, Source::Anonymous);
        db.deploy.constraints = hostname(true, "h3");
        let mut cluster = deployed([db]);
        scale(&mut cluster, 2);
        mishap(&mut cluster);
        let warnings = scale(&mut cluster, 1).warnings.concat();
        assert_eq!(cluster.running("db")[0].volumes["/data"], "anonymous1");
        assert!(warnings.contains("volume anonymous2 stays on h3"), "{warnings}");
    }
}

#[test]
fn a_down_node_keeps_each_of_its_older_anonymous_volumes() {
    let mut db = stateful("db", 2, Source::Anonymous);
    db.deploy.constraints = hostname(true, "h3");
    let mut cluster = deployed([db]);
    cluster.service("db").deploy.constraints.clear();
    cluster.down = vec!["h3"];
    scale(&mut cluster, 3);
    scale(&mut cluster, 2);
    assert_eq!(nodes(&cluster, "db"), "h3 h3");
}

#[test]
fn a_down_node_does_not_inherit_the_rank_of_a_removed_one() {
    let mut cluster = scaled_up(stateful("db", 1, Source::Anonymous));
    scale(&mut cluster, 6);
    assert_eq!(cluster.record("db").nodes["h1"], 2);
    let ranks = &mut cluster.record("db").data_ranks;
    ranks.values_mut().for_each(|rank| *rank += 1);
    ranks.insert("removed-node".into(), 0);
    ranks.insert("its-volume".into(), 0);
    cluster.down = vec!["h1"];
    scale(&mut cluster, 1);
    assert_eq!(Vec::from_iter(cluster.record("db").nodes.keys()), ["h3"]);
}

#[test]
fn the_order_outlasts_scaling_to_zero() {
    let mut cluster = scaled_up(database("db"));
    scale(&mut cluster, 0);
    scale(&mut cluster, 1);
    assert_eq!(nodes(&cluster, "db"), "h3");
}

#[test]
fn a_copy_that_was_idle_ranks_after_the_one_that_served() {
    let mut cluster = scaled_up(database("db"));
    cluster.service("db").deploy.constraints = hostname(true, "h1");
    scale(&mut cluster, 1);
    cluster.service("db").deploy.constraints.clear();
    scale(&mut cluster, 2);
    cluster.host("h1").containers[0].state = State::Exited(1);
    scale(&mut cluster, 1);
    assert_eq!(nodes(&cluster, "db"), "h1");
}

#[test]
fn without_ranks_the_lowest_slot_survives() {
    for mishap in MISHAPS {
        let mut cluster = scaled_up(swarm(database("db")));
        cluster.record("db").data_ranks.clear();
        mishap(&mut cluster);
        scale(&mut cluster, 1);
        assert_eq!(nodes(&cluster, "db"), "h3");
    }
}

#[test]
fn without_ranks_or_slots_the_oldest_container_survives() {
    for mishap in &MISHAPS[..5] {
        let mut cluster = scaled_up(database("db"));
        cluster.record("db").data_ranks.clear();
        mishap(&mut cluster);
        scale(&mut cluster, 1);
        assert_eq!(nodes(&cluster, "db"), "h3");
    }
}

#[test]
fn an_owner_leaves_in_the_run_that_removes_its_sidecars_data() {
    let sidecar = Service { shares: ["app".into()].into(), ..stateful("db", 2, Source::Anonymous) };
    let mut cluster = deployed([stateless("app", 2), sidecar]);
    cluster.scope.vacate = Some("h2".into());
    let plan = scale(&mut cluster, 1);
    assert!(!nodes(&cluster, "app").contains("h2"), "{}", text(&plan));
    assert_eq!(plan.blocked.concat(), "");
}
