//! Keeps the [`ProvisionalRecords`] in a file of the run directory. They then survive a restart of
//! the agent but not a reboot, like the endpoints that they describe.

use std::fs;
use std::io::Read as _;
use std::path::PathBuf;

use tracing::warn;
use types::{Hash, NodeId};

use super::run_file::replace_or_remove;
use crate::node::RequestId;
use crate::record::Draft;
use crate::replica::{PrepareError, ProvisionalRecords, Replica};
use crate::state::ClusterState;
use crate::wire;

/// The name of the file with the provisional records, beside [`Config::witness`](super::Config).
pub const PROVISIONAL_FILE: &str = "provisional";

/// The provisional records and their file.
#[derive(Debug)]
pub(super) struct ProvisionalLog {
    path: PathBuf,
    /// The boot id of this host. If it is unknown, no file is trusted.
    boot: Option<[u8; 16]>,
    node: NodeId,
    /// False if the database is known to be lost or old.
    is_allowed: bool,
    records: Option<ProvisionalRecords>,
    /// The write that signs the records. The records stay in the state until that write completes.
    pub(super) signing: Option<RequestId>,
}

impl ProvisionalLog {
    /// Resumes the records that this node wrote during this boot, if there are any.
    pub(super) fn open(
        path: PathBuf,
        boot: Option<[u8; 16]>,
        node: NodeId,
        is_allowed: bool,
    ) -> Self {
        let mut log = Self { path, boot, node, is_allowed, records: None, signing: None };
        match log.load().filter(|_| is_allowed) {
            Some(records) => log.records = Some(records),
            None => log.end(),
        }
        log
    }

    pub(super) fn is_active(&self) -> bool {
        self.records.is_some()
    }

    /// Starts to accept provisional writes, if the database allows that.
    pub(super) fn begin(&mut self, replica: &Replica) {
        if self.is_allowed && !self.is_active() {
            self.records = ProvisionalRecords::begin(replica);
            self.save();
        }
    }

    /// Whether a write of `drafts` belongs here, and not in the signed log.
    pub(super) fn takes(&self, drafts: &[Draft]) -> bool {
        self.is_active() && self.signing.is_none() && drafts.iter().all(ProvisionalRecords::accepts)
    }

    /// See [`ProvisionalRecords::write`].
    pub(super) fn write(
        &mut self,
        replica: &Replica,
        unix_ms: u64,
        drafts: Vec<Draft>,
    ) -> Result<(), PrepareError> {
        self.records.as_mut().ok_or(PrepareError::Asking)?.write(replica, unix_ms, drafts)?;
        self.save();
        Ok(())
    }

    /// See [`ProvisionalRecords::state`]. `None` unless the log is active.
    pub(super) fn state(&mut self, replica: &Replica) -> Option<ClusterState> {
        Some(self.records.as_mut()?.state(replica))
    }

    /// See [`ProvisionalRecords::drafts`].
    pub(super) fn drafts(&self) -> Vec<Draft> {
        self.records.as_ref().map(ProvisionalRecords::drafts).unwrap_or_default()
    }

    /// Discards the records and their file.
    pub(super) fn end(&mut self) {
        (self.records, self.signing) = (None, None);
        // The file is usually missing.
        let _ = fs::remove_file(&self.path);
    }

    fn load(&self) -> Option<ProvisionalRecords> {
        let mut bytes = Vec::new();
        fs::File::open(&self.path).ok()?.take(MAX_BYTES as u64).read_to_end(&mut bytes).ok()?;
        let (body, checksum) = bytes.split_last_chunk::<32>()?;
        if self.checksum(body)?.as_bytes() != checksum {
            return None;
        }
        wire::decode::<_, MAX_BYTES>(body).ok()
    }

    fn save(&self) {
        let Some(mut bytes) = self.records.as_ref().map(wire::encode) else { return };
        let Some(checksum) = self.checksum(&bytes) else { return };
        bytes.extend(checksum.as_bytes());
        // A restarted agent would disconnect the endpoints that an outdated file lacks.
        if let Err(error) = replace_or_remove(&self.path, &bytes) {
            let path = self.path.display();
            warn!(%path, %error, "cannot save the provisional endpoints; do not restart the agent before a peer is reachable");
        }
    }

    /// The checksum also ties the file to this boot and this node.
    fn checksum(&self, body: &[u8]) -> Option<Hash> {
        Some(Hash::of(&[self.boot?.as_slice(), self.node.as_bytes().as_slice(), body]))
    }
}

/// The size limit of the file, enough for tens of thousands of endpoints.
const MAX_BYTES: usize = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_resumed_only_by_the_same_node_in_the_same_boot() {
        let dir = tempfile::tempdir().unwrap();
        let open = |boot, node, is_allowed| {
            let (path, node) = (dir.path().join(PROVISIONAL_FILE), NodeId::from_bytes([node; 16]));
            ProvisionalLog::open(path, Some([boot; 16]), node, is_allowed)
        };
        for (boot, node, is_allowed) in [(2, 1, true), (1, 2, true), (1, 1, false)] {
            let records = Some(ProvisionalRecords::default());
            ProvisionalLog { records, ..open(1, 1, true) }.save();
            assert!(open(1, 1, true).is_active());
            assert!(!open(boot, node, is_allowed).is_active());
        }
    }
}
