//! The flow stage in the kernel, on networks that the crate `overlay` has built. The tests need root.

#[path = "../../../tests/kernel/common/mod.rs"]
mod common;
mod connections;
mod differential;
#[path = "../../core/src/stage/fuzz/packets.rs"]
mod packets;
mod stage;
mod wires;
