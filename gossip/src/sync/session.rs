//! The requesting side of anti-entropy: one comparison with one peer, from the digest to the last
//! record.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use types::NodeId;

use super::ahead::ReadAhead;
use super::message::{ListingEntry, LogPart, Summary, SyncReply, SyncRequest};
use super::repair::{Repair, Verdict};
use crate::body::Kind;
use crate::live::LiveSet;
use crate::log::LogPosition;
use crate::record::{Record, RecordKey};
use crate::store::{InsertOutcome, Store};

/// A comparison under way.
pub(crate) struct Session {
    /// The peer.
    pub(crate) peer: NodeId,
    /// When it began.
    pub(crate) began: Instant,
    /// When the last request was made.
    pub(crate) asked: Instant,
    /// The digest that was compared. The store may have changed before the reply.
    pub(crate) digest: [u8; 16],
    stage: Stage,
    queue: VecDeque<Summary>,
    ahead: ReadAhead,
    /// This node's id, while it fetches its own log from peers. That log is fetched first.
    own: Option<NodeId>,
}

enum Stage {
    Comparing,
    Ranging { origin: NodeId, above: LogPosition },
    Listing(Listing),
    Fetching(Repair),
}

struct Listing {
    origin: NodeId,
    head: Option<Record>,
    entries: BTreeMap<RecordKey, ListingEntry>,
    restarts: u8,
    proved: bool,
}

/// The result of handling one reply.
#[derive(Default)]
pub(crate) struct Step {
    /// The records that became current.
    pub(crate) inserted: Vec<Record>,
    /// The records that were dropped from the store.
    pub(crate) dropped: Vec<Record>,
    /// Records held here that their origin has lost: they are sent back to it.
    pub(crate) lost: Vec<Record>,
    /// The next request; `None` ends the session.
    pub(crate) next: Option<SyncRequest>,
    /// Whether both stores were equal, if the reply was to a digest comparison.
    pub(crate) equal: Option<bool>,
    /// Whether the peer has sent its whole copy of this node's own log, as requested.
    pub(crate) own_answered: bool,
    /// The peer's protocol violation: a forged, incomplete or contradictory reply. Only the
    /// affected log is skipped, so that one bad log or origin does not block the others.
    pub(crate) faulty: Option<&'static str>,
}

/// The position at which each unfinished range resumes, by origin.
pub(crate) type Resume = BTreeMap<NodeId, LogPosition>;

impl Session {
    /// Starts a session with `peer`, and returns it with the first request. `own` is this node's id
    /// if it is fetching its own log.
    pub(crate) fn start(
        now: Instant,
        peer: NodeId,
        digest: [u8; 16],
        own: Option<NodeId>,
    ) -> (Self, SyncRequest) {
        let began = now;
        let asked = now;
        let queue = VecDeque::new();
        let session = Self {
            peer,
            began,
            asked,
            digest,
            stage: Stage::Comparing,
            queue,
            ahead: ReadAhead::default(),
            own,
        };
        (session, SyncRequest::Compare { digest })
    }

    /// Whether the digest comparison is still unanswered.
    pub(crate) fn is_comparing(&self) -> bool {
        matches!(self.stage, Stage::Comparing)
    }

    /// Handles the reply to the last request.
    pub(crate) fn handle(
        &mut self,
        now: Instant,
        store: &mut Store,
        resume: &mut Resume,
        reply: SyncReply,
    ) -> Step {
        self.asked = now;
        let mut step = Step::default();
        let mut next = Some(self.ahead.narrow(reply));
        while let Some(reply) = next {
            self.advance(store, resume, &mut step, reply);
            let request = step.next.as_ref().filter(|_| step.faulty.is_none());
            next = request.and_then(|request| self.ahead.answer(request));
        }
        let wanted =
            self.queue.iter().filter_map(|theirs| first_request(store, resume, self.own, theirs));
        let ranges = wanted.filter_map(|request| match request {
            SyncRequest::Range { origin, above } => Some((origin, above)),
            _ => None,
        });
        step.next = step.next.map(|request| self.ahead.widen(request, ranges));
        step
    }

    fn advance(
        &mut self,
        store: &mut Store,
        resume: &mut Resume,
        step: &mut Step,
        reply: SyncReply,
    ) {
        let asks_for_own = self.own.is_some() && (self.is_comparing() || self.is_at_own());
        let available = reply != SyncReply::Unavailable;
        let result = match (&mut self.stage, reply) {
            (_, SyncReply::Unavailable) => Ok(None),
            (Stage::Comparing, SyncReply::Equal) => {
                step.equal = Some(true);
                Ok(None)
            }
            (Stage::Comparing, SyncReply::Summaries(theirs)) => {
                step.equal = Some(false);
                self.queue = theirs.into();
                let own = self.queue.iter().position(|summary| Some(summary.origin) == self.own);
                if let Some(own) = own.and_then(|own| self.queue.remove(own)) {
                    self.queue.push_front(own);
                }
                Ok(None)
            }
            (Stage::Ranging { .. }, SyncReply::Range(part)) => {
                self.ranged(store, resume, step, part)
            }
            (Stage::Listing(listing), SyncReply::Listing { origin, head, entries, more })
                if origin == listing.origin =>
            {
                let listed = listing.extend(store, head, entries, more);
                match listed {
                    Ok(Some(request)) => Ok(Some(request)),
                    Ok(None) => self.listed(store, step),
                    Err(fault) => Err(fault),
                }
            }
            (Stage::Fetching(repair), SyncReply::Records { origin, complete, records }) => {
                fetched(repair, store, step, origin, complete, records)
            }
            _ => Err("reply does not match the request"),
        };
        match result {
            Ok(Some(request)) => step.next = Some(request),
            Ok(None) => {
                let was_at_own = self.is_at_own();
                step.next = self.next_log(store, resume);
                let goes_on = !was_at_own && step.next.is_some() && self.is_at_own();
                step.own_answered |= asks_for_own && available && !goes_on;
            }
            Err(fault) => {
                step.faulty = Some(fault);
                step.next = self.next_log(store, resume);
            }
        }
    }

    /// Whether the session is fetching this node's own log.
    fn is_at_own(&self) -> bool {
        let origin = match &self.stage {
            Stage::Comparing => return false,
            Stage::Ranging { origin, .. } => *origin,
            Stage::Listing(listing) => listing.origin,
            Stage::Fetching(repair) => repair.head.origin,
        };
        self.own == Some(origin)
    }

    /// The request for the next log of an admitted origin in which the peer may have new records.
    fn next_log(&mut self, store: &Store, resume: &Resume) -> Option<SyncRequest> {
        loop {
            let ready = self.queue.iter().position(|s| store.key_of(s.origin).is_some())?;
            let theirs = self.queue.remove(ready)?;
            let request = first_request(store, resume, self.own, &theirs);
            self.stage = match request {
                Some(SyncRequest::Range { origin, above }) => Stage::Ranging { origin, above },
                Some(_) => Stage::Listing(Listing::new(theirs.origin)),
                None => continue,
            };
            return request;
        }
    }

    fn ranged(
        &mut self,
        store: &mut Store,
        resume: &mut Resume,
        step: &mut Step,
        LogPart { origin, head, records, more }: LogPart,
    ) -> Result<Option<SyncRequest>, &'static str> {
        let Stage::Ranging { origin: asked, above } = self.stage else {
            return Err("reply does not match the request");
        };
        if asked != origin {
            return Err("reply is for another log");
        }
        let last = records.last().map(Record::at);
        for record in head.iter().cloned().chain(records) {
            insert(store, step, origin, record)?;
        }
        if store.is_overfull(origin) {
            resume.remove(&origin);
            return Ok(None);
        }
        if more {
            let above = last.filter(|last| *last > above).ok_or("range reply makes no progress")?;
            resume.insert(origin, above);
            self.stage = Stage::Ranging { origin, above };
            return Ok(Some(SyncRequest::Range { origin, above }));
        }
        resume.remove(&origin);
        if store.is_guarded(origin) || store.is_closed(origin) {
            return Ok(None);
        }
        let unproved = head.is_some_and(|head| !conclude(store, step, origin, &head));
        let (_, dropped) = store.prove(origin);
        step.dropped.extend(dropped);
        if !unproved {
            return Ok(None);
        }
        self.stage = Stage::Listing(Listing::new(origin));
        Ok(Some(SyncRequest::Listing { origin, after: None }))
    }

    /// Begins the repair of a log, if its head has proved the listing.
    fn listed(
        &mut self,
        store: &mut Store,
        step: &mut Step,
    ) -> Result<Option<SyncRequest>, &'static str> {
        let Stage::Listing(Listing { head: Some(head), entries, proved: true, .. }) =
            &mut self.stage
        else {
            return Ok(None);
        };
        let repair = Repair::new(head.clone(), std::mem::take(entries));
        let next = fetch_or_apply(&repair, store, step);
        self.stage = Stage::Fetching(repair);
        next
    }
}

/// Handles the reply to a fetch. `complete` is the position up to which the peer's copy is proved.
fn fetched(
    repair: &mut Repair,
    store: &mut Store,
    step: &mut Step,
    origin: NodeId,
    complete: LogPosition,
    records: Vec<Record>,
) -> Result<Option<SyncRequest>, &'static str> {
    if origin != repair.head.origin {
        return Err("reply is for another log");
    }
    let mut has_progress = false;
    for record in records {
        if repair.stage(store, &record) {
            has_progress = true;
        } else {
            insert(store, step, origin, record)?;
        }
    }
    if !has_progress {
        // The peer's copy may have advanced since the listing. The next comparison then fetches
        // the newer records.
        let moved_on = complete != repair.head.at();
        return if moved_on { Ok(None) } else { Err("listed records were withheld") };
    }
    fetch_or_apply(repair, store, step)
}

/// Requests the records that `repair` still needs, or finishes it.
fn fetch_or_apply(
    repair: &Repair,
    store: &mut Store,
    step: &mut Step,
) -> Result<Option<SyncRequest>, &'static str> {
    let head = &repair.head;
    let origin = repair.head.origin;
    if is_proved(store, origin, head) || store.is_guarded(origin) || store.is_closed(origin) {
        return Ok(None);
    }
    match repair.verdict(store) {
        Verdict::Fetch(keys) => return Ok(Some(SyncRequest::Fetch { origin, keys })),
        Verdict::Lost(lost) => {
            step.lost.extend(lost);
            // A plain insertion changes nothing below the complete head, but can prove the fork.
            // Retirements are inserted even there, because they can show that the records are dead.
            for record in repair.staged().filter(|record| record.is_cluster_scope()) {
                take(store, step, origin, record.clone(), Kind::is_copied(record.kind))?;
            }
        }
        Verdict::Apply => {
            step.dropped.extend(repair.drop_unlisted(store));
            for record in repair.staged() {
                take(store, step, origin, record.clone(), true)?;
            }
            // A listing omits its head if that is a tombstone.
            insert(store, step, origin, head.clone())?;
            if !conclude(store, step, origin, head) && !store.is_overfull(origin) {
                tracing::warn!(%origin, version = head.version, "cannot complete a log: its records do not match its signed head");
            }
        }
    }
    step.dropped.extend(store.prove(origin).1);
    Ok(None)
}

impl Listing {
    fn new(origin: NodeId) -> Self {
        Self { origin, head: None, entries: BTreeMap::new(), restarts: 0, proved: false }
    }

    /// Adds one page. Returns the request for the next, or `None` when the listing is complete and
    /// proved, or is abandoned.
    fn extend(
        &mut self,
        store: &Store,
        head: Record,
        entries: Vec<ListingEntry>,
        more: bool,
    ) -> Result<Option<SyncRequest>, &'static str> {
        let origin = self.origin;
        if head.origin != origin || !store.key_of(origin).is_some_and(|key| head.verify(&key)) {
            return Err("listing has a forged head");
        }
        if self.head.as_ref().is_some_and(|first| *first != head) {
            if self.restarts == MAX_RESTARTS {
                return Ok(None);
            }
            *self = Self { restarts: self.restarts + 1, ..Self::new(origin) };
            return Ok(Some(SyncRequest::Listing { origin, after: None }));
        }
        let head = self.head.insert(head);
        for entry in entries {
            let after = self.entries.last_key_value();
            if after.is_some_and(|(last, _)| *last >= entry.key) {
                return Err("listing is out of order");
            }
            if entry.key.1.len() > MAX_KEY {
                return Err("listing has an invalid entry");
            }
            self.entries.insert(entry.key.clone(), entry);
        }
        if self.entries.len() > MAX_LISTING {
            return Err("listing does not terminate");
        }
        if more {
            let after = self.entries.last_key_value().map(|(key, _)| key.clone());
            return Ok(Some(SyncRequest::Listing { origin, after }));
        }
        let mut listed = LiveSet::default();
        for entry in self.entries.values() {
            listed.put(entry.key.clone(), Some(entry.hash));
        }
        if listed.root() != head.live_root() {
            return Err("listing does not match its head's live root");
        }
        self.proved = true;
        Ok(None)
    }
}

/// The first request, a range or a listing, for the log that `theirs` summarizes. `None` if there
/// is nothing to fetch.
fn first_request(
    store: &Store,
    resume: &Resume,
    own: Option<NodeId>,
    theirs: &Summary,
) -> Option<SyncRequest> {
    let origin = theirs.origin;
    store.key_of(origin)?;
    let ours = Summary::for_origin(store, origin);
    let is_own = own == Some(origin);
    let has_news =
        |ours: Summary| if is_own { !ours.same_records(theirs) } else { ours.lacks(theirs) };
    if ours.is_some_and(|ours| !has_news(ours)) {
        return None;
    }
    let proved = theirs.complete != (0, 0);
    if store.is_closed(origin) && proved {
        // The peer has not received the origin's removal yet.
        return None;
    }
    if store.is_overfull(origin) {
        // Only a listing can show that the log has shrunk.
        let listing = SyncRequest::Listing { origin, after: None };
        return (theirs.complete == theirs.head).then_some(listing);
    }
    let complete = match ours {
        // Fetch the whole log, because a fork or a lost record may be at any position.
        Some(_) if is_own => (0, 0),
        ours => ours.map_or((0, 0), |ours| ours.complete),
    };
    let above = resume.get(&origin).map_or(complete, |at| complete.max(*at));
    Some(SyncRequest::Range { origin, above })
}

/// Inserts one record that the peer sent as part of `origin`'s log.
fn insert(
    store: &mut Store,
    step: &mut Step,
    origin: NodeId,
    record: Record,
) -> Result<(), &'static str> {
    take(store, step, origin, record, false)
}

/// As [`insert`]. A `listed` record, which a proved listing names, is inserted even below the
/// complete head.
fn take(
    store: &mut Store,
    step: &mut Step,
    origin: NodeId,
    record: Record,
    listed: bool,
) -> Result<(), &'static str> {
    if record.origin != origin {
        return Err("record belongs to another log");
    }
    let inserted =
        if listed { store.insert_listed(record.clone()) } else { store.insert(record.clone()) };
    match inserted {
        InsertOutcome::New { released, .. } => {
            step.inserted.push(record);
            step.inserted.extend(released);
            Ok(())
        }
        InsertOutcome::Refused(_) => Err("record was rejected"),
        InsertOutcome::Known
        | InsertOutcome::Stale
        | InsertOutcome::Waiting
        | InsertOutcome::Overfull => Ok(()),
    }
}

/// Whether the log is known to be complete up to `head`.
fn is_proved(store: &Store, origin: NodeId, head: &Record) -> bool {
    let complete = store.log(origin).and_then(|log| log.complete_head());
    complete.is_some_and(|complete| complete.at() >= head.at())
}

/// Marks the log complete up to `head` if the stored records as of `head` match its live root.
fn conclude(store: &mut Store, step: &mut Step, origin: NodeId, head: &Record) -> bool {
    if is_proved(store, origin, head) {
        return true;
    }
    if !store.log(origin).is_some_and(|log| log.matches(head)) {
        return false;
    }
    step.dropped.extend(store.mark_complete(head));
    is_proved(store, origin, head)
}

const MAX_RESTARTS: u8 = 3;
const MAX_LISTING: usize = 1 << 18;
/// The maximum length of a `RecordKey`. The key of an authority record ends in its 8-byte version.
const MAX_KEY: usize = Record::MAX_KEY + 8;
