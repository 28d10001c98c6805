//! Which flows end that connection tracking still sends where nothing new goes.

mod clocks;
mod namespaces;
mod rules;

pub use clocks::{Clocks, Draining, Ruled};
pub use namespaces::Namespaces;
pub use rules::{Due, Rules};
