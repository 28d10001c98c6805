//! The Docker network and IPAM plugin. `driver` handles the requests that the keeper forwards from
//! the plugin socket. `sync` uses the Engine API to mirror networks and to read container names,
//! labels and health.
//!
//! Docker tells a plugin neither a container's name nor its labels, and blocks most calls while it
//! waits for the plugin. An endpoint therefore starts without a name and gets it a moment later. A
//! container's sandbox appears some time after its endpoint has joined. It is then mounted in the
//! run directory, and gets its DNS server and nftables tables before the container's first process
//! needs them.
//!
//! An endpoint's id is derived from the first 16 of the 32 random bytes of Docker's id.

mod compose_events;
mod create;
mod default_routes;
mod details;
mod disabled_ipv6;
mod driver;
mod endpoints;
mod gateways;
mod health;
mod hosts;
mod ifname;
mod image_labels;
mod last_addresses;
mod listening;
mod mirror;
mod multicast;
mod names;
mod networks;
mod ready;
mod repair;
mod replica_addresses;
mod restart;
mod sandbox;
mod several_networks;
mod stopping;
mod sync;
mod unpaused;

pub(crate) use driver::answer;
pub(crate) use ready::wait_for_networks;
pub(crate) use sync::run;
