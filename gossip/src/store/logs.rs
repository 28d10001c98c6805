//! The logs of a store, in a persistent map, with the cached digest over them.

use std::sync::{Arc, OnceLock};

use imbl::OrdMap;
use types::{Diff, NodeId};

use crate::log::Log;

/// Logs by origin. A clone shares every log until one side changes it.
#[derive(Clone, Debug, Default)]
pub(super) struct Logs {
    by_origin: OrdMap<NodeId, LogPointer>,
    /// The cached digest, which clones share until they change.
    digest: Arc<OnceLock<[u8; 16]>>,
}

/// A log that is compared by pointer, so that a diff never reads its content.
#[derive(Clone, Debug)]
struct LogPointer(Arc<Log>);

impl PartialEq for LogPointer {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Logs {
    pub(super) fn get(&self, origin: &NodeId) -> Option<&Log> {
        self.by_origin.get(origin).map(|log| &*log.0)
    }

    /// Returns the log of `origin` and marks it as changed, whether or not the caller changes it.
    pub(super) fn get_mut(&mut self, origin: &NodeId) -> Option<&mut Log> {
        self.get(origin)?;
        self.digest = Arc::default();
        self.by_origin.get_mut(origin).map(|log| Arc::make_mut(&mut log.0))
    }

    /// As [`get_mut`](Self::get_mut), and adds the log if it is missing.
    pub(super) fn get_or_insert(&mut self, origin: NodeId, new: impl FnOnce() -> Log) -> &mut Log {
        self.digest = Arc::default();
        let log = self.by_origin.entry(origin).or_insert_with(|| LogPointer(Arc::new(new())));
        Arc::make_mut(&mut log.0)
    }

    pub(super) fn remove(&mut self, origin: &NodeId) {
        if self.by_origin.contains_key(origin) {
            self.digest = Arc::default();
            self.by_origin.remove(origin);
        }
    }

    /// All logs, in order of origin.
    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, &Log)> {
        self.by_origin.iter().map(|(origin, log)| (*origin, &*log.0))
    }

    /// The old and new version of each log that is not shared with `current`.
    pub(super) fn changed<'a>(
        &'a self,
        current: &'a Self,
    ) -> impl Iterator<Item = (NodeId, [Option<&'a Log>; 2])> {
        let changed = self.by_origin.changed(&current.by_origin);
        changed.map(|(origin, both)| (*origin, both.map(|log| log.map(|log| &*log.0))))
    }

    /// The result of `compute`, which is called once after each change.
    pub(super) fn digest(&self, compute: impl FnOnce() -> [u8; 16]) -> [u8; 16] {
        *self.digest.get_or_init(compute)
    }
}
