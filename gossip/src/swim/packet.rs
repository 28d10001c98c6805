//! Encodes SWIM packets, and filters them before foca sees them.
//!
//! ```text
//! +--------+-----------+----------+-- - -
//! | header | count u16 | member 1 | …        header, member: gossip::wire; count: big endian, as foca writes it;
//! +--------+-----------+----------+-- - -    a packet without members ends after the header
//! ```
//!
//! The sender that a packet names must be the node whose key encrypted it. Updates about nodes that
//! are not admitted are removed, and a packet whose header names such a node is dropped, so foca
//! never learns of those nodes.

use std::borrow::Cow;

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member, Message};
use types::NodeId;

use super::SwimId;
use crate::wire::{self, DecodeError};

/// foca's codec, implemented with `gossip::wire`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WireCodec;

/// Why bytes were not encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    /// The packet is full; nothing was written.
    #[error("{len} bytes do not fit in {room}")]
    NoRoom { len: usize, room: usize },
    /// Not a header or member.
    #[error("not a SWIM packet")]
    Decode(#[source] DecodeError),
}

impl Codec<SwimId> for WireCodec {
    type Error = CodecError;

    fn encode_header(
        &mut self,
        header: &Header<SwimId>,
        buf: impl BufMut,
    ) -> Result<(), CodecError> {
        put(&wire::encode(header), buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<SwimId>, CodecError> {
        take(buf)
    }

    fn encode_member(
        &mut self,
        member: &Member<SwimId>,
        buf: impl BufMut,
    ) -> Result<(), CodecError> {
        put(&wire::encode(member), buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Member<SwimId>, CodecError> {
        take(buf)
    }
}

fn put(bytes: &[u8], mut buf: impl BufMut) -> Result<(), CodecError> {
    let room = buf.remaining_mut();
    if room < bytes.len() {
        return Err(CodecError::NoRoom { len: bytes.len(), room });
    }
    buf.put_slice(bytes);
    Ok(())
}

fn take<T: serde::de::DeserializeOwned>(mut buf: impl Buf) -> Result<T, CodecError> {
    let bytes = buf.chunk();
    let (value, rest) = wire::decode_prefix::<T, MAX_DECODED>(bytes).map_err(CodecError::Decode)?;
    let used = bytes.len() - rest.len();
    buf.advance(used);
    Ok(value)
}

/// Why a packet does not reach foca.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PacketError {
    /// The packet cannot be decoded.
    #[error("malformed")]
    Malformed(#[source] CodecError),
    /// The count of members does not fit the bytes.
    #[error("{left} trailing bytes after the member list")]
    Trailing { left: usize },
    /// The sender in its header is not the authenticated sender.
    #[error("the packet names {claimed} as its sender, but was encrypted by {sealed}")]
    Impostor { claimed: NodeId, sealed: NodeId },
    /// It is for another node, or concerns one that is not admitted.
    #[error("the packet is addressed to another node, or refers to a non-member: {node}")]
    NonMember { node: NodeId },
    /// A message that overlayd does not send.
    #[error("custom broadcasts are not supported")]
    Broadcast,
}

/// A packet that was checked.
pub(crate) struct CheckedPacket<'a> {
    pub(crate) header: Header<SwimId>,
    /// The updates that foca may read.
    pub(crate) members: Vec<Member<SwimId>>,
    /// The packet as received, unless it was changed.
    received: Option<&'a [u8]>,
    /// The highest generation of this node that the packet mentions.
    pub(crate) own_generation: Option<u64>,
    /// Whether the packet proves that its sender receives this node's packets.
    pub(crate) is_answer: bool,
}

impl<'a> CheckedPacket<'a> {
    /// Drops the updates that `keep` refuses.
    pub(crate) fn retain(&mut self, keep: impl FnMut(&Member<SwimId>) -> bool) {
        let before = self.members.len();
        self.members.retain(keep);
        self.received.take_if(|_| self.members.len() != before);
    }

    /// Readdresses the packet to `own` if it is for an earlier identity of this node. foca would
    /// otherwise drop the packet, and send no reply with the new identity. A notice that the
    /// earlier identity is down is not readdressed.
    pub(crate) fn forward_to(&mut self, own: SwimId) {
        let Header { dst, message, .. } = &mut self.header;
        if dst.generation < own.generation
            && !matches!(message, Message::TurnUndead | Message::Announce)
        {
            *dst = own;
            self.received = None;
        }
    }

    /// The bytes for foca.
    pub(crate) fn data(&self) -> Cow<'a, [u8]> {
        self.received.map_or_else(|| encode(&self.header, &self.members).into(), Cow::Borrowed)
    }
}

/// Reads `data`, received from the authenticated node `from`, and leaves out the members that
/// `accept` refuses.
pub(crate) fn check<'a>(
    data: &'a [u8],
    from: NodeId,
    own: NodeId,
    accept: impl Fn(&SwimId) -> bool,
) -> Result<CheckedPacket<'a>, PacketError> {
    let mut rest = data;
    let header = WireCodec.decode_header(&mut rest).map_err(PacketError::Malformed)?;
    if header.src.node != from {
        return Err(PacketError::Impostor { claimed: header.src.node, sealed: from });
    }
    let third = match header.message {
        Message::PingReq { target, .. } | Message::IndirectAck { target, .. } => Some(target),
        Message::IndirectPing { origin, .. } | Message::ForwardedAck { origin, .. } => Some(origin),
        Message::Broadcast => return Err(PacketError::Broadcast),
        _ => None,
    };
    let non_member = [Some(header.src), third].into_iter().flatten().find(|id| !accept(id));
    if let Some(id) = non_member {
        return Err(PacketError::NonMember { node: id.node });
    }
    if header.dst.node != own {
        return Err(PacketError::NonMember { node: header.dst.node });
    }
    let is_answer = matches!(header.message, Message::Ack(_) | Message::Feed);
    let addressed = Some(header.dst).filter(&accept).map(|id| id.generation);
    let count = if rest.len() < 2 { 0 } else { rest.get_u16() };
    let mut members = Vec::new();
    for _ in 0..count {
        members.push(WireCodec.decode_member(&mut rest).map_err(PacketError::Malformed)?);
    }
    if !rest.is_empty() {
        return Err(PacketError::Trailing { left: rest.len() });
    }
    let mentioned = members.iter().map(Member::id).filter(|id| id.node == own && accept(id));
    let own_generation = mentioned.map(|id| id.generation).chain(addressed).max();
    let mut checked =
        CheckedPacket { header, members, received: Some(data), own_generation, is_answer };
    checked.retain(|member| accept(member.id()));
    Ok(checked)
}

/// A packet, as foca would write it.
pub(super) fn encode(header: &Header<SwimId>, members: &[Member<SwimId>]) -> Vec<u8> {
    let mut packet = wire::encode(header);
    packet.put_u16(members.len() as u16);
    packet.extend(members.iter().flat_map(wire::encode));
    packet
}

/// The decoder's input limit. It exceeds any valid packet, and foca rejects longer input first.
const MAX_DECODED: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use foca::State;
    use proptest::prelude::*;

    use super::*;

    fn id(n: u8) -> SwimId {
        SwimId { node: NodeId::from_bytes([n; 16]), generation: 1_700_000_000_000 }
    }

    fn packet(src: SwimId, dst: SwimId, members: &[Member<SwimId>]) -> Vec<u8> {
        let header = Header { src, src_incarnation: 3, dst, message: Message::Gossip };
        let mut bytes = wire::encode(&header);
        bytes.put_u16(members.len() as u16);
        members.iter().for_each(|m| bytes.extend(wire::encode(m)));
        bytes
    }

    fn read(mut data: &[u8]) -> Vec<Member<SwimId>> {
        WireCodec.decode_header(&mut data).expect("a header");
        (0..data.get_u16()).map(|_| WireCodec.decode_member(&mut data).expect("one")).collect()
    }

    #[test]
    fn a_packet_that_names_another_sender_is_refused() {
        let bytes = packet(id(1), id(9), &[]);
        let refused = check(&bytes, id(2).node, id(9).node, |_| true);
        assert!(matches!(refused, Err(PacketError::Impostor { .. })));
    }

    #[test]
    fn unadmitted_members_are_filtered_out() {
        let members = [2, 3, 9].map(|n| Member::new(id(n), 1, State::Suspect));
        let bytes = packet(id(1), id(9), &members);
        let checked = check(&bytes, id(1).node, id(9).node, |m| m.node != id(3).node);
        let checked = checked.expect("well formed");
        assert_eq!(read(&checked.data()), [members[0].clone(), members[2].clone()]);
        assert_eq!(checked.own_generation, Some(id(9).generation));
        let checked = check(&bytes, id(1).node, id(9).node, |m| m.node != id(9).node);
        assert_eq!(checked.expect("well formed").own_generation, None, "not even of ourselves");
    }

    #[test]
    fn an_encode_that_does_not_fit_leaves_the_buffer_clean() {
        let mut room = [0u8; 8];
        let mut buf = &mut room[..];
        let member = Member::new(id(1), 0, State::Alive);
        assert!(WireCodec.encode_member(&member, &mut buf).is_err());
        assert_eq!(buf.remaining_mut(), 8);
        assert_eq!(room, [0; 8]);
    }

    proptest! {
        #[test]
        fn checking_never_panics(data in proptest::collection::vec(any::<u8>(), 0..300), at in 0usize..80) {
            let own = id(9).node;
            let _ = check(&data, id(1).node, own, |_| true);
            let mut valid = packet(id(1), id(9), &[Member::new(id(2), 1, State::Down)]);
            if let (Some(byte), Some(with)) = (valid.get_mut(at), data.first()) {
                *byte = *with;
            }
            let _ = check(&valid, id(1).node, own, |_| true);
        }
    }
}
