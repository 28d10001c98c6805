//! Tests of the nftables tables: as snapshots and, with root, in the kernel.

mod common;
mod golden;
mod mesh;
mod sandbox;
