//! DNS for sandboxes and hosts.
//!
//! The core is pure: it maps [`Zones`] and a question to a [`Resolution`]. [`ZonesChange`] keeps a
//! copy of the zones up to date. The `server` module (feature `server`) does the I/O: it serves the
//! sockets and forwards queries for external names.
//!
//! The caller decides which records exist.
//!
//! ```
//! use std::str::FromStr;
//! use dns::{Resolution, SandboxView, Zone, Zones};
//! use hickory_proto::rr::{Name, RecordType};
//!
//! let mut zones = Zones { ttl: 5, ..Zones::default() };
//! let app = Zone { name: "app".into(), ..Zone::default() };
//! zones.networks.insert("app".into(), app);
//! zones.networks.get_mut("app").unwrap().names.insert("web".into(), vec!["10.128.0.2".parse().unwrap()]);
//! zones.sandboxes.insert("s1".into(), SandboxView { networks: vec!["app".into()], ..SandboxView::default() }.into());
//!
//! let name = Name::from_str("Web.app.").unwrap();
//! assert!(matches!(dns::answer(&zones, "s1", &name, RecordType::A), Resolution::Found(found) if found.len() == 1));
//! ```
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod answer;
mod change;
mod domain;
mod filter;
mod key;
mod lookup;
mod packet;
#[cfg(feature = "server")]
pub mod server;
mod zone;

pub use answer::{HOST_NAMES, Resolution, additional, answer, depends_on_identity, is_task_id};
pub use change::{ZoneChange, ZonesChange};
pub use domain::{DOMAIN, Domain, reverse_zones};
pub use filter::{NameFilter, final_addresses};
pub use key::{Hmac, ParseKeyError, TransferKey};
pub use packet::{Outcome, Reaction, Request, Transport, UpstreamQuery, react};
pub use zone::{
    SandboxView, Scope, ScopedName, ServiceRecords, SrvPortRange, Target, Upstreams, Zone, Zones,
};
