//! Record quotas, and which records of a removed node are retained.

use std::time::Duration;

use gossip::{
    Body, Draft, Hlc, Kind, LiveSet, NodeId, NodeKey, PrepareError, RangeGrantBody, Record, RingId,
    Role, SignedRangeGrant, Stamp,
};

use crate::case;
use crate::world::World;

/// A node-scoped record kind that no release knows.
const UNKNOWN: u16 = 30;

/// An attacker with a member's key, who writes records that overlayd never would.
struct Forger {
    key: NodeKey,
    live: LiveSet,
    version: u64,
}

impl Forger {
    /// Stops a member and takes over its key and log.
    fn impersonate(world: &mut World, node: NodeId) -> Self {
        let log = world.replica(node).store().log(node).cloned().unwrap_or_default();
        let key = world.host(node).key.clone();
        world.kill(node);
        let version = log.head().map_or(0, |head| head.version);
        Self { key, live: log.live_set().clone(), version }
    }

    fn write(&mut self, key: u64, value: Option<Vec<u8>>) -> Record {
        self.version += 1;
        let draft = Draft { kind: UNKNOWN, key: key.to_be_bytes().to_vec(), value };
        let stamp = Stamp { epoch: 1, version: self.version, hlc: Hlc(self.version) };
        self.live.sign(&self.key, stamp, &draft).expect("short")
    }

    /// Writes a record whose live root matches no set of records.
    fn write_unprovable(&mut self, key: u64, value: Option<Vec<u8>>) -> Record {
        let live = std::mem::take(&mut self.live);
        let record = self.write(key, value);
        self.live = live;
        record
    }
}

fn push(world: &mut World, to: NodeId, from: NodeId, records: &[Record]) {
    let (now, unix_ms) = (world.now, world.unix_ms());
    world.replica(to).handle_push(now, unix_ms, from, records.to_vec());
    world.run(Duration::from_millis(1));
}

/// Whether every running host has confirmed that all others hold the same records, as
/// `wait --converged` requires.
fn all_equal(world: &mut World) -> bool {
    let ids = world.running();
    let running = ids.clone();
    ids.into_iter().all(|id| {
        let members = world.replica(id).members();
        running.iter().filter(|other| **other != id).all(|o| members.0[o].equal == Some(true))
    })
}

#[test]
fn a_flood_of_unknown_records_is_bounded_and_dropped_with_its_author() {
    case::seeds(1, |seed| {
        let mut world = World::new(seed, 6, 2);
        let network = world.create_network(world.ids[0], "app");
        let (bad, gone) = (world.ids[4], world.ids[5]);
        let usual = world.endpoint(network, "usual".to_owned());
        world.write(gone, vec![usual.draft()]);
        let endpoint = world.endpoint(network, "bad".to_owned());
        let grant = RangeGrantBody {
            ring: RingId::Vnis,
            first: 1,
            last: 2,
            from: bad,
            to: world.ids[3],
            parent: None,
            epoch: 1,
            serial: 1,
        };
        let grant = SignedRangeGrant::sign(grant, &world.host(bad).key.clone());
        world.write(bad, vec![endpoint.draft(), grant.draft()]);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);

        let mut forger = Forger::impersonate(&mut world, bad);
        let share = Role::Worker.share();
        let count = 3 * share.bytes / Record::MAX_VALUE;
        let flood: Vec<_> =
            (0..count as u64).map(|n| forger.write(n, Some(vec![0; Record::MAX_VALUE]))).collect();
        // Two hosts receive the flood in opposite orders.
        let (one, other) = (world.ids[1], world.ids[2]);
        for (first, last) in flood.chunks(6).zip(flood.rchunks(6)) {
            push(&mut world, one, bad, first);
            push(&mut world, other, bad, last);
        }
        world.eventually(Duration::from_secs(60), "all hold the same but for that", |world| {
            let ids = world.running();
            let full = |id| world.replica(id).state().nodes[&bad].is_overfull();
            ids.into_iter().all(full) && all_equal(world)
        });
        for id in world.running() {
            let written = world.replica(id).state().nodes[&bad].written;
            assert!(written.bytes <= 2 * share.bytes + Record::MAX_LEN, "{written:?}");
            assert!(!world.replica(id).state().endpoints.contains_key(&endpoint.id));
        }
        // The records of other nodes still replicate.
        let good = world.endpoint(network, "good".to_owned());
        world.write(one, vec![good.draft()]);
        world.eventually(Duration::from_secs(10), "heard by all", |world| {
            let ids = world.running();
            let knows = |id| world.replica(id).state().endpoints.contains_key(&good.id);
            ids.into_iter().all(knows) && all_equal(world)
        });

        let manager = world.ids[0];
        world.kill(gone);
        for node in [bad, gone] {
            let removal = world.replica(manager).removal(node);
            world.write(manager, removal);
        }
        world.eventually(Duration::from_secs(10), "converged again", |world| {
            world.is_converged() && all_equal(world)
        });
        for id in world.running() {
            let store = world.replica(id).store();
            let kinds: Vec<_> = store.log(bad).expect("some").live().map(|r| r.kind).collect();
            assert_eq!(kinds, [Kind::RangeGrant as u16]);
            assert!(store.log(gone).is_none(), "no record of it is needed");
            assert!(world.replica(id).state().range_grants.contains_key(&grant.id()));
        }
        world.check_disks();
        // Neither a restart nor a push from a peer restores the dropped records.
        push(&mut world, one, other, &flood[..6]);
        world.kill(other);
        world.start(other);
        world.join(Role::Worker);
        world.eventually(Duration::from_secs(20), "converged", |world| {
            world.is_converged() && all_equal(world)
        });
        world.check_disks();
    });
}

#[test]
fn an_unproved_log_does_not_prevent_convergence() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 5, 1);
        let bad = world.ids[4];
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let mut forger = Forger::impersonate(&mut world, bad);
        let written = forger.write_unprovable(1, Some(vec![1]));
        let deleted = forger.write_unprovable(1, None);
        let (one, other) = (world.ids[1], world.ids[2]);
        world.network.deaf_to_push.extend([one, other]);
        push(&mut world, one, bad, &[written]);
        push(&mut world, other, bad, &[deleted]);
        world.eventually(Duration::from_secs(20), "equal", all_equal);
    });
}

#[test]
fn a_node_stops_at_its_quota_and_may_still_delete() {
    case::seeds(1, |seed| {
        let mut world = World::new(seed, 2, 1);
        let (node, unix_ms) = (world.ids[1], world.unix_ms());
        let draft = |n: usize, value: Option<Vec<u8>>| {
            let key = n.to_be_bytes().to_vec();
            Draft { kind: UNKNOWN, key, value }
        };
        let value = || Some(vec![0; Record::MAX_VALUE]);
        let fitting = Role::Worker.share().bytes / Record::MAX_LEN - 1;
        world.write(node, (0..fitting).map(|n| draft(n, value())).collect());
        let more = (fitting..fitting + 3).map(|n| draft(n, value())).collect();
        let refused = world.replica(node).prepare(unix_ms, more);
        assert!(matches!(refused, Err(PrepareError::Full { .. })), "{refused:?}");
        world.write(node, vec![draft(0, value())]);
        world.write(node, (0..3).map(|n| draft(n, None)).collect());
        world.write(node, vec![draft(fitting, value())]);
        world.eventually(Duration::from_secs(20), "converged", World::is_converged);
    });
}
