//! Failure detection: crashes are detected, live nodes are not declared down, and partitions heal.

use std::time::Duration;

use gossip::{Body, MemberState};

use crate::case;
use crate::world::World;

#[test]
fn a_crash_is_known_everywhere_within_seconds() {
    case::seeds(4, |seed| {
        let mut world = World::new(seed, 30, 3);
        world.network.loss = 0.01;
        world.eventually(Duration::from_secs(10), "all alive", World::all_alive);
        let victim = world.ids[11];
        world.kill(victim);
        world.eventually(Duration::from_secs(6), "known to be down", |world| {
            let ids = world.running();
            ids.into_iter().all(|id| world.state_of(id, victim) == Some(MemberState::Down))
        });
        world.run(Duration::from_secs(30));
        assert_eq!(world.state_of(world.ids[0], victim), Some(MemberState::Down), "remembered");
        world.start(victim);
        world.eventually(Duration::from_secs(6), "back", World::all_alive);
    });
}

#[test]
fn no_live_node_is_declared_down_at_moderate_loss() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 20, 3);
        world.network.loss = 0.1;
        world.eventually(Duration::from_secs(10), "all alive", World::all_alive);
        world.run(Duration::from_secs(if case::is_full_run() { 300 } else { 60 }));
        let downs: Vec<_> =
            world.seen.iter().filter(|(.., state)| *state == MemberState::Down).collect();
        assert!(downs.is_empty(), "{downs:?}");
        let rejoins: u64 = world.running().iter().map(|id| world.replica(*id).rejoins()).sum();
        assert_eq!(rejoins, 0, "no node had to renew its identity");
    });
}

#[test]
fn a_partition_heals_and_both_sides_records_meet() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 20, 2);
        let network = world.create_network(world.ids[0], "app");
        world.eventually(Duration::from_secs(10), "all alive", World::all_alive);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let (left, right) = (world.ids[..12].to_vec(), world.ids[12..].to_vec());
        world.network.sides.extend(right.iter().map(|id| (*id, 1)));
        for n in 0..10 {
            for side in [&left, &right] {
                let id = side[n % side.len()];
                let endpoint = world.endpoint(network, format!("{}-{n}", id.short()));
                world.write(id, vec![endpoint.draft()]);
            }
            world.run(Duration::from_secs(6));
        }
        assert_eq!(world.state_of(left[0], right[0]), Some(MemberState::Down));
        assert_eq!(world.state_of(right[0], left[0]), Some(MemberState::Down));
        assert_eq!(world.replica(left[0]).state().endpoints.len(), 10, "placement stays");

        world.network.sides.clear();
        world.eventually(Duration::from_secs(8), "all alive again", World::all_alive);
        world.eventually(Duration::from_secs(10), "converged again", World::is_converged);
        assert_eq!(world.replica(right[0]).state().endpoints.len(), 20);
    });
}

#[test]
fn a_short_partition_leaves_no_node_suspected() {
    case::seeds(8, |seed| {
        let mut world = World::new(seed, 6, 2);
        world.eventually(Duration::from_secs(10), "all alive", World::all_alive);
        let cut_off = [world.ids[1], world.ids[4]];
        world.network.sides.extend(cut_off.map(|id| (id, 1)));
        // After 4 s, some nodes are declared down and rejoin with a new SWIM identity. Others are
        // only suspected.
        world.run(Duration::from_secs(4));
        world.network.sides.clear();
        world.eventually(Duration::from_secs(20), "all alive again", World::all_alive);
        world.run(Duration::from_secs(30));
        assert!(world.all_alive(), "and they stay so");
    });
}

#[test]
fn an_isolated_node_reconnects() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 5, 1);
        world.eventually(Duration::from_secs(10), "all alive", World::all_alive);
        let alone = world.ids[3];
        world.network.sides.insert(alone, 1);
        world.run(Duration::from_secs(60));
        let others = world.ids.iter().copied().filter(|id| *id != alone).collect::<Vec<_>>();
        for other in others {
            assert_eq!(world.state_of(alone, other), Some(MemberState::Down));
        }
        world.network.sides.clear();
        world.eventually(Duration::from_secs(6), "back", World::all_alive);
    });
}
