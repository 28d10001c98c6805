//! Splits datagrams from the kernel into netlink messages and attributes, and reads their errors.

use crate::kernel::error::NetlinkError;

/// `linux/netlink.h` NLMSG_ERROR and NLMSG_DONE.
pub(super) const ERROR: u16 = 2;
pub(super) const DONE: u16 = 3;
pub(super) const HEADER_BYTES: usize = 16;
/// NLM_F_CAPPED: the ACK echoes only the request's header, followed by attributes.
pub(super) const CAPPED: u16 = 0x100;
pub(super) const EXPLAINED: u16 = 0x200;
/// The extended acknowledgement's text.
pub(super) const MESSAGE: u16 = 1;
/// The two highest bits are not part of an attribute's type.
const TYPE_BITS: u16 = 0x3fff;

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

/// Parses an ACK: the errno, the request's header, then attributes. `None` means success.
pub(super) fn verdict(payload: &[u8], flags: u16) -> Option<NetlinkError> {
    let errno = payload.get(..4).map_or(0, |_| u32_at(payload, 0) as i32).wrapping_neg();
    if errno == 0 {
        return None;
    }
    let request = payload.get(4..8).map_or(0, |b| u32_at(b, 0)) as usize;
    let echo = if flags & CAPPED != 0 { HEADER_BYTES } else { aligned(request) };
    let explained = if flags & EXPLAINED != 0 { payload.get(4 + echo..) } else { None };
    let message = attribute(explained.unwrap_or_default(), MESSAGE).map(text_of);
    Some(NetlinkError { errno, message })
}

/// Iterates over the type and value of each attribute. Stops at the first malformed one.
pub(crate) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let header = bytes.get(..4)?;
        let length = usize::from(u16_at(header, 0));
        let kind = u16_at(header, 2) & TYPE_BITS;
        let value = bytes.get(4..length)?;
        bytes = bytes.get(aligned(length)..).unwrap_or_default();
        Some((kind, value))
    })
}

/// The attribute of that type.
pub(crate) fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

/// Decodes a string with an optional NUL terminator.
pub(crate) fn text_of(value: &[u8]) -> String {
    let text = value.split(|b| *b == 0).next().unwrap_or_default();
    String::from_utf8_lossy(text).into_owned()
}

pub(super) fn aligned(n: usize) -> usize {
    n.div_ceil(4) * 4
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_ne_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}
