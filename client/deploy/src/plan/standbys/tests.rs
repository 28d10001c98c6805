use api::types::StandbyState;
use proptest::prelude::*;

use crate::model::{Plan, State};
use crate::plan::simulation::{Cluster, NODES, hostname, stateless};
use crate::plan::text;

fn cluster(replicas: u32, standbys: Option<u32>) -> Cluster {
    let mut web = stateless("web", replicas);
    web.deploy.failover = Some(compose::Failover { standbys, ..Default::default() });
    Cluster::new([web])
}

fn up(cluster: &mut Cluster) -> Plan {
    let plan = cluster.plan().expect("a plan");
    cluster.execute(&plan, usize::MAX).expect("a whole run");
    plan
}

/// The number of listed standbys on each node.
fn listed(cluster: &Cluster) -> [usize; 3] {
    let standbys = cluster.world.listed_standbys("web");
    NODES.map(|node| standbys.iter().filter(|standby| standby.node == node).count())
}

#[test]
fn standbys_go_to_the_hosts_with_the_fewest_copies() {
    for (replicas, standbys, expected) in [
        (0, Some(2), [0, 0, 0]),
        (1, None, [0, 1, 0]),
        (2, None, [0, 0, 1]),
        (3, None, [1, 1, 0]),
        (4, None, [0, 1, 1]),
        (6, None, [1, 1, 1]),
        (1, Some(3), [0, 2, 1]),
    ] {
        let mut cluster = cluster(replicas, standbys);
        assert_eq!(up(&mut cluster).warnings, [""; 0]);
        assert_eq!(listed(&cluster), expected, "{replicas} replicas");
    }
}

#[test]
fn too_few_standbys_are_a_warning() {
    let warning = up(&mut cluster(3, Some(1))).warnings.concat();
    assert!(warning.contains("failure of h1 with") && warning.ends_with("`failover.standbys`"));
    let mut crowded = cluster(1, Some(3));
    crowded.service("web").deploy.max_per_node = Some(1);
    assert!(up(&mut crowded).warnings[0].starts_with("web: only 2 of 3 standbys fit"));
}

#[test]
fn a_standby_that_cannot_stay_is_replaced() {
    let check = |damage: fn(&mut Cluster), line: &str| {
        let mut cluster = cluster(1, None);
        up(&mut cluster);
        damage(&mut cluster);
        let plan = text(&up(&mut cluster));
        assert!(plan.contains(line) && plan.contains("add a standby"), "{plan}");
        assert_eq!(listed(&cluster).iter().sum::<usize>(), 1);
    };
    check(|cluster| cluster.host("h2").standbys.clear(), "give up standby");
    check(|cluster| cluster.down.push("h2"), "give up standby");
    check(|cluster| cluster.node("h2").drained = true, "is not needed there");
    check(|cluster| cluster.service("web").version = "2".into(), "is outdated");
    check(|cluster| cluster.host("h2").standbys[0].state = State::Running, "running standby");
    check(
        |cluster| cluster.host("h2").standbys[0].standby_state = Some(StandbyState::Failed),
        "has failed",
    );
}

#[test]
fn a_running_standby_is_no_replica() {
    let mut cluster = cluster(1, None);
    up(&mut cluster);
    cluster.down.push("h1");
    cluster.host("h2").standbys[0].state = State::Running;
    assert!(text(&up(&mut cluster)).contains("add a container on h2"));
    assert_eq!(listed(&cluster), [0, 0, 1]);
}

#[test]
fn a_running_standby_stays_while_its_replica_finds_no_node() {
    let mut cluster = cluster(1, None);
    up(&mut cluster);
    cluster.down.push("h1");
    cluster.host("h2").standbys[0].state = State::Running;
    cluster.service("web").deploy.constraints = hostname(true, "h1");
    assert!(text(&up(&mut cluster)).contains("which runs in place of a replica"));
    assert_eq!(listed(&cluster), [0, 1, 0]);
}

proptest! {
    #[test]
    fn placement_is_sufficient_minimal_and_stable(
        runs in prop::collection::vec(
            (0..8_u32, prop::option::of(1..5_u32), prop::option::of(1..4_u32), 0..6_usize, 0..6_usize),
            1..5,
        )
    ) {
        let mut cluster = cluster(1, None);
        for (replicas, standbys, cap, down, drained) in runs {
            let deploy = &mut cluster.service("web").deploy;
            (deploy.replicas, deploy.max_per_node) = (replicas, cap);
            deploy.failover = Some(compose::Failover { standbys, ..Default::default() });
            cluster.down = NODES.get(down).copied().into_iter().collect();
            (0..3).for_each(|node| cluster.node(NODES[node]).drained = node == drained);
            if cluster.plan().is_err() {
                continue;
            }
            let warnings = up(&mut cluster).warnings.concat();
            let placed = listed(&cluster);
            let running = [0, 1, 2]
                .map(|node| if node == down { 0 } else { cluster.host(NODES[node]).containers.len() });
            let fits = |node: usize, count: usize| {
                node != down
                    && node != drained
                    && running[node] < running.iter().sum()
                    && cap.is_none_or(|cap| running[node] + count <= cap as usize)
            };
            // The replicas without a substitute, summed over the failure of each host.
            let unprotected = |placed: [usize; 3]| -> usize {
                let total: usize = placed.iter().sum();
                (0..3).map(|node| running[node].saturating_sub(total - placed[node])).sum()
            };
            prop_assert_eq!(warnings.contains("would not survive"), unprotected(placed) > 0);
            for node in 0..3 {
                prop_assert!(placed[node] == 0 || fits(node, placed[node]));
                let (mut more, mut fewer) = (placed, placed);
                more[node] += 1;
                fewer[node] = fewer[node].saturating_sub(1);
                let is_full = !fits(node, more[node]);
                if let Some(wanted) = standbys {
                    let total = placed.iter().sum::<usize>() as u32;
                    prop_assert!(total == wanted || total < wanted && is_full);
                } else {
                    prop_assert!(is_full || unprotected(more) == unprotected(placed));
                    prop_assert!(fewer == placed || unprotected(fewer) > unprotected(placed));
                }
            }
            let again = cluster.plan().expect("a plan");
            prop_assert!(!again.waves[0][0].changes_failover(), "{}", text(&again));
        }
    }
}

#[test]
fn default_failover_outlasts_the_maintenance_of_other_hosts() {
    for (replicas, drained, expected) in [(1, &NODES[1..], [0, 0, 0]), (3, &NODES[2..], [0, 1, 0])]
    {
        let mut web = stateless("web", replicas);
        web.deploy.failover = Some(compose::Failover::default());
        web.deploy.failover_by_default = true;
        web.deploy.max_per_node = Some(2);
        let mut cluster = Cluster::new([web]);
        for node in drained {
            cluster.world.nodes.get_mut(*node).expect("a node").drained = true;
        }
        let plan = up(&mut cluster);
        assert!(plan.warnings.concat().contains("would not survive"), "{:?}", plan.warnings);
        assert!(cluster.world.deployments["web"].failover.is_some());
        assert_eq!(listed(&cluster), expected);
    }
}
