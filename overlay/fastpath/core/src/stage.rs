//! The flow stage: decides about each packet that enters a network on this host.
//!
//! It verifies the sender, finds or opens the packet's flow, and checks the policies in the direction
//! in which that flow was opened. Every packet is checked, so a changed policy applies at once.
//!
//! The stage changes no byte of a packet. It returns a [`Verdict`], on which the network's rules act.
//! They deliver a packet to an isolated endpoint only with [`Verdict::Request`] or
//! [`Verdict::Reply`], so whatever the stage has not seen or understood fails closed.

mod check;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod headers;
pub mod maps;
pub mod table;
#[cfg(test)]
mod tests;
mod verdict;

pub use check::{Origin, check};
pub use verdict::Verdict;
