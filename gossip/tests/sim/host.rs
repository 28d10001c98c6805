//! One simulated node: a disk and, while it runs, a replica.

use std::collections::BTreeMap;
use std::time::Instant;

use gossip::{
    AdmissionChain, Draft, NodeId, NodeKey, PrepareError, Record, RecordKey, Replica,
    ReplicaConfig, ReplicaEvent, SealKey,
};

pub(crate) struct Host {
    pub(crate) key: NodeKey,
    pub(crate) admission_chain: AdmissionChain,
    pub(crate) disk: BTreeMap<(NodeId, RecordKey), Record>,
    pub(crate) replica: Option<Replica>,
    pub(crate) seal_key: SealKey,
}

impl Host {
    /// A host that joined with `records`, not yet running.
    pub(crate) fn new(
        key: NodeKey,
        admission_chain: AdmissionChain,
        records: impl IntoIterator<Item = Record>,
    ) -> Self {
        let seal_key = SealKey::from_bytes(*gossip::Hash::of(&[key.seed()]).as_bytes());
        let disk = BTreeMap::new();
        let mut host = Self { key, admission_chain, disk, replica: None, seal_key };
        host.store(records);
        host
    }

    /// Starts the replica. `booted` simulates a reboot, after which the disk may be stale.
    pub(crate) fn start(&mut self, now: Instant, unix_ms: u64, seed: u64, booted: bool) {
        let (key, admission_chain) = (self.key.clone(), self.admission_chain.clone());
        let config = ReplicaConfig { key, admission_chain, booted };
        let records = self.disk.values().cloned().collect();
        let replica =
            Replica::new(config, records, now, unix_ms, seed).expect("a valid admission chain");
        self.replica = Some(replica);
    }

    /// The drafts that the replica needs its driver to write.
    pub(crate) fn due(&mut self) -> Vec<Draft> {
        let Some(replica) = &mut self.replica else { return Vec::new() };
        let mut drafts = replica.due(|_| Vec::new());
        if replica.must_write() {
            drafts.push(self.facts());
        }
        drafts
    }

    pub(crate) fn facts(&self) -> Draft {
        crate::support::facts(&self.key.id().short(), self.seal_key.public())
    }

    /// Writes records as a driver does: they are persisted before they are committed.
    pub(crate) fn write(&mut self, now: Instant, unix_ms: u64, drafts: Vec<Draft>) -> Vec<Record> {
        let records = self.prepare(unix_ms, drafts).expect("nothing is outstanding");
        let replica = self.replica.as_mut().expect("it runs");
        replica.commit(now, records.clone());
        records
    }

    /// Signs and persists records without committing them.
    pub(crate) fn prepare(
        &mut self,
        unix_ms: u64,
        drafts: Vec<Draft>,
    ) -> Result<Vec<Record>, PrepareError> {
        let replica = self.replica.as_mut().expect("it runs");
        let records = replica.prepare(unix_ms, drafts)?;
        self.store(records.clone());
        Ok(records)
    }

    /// Acts on the replica's events; returns the members that changed.
    pub(crate) fn drain_events(&mut self) -> Vec<NodeId> {
        let mut changed = Vec::new();
        while let Some(event) = self.replica.as_mut().and_then(Replica::poll_event) {
            match event {
                ReplicaEvent::Persist(records) => self.store(records),
                ReplicaEvent::Forget(keys) => {
                    for key in keys {
                        self.disk.remove(&key);
                    }
                }
                ReplicaEvent::MemberChanged(node) => changed.push(node),
                ReplicaEvent::StateChanged | ReplicaEvent::Compared(_) => {}
            }
        }
        changed
    }

    fn store(&mut self, records: impl IntoIterator<Item = Record>) {
        for record in records {
            self.disk.insert((record.origin, record.record_key()), record);
        }
    }
}
