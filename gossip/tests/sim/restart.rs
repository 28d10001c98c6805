//! Processes stop at any moment and restart from their disks.

use std::time::Duration;

use gossip::{Body, OwnLog};

use crate::case;
use crate::world::World;

#[test]
fn a_restarted_node_goes_on_with_its_own_log_and_catches_up() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 8, 2);
        let network = world.create_network(world.ids[0], "app");
        let (id, other) = (world.ids[3], world.ids[5]);
        let first = world.endpoint(network, "first".to_owned());
        world.write(id, vec![first.draft()]);
        let second = world.endpoint(network, "second".to_owned());
        world.write(id, vec![second.draft()]);
        // The log's head is a tombstone. It must survive the restart, so that versions keep
        // increasing.
        let head = world.write(id, vec![first.tombstone()]).remove(0);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);

        world.kill(id);
        let meanwhile = world.endpoint(network, "meanwhile".to_owned());
        world.write(other, vec![meanwhile.draft()]);
        world.run(Duration::from_secs(20));
        world.start(id);
        let third = world.endpoint(network, "third".to_owned());
        let next = world.write(id, vec![third.draft()]).remove(0);
        assert_eq!(next.at(), (head.epoch, head.version + 1));
        world.eventually(Duration::from_secs(15), "converged again", World::is_converged);
        let state = world.replica(other).state();
        let ids: Vec<_> = state.endpoints.keys().copied().collect();
        let mut expected = vec![second.id, meanwhile.id, third.id];
        expected.sort_unstable();
        assert_eq!(ids, expected);
        world.check_disks();
    });
}

#[test]
fn a_durable_unsent_write_is_replicated_after_a_restart() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 5, 1);
        let network = world.create_network(world.ids[0], "app");
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let id = world.ids[2];
        let endpoint = world.endpoint(network, "cut".to_owned());
        let unix_ms = world.unix_ms();
        let records = world.host(id).prepare(unix_ms, vec![endpoint.draft()]);
        assert_eq!(records.expect("signed").len(), 1);
        assert!(world.replica(id).state().endpoints.is_empty(), "not visible before the commit");
        world.kill(id);
        world.run(Duration::from_secs(5));
        world.start(id);
        world.eventually(Duration::from_secs(10), "spread", |world| {
            let ids = world.running();
            ids.into_iter().all(|id| world.replica(id).state().endpoints.len() == 1)
        });
    });
}

#[test]
fn everybody_restarts_at_once() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 12, 2);
        let network = world.create_network(world.ids[0], "app");
        for id in world.ids.clone() {
            let endpoint = world.endpoint(network, id.short());
            world.write(id, vec![endpoint.draft()]);
        }
        // Some pushes are still in transit.
        let ids = world.ids.clone();
        ids.iter().for_each(|id| world.kill(*id));
        world.run(Duration::from_secs(1));
        ids.iter().for_each(|id| world.start(*id));
        world.eventually(Duration::from_secs(10), "all alive", World::all_alive);
        world.eventually(Duration::from_secs(20), "converged", World::is_converged);
        assert_eq!(world.replica(ids[0]).state().endpoints.len(), 12);
    });
}

#[test]
fn a_disk_that_lost_its_last_writes_gets_them_back_before_it_writes() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 6, 1);
        let network = world.create_network(world.ids[0], "app");
        let id = world.ids[3];
        let old = world.host(id).disk.clone();
        let endpoint = world.endpoint(network, "kept by others".to_owned());
        let head = world.write(id, vec![endpoint.draft()]).remove(0);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        world.kill(id);
        world.host(id).disk = old;
        world.boot(id);
        world.eventually(Duration::from_secs(15), "taken back", |world| {
            world.replica(id).own_log() == OwnLog::Current
        });
        world.eventually(Duration::from_secs(15), "converged again", World::is_converged);
        let next = world.write(id, vec![endpoint.tombstone()]).remove(0);
        assert!(next.epoch == head.epoch + 1 && next.version > head.version);
    });
}
