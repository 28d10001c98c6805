//! Changes the kernel: executes plans, creates the links that container engines ask for, and tears
//! everything down.

mod engine_links;
mod engine_mtu;
mod engine_routes;
pub(super) mod executor;
mod teardown;
