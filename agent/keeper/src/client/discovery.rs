//! Sends the keeper the changes to what its discovery sockets show.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keeper_types::discovery::Snapshot;

use super::{ClientError, request};
use crate::frames::{FrameError, Frames};
use crate::message::{DiscoveryChange, KeeperHello, PROTOCOL, Request};

/// What a keeper's discovery sockets are known to show.
#[derive(Default)]
pub(super) struct DiscoverySync {
    /// The networks that the keeper may be serving, or `None` if it uses another protocol version.
    open: Option<BTreeSet<String>>,
    /// The last snapshot. The keeper has its networks, except those in `failures`.
    pub(super) sent: Arc<Snapshot>,
    pub(super) failures: BTreeMap<String, String>,
}

impl DiscoverySync {
    pub(super) fn new(hello: &KeeperHello) -> Self {
        let open = (hello.protocol == PROTOCOL).then(|| hello.discovery.clone());
        Self { open, ..Self::default() }
    }

    /// Makes the keeper serve a snapshot. A network that fails is sent whole in the next call.
    pub(super) async fn bring_to(
        &mut self,
        frames: &mut Frames,
        wanted: &Arc<Snapshot>,
    ) -> Result<(), ClientError> {
        let names = wanted.networks.keys().cloned();
        let Some(open) = &mut self.open else {
            let reason = "the keeper uses another protocol version, and has not been replaced yet";
            self.failures = names.map(|name| (name, reason.to_owned())).collect();
            return Ok(());
        };
        if Arc::ptr_eq(&self.sent, wanted) && self.failures.is_empty() {
            return Ok(());
        }
        open.extend(names);
        let failed = std::mem::take(&mut self.failures);
        for name in open.iter() {
            let old = self.sent.networks.get(name).filter(|_| !failed.contains_key(name));
            let Some(change) = DiscoveryChange::between(old, wanted.networks.get(name)) else {
                continue;
            };
            let message = Request::Discovery { network: name.clone(), change };
            let reason = match request(frames, &message, &[]).await {
                Ok(()) => continue,
                Err(ClientError::Refused { reason }) => reason,
                // No byte of an oversized frame is sent, so the connection remains usable.
                Err(ClientError::Frame(error @ FrameError::TooLong { .. })) => {
                    format!("the network's containers have too many labels in total: {error}")
                }
                Err(error) => return Err(error),
            };
            self.failures.insert(name.clone(), reason);
        }
        open.retain(|name| wanted.networks.contains_key(name));
        self.sent = wanted.clone();
        Ok(())
    }
}
