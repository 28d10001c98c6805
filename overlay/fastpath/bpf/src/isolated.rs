//! Decides which packets of isolated endpoints may skip the network's router.
//!
//! A handshake skips it only if the chain `policy_begun` would pick the connection up in the right
//! direction. That needs an ephemeral client port. If the server's port is ephemeral too, the
//! direction follows only from the current policies. Such a connection is *provisional*: the agent
//! makes it a tracked flow within a second, and before the policies change.

use fastpath_core::flow::{Candidate, Flow};
use fastpath_core::frame::Frame;
use fastpath_core::policy::{Server, is_client_port};
use fastpath_core::tables::Endpoint;
use fastpath_core::wire::{End, SYN};
use kernel::{Packet, tick};

use crate::flows::{continues, open_untracked, propose};
use crate::maps;

/// The two endpoints of a packet, of which at least one is isolated.
#[derive(Clone, Copy)]
pub(crate) struct Pair<'a> {
    pub(crate) vni: u32,
    pub(crate) from: &'a Endpoint,
    pub(crate) to: &'a Endpoint,
}

impl Pair<'_> {
    /// Whether a TCP or UDP packet may skip the router.
    pub(crate) fn passes(self, packet: Packet, frame: &Frame) -> bool {
        if !frame.has_hops_left() {
            return false;
        }
        let mut candidate = Candidate::isolated(self.vni, self.from, self.to, frame);
        let has_client_port = |end| is_client_port(frame.port(end));
        if frame.control_flags() == SYN && self.to.is_isolated() && has_client_port(End::Source) {
            let is_allowed = self.allows(End::Destination, frame);
            if !has_client_port(End::Destination)
                || is_allowed && self.add_provisional(&mut candidate, frame)
            {
                return is_allowed && open_untracked(&mut candidate);
            }
        }
        if let Some(mut flow) = maps::flow(&candidate.key) {
            let is_provisional = flow.is_untracked.get()
                && has_client_port(End::Source)
                && has_client_port(End::Destination);
            if is_provisional && !flow.follow_provisional(&candidate.flow, frame) {
                maps::remove_provisional(&candidate.key);
            }
            if !self.allows_flow(&flow, &candidate, frame) {
                maps::forget_flow(&candidate.key);
            } else if continues(flow, &candidate, frame) {
                return true;
            }
        }
        propose(packet, &candidate);
        false
    }

    /// Whether a frame that the parser has refused is an ICMP error about an untracked connection
    /// between the two. The router would drop it, because it does not know the connection.
    pub(crate) fn passes_error(self, packet: Packet, frame: &mut Frame) -> bool {
        if !frame.parse_error(packet.len(), |offset, bytes| packet.load(offset, bytes)) {
            return false;
        }
        let candidate = Candidate::isolated(self.vni, self.from, self.to, frame);
        maps::flow(&candidate.key).is_some_and(|flow| {
            flow.is_untracked.get()
                && flow.has_path(&candidate.flow)
                && frame.is_between(self.from, self.to)
                && frame.has_hops_left()
                && self.allows_flow(&flow, &candidate, frame)
        })
    }

    /// Records a SYN's connection as provisional, unless the router could mistake its client for the
    /// server.
    fn add_provisional(self, candidate: &mut Candidate, frame: &Frame) -> bool {
        if !maps::has_lease() || self.from.is_isolated() && self.allows(End::Source, frame) {
            return false;
        }
        candidate.flow.request_tick = tick();
        maps::add_provisional(&candidate.key)
    }

    /// Whether the current rules allow a cached flow.
    fn allows_flow(self, flow: &Flow, candidate: &Candidate, frame: &Frame) -> bool {
        if flow.is_request(&candidate.flow) {
            self.allows(End::Destination, frame)
        } else {
            self.allows(End::Source, frame)
        }
    }

    /// Whether the rules allow a connection to the endpoint at this end of the frame.
    fn allows(self, end: End, frame: &Frame) -> bool {
        let endpoint = match end {
            End::Source => self.from,
            End::Destination => self.to,
        };
        Server { vni: self.vni, endpoint, end }.allows(frame, maps::has_rule)
    }
}
