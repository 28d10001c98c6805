//! The rule together with the real failure detector, under packet loss.

use std::sync::Arc;
use std::time::Duration;

use desired::testing::member;
use failover::Action;
use gossip::MemberState;
use rand::RngExt as _;
use reachability::Tracker;

use crate::world::World;

#[test]
fn an_hour_at_10_percent_loss_starts_no_standby() {
    assert_eq!(starts_under_loss(0.1, 3600), 0);
}

#[test]
fn total_loss_starts_the_standby() {
    assert_eq!(starts_under_loss(1.0, 60), 1);
}

/// Drops this share of the probes and of their replies. SWIM is assumed to be wrong all the time
/// and to report every peer as down, so that only the probes prevent a failover.
fn starts_under_loss(loss: f64, seconds: u32) -> usize {
    let mut world = World::new(10, &[1, 2, 3, 4, 5, 6, 7, 8, 9], &[0]);
    (world.detects_failures, world.lag) = (false, loss);
    let state = &world.hosts[0].state;
    let mut tracker = Tracker::new(world.hosts[0].id, Arc::default());
    let members = state.nodes.keys().map(|id| (*id, member(MemberState::Down))).collect();
    tracker.set_members(world.now, state, &members);
    let networks = state.networks.values().map(|network| (network.id, network.body.vni)).collect();
    tracker.set_paths(world.now, state, &networks, |_| true);
    let mut starts = 0;
    for _ in 0..seconds {
        for turn in 0..40 {
            let now = world.now + Duration::from_millis(25) * turn;
            for tunnel in tracker.due(now) {
                let (network, _) = tracker.routers(tunnel).next().expect("a shared network");
                if !world.rng.random_bool(loss) && !world.rng.random_bool(loss) {
                    tracker.answered(now, tunnel.peer, network);
                }
            }
        }
        world.hosts[0].unreachable.nodes = tracker.verdicts().nodes;
        starts += world.run(1).iter().filter(|(.., action)| *action == Action::Start).count();
    }
    starts
}
