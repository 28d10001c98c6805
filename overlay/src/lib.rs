//! The data plane of one host: desired state, observed state, and the plan that turns one into the
//! other.
//!
//! [`Intent`] lists the networks and endpoints of this host. The pure core turns it into a
//! [`NodeState`] (links, addresses, routes, FDB entries, neighbours, nftables tables and sysctls,
//! per namespace), and diffs two states into a [`plan`]. The `kernel` module (feature `kernel`)
//! observes the real state and applies plans.
//!
//! Other crates assign addresses and build the rules of services. Those rules arrive as [`Rules`],
//! and share one table per namespace and family with this crate's own.
//!
//! ```
//! use overlay::{NodeState, plan, samples};
//!
//! let intent = samples::intent([192, 0, 2, 1].into());
//! let desired = NodeState::from_intent(&intent);
//! let plan = plan::diff(&desired, &NodeState::default());
//! assert_eq!(plan.to_string(), "host: write table inet overlayd (0 elements)\n");
//! assert!(plan::diff(&desired, &desired).is_empty());
//! ```
#![doc = include_str!("../README.md")]

mod build;
pub mod flow_counters;
pub mod forwarding;
pub mod high_ports;
pub mod host_routing;
mod intent;
#[cfg(feature = "kernel")]
pub mod kernel;
mod members;
mod names;
mod observed;
pub mod outbound;
pub mod plan;
pub mod policies;
pub mod samples;
mod scope;
mod sharing;
mod state;

pub use intent::{
    EgressRouters, Engine, Fwmark, HubLink, Intent, LocalEndpoint, Mesh, NetworkIntent,
    PhysicalIntent, Ports, RemoteEndpoint, RemoteRouter, TrustedRoutes, Tunnels, Underlay, Uplink,
};
pub use intent::{IPV6_MIN_MTU, PathLimit};
pub use members::Members;
pub use names::{
    BRIDGE as NETWORK_BRIDGE, HANDOFF, HUB_LINK, LINK_GROUP, SECOND_TUNNEL, TUNNEL, UPLINK,
    engine_link_name, engine_name, handoff_name, is_handoff, port_mac, port_name, uplink_name,
};
pub use nft::{
    Chain, Element, Elements, Family, MUTE_EVENTS, Rules, Ruleset, Set, Shape, Table, Tables,
    Value, element, elements_diff, table_script, texts,
};
pub use observed::{Flow, HostLink};
pub use scope::Scope;
pub use sharing::{BRIDGE, Parent, Sharing, Vlan};
pub use state::{
    FdbEntry, Hop, Link, LinkKind, Namespace, NetnsKey, NodeState, PolicyRule, Port, PublicKey,
    RouteKey, Secret, Vxlan, Wireguard, WireguardPeer,
};
pub use types::{MacAddr, link_local};
