//! Programs this host: the reconciler, conntrack cleanup, firewall integration, host DNS and the
//! WireGuard key.

pub(crate) mod conntrack;
pub(crate) mod discovery;
pub(crate) mod engine_mtu;
pub(crate) mod fast_path;
pub(crate) mod firewalls;
pub(crate) mod floating;
pub(crate) mod forwarding;
pub(crate) mod host_dns;
pub(crate) mod listeners;
pub(crate) mod lost_connections;
pub mod neighbour_limits;
pub(crate) mod participation;
mod pass_progress;
pub(crate) mod path_mtu;
pub(crate) mod reconcile;
pub(crate) mod state;
pub(crate) mod time_wait;
pub(crate) mod tunnel_key;
pub(crate) mod uplinks;
