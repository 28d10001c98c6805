//! Passes the messages of peers to the replica, and encrypts and decrypts its datagrams.

use std::net::SocketAddr;

use types::NodeId;

use super::addresses::ContactKind;
use super::interface::{Environment, Output};
use super::{Node, facts_of};
use crate::record::Record;
use crate::sealed::{OpenOutcome, Sealer};
use crate::sync::{SyncReply, SyncRequest};

impl Node {
    /// Takes an encrypted datagram from the address `from`.
    pub fn handle_datagram(
        &mut self,
        env: &mut dyn Environment,
        from: SocketAddr,
        datagram: &[u8],
    ) {
        let now = env.now();
        if let Some(sender) = Sealer::claimed_sender(datagram) {
            self.load_key(sender);
        }
        match self.sealer.open(now, from, datagram) {
            OpenOutcome::Swim { from: node, payload } => {
                self.prove(env, node, from, ContactKind::InPassing);
                self.dialler.clear_backoff(node);
                self.replica.handle_swim(now, node, &payload);
            }
            OpenOutcome::Reply(datagrams) => {
                let reply = |bytes| Output::Datagram { to: from, bytes };
                self.outputs.extend(datagrams.into_iter().map(reply));
            }
            OpenOutcome::Nothing => {}
        }
    }

    /// Takes records that a peer pushed. They may wait until
    /// [`handle_timeout`](Self::handle_timeout).
    pub fn handle_push(&mut self, env: &mut dyn Environment, from: NodeId, records: Vec<Record>) {
        let now = env.now();
        self.pool.touch(now, from);
        self.replica.handle_push(now, env.unix_ms(), from, records);
    }

    /// Answers a peer's anti-entropy request.
    #[must_use]
    pub fn handle_request(
        &mut self,
        env: &mut dyn Environment,
        from: NodeId,
        request: SyncRequest,
    ) -> SyncReply {
        let now = env.now();
        self.pool.touch(now, from);
        self.replica.handle_request(now, from, request)
    }

    /// Takes the reply to an [`Output::Request`], and the peer's wall clock at that moment.
    pub fn handle_reply(
        &mut self,
        env: &mut dyn Environment,
        from: NodeId,
        reply: SyncReply,
        their_unix_ms: u64,
    ) {
        let ours = env.unix_ms();
        self.replica.saw_clock(from, their_unix_ms.wrapping_sub(ours).cast_signed());
        self.replica.handle_reply(env.now(), ours, from, reply);
    }

    /// Notes that an [`Output::Request`] got no reply.
    pub fn handle_failed(&mut self, env: &mut dyn Environment, to: NodeId) {
        self.replica.handle_failed(env.now(), to);
    }

    /// Notes that a peer sent an agent's request or response.
    pub fn handle_heard(&mut self, env: &mut dyn Environment, from: NodeId) {
        let now = env.now();
        self.pool.touch(now, from);
        self.replica.heard_from(now, from);
    }

    pub(super) fn send_datagram(&mut self, env: &dyn Environment, to: NodeId, packet: &[u8]) {
        self.load_key(to);
        let address = self.address_of(env, to);
        if let Some((to, bytes)) = address.zip(self.sealer.seal(to, packet)) {
            self.outputs.push_back(Output::Datagram { to, bytes });
        }
    }

    /// Loads a member's key into the sealer when its first datagram is handled, so that the sealer
    /// keeps no state for members without traffic.
    fn load_key(&mut self, node: NodeId) {
        if !self.sealer.has_peer(node)
            && node != self.id()
            && let Some(facts) = facts_of(&self.state, node)
        {
            self.sealer.set_peer(node, facts.seal);
        }
    }
}
