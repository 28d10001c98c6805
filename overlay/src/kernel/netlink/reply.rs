//! Splits datagrams from the kernel into netlink messages, without decoding their payloads.

use crate::kernel::error::NetlinkError;

/// `linux/netlink.h` NLMSG_ERROR and NLMSG_DONE.
pub(super) const ERROR: u16 = 2;
pub(super) const DONE: u16 = 3;
pub(super) const HEADER_BYTES: usize = 16;

/// A message from the kernel.
pub(super) struct Reply<'a> {
    pub(super) kind: u16,
    pub(super) flags: u16,
    pub(super) sequence: u32,
    pub(super) payload: &'a [u8],
    /// The header and the payload.
    pub(super) bytes: &'a [u8],
}

impl Reply<'_> {
    /// Whether the kernel's list changed during the dump. Any one message may have the flag,
    /// including `NLMSG_DONE`.
    pub(super) fn is_interrupted(&self) -> bool {
        self.kind != ERROR && self.flags & netlink_packet_core::NLM_F_DUMP_INTR != 0
    }

    /// The result in `NLMSG_DONE`. A dump that fails after it has started reports its error here,
    /// not in `NLMSG_ERROR`.
    pub(super) fn dump_result(&self) -> Result<(), NetlinkError> {
        match self.payload.first_chunk().map(|code| i32::from_ne_bytes(*code)) {
            Some(code @ ..0) => Err(NetlinkError { errno: code.wrapping_neg(), message: None }),
            _ => Ok(()),
        }
    }
}

pub(super) fn split(mut bytes: &[u8]) -> impl Iterator<Item = Reply<'_>> {
    std::iter::from_fn(move || {
        let header = bytes.get(..HEADER_BYTES)?;
        let length = u32_at(header, 0) as usize;
        let reply = Reply {
            kind: u16_at(header, 4),
            flags: u16_at(header, 6),
            sequence: u32_at(header, 8),
            payload: bytes.get(HEADER_BYTES..length)?,
            bytes: bytes.get(..length)?,
        };
        bytes = bytes.get(aligned(length)..).unwrap_or_default();
        Some(reply)
    })
}

pub(super) fn aligned(n: usize) -> usize {
    n.div_ceil(4) * 4
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes([bytes[at], bytes[at + 1]])
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}
