//! A node that writes on top of an old or lost database erases nothing that peers hold.

use std::time::Duration;

use gossip::{
    Body, Draft, EmptyLog, Kind, NetworkId, NetworkSettings, NodeFacts, NodeId, OwnLog,
    PrepareError, Record,
};

use crate::case;
use crate::world::World;

const SOON: Duration = Duration::from_secs(30);

/// A cluster of two managers and two workers, in which every node has written its facts as an agent
/// does.
fn cluster(seed: u64) -> World {
    let mut world = World::new(seed, 4, 2);
    for id in world.ids.clone() {
        world.eventually(SOON, "it writes", |world| world.replica(id).own_log() == OwnLog::Current);
        let facts = facts(&mut world, id);
        world.write(id, vec![facts]);
    }
    world.eventually(SOON, "converged", World::is_converged);
    world
}

fn facts(world: &mut World, id: NodeId) -> Draft {
    let (advertise, seal) = (([192, 0, 2, 1], 7947).into(), world.host(id).seal_key.public());
    let (others, level) = (Vec::new(), Some(gossip::Level::CURRENT));
    NodeFacts {
        name: id.short(),
        advertise,
        others,
        seal,
        version: "0".into(),
        level,
        hub_link: None,
    }
    .draft()
}

fn rename(world: &mut World, id: NodeId, network: NetworkId, name: &str) {
    let mut settings = NetworkSettings::new(network, name, id);
    settings.revision += 1;
    world.write(id, vec![settings.draft()]);
}

fn networks(world: &mut World, id: NodeId) -> Vec<String> {
    let state = world.replica(id).state();
    let mut names: Vec<_> =
        state.networks.values().map(|network| network.settings.name.clone()).collect();
    names.sort();
    names
}

/// Waits for convergence, and checks at each step that `holder` loses none of its networks.
fn converge_keeping(world: &mut World, holder: NodeId, all: &[&str]) {
    let held = networks(world, holder);
    world.eventually(SOON, "converged", |world| {
        let now = networks(world, holder);
        assert!(held.iter().all(|name| now.contains(name)), "{now:?} after {held:?}");
        world.is_converged()
    });
    assert_eq!(networks(world, holder), all);
    assert!(world.replica(holder).state().forked.is_empty());
    world.check_disks();
}

/// Makes `ids[1]` create a network and rename another, then isolates that node and restores its
/// disk from before both changes. The nodes in `absent` miss the changes.
fn restore_old_backup(world: &mut World, absent: &[NodeId], later_epochs: usize) -> NodeId {
    let id = world.ids[1];
    let network = world.create_network(id, "before");
    world.eventually(SOON, "converged", World::is_converged);
    let backup = world.host(id).disk.clone();
    world.network.sides.extend(absent.iter().map(|node| (*node, 1)));
    for _ in 0..later_epochs {
        world.boot(id);
        world.replica(id).trust_disk().expect("it has a log");
        world.run(Duration::from_secs(10));
    }
    world.create_network(id, "lost");
    rename(world, id, network, "renamed");
    world.run(Duration::from_secs(10));
    world.kill(id);
    world.host(id).disk = backup;
    world.network.sides.insert(id, 2);
    world.boot(id);
    world.replica(id).trust_disk().expect("it has a log");
    world.create_network(id, "trusted");
    id
}

#[test]
fn a_trusted_backup_takes_its_history_back_before_peers_see_its_writes() {
    for (later_epochs, reboots) in [(0, false), (0, true), (1, false), (2, false), (2, true)] {
        case::seeds(2, |seed| {
            let mut world = cluster(seed);
            let id = restore_old_backup(&mut world, &[], later_epochs);
            if reboots {
                world.boot(id);
            }
            let peer = world.ids[0];
            world.network.sides.clear();
            // The node must take back its lost records before a peer sees its new network. Older
            // peers rely on this order, because they drop records that a head does not cover.
            world.eventually(SOON, "the peer has the new network", |world| {
                let is_shown = networks(world, peer).contains(&"trusted".into());
                let log = world.replica(id).store().log(id).expect("its own");
                assert!(!is_shown || log.of_kind(Kind::Network).count() == 3);
                is_shown
            });
            converge_keeping(&mut world, peer, &["lost", "renamed", "trusted"]);
        });
    }
}

#[test]
fn a_peer_that_was_not_asked_keeps_the_history_and_returns_it() {
    case::seeds(3, |seed| {
        let mut world = cluster(seed);
        let (holder, stale) = (world.ids[0], world.ids[2]);
        let id = restore_old_backup(&mut world, &[stale], 0);
        // The only reachable peer has missed the same records.
        world.network.sides.insert(id, 1);
        world
            .eventually(SOON, "confirmed", |world| networks(world, stale) == ["before", "trusted"]);
        world.kill(id);
        world.network.sides.clear();
        world.run(Duration::from_secs(10));
        assert_eq!(networks(&mut world, holder), ["lost", "renamed", "trusted"]);
        world.start(id);
        converge_keeping(&mut world, holder, &["lost", "renamed", "trusted"]);
    });
}

#[test]
fn a_lost_change_with_a_higher_epoch_and_a_lower_version_is_returned() {
    case::seeds(2, |seed| {
        let mut world = cluster(seed);
        let (id, peer) = (world.ids[1], world.ids[0]);
        let network = world.create_network(id, "app");
        world.eventually(SOON, "converged", World::is_converged);
        let older = world.host(id).disk.clone();
        world.network.sides.insert(id, 1);
        (0..10).for_each(|_| rename(&mut world, id, network, "unseen"));
        let newer = std::mem::replace(&mut world.host(id).disk, older);
        world.boot(id);
        world.replica(id).trust_disk().expect("it has a log");
        rename(&mut world, id, network, "renamed");
        world.network.sides.clear();
        world.eventually(SOON, "converged", World::is_converged);

        // The node opens a third epoch on the other disk, and never fetches the second.
        world.host(id).disk = newer;
        world.network.sides.insert(id, 1);
        for _ in 0..2 {
            world.boot(id);
            world.replica(id).trust_disk().expect("it has a log");
            world.run(Duration::from_secs(2));
        }
        world.start(id);
        world.network.sides.clear();
        converge_keeping(&mut world, peer, &["renamed"]);
    });
}

#[test]
fn a_lost_database_cannot_be_trusted_and_comes_back_from_peers() {
    // The first node's admission chain names no other node.
    for index in [0, 1] {
        case::seeds(2, |seed| {
            let mut world = cluster(seed);
            let (id, peer) = (world.ids[index], world.ids[3]);
            world.create_network(id, "app");
            world.eventually(SOON, "converged", World::is_converged);
            let chain = world.host(id).admission_chain.0.clone();
            let entry = |record: Record| ((record.origin, record.record_key()), record);
            world.host(id).disk = chain.into_iter().map(entry).collect();
            world.network.sides.insert(id, 1);
            world.boot(id);
            world.replica(id).await_lost_log();
            world.run(Duration::from_secs(10));

            let (unix_ms, facts) = (world.unix_ms(), facts(&mut world, id));
            assert_eq!(world.replica(id).trust_disk(), Err(EmptyLog));
            let refused = world.replica(id).prepare_unasked(unix_ms, vec![facts]);
            assert!(matches!(refused, Err(PrepareError::Asking)), "{refused:?}");

            // A peer connects and shows its admission chain.
            world.network.sides.clear();
            let (now, chain) = (world.now, world.host(peer).admission_chain.clone());
            world.replica(id).learn(now, unix_ms, chain);
            world.eventually(SOON, "it writes", |w| w.replica(id).own_log() == OwnLog::Current);
            converge_keeping(&mut world, peer, &["app"]);
        });
    }
}
