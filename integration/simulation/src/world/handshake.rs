//! A model of dialling: the QUIC handshake and the exchange of hellos, as four flights.

use std::time::Duration;

use gossip::node::{ConnectionId, DialId, DialResult, Handshake, Refusal, VerifiedPeer};

use super::process::Process;
use super::transport::{Flight, Message, Step};
use super::{Event, Input, ProcessId, World};
use crate::cost;
use crate::network::{HostId, address_of};

impl World {
    pub(super) fn dial(&mut self, process: &mut Process, dial: DialId, to: HostId) {
        process.dials.insert(dial);
        let timeout = Event::Input(process.id, Input::DialTimeout(dial));
        self.queue.push(process.core.now + DIAL_TIMEOUT, timeout);
        self.send_handshake(process, to, Step::Initial(dial));
    }

    pub(super) fn receive_handshake(&mut self, process: &mut Process, from: ProcessId, step: Step) {
        process.core.spend(cost::HANDSHAKE_FLIGHT);
        let answer = match step {
            Step::Initial(dial) => Step::Accepted(dial, from),
            Step::Accepted(dial, dialler) if process.is_dialling(dialler, dial) => {
                Step::Hello(dial, Box::new(process.node.hello().clone()))
            }
            Step::Hello(dial, hello) => {
                Step::Verdict(dial, from, self.accept(process, from, *hello))
            }
            Step::Verdict(dial, dialler, result) if process.is_dialling(dialler, dial) => {
                process.dials.remove(&dial);
                if let DialResult::Connected(handshake) = &result {
                    self.dialled(handshake.connection.0);
                }
                if process.node.handle_dialled(&mut process.core, dial, result) {
                    let peer = self.hosts[from.host].identity.node;
                    self.check_removed(process.id.host, "connected to", |removed| removed == peer);
                }
                return;
            }
            _ => return,
        };
        self.send_handshake(process, from.host, answer);
    }

    /// Offers a new connection to the node. Returns the result for the dialler.
    fn accept(
        &mut self,
        process: &mut Process,
        dialler: ProcessId,
        hello: VerifiedPeer,
    ) -> DialResult {
        let (host, peer) = (process.id.host, hello.node());
        let connection = ConnectionId(self.next_serial());
        let [own, other] = [host, dialler.host].map(|host| self.hosts[host].identity.level);
        let level = own.min(other);
        let handshake = |peer, host| Handshake {
            connection,
            address: address_of(host),
            observed: None,
            level,
            peer,
        };
        match process.node.handle_incoming(&mut process.core, handshake(hello, dialler.host)) {
            Ok(()) => {
                self.check_removed(host, "accepted", |removed| removed == peer);
                self.accepted(process, dialler, connection.0);
                DialResult::Connected(Box::new(handshake(process.node.hello().clone(), host)))
            }
            Err(Refusal::Removed(records)) => {
                DialResult::Removed { by: process.node.id(), records }
            }
            Err(_) => DialResult::Failed,
        }
    }

    fn send_handshake(&mut self, process: &mut Process, to: HostId, step: Step) {
        process.core.spend(cost::HANDSHAKE_FLIGHT);
        let flight =
            Flight::new(process, to, Message::Handshake(step), HANDSHAKE_LEN / 4, DIAL_TIMEOUT);
        self.transmit(process.core.now, flight);
    }
}

impl Process {
    pub(super) fn dial_timed_out(&mut self, dial: DialId) {
        if self.dials.remove(&dial) {
            self.node.handle_dialled(&mut self.core, dial, DialResult::Failed);
        }
    }

    fn is_dialling(&self, dialler: ProcessId, dial: DialId) -> bool {
        dialler == self.id && self.dials.contains(&dial)
    }
}

/// The bytes of a handshake in both directions, with the admission chains.
const HANDSHAKE_LEN: usize = 7000;
/// The default dial timeout of `gossip::net`. Its longer one for range requests is not modelled.
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
