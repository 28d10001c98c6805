//! A host's database. Changes become durable in order. A crash loses a random number of the latest
//! changes that are not yet durable.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use gossip::node::{DiskChange, ProvedAddresses};
use gossip::{Hash, NodeId, Record, RecordKey};
use imbl::OrdMap;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::queue::Time;

/// The content of a database. Clones share their memory.
#[derive(Clone, Default)]
pub(crate) struct Image {
    pub(crate) records: OrdMap<(NodeId, RecordKey), Record>,
    pub(crate) addresses: ProvedAddresses,
}

/// A database image, and a journal of the changes that are not yet applied to it.
pub(crate) struct Disk {
    node: NodeId,
    image: Image,
    /// Each change with the time at which it is durable. The times ascend.
    journal: VecDeque<(Time, DiskChange)>,
    /// The time at which each of this node's own records is durable.
    own: HashMap<Hash, Time>,
}

impl Image {
    pub(crate) fn insert(&mut self, records: impl IntoIterator<Item = Record>) {
        for record in records {
            self.records.insert((record.origin, record.record_key()), record);
        }
    }

    fn apply(&mut self, change: DiskChange) {
        match change {
            DiskChange::Records(records) => self.insert(records),
            DiskChange::ForgetRecords(keys) => {
                for key in keys {
                    self.records.remove(&key);
                }
            }
            DiskChange::Address { node, address, .. } => {
                let known = self.addresses.entry(node).or_default();
                known.retain(|other| *other != address);
                known.insert(0, address);
            }
            DiskChange::ForgetAddress { node, address } => {
                if let Some(known) = self.addresses.get_mut(&node) {
                    known.retain(|other| *other != address);
                }
            }
            DiskChange::ForgetAddresses(node) => drop(self.addresses.remove(&node)),
            DiskChange::Flush => {}
        }
    }
}

impl Disk {
    pub(crate) fn new(node: NodeId, image: Image) -> Self {
        Self { node, image, journal: VecDeque::new(), own: HashMap::new() }
    }

    /// Writes a change in the background.
    pub(crate) fn write(&mut self, now: Time, change: DiskChange) {
        for hash in own_records(self.node, &change) {
            self.own.entry(hash).or_insert(now + WRITE_BEHIND);
        }
        self.journal.push_back((now + WRITE_BEHIND, change));
        if self.journal.len() > MAX_JOURNAL {
            self.image(now);
        }
    }

    /// Makes all changes so far durable at the time `done`.
    pub(crate) fn flush(&mut self, done: Time) {
        for (durable, change) in self.journal.iter_mut().rev().take_while(|(at, _)| *at > done) {
            *durable = done;
            for hash in own_records(self.node, change) {
                self.own.entry(hash).and_modify(|at| *at = done.min(*at));
            }
        }
    }

    /// Whether one of this node's own records would survive a crash now.
    pub(crate) fn is_durable(&self, now: Time, record: &Record) -> bool {
        self.own.get(&record.hash()).is_some_and(|at| *at <= now)
    }

    /// The durable content.
    pub(crate) fn image(&mut self, now: Time) -> &Image {
        while let Some((_, change)) = self.journal.pop_front_if(|(at, _)| *at <= now) {
            self.image.apply(change);
        }
        &self.image
    }

    /// Discards some of the changes that are not yet durable, and applies the rest to the image at
    /// once. A busy process runs ahead of the world's clock, so its successor may read the image
    /// before `now`.
    pub(crate) fn crash(&mut self, now: Time, rng: &mut StdRng) {
        self.image(now);
        self.journal.truncate(rng.random_range(0..=self.journal.len()));
        self.flush(now);
        self.image(now);
        self.own.retain(|_, at| *at <= now);
    }
}

fn own_records(node: NodeId, change: &DiskChange) -> impl Iterator<Item = Hash> {
    let records = if let DiskChange::Records(records) = change { &records[..] } else { &[] };
    records.iter().filter(move |record| record.origin == node).map(|record| record.hash())
}

/// How long a change stays volatile without a flush.
pub(crate) const WRITE_BEHIND: Duration = Duration::from_millis(200);
/// The journal length above which a write updates the image. Deferring the update speeds up large
/// runs, and nothing reads the image before a restart.
const MAX_JOURNAL: usize = 4096;

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::network::address_of;

    #[test]
    fn changes_that_survive_a_crash_are_visible_to_an_earlier_start() {
        let nodes: Vec<_> = (0..100).map(|n| NodeId::from_bytes([n; 16])).collect();
        let addresses = nodes.iter().map(|node| (*node, vec![address_of(0).ip()])).collect();
        let mut disk = Disk::new(nodes[0], Image { addresses, ..Image::default() });
        let crash = Time::from_secs(1);
        for node in &nodes {
            disk.write(crash, DiskChange::ForgetAddresses(*node));
        }
        disk.crash(crash, &mut StdRng::seed_from_u64(1));
        let [earlier, later] = [Time::ZERO, 2 * crash].map(|at| disk.image(at).addresses.len());
        assert!(later < nodes.len(), "no change has survived");
        assert_eq!(earlier, later);
    }
}
