//! Renders services as nftables rules: VIPs, weights, session affinity, published ports and the
//! routing mesh.
//!
//! [`select`] chooses the backends of a [`Service`] that get new connections, and [`slots`] assigns
//! hash slots to them. [`sandbox()`], [`network()`], [`bridge()`] and [`host()`] return the
//! [`Rules`] for each namespace. [`virtual_addresses`] and [`published_ports`] return set elements
//! that several tables share. When services change, only elements change. A connection costs one
//! lookup per map, whatever the number of services. All names start with `vip_`, `mesh_` or `leg_`,
//! so other rules can share the table.
//!
//! [`sources`] restricts the clients of published ports, and [`links`] the links that they arrive on.
//!
//! The caller supplies health and reachability, and loads the result into the kernel.
//!
//! ```
//! use loadbalancer::{Affinity, Backend, EndpointMode, Service, sandbox, virtual_addresses};
//! use std::net::Ipv4Addr;
//!
//! let backend = |last| Backend {
//!     v4: Some(Ipv4Addr::new(10, 0, 1, last)), v6: None, weight: 1, local: false,
//!     same_site: false, healthy: true, reachable: true, draining: false,
//! };
//! let web = Service {
//!     name: "web".into(),
//!     mode: EndpointMode::Vip(vec!["10.0.1.100".parse().unwrap()]),
//!     affinity: Affinity::None,
//!     consistent_buckets: None,
//!     local_first: false,
//!     backends: [("a".into(), backend(11)), ("b".into(), backend(12))].into(),
//!     ports: Vec::new(),
//! };
//! let elements = virtual_addresses(&web);
//! assert_eq!(nft::texts(&elements["vip_pick4"]), ["10.0.1.100 : goto vip_flow_16"]);
//! assert_eq!(elements["vip_slot4"].len(), 16);
//! assert!(sandbox(&[]).ruleset.sets.contains_key("vip_slot4"));
//! ```
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod aliases;
mod count;
mod events;
mod host;
pub mod links;
mod lost_state;
mod missed_nat;
mod multihoming;
mod network;
mod pick;
mod publish;
mod retry;
mod sandbox;
mod service;
pub mod slots;
pub mod sources;
mod vip;

pub use count::{COUNTER_CHAINS, TrafficCounter};
pub use events::mute_direct_connections;
pub use host::{Host, HostNetwork, host};
pub use multihoming::Interface;
pub use network::{
    MESH_MARK, Network, PLACEHOLDER_MAC, PLACEHOLDER_NEIGHBOUR, SECOND_PLACEHOLDER, bridge, marks,
    network,
};
pub use nft::{Elements, Rules};
pub use publish::Node;
pub use sandbox::{published_ports, sandbox};
pub use service::{
    Affinity, Backend, EndpointMode, PortMapping, Protocol, PublishMode, Service, SourceIp, select,
};
pub use types::MacAddr;
pub use vip::virtual_addresses;
