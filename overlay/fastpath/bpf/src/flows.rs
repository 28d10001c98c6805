//! Keeps the [flow cache](fastpath_core::flow) in its maps.

use fastpath_core::flow::{Candidate, Flow, FlowKey, Verdict};
use fastpath_core::frame::Frame;
use fastpath_core::tables::Flag;
use fastpath_core::wire::UDP;
use kernel::{Packet, Value, tick};

use crate::maps;

/// Bits of `tc_index`, which tell `from_router` about a packet that has passed the router.
pub(crate) mod annotation {
    pub(crate) const PROPOSED: u32 = 1;
    pub(crate) const FROM_UPLINK: u32 = 2;
    pub(crate) const TO_EXTERNAL: u32 = 4;
}

pub(crate) fn open_untracked(candidate: &mut Candidate) -> bool {
    candidate.flow.is_untracked = Flag::new(true);
    maps::cache_flow(candidate)
}

/// Whether the packet may skip the router. It takes `flow`, because it may delete that.
pub(crate) fn continues(mut flow: Value<Flow>, candidate: &Candidate, frame: &Frame) -> bool {
    let verdict = flow.follow(&candidate.flow, frame, tick());
    if matches!(verdict, Verdict::PassLast | Verdict::Forget) {
        maps::forget_flow(&candidate.key);
    }
    matches!(verdict, Verdict::Pass | Verdict::PassLast)
}

/// Tells `from_router` about a packet that is declined.
pub(crate) fn propose(packet: Packet, candidate: &Candidate) {
    if let Some(mut proposal) = maps::proposal() {
        *proposal = *candidate;
        packet.set_tc_index(packet.tc_index() | annotation::PROPOSED);
    }
}

/// Caches the flow of a packet that the router has forwarded, and returns whether it has.
pub(crate) fn learn(candidate: &mut Candidate, frame: &Frame, is_confirmed: bool) -> bool {
    if is_confirmed && candidate.flow.confirm(frame, tick()) {
        return maps::cache_flow(candidate);
    }
    record_routed(&candidate.key, frame);
    false
}

/// Updates a cached flow for a packet that the router has forwarded.
pub(crate) fn record_routed(key: &FlowKey, frame: &Frame) {
    let Some(mut flow) = maps::flow(key) else { return };
    if frame.protocol == UDP {
        flow.reply_tick = tick();
    } else {
        // Another CPU has just cached the connection, but this segment may have shortened its
        // conntrack timeout.
        maps::forget_flow(key);
    }
}
