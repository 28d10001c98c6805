//! Read-ahead for anti-entropy: one request also fetches the next logs. Otherwise a new node needs
//! a round trip per member.

use std::collections::BTreeMap;

use types::NodeId;

use super::message::{LogPart, SyncReply, SyncRequest};
use crate::log::LogPosition;

/// The prefetched parts of logs, from at most one reply.
#[derive(Default)]
pub(super) struct ReadAhead {
    asked: BTreeMap<NodeId, LogPosition>,
    parts: BTreeMap<NodeId, LogPart>,
}

impl ReadAhead {
    /// Extends a range `request` with the first logs of `next`, unless some of those are already
    /// prefetched.
    pub(super) fn widen(
        &mut self,
        request: SyncRequest,
        next: impl Iterator<Item = (NodeId, LogPosition)>,
    ) -> SyncRequest {
        let SyncRequest::Range { origin, above } = request else { return request };
        let further: BTreeMap<_, _> = next.take(SyncRequest::MAX_LOGS).collect();
        self.parts.retain(|origin, _| further.contains_key(origin));
        if further.is_empty() || !self.parts.is_empty() {
            return request;
        }
        self.asked = further.clone();
        SyncRequest::Ranges { origin, above, further }
    }

    /// Stores the prefetched parts, and returns the reply to the original request.
    pub(super) fn narrow(&mut self, reply: SyncReply) -> SyncReply {
        let SyncReply::Ranges { first, further } = reply else { return reply };
        self.parts = further.into_iter().map(|part| (part.origin, part)).collect();
        SyncReply::Range(first)
    }

    /// The prefetched reply to exactly this `request`, if any.
    pub(super) fn answer(&mut self, request: &SyncRequest) -> Option<SyncReply> {
        let SyncRequest::Range { origin, above } = request else { return None };
        let part = self.parts.remove(origin)?;
        (self.asked.get(origin) == Some(above)).then_some(SyncReply::Range(part))
    }
}
