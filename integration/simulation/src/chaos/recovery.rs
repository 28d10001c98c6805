//! The faults of a recovery round: backups of any age, rolled-back disks and compaction.

use gossip::{Body, NetworkRemoval};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Run;
use crate::cluster;
use crate::network::HostId;

impl Run {
    /// Keeps a copy of each member's disk.
    pub(super) fn take_snapshots(&mut self) {
        for host in self.world.members() {
            let image = self.world.backup(host);
            self.snapshots.entry(host).or_default().push(image);
        }
    }

    pub(super) fn inject_recovery(&mut self) {
        let members = self.world.members();
        // Half of the faults hit a manager that creates networks.
        let host = if self.world.rng.random() { self.manager() } else { self.pick(&members) };
        let kind = self.world.rng.random_range(0..8);
        if kind == 0 {
            // Later faults start the hosts, in any order.
            members.iter().for_each(|host| self.replace_disk(*host, usize::MAX));
            self.count("lost cluster");
        } else if kind < 4 {
            self.replace_disk(host, usize::MAX);
            self.count("old backup");
        } else {
            self.replace_disk(host, RECENT_SNAPSHOTS);
            self.count("disk rollback");
        }
        self.world.start(host);
        if self.world.rng.random_ratio(1, 3) {
            self.world.trust_disk(host);
            self.count("trusted disk");
        }
    }

    /// Makes a manager create and remove enough networks for a compaction, unless it knows of that
    /// many already.
    pub(super) fn start_compaction(&mut self) {
        let manager = self.manager();
        let world = &mut self.world;
        let known = world.state(manager).map(|state| state.vnis.len() + state.retired.vnis.len());
        if known.is_none_or(|known| known >= REMOVALS) {
            return;
        }
        let creator = world.hosts[manager].identity.node;
        let drafts = (1..).take(REMOVALS).flat_map(|vni| {
            let body = cluster::network(&mut world.rng, creator, vni);
            [body.draft(), NetworkRemoval { network: body.id() }.draft()]
        });
        let drafts = drafts.collect();
        world.write(manager, drafts);
    }

    /// Switches a host off, and gives it one of its `latest` snapshots.
    fn replace_disk(&mut self, host: HostId, latest: usize) {
        let all = &self.snapshots[&host];
        let image = all[all.len().saturating_sub(latest)..].choose(&mut self.world.rng);
        self.world.replace_disk(host, image.expect("each step takes a snapshot").clone());
        self.world.checker.borrow_mut().rolled_back(host);
    }
}

/// A rollback goes back by at most this many faults.
const RECENT_SNAPSHOTS: usize = 4;
/// The number of removals at which a manager starts a compaction.
const REMOVALS: usize = 128;
