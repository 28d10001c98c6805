//! Docker: its network and IPAM plugin, and what is learnt by looking at what it runs.
//!
//! ```text
//!   Docker --- plugin socket ---> keeper --- API ---> driver      addresses, endpoints, interfaces
//!                                                       |
//!          <-- networks, containers, events ---------> engine     networks appear there; names, labels, health and ends come from there
//! ```
//! Docker tells a plugin neither a container's name nor its labels, and must not be asked while it waits for an answer: so endpoints begin
//! without a name and get it a moment later. A container's sandbox is there some time after its endpoint has joined: then it is mounted in
//! our run dir too, and has a name server and tables of ours before the container's first process asks.
//!
//! Of Docker's id of an endpoint, 32 random bytes, the first 16 are the endpoint's id in the cluster.

mod create;
mod default_routes;
mod driver;
mod endpoints;
mod health;
mod mirror;
mod names;
mod networks;
mod restart;
mod sandbox;
mod stopping;
mod sync;

pub(crate) use driver::answer;
pub(crate) use sync::run;
