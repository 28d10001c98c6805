//! The record types that this crate's signatures use. Some share a name with a JSON type in
//! [`types`](crate::types), and convert to it with `From`.

pub use types::Size;
pub use types::spec::{PublishedPort, Selector, Weight};
