//! Reads and writes the `overlayd` nftables tables. The `nft` program writes whole tables;
//! everything else uses netlink.

mod constants;
pub(super) mod drop_counters;
mod element_codec;
pub(super) mod flow_reader;
pub(super) mod learned;
pub(super) mod nft_program;
pub(super) mod reader;
mod set_counters;
pub(super) mod trace;
pub(super) mod traffic_reader;
pub(super) mod writer;
