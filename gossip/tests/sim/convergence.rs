//! Records reach every node despite loss.

use std::time::Duration;

use gossip::Body;

use crate::case;
use crate::world::World;

/// Every host writes endpoints while SWIM packets and pushes get lost.
fn writing_under_loss(seed: u64, count: usize) -> World {
    let mut world = World::new(seed, count, 3);
    world.network.loss = 0.1;
    world.network.push_loss = 0.3;
    let network = world.create_network(world.ids[0], "app");
    world.run(Duration::from_secs(2));
    for round in 0..4 {
        for id in world.ids.clone() {
            let name = format!("{}-{round}", id.short());
            let endpoint = world.endpoint(network, name);
            world.write(id, vec![endpoint.draft()]);
            world.run(Duration::from_millis(30));
        }
    }
    world
}

#[test]
fn all_records_reach_all_nodes_under_loss() {
    case::seeds(3, |seed| {
        let mut world = writing_under_loss(seed, 30);
        world.eventually(Duration::from_secs(20), "converged", World::is_converged);
        let state = {
            let id = world.ids[7];
            world.replica(id).state()
        };
        assert_eq!(state.endpoints.len(), 4 * 30);
        assert!(state.refused.is_empty(), "{:?}", state.refused);
        world.check_disks();
    });
}

#[test]
fn every_node_learns_that_all_have_converged() {
    case::seeds(2, |seed| {
        let mut world = writing_under_loss(seed, 10);
        world.eventually(Duration::from_secs(60), "known to be equal", |world| {
            let ids = world.running();
            ids.into_iter().all(|id| world.replica(id).members().all_equal())
        });
        assert!(world.is_converged());
    });
}

#[test]
fn without_loss_a_record_is_everywhere_at_once() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 12, 3);
        let network = world.create_network(world.ids[0], "app");
        world.run(Duration::from_secs(3));
        let endpoint = world.endpoint(network, "web".to_owned());
        world.write(world.ids[5], vec![endpoint.draft()]);
        world.run(Duration::from_millis(200));
        let holders = world.running().into_iter().filter(|id| {
            let state = world.replica(*id).state();
            state.endpoints.contains_key(&endpoint.id)
        });
        let holders = holders.collect::<Vec<_>>().len();
        assert!(holders >= 11, "pushed to {holders} of 12");
        world.eventually(Duration::from_secs(5), "converged", World::is_converged);
    });
}
