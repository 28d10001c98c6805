//! Which flows end that connection tracking still sends where nothing new goes.

mod clocks;
mod rules;

pub use clocks::{Clocks, Draining, Ruled};
pub use rules::{Compared, Rules};
