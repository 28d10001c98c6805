//! The types and decisions of the eBPF programs, without the kernel.
//!
//! The programs and the agent share the maps' keys and values from here. The functions take packet
//! headers, map entries and the time as arguments, so their tests run on the host.
//!
//! No function may panic or loop without a constant bound, because the verifier would refuse it.
//! Run `bpf/build.sh` after a change.

#![cfg_attr(not(any(test, feature = "fuzzing")), no_std)]

pub mod checksum;
pub mod flow;
pub mod frame;
pub mod icmp;
pub mod policy;
pub mod stage;
pub mod tables;
pub mod vxlan;
pub mod wire;

#[cfg(feature = "aya")]
mod pod;
#[cfg(test)]
mod tests;
