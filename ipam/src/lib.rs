//! Ownership of an index space, and allocation within it.
//!
//! An index space is a [`Ring`]. Its root initially owns all of it, and range grants transfer parts
//! to other holders. The same set of grants gives the same ring, and every index has exactly one
//! holder for any set of grants. Only the holder allocates from a range or transfers it, so nothing
//! is allocated twice.
//!
//! The wire format and signatures of grants are handled by the caller.
//!
//! ```
//! use ipam::{Grant, GrantId, Holder, History, Ring, Span, FreeList};
//! use std::collections::BTreeSet;
//!
//! let (a, b) = (Holder([1; 16]), Holder([2; 16]));
//! let given = Grant { id: GrantId([1; 32]), parent: None, span: Span::new(8, 15).unwrap(), from: a, to: b, order: (1, 1) };
//! let ring = Ring::new(Span::new(0, 15).unwrap(), a, [given]);
//! assert_eq!(ring.owner(9).unwrap().holder, b);
//!
//! let (used, reserved, history) = (BTreeSet::from([8]), BTreeSet::new(), History::new(0));
//! let free = FreeList { ring: &ring, holder: b, used: &used, reserved: &reserved, range: ring.space(), history: &history, now_ms: 0 };
//! assert_eq!(free.pick(None, None, 0), Ok(9));
//! ```
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod free_list;
mod history;
mod ring;
mod span;
pub mod subnet;

pub use free_list::{AllocateError, FreeList, Piece};
pub use history::History;
pub use ring::{Base, Contest, Grant, GrantId, Holder, Owner, Ring, Segment};
pub use span::Span;
