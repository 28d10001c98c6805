//! Restored and cloned disks: no address is granted twice, and all nodes converge again.

use std::time::Duration;

use gossip::{
    Body, Draft, Hlc, LiveSet, NodeId, OwnLog, PrepareError, RangeGrantBody, Record, RingId, Role,
    SignedRangeGrant, Stamp,
};

use crate::case;
use crate::host::Host;
use crate::world::World;

const SOON: Duration = Duration::from_secs(15);

/// A range grant by `from`, not written.
fn grant(world: &mut World, from: NodeId, to: NodeId, serial: u64) -> SignedRangeGrant {
    let (first, last) = (u128::from(serial), u128::from(serial));
    let (ring, parent, epoch) = (RingId::Vnis, None, 1);
    let grant = RangeGrantBody { ring, first, last, from, to, parent, epoch, serial };
    SignedRangeGrant::sign(grant, &world.host(from).key)
}

fn own_log(world: &mut World, id: NodeId) -> OwnLog {
    world.replica(id).own_log()
}

/// Whether every running host's view of `node` shows a fork if `forked` is true, and shows none
/// otherwise.
fn all_hold_forked(world: &mut World, node: NodeId, forked: bool) -> bool {
    let ids = world.running();
    ids.into_iter().all(|id| world.replica(id).state().forked.contains_key(&node) == forked)
}

#[test]
fn a_restored_node_writes_nothing_before_it_has_its_log_back_and_then_in_a_higher_epoch() {
    case::seeds(4, |seed| {
        let mut world = World::new(seed, 6, 2);
        let network = world.create_network(world.ids[0], "app");
        let (id, other) = (world.ids[0], world.ids[4]);
        let old = world.host(id).disk.clone();
        let given = grant(&mut world, id, other, 7);
        let endpoint = world.endpoint(network, "kept by others".to_owned());
        world.write(id, vec![given.draft(), endpoint.draft()]);
        world.eventually(SOON, "converged", World::is_converged);

        world.kill(id);
        world.host(id).disk = old;
        world.network.sides.insert(id, 1);
        world.boot(id);
        world.run(Duration::from_secs(60));
        let unix_ms = world.unix_ms();
        let refused = world.replica(id).prepare(unix_ms, vec![endpoint.tombstone()]);
        assert!(matches!(refused, Err(PrepareError::Asking)), "{refused:?}");
        assert!(!world.replica(id).state().range_grants.contains_key(&given.id()));

        world.network.sides.clear();
        world.eventually(SOON, "its log is back", |world| own_log(world, id) == OwnLog::Current);
        let state = world.replica(id).state();
        assert!(state.range_grants.contains_key(&given.id()) && state.endpoints.len() == 1);
        world.eventually(SOON, "a higher epoch everywhere", |world| {
            world.replica(other).state().nodes[&id].epoch == 2 && world.is_converged()
        });
        assert_eq!(world.replica(other).state().forked.len(), 0);
        world.check_disks();
    });
}

#[test]
fn a_boot_with_a_sound_disk_opens_no_epoch() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 5, 2);
        world.eventually(SOON, "converged", World::is_converged);
        // All hosts reboot together, and confirm each other's logs.
        for id in world.ids.clone() {
            world.kill(id);
        }
        for id in world.ids.clone() {
            world.boot(id);
            assert_eq!(own_log(&mut world, id), OwnLog::Asking);
        }
        world.eventually(SOON, "all may write", |world| {
            let ids = world.ids.clone();
            ids.into_iter().all(|id| own_log(world, id) == OwnLog::Current)
        });
        let network = world.create_network(world.ids[1], "app");
        for id in world.ids.clone() {
            let endpoint = world.endpoint(network, id.short());
            assert_eq!(world.write(id, vec![endpoint.draft()])[0].epoch, 1);
        }
        world.eventually(SOON, "converged again", World::is_converged);
    });
}

#[test]
fn a_single_node_cluster_waits_for_no_peer() {
    case::seeds(1, |seed| {
        let mut world = World::new(seed, 1, 1);
        let id = world.ids[0];
        world.kill(id);
        world.boot(id);
        assert_eq!(own_log(&mut world, id), OwnLog::Current);
        world.create_network(id, "app");
    });
}

#[test]
fn a_node_that_removes_its_only_peer_continues_alone() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 2, 2);
        world.eventually(SOON, "converged", World::is_converged);
        let (id, gone) = (world.ids[0], world.ids[1]);
        world.kill(gone);
        world.kill(id);
        world.boot(id);
        world.run(Duration::from_secs(30));
        assert_eq!(own_log(&mut world, id), OwnLog::Asking);
        let (now, unix_ms) = (world.now, world.unix_ms());
        let replica = world.replica(id);
        let removal = replica.removal(gone);
        let records =
            replica.prepare_unasked(unix_ms, removal).expect("the operator overrides the wait");
        replica.commit(now, records.clone());
        assert_eq!((records[0].epoch, replica.own_log()), (2, OwnLog::Current));
        world.create_network(id, "app");
        assert_eq!(world.replica(id).store().log(id).expect("its own").epoch(), 2);
    });
}

/// A cluster in which `ids[1]` has forked its log: it was restored, and its only reachable peer had
/// missed the same records. Also returns that node, and a range grant that only the other nodes
/// hold.
fn forked(seed: u64) -> (World, NodeId, SignedRangeGrant) {
    let mut world = World::new(seed, 6, 2);
    let network = world.create_network(world.ids[0], "app");
    world.eventually(SOON, "converged", World::is_converged);
    let (id, ignorant, other) = (world.ids[1], world.ids[2], world.ids[3]);
    let facts = world.host(id).facts();
    world.write(id, vec![facts]);
    let old = world.host(id).disk.clone();
    world.network.sides.insert(ignorant, 1);
    let lost = grant(&mut world, id, other, 7);
    let endpoint = world.endpoint(network, "lost".to_owned());
    world.write(id, vec![endpoint.draft(), lost.draft()]);
    world.run(Duration::from_secs(10));

    world.kill(id);
    world.host(id).disk = old;
    world.network.sides.insert(id, 1);
    world.boot(id);
    world.eventually(SOON, "it was answered", |world| own_log(world, id) == OwnLog::Current);
    let again = grant(&mut world, id, ignorant, 8);
    let endpoint = world.endpoint(network, "again".to_owned());
    world.write(id, vec![endpoint.draft(), again.draft()]);
    world.run(Duration::from_secs(5));
    (world, id, lost)
}

#[test]
fn a_node_that_only_a_stale_peer_answered_is_never_fenced() {
    case::seeds(4, |seed| {
        let (mut world, id, lost) = forked(seed);
        assert!(all_hold_forked(&mut world, id, false));
        world.network.sides.clear();
        world.eventually(SOON, "converged", |world| {
            assert!(all_hold_forked(world, id, false));
            assert_eq!(own_log(world, id), OwnLog::Current);
            world.is_converged()
        });
        let known = world.replica(id).state().range_grants.contains_key(&lost.id());
        assert!(known, "it hears of what it had given away");
        let state = world.replica(world.ids[4]).state();
        assert_eq!(state.range_grants.len(), 2, "nothing that was given away is forgotten");
        assert!(state.nodes[&id].epoch > 1);
        world.eventually(SOON, "converged permanently", World::is_converged);
        world.check_disks();
    });
}

#[test]
fn a_removed_forked_node_leaves_the_same_range_grants_everywhere() {
    case::seeds(2, |seed| {
        let (mut world, id, lost) = forked(seed);
        world.kill(id);
        world.network.sides.clear();
        let removal = world.replica(world.ids[0]).removal(id);
        world.write(world.ids[0], removal);
        world.eventually(SOON, "the same range grants", |world| {
            let ids = world.running();
            ids.into_iter().all(|id| {
                let state = world.replica(id).state();
                state.range_grants.len() == 2 && state.range_grants.contains_key(&lost.id())
            })
        });
        assert!(all_hold_forked(&mut world, id, false));
    });
}

/// A second machine with a copy of a host's disk and key. Its records are delivered to selected
/// peers.
struct Clone {
    host: Host,
    id: NodeId,
}

impl Clone {
    fn from_host(world: &mut World, id: NodeId) -> Self {
        let original = world.host(id);
        let records = original.disk.values().cloned();
        let mut host = Host::new(original.key.clone(), original.admission_chain.clone(), records);
        host.start(world.now, world.unix_ms(), 1, false);
        Self { host, id }
    }

    fn write(&mut self, world: &mut World, to: &[NodeId], drafts: Vec<Draft>) -> Vec<Record> {
        let (now, unix_ms) = (world.now, world.unix_ms());
        let records = self.host.write(now, unix_ms, drafts);
        for peer in to {
            world.replica(*peer).handle_push(now, unix_ms, self.id, records.clone());
        }
        records
    }

    /// Exchanges heads with the original until both machines are fenced, and checks that they stay
    /// so.
    fn run_until_fenced(&mut self, world: &mut World, peers: &[NodeId]) {
        for round in 0..6 {
            world.run(Duration::from_secs(3));
            let (now, unix_ms) = (world.now, world.unix_ms());
            let log = world.replica(self.id).store().log(self.id).expect("its own");
            let head = log.head().cloned().into_iter().collect();
            let replica = self.host.replica.as_mut().expect("it runs");
            replica.handle_push(now, unix_ms, peers[0], head);
            if round >= 4 {
                assert_eq!([replica.own_log(), own_log(world, self.id)], [OwnLog::Contested; 2]);
                assert!(all_hold_forked(world, self.id, true));
            }
            let due = self.host.due();
            self.write(world, peers, due);
        }
    }
}

#[test]
fn a_live_clone_is_proved_by_the_one_that_sees_the_others_records() {
    case::seeds(4, |seed| {
        let mut world = World::new(seed, 5, 2);
        let network = world.create_network(world.ids[0], "app");
        world.eventually(SOON, "converged", World::is_converged);
        let (id, peers) = (world.ids[3], [world.ids[0], world.ids[1]]);
        let mut clone = Clone::from_host(&mut world, id);
        // The original writes nothing here, so peers see no conflicting records. Only the original
        // can detect the fork.
        let endpoint = world.endpoint(network, "of the clone".to_owned());
        clone.write(&mut world, &peers, vec![endpoint.draft()]);
        clone.run_until_fenced(&mut world, &peers);
        assert!(clone.host.due().is_empty(), "the clone keeps writing");

        // A restart lifts the fence only once the clone has stopped.
        world.start(id);
        clone.run_until_fenced(&mut world, &peers);
        world.start(id);
        world.eventually(SOON, "no proof is left", |world| {
            let store = world.replica(id).store();
            store.logs().all(|(_, log)| log.of_kind(gossip::Kind::Fork).next().is_none())
        });
        world.eventually(SOON, "converged again", World::is_converged);
        assert_eq!(own_log(&mut world, id), OwnLog::Current);
    });
}

#[test]
fn a_clone_whose_records_seem_old_is_fenced_too() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 2, 2);
        let (id, peer) = (world.ids[0], world.ids[1]);
        let (key, facts) = (world.host(id).key.clone(), world.host(id).facts());
        world.eventually(SOON, "proved", |world| {
            let (now, unix_ms) = (world.now, world.unix_ms());
            let replica = world.replica(id);
            if replica.own_log() == OwnLog::Current {
                let epoch = replica.state().nodes[&id].epoch + 1;
                let stamp = Stamp { epoch, version: 1, hlc: Hlc(1) };
                let record = LiveSet::default().sign(&key, stamp, &facts).expect("short");
                replica.handle_push(now, unix_ms, peer, vec![record]);
            }
            all_hold_forked(world, id, true)
        });
    });
}

#[test]
fn a_backup_from_before_the_first_join_gets_all_later_records_back() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 1, 1);
        let id = world.ids[0];
        let facts = world.host(id).facts();
        world.write(id, vec![facts]);
        let old = world.host(id).disk.clone();
        // These boots put the worker's admission above the epoch that the restored node opens.
        for name in ["first", "second"] {
            world.boot(id);
            world.create_network(id, name);
        }
        let worker = world.join(Role::Worker);
        // A log keeps at most 128 strays.
        let grants = (0..140).map(|serial| grant(&mut world, id, worker, serial).draft()).collect();
        world.write(id, grants);
        world.eventually(SOON, "converged", World::is_converged);

        world.host(id).disk = old;
        world.boot(id);
        world.create_network(id, "fresh");
        let (now, unix_ms) = (world.now, world.unix_ms());
        let chain = world.host(worker).admission_chain.clone();
        world.replica(id).learn(now, unix_ms, chain);
        world.eventually(2 * SOON, "merged", |world| {
            assert_eq!(own_log(world, id), OwnLog::Current);
            world.is_converged()
        });
        let state = world.replica(id).state();
        assert_eq!((state.networks.len(), state.range_grants.len()), (3, 140));
    });
}

#[test]
fn a_process_whose_memory_was_set_back_recovers_without_a_restart() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 5, 2);
        let network = world.create_network(world.ids[0], "app");
        world.eventually(SOON, "converged", World::is_converged);
        let id = world.ids[2];
        let old = world.host(id).disk.clone();
        for n in 0..3 {
            let endpoint = world.endpoint(network, format!("e{n}"));
            world.write(id, vec![endpoint.draft()]);
        }
        world.eventually(SOON, "converged", World::is_converged);
        // Simulates reverting a running VM to a snapshot: disk and memory are old, and the node
        // does not check with peers.
        world.kill(id);
        world.host(id).disk = old;
        world.start(id);
        world.eventually(SOON, "converged again", World::is_converged);
        // The newer endpoints are deleted, because the snapshot does not have their sandboxes
        // either.
        assert!(world.replica(id).state().endpoints.is_empty());
    });
}
