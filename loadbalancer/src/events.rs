//! Turns off the conntrack events that the agent does not need, in sandboxes and routers.
//!
//! The agent listens for deleted entries, to resume open connections that have lost their NAT. Each
//! report costs about 2 % of a short connection. The host's entries keep theirs, because programs
//! such as `conntrackd` and `ulogd` need them. So do those that a sandbox forwards without DNAT.

use nft::{MUTE_EVENTS, Rules};

/// Adds the chains for a sandbox's own connections, except those to services.
pub fn mute_direct_connections(table: &mut Rules) {
    // A NAT chain sees only a connection's first packet, and only if no earlier one has done NAT.
    table.chain("mute_out", Some("type nat hook output priority -105"), [MUTE_EVENTS]);
    let inbound = format!("ct status & dnat == 0 {MUTE_EVENTS}");
    table.chain("mute_in", Some("type nat hook input priority 100"), [inbound]);
}

/// The rule for a connection that has just closed. Only the second FIN leaves such a short timeout,
/// so a half-closed connection is still reported. Resets are left out, because most kernels also
/// shorten the timeout for one that the receiver ignores.
pub(crate) fn mute_closed() -> String {
    format!("tcp flags & (fin | rst) == fin ct expiration < 31s {MUTE_EVENTS}")
}
