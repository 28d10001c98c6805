//! The data plane of one host: what should stand in the kernel, what does, and the steps between.
//!
//! [`Intent`] says which networks and endpoints this host takes part in; the pure core turns it into a [`NodeState`]
//! (links, addresses, routes, FDB, neighbours, nft tables, sysctls, per namespace), and diffs two of those into a plan. The driver is
//! `kernel` (feature `kernel`): it observes and applies.
//!
//! Which endpoint has which address is decided elsewhere, and so are the rules of services: they come as [`Rules`] and stand beside ours in
//! the one table of a namespace and family.
//!
//! A change of one backend in one sandbox (`benches/elements.rs`, two busy cores, no optimisation) takes 16 ms by an `nft` process, which for the
//! most part waits for the kernel when it closes its socket; 80 us by [`plan`] and `kernel` in a pass of its own, and 13 us in a pass with
//! others. None of them depends on the number of services (1 to 10,000, of 16 slots each). To observe a sandbox takes 3 to 13 ms with one
//! service, and 1 to 2.6 s with 160,000 elements; 0.2 s as long as nobody else changes rules there: then they are
//! known without reading.
//!
//! ```
//! use std::collections::{BTreeMap, BTreeSet};
//!
//! use overlay::{Intent, NodeState, Ports, Underlay, plan};
//!
//! let intent = Intent {
//!     underlay: Underlay {
//!         address: "192.0.2.1".parse().expect("an address"),
//!         gossip: 7947,
//!         ports: Ports { vxlan: 7948, wireguard: 7949, encrypted: 7950 },
//!     },
//!     members: BTreeSet::new(),
//!     tunnels: None,
//!     networks: BTreeMap::new(),
//!     physical: BTreeMap::new(),
//!     tagged: BTreeMap::new(),
//!     sandboxes: Default::default(),
//!     rules: Default::default(),
//! };
//! let desired = NodeState::from_intent(&intent);
//! let plan = plan::diff(&desired, &NodeState::default());
//! assert_eq!(plan.to_string(), "host: write table inet overlayd (0 elements)\n");
//! assert!(plan::diff(&desired, &desired).is_empty());
//! ```
#![doc = include_str!("../README.md")]

mod build;
mod intent;
#[cfg(feature = "kernel")]
pub mod kernel;
mod names;
pub mod plan;
pub mod policies;
mod scope;
mod sharing;
mod state;

pub use intent::{
    Engine, Fwmark, Intent, LocalEndpoint, Mesh, NetworkIntent, PhysicalIntent, Ports,
    RemoteEndpoint, RemoteRouter, Tunnels, Underlay, Uplink,
};
pub use names::{
    LINK_GROUP, TUNNEL, engine_link_name, engine_name, port_mac, port_name, uplink_name,
};
pub use nft::{
    Chain, Element, Elements, Family, Rules, Ruleset, Set, Shape, Table, Tables, Value, element,
    elements_diff, table_script, texts,
};
pub use scope::Scope;
pub use sharing::{BRIDGE, Parent, Sharing, Tagged};
pub use state::{
    FdbEntry, Hop, Link, LinkKind, Namespace, NetnsKey, NodeState, PolicyRule, Port, PublicKey,
    RouteKey, Secret, Vxlan, Wireguard, WireguardPeer,
};
pub use words::{MacAddr, link_local};
