//! Anti-entropy repairs lost pushes, also in logs with holes from superseded records and
//! tombstones.

use std::time::Duration;

use gossip::sync::{LogPart, SyncReply};
use gossip::{Body, NodeId};

use crate::case;
use crate::world::World;

/// A cluster in which lost pushes and a partition made `ids[1]` miss the writes, updates and
/// deletions of `ids[4]`.
fn missed(seed: u64) -> (World, NodeId, NodeId, usize) {
    let mut world = World::new(seed, 9, 2);
    let network = world.create_network(world.ids[0], "app");
    let (victim, origin) = (world.ids[1], world.ids[4]);
    let mut endpoints = Vec::new();
    for n in 0..20 {
        let endpoint = world.endpoint(network, format!("e{n}"));
        world.write(origin, vec![endpoint.draft()]);
        endpoints.push(endpoint);
    }
    world.eventually(Duration::from_secs(20), "converged at first", World::is_converged);

    world.network.deaf_to_push.insert(victim);
    world.network.sides.insert(victim, 1);
    for (n, endpoint) in endpoints.iter_mut().enumerate() {
        match n % 3 {
            0 => drop(world.write(origin, vec![endpoint.tombstone()])),
            1 => {
                endpoint.aliases.push("changed".to_owned());
                world.write(origin, vec![endpoint.draft()]);
                endpoint.aliases.push("again".to_owned());
                world.write(origin, vec![endpoint.draft()]);
            }
            _ => {}
        }
    }
    let late = world.endpoint(network, "late".to_owned());
    world.write(origin, vec![late.draft()]);
    world.run(Duration::from_secs(15));
    (world, victim, origin, 20 - 7 + 1)
}

#[test]
fn superseded_versions_and_holes_are_repaired_by_ranges() {
    case::seeds(4, |seed| {
        let (mut world, victim, _, left) = missed(seed);
        assert_eq!(world.replica(victim).state().endpoints.len(), 20, "it saw nothing of it");
        world.network.sides.clear();
        world.eventually(Duration::from_secs(15), "repaired", World::is_converged);
        assert_eq!(world.replica(victim).state().endpoints.len(), left);
        assert!(world.network.requests["listing"] > 0, "holes are found by a listing");
        world.check_disks();
    });
}

#[test]
fn repair_works_when_the_origin_is_permanently_gone() {
    case::seeds(2, |seed| {
        let (mut world, victim, origin, left) = missed(seed);
        world.kill(origin);
        world.network.sides.clear();
        world.eventually(Duration::from_secs(25), "repaired", World::is_converged);
        assert_eq!(world.replica(victim).state().endpoints.len(), left);
    });
}

#[test]
fn the_head_alone_arrived_by_push_and_proves_nothing() {
    case::seeds(2, |seed| {
        let (mut world, victim, origin, left) = missed(seed);
        let head = world.replica(origin).store().log(origin).and_then(|log| log.head()).cloned();
        let (now, unix_ms) = (world.now, world.unix_ms());
        let head = vec![head.expect("it wrote")];
        world.replica(victim).handle_push(now, unix_ms, origin, head);
        let log = world.replica(victim).store().log(origin).cloned().expect("a log");
        assert!(!log.is_complete());
        world.network.sides.clear();
        world.eventually(Duration::from_secs(15), "repaired", World::is_converged);
        assert_eq!(world.replica(victim).state().endpoints.len(), left);
    });
}

fn parts(reply: &mut SyncReply) -> Vec<&mut LogPart> {
    match reply {
        SyncReply::Range(part) => vec![part],
        SyncReply::Ranges { first, further } => further.iter_mut().chain([first]).collect(),
        _ => Vec::new(),
    }
}

/// Omits one record from every range, and its entry from every listing.
fn leave_out(reply: &mut SyncReply) {
    for part in parts(reply).into_iter().filter(|part| part.records.len() > 1) {
        part.records.remove(0);
    }
    if let SyncReply::Listing { entries, .. } = reply
        && entries.len() > 1
    {
        entries.remove(0);
    }
}

/// Lists all records but delivers none.
fn withhold(reply: &mut SyncReply) {
    for part in parts(reply) {
        part.records.truncate(part.records.len() / 2);
    }
    if let SyncReply::Records { records, .. } = reply {
        records.clear();
    }
}

#[test]
fn a_relay_that_leaves_something_out_is_counted_faulty_and_another_is_asked() {
    for lie in [leave_out, withhold] {
        case::seeds(2, |seed| {
            let (mut world, victim, _, left) = missed(seed);
            let liar = world.ids[2];
            world.network.liars.insert(liar, lie);
            // At first the victim can reach only the dishonest relay.
            world.network.sides.insert(liar, 1);
            world.eventually(Duration::from_secs(15), "caught", |world| {
                world.replica(victim).faults().contains_key(&liar)
            });
            world.network.sides.clear();
            world.eventually(Duration::from_secs(15), "repaired", World::is_converged);
            assert_eq!(world.replica(victim).state().endpoints.len(), left);
            assert_eq!(world.replica(victim).faults().keys().collect::<Vec<_>>(), [&liar]);
        });
    }
}

#[test]
fn a_large_log_comes_in_bounded_chunks() {
    case::seeds(1, |seed| {
        let mut world = World::new(seed, 4, 1);
        let network = world.create_network(world.ids[0], "app");
        let (victim, origin) = (world.ids[1], world.ids[2]);
        world.network.deaf_to_push.insert(victim);
        world.network.sides.insert(victim, 1);
        for n in 0..60 {
            let mut endpoint = world.endpoint(network, format!("e{n}"));
            endpoint.labels.insert("padding".to_owned(), "x".repeat(20_000));
            world.write(origin, vec![endpoint.draft()]);
        }
        world.network.sides.clear();
        world.eventually(Duration::from_secs(15), "repaired", World::is_converged);
        assert!(world.network.requests["range"] >= 5, "{:?}", world.network.requests);
        assert_eq!(world.replica(victim).state().endpoints.len(), 60);
    });
}

#[test]
fn many_logs_come_in_as_few_messages_as_hold_them() {
    for (padding, messages) in [(0, 1), (20_000, 3)] {
        case::seeds(1, |seed| {
            let mut world = World::new(seed, 16, 1);
            let network = world.create_network(world.ids[0], "app");
            let victim = world.ids[15];
            world.kill(victim);
            for origin in world.running() {
                let mut endpoint = world.endpoint(network, format!("e{}", origin.short()));
                endpoint.labels.insert("padding".to_owned(), "x".repeat(padding));
                world.write(origin, vec![endpoint.draft()]);
            }
            world.eventually(Duration::from_secs(15), "the others agree", World::is_converged);
            world.run(Duration::from_secs(1));
            world.network.requests.clear();
            world.start(victim);
            world.eventually(Duration::from_secs(15), "caught up", World::is_converged);
            assert_eq!(world.network.requests["range"], messages);
        });
    }
}
