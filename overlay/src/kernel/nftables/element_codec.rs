//! Encodes and decodes set elements for netlink.
//!
//! Each part of a concatenation is padded to 4 bytes. Decoding needs the kernel's description of
//! the set, where key and data types are `nft`'s type numbers, 6 bits per part. The type *integer*
//! is never concatenated, and its length identifies its `Value` variant.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nft::{Element, Value};
use types::MacAddr;

use super::constants::{ELEMENT_DATA, ELEMENT_KEY, ELEMENT_KEY_END, SET_FLAGS, VALUE};
use crate::kernel::netlink::netfilter::{Attributes, attribute, be32, text_of};

/// `linux/netfilter/nf_tables.h` NFTA_SET: type and length.
const SET_KEY: [u16; 2] = [4, 5];
const SET_DATA: [u16; 2] = [6, 7];
/// NFT_SET.
const INTERVAL: u32 = 4;
const MAP: u32 = 8;
/// NFT_DATA_VERDICT, NFTA_DATA_VERDICT, NFTA_VERDICT and NFT_GOTO.
const VERDICT_TYPE: u32 = 0xffff_ff00;
const VERDICT: u16 = 2;
const VERDICT_CODE: u16 = 1;
const VERDICT_CHAIN: u16 = 2;
const GOTO: [u8; 4] = (-4_i32).to_be_bytes();
/// IFNAMSIZ, including the NUL terminator.
const IFNAME_BYTES: usize = 16;
/// `nft`'s number of the type *integer*.
const INTEGER: u32 = 4;

/// Encodes an element (`NFTA_SET_ELEM`), or only its key if the value is empty.
pub(crate) fn attributes(key: &[Value], value: &[Value]) -> Attributes {
    let data = |parts, end| Attributes::default().put(VALUE, &encode(parts, end));
    let mut element = Attributes::default().nest(ELEMENT_KEY, &data(key, IpNet::network));
    if key.iter().any(|part| matches!(part, Value::Prefix(_))) {
        element = element.nest(ELEMENT_KEY_END, &data(key, IpNet::broadcast));
    }
    match value {
        [] => element,
        [Value::Goto(chain)] => {
            let goto = Attributes::default().put(VERDICT_CODE, &GOTO).text(VERDICT_CHAIN, chain);
            element.nest(ELEMENT_DATA, &Attributes::default().nest(VERDICT, &goto))
        }
        _ => element.nest(ELEMENT_DATA, &data(value, IpNet::network)),
    }
}

/// Encodes a concatenation. `end` selects the first or last address of each prefix.
fn encode(parts: &[Value], end: fn(&IpNet) -> IpAddr) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16 * parts.len());
    for part in parts {
        let mut address = |address| match address {
            IpAddr::V4(address) => bytes.extend(address.octets()),
            IpAddr::V6(address) => bytes.extend(address.octets()),
        };
        match part {
            Value::Address(one) => address(*one),
            Value::Prefix(net) => address(end(net)),
            Value::Mac(mac) => bytes.extend(mac.0),
            Value::Raw(raw) => bytes.extend(raw),
            Value::Name(name) => {
                bytes.extend(name.bytes().chain([0; IFNAME_BYTES]).take(IFNAME_BYTES));
            }
            Value::Protocol(number) => bytes.push(*number),
            Value::Port(port) => bytes.extend(port.to_be_bytes()),
            Value::Number(number) => bytes.extend(number.to_ne_bytes()),
            Value::Zone(zone) => bytes.extend(zone.to_ne_bytes()),
            Value::Goto(_) => {}
        }
        if parts.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    bytes
}

/// How the elements of one set or map are read.
#[derive(Debug)]
pub(crate) struct Layout {
    key: Vec<Part>,
    /// `None` for verdicts.
    value: Option<Vec<Part>>,
    /// Whether the addresses in keys are prefixes.
    ranges: bool,
}

/// A part's padded length in bytes, and its decoder.
type Part = (usize, fn(&[u8]) -> Option<Value>);

impl Layout {
    /// Parses the kernel's description of a set; `None` for a kind of set that overlayd never
    /// creates.
    pub(crate) fn read(set: &[u8]) -> Option<Self> {
        let number = |kind| attribute(set, kind).and_then(be32);
        let side = |[kind, length]: [u16; 2]| parts(number(kind)?, number(length)? as usize);
        let flags = number(SET_FLAGS).unwrap_or_default();
        let value = match number(SET_DATA[0]) {
            _ if flags & MAP == 0 => Some(Vec::new()),
            Some(VERDICT_TYPE) => None,
            _ => Some(side(SET_DATA)?),
        };
        let key = side(SET_KEY)?;
        let ranges = flags & INTERVAL != 0;
        // An interval set is supported only if its key is a concatenation. Otherwise the kernel
        // stores each interval as two elements.
        (!ranges || key.len() > 1).then_some(Self { key, value, ranges })
    }

    /// Decodes an element; `None` if overlayd would never write it.
    pub(crate) fn element(&self, element: &[u8]) -> Option<Element> {
        let bytes = |kind| attribute(attribute(element, kind)?, VALUE);
        let first = bytes(ELEMENT_KEY)?;
        let last = bytes(ELEMENT_KEY_END).unwrap_or(first);
        let mut key = decode(&self.key, first)?;
        if self.ranges {
            let ends = key.into_iter().zip(decode(&self.key, last)?);
            key = ends.map(|(first, last)| range(first, last)).collect::<Option<_>>()?;
        }
        let value = match &self.value {
            Some(parts) => decode(parts, bytes(ELEMENT_DATA).unwrap_or_default())?,
            None => {
                let verdict = attribute(attribute(element, ELEMENT_DATA)?, VERDICT)?;
                attribute(verdict, VERDICT_CODE).filter(|code| **code == GOTO)?;
                vec![Value::Goto(text_of(attribute(verdict, VERDICT_CHAIN)?).into())]
            }
        };
        // The key must round-trip, or the element could not be deleted.
        let is_all =
            encode(&key, IpNet::network) == first && encode(&key, IpNet::broadcast) == last;
        Some(Element::new(&key, &value)).filter(|element| is_all && element.is_plain())
    }
}

/// Splits a concatenated type of `length` bytes into its parts.
fn parts(kind: u32, length: usize) -> Option<Vec<Part>> {
    let kinds = (0..5).rev().map(|n| kind >> (6 * n) & 0x3f).skip_while(|kind| *kind == 0);
    let integer_bytes = if kind == INTEGER { length } else { 0 };
    kinds.map(|kind| part(kind, integer_bytes)).collect()
}

/// The part for an `nft` type number. `integer_bytes` is the length if the type is an integer.
fn part(kind: u32, integer_bytes: usize) -> Option<Part> {
    Some(match (kind, integer_bytes) {
        (7, _) => (4, |b| Some(Value::Address(Ipv4Addr::from(*b.first_chunk()?).into()))),
        (8, _) => (16, |b| Some(Value::Address(Ipv6Addr::from(*b.first_chunk::<16>()?).into()))),
        (9, _) => (8, |b| Some(Value::Mac(MacAddr(*b.first_chunk()?)))),
        (12, _) => (4, |b| Some(Value::Protocol(*b.first()?))),
        (13, _) => (4, |b| Some(Value::Port(u16::from_be_bytes(*b.first_chunk()?)))),
        (41, _) => (16, |b| Some(Value::Name(text_of(b.get(..IFNAME_BYTES)?).into()))),
        (19 | 23, _) => (4, |b| Some(u32::from_ne_bytes(*b.first_chunk()?).into())),
        (INTEGER, 2) => (4, |b| Some(Value::Zone(u16::from_ne_bytes(*b.first_chunk()?)))),
        (INTEGER, 16) => (16, |b| Some(Value::Raw(*b.first_chunk()?))),
        _ => return None,
    })
}

fn decode(parts: &[Part], mut bytes: &[u8]) -> Option<Vec<Value>> {
    let next = |(length, read): &Part| {
        let value = read(bytes);
        bytes = bytes.get(*length..).unwrap_or_default();
        value
    };
    parts.iter().map(next).collect()
}

/// The smallest prefix that covers an address range. For other types it returns `first`.
fn range(first: Value, last: Value) -> Option<Value> {
    let (Value::Address(from), Value::Address(to)) = (&first, last) else { return Some(first) };
    let mut around = std::iter::successors(Some(IpNet::from(*from)), IpNet::supernet);
    around.find(|net| net.contains(&to)).map(Value::Prefix)
}

#[cfg(test)]
mod tests;
