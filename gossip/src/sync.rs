//! Record replication: new records are pushed, and anti-entropy runs every second.
//!
//! Push is fast but lossy. Anti-entropy repairs the losses, with one peer at a time:
//!
//! ```text
//!  A ── Compare {digest of everything} ──────────────▶ B    equal: done
//!  A ◀── Summaries: per log {complete, head, root} ─── B
//!  A ── Range {origin, above u} ─────────────────────▶ B    for each log where B may have something for A
//!  A ◀── Range {head v, records, more} ─────────────── B    live as of v above u, then B's extras above v
//!      A's live root as of v equals v's signed one: complete up to v
//!  A ── Listing {origin} ────────────────────────────▶ B    else: what is live as of v, by content hash
//!  A ◀── Listing {head v, entries, more} ───────────── B    proved by v's root, or B is faulty
//!  A ── Fetch {origin, keys} ────────────────────────▶ B    what it lacks
//!  A ◀── Records ───────────────────────────────────── B
//!      A drops what is not listed and inserts what it fetched, in one step
//! ```
//!
//! If several logs differ, their ranges are requested and sent together, as `Ranges`. A large
//! cluster limits the summaries to the logs that may differ (`buckets`).
//!
//! A log has holes where records were superseded or deleted. So neither a record count nor the
//! highest version shows that it is complete; only the live root in a signed head does.

mod ahead;
pub(crate) mod answer;
pub(crate) mod buckets;
#[cfg(test)]
mod forks;
pub(crate) mod message;
pub(crate) mod push;
mod repair;
pub(crate) mod rounds;
pub(crate) mod session;

pub use message::{
    ListingEntry, LogPart, Summary, SyncReply, SyncRequest, decode_push, encode_push,
};
