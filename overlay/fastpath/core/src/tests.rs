//! Tests against packets that are built byte by byte, with checksums over their whole content.

mod flow;
mod frame;
mod packets;
mod policy;
mod vxlan;
