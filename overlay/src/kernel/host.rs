//! Facts and settings of the host or the current namespace: addresses, routes, parent links, port
//! owners and sysctls.

pub mod current_netns;
pub mod engine_settings;
pub(super) mod forwarding;
pub(super) mod parent_links;
pub(super) mod path_mtu_cache;
pub(super) mod port_owners;
pub(super) mod routing;
pub(super) mod sysctl_files;
pub(super) mod sysctls;
pub(super) mod tcp_listeners;
mod underlay_mtu;
pub(super) mod underlay_routes;
mod uplinks;
