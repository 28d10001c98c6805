//! Keeps a flow's packets in order when only some of them pass the VXLAN device.
//!
//! The device has a queue on each CPU, and a packet that a program decapsulates would overtake that
//! queue. A packet that is left to the device therefore takes a ticket, and its flow follows it until
//! the latest ticket has left the device. If that packet is dropped or merged, the flow's next packet
//! takes a new ticket.

use fastpath_core::frame::Frame;
use fastpath_core::tables::Flag;
use fastpath_core::wire::End;
use kernel::{Action, Packet, Value};

use crate::maps::{self, Queue};

pub(crate) fn find_queue(frame: &Frame) -> Option<Value<Queue>> {
    let ports = u32::from(frame.port(End::Source).0 ^ frame.port(End::Destination).0);
    maps::queue(ports ^ ports >> 8)
}

/// Declines a packet with a ticket. That is never 0, and is in `tc_index`, because the device clears
/// the mark.
pub(crate) fn leave_to_device(packet: Packet, queue: &mut Queue) -> Action {
    queue.is_occupied = Flag::new(true);
    queue.ticket = queue.ticket.wrapping_add(2) | 1;
    packet.set_tc_index(queue.ticket.into());
    Action::DECLINE
}

pub(crate) fn return_ticket(packet: Packet, frame: &Frame) {
    if let Some(mut queue) = find_queue(frame)
        && u32::from(queue.ticket) == packet.tc_index()
    {
        queue.is_occupied = Flag::new(false);
    }
}
