//! The stage's results.

const STAMP_PREFIX: u32 = 0x2f77;

/// What the stage has decided about a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Verdict {
    /// The packet is not unicast IP, is malformed, or has a sender or a recipient that cannot be
    /// verified.
    Unchecked,
    /// It may reach the endpoint that has its destination address. It comes from its flow's client,
    /// or the client is unknown.
    Request,
    /// The same, but it comes from the server.
    Reply,
    /// As [`Self::Request`], to an address that no endpoint has.
    OutboundRequest,
    /// As [`Self::Reply`], to an address that no endpoint has.
    OutboundReply,
    /// No policy allows this request.
    Denied,
    /// It belongs to a connection that the policies do not allow, and is not known to be a request.
    Revoked,
    /// It involves an isolated endpoint and belongs to no flow.
    Stray,
    /// It opens a connection with an isolated endpoint, and the table has no room for it.
    Full,
}

impl Verdict {
    /// The value of `meta priority` that passes the verdict to the network's rules.
    ///
    /// A veth device clears that field, so a container cannot set it. The packet mark is taken by
    /// the routing mesh. The low 4 bits are zero, because they select a band of the NIC's qdisc.
    pub const fn stamp(self) -> u32 {
        STAMP_PREFIX << 16 | (self as u32) << 4
    }

    /// Whether a packet's priority is the stamp of any verdict.
    pub const fn is_stamp(priority: u32) -> bool {
        priority >> 16 == STAMP_PREFIX
    }

    /// Whether the packet may be forwarded to or from an isolated endpoint.
    pub const fn passes(self) -> bool {
        matches!(self, Self::Request | Self::Reply | Self::OutboundRequest | Self::OutboundReply)
    }
}
