//! How the elements of a set or map are laid out, and their bytes.
//!
//! What the kernel says of a set tells it: key and data type are `nft`'s numbers of types, 6 bits each where several are joined, the parts padded to
//! 4 bytes. A part of type *integer* has neither length nor byte order of its own: `nft` leaves the expression that it comes from in the set's user
//! data, as triples of type, length and value. What is not known here is left to the `nft` program.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nft::{entry, number, parse_mac, parse_number};
use words::MacAddr;

use super::netfilter::{Attributes, attribute, be32, text_of};

/// `linux/netfilter/nf_tables.h` NFTA_SET.
const SET_FLAGS: u16 = 3;
const SET_KEY_TYPE: u16 = 4;
const SET_KEY_LEN: u16 = 5;
const SET_DATA_TYPE: u16 = 6;
const SET_DATA_LEN: u16 = 7;
const SET_USERDATA: u16 = 13;
/// NFT_SET.
const INTERVAL: u32 = 4;
const MAP: u32 = 8;
/// NFT_DATA_VERDICT.
const DATA_VERDICT: u32 = 0xffff_ff00;
/// NFTA_DATA.
const DATA_VALUE: u16 = 1;
const DATA_IS_VERDICT: u16 = 2;
/// NFTA_VERDICT.
const VERDICT_CODE: u16 = 1;
const VERDICT_CHAIN: u16 = 2;
/// NFT_NAME_MAXLEN, with its zero.
const NAME_BYTES: usize = 256;
/// IFNAMSIZ, with its zero.
const IFNAME_BYTES: usize = 16;

/// User data of a set: byte order of the key (of the data: one more), and what the key (the data) is typed after.
const USER_ORDER: u8 = 0;
const USER_TYPEOF: u8 = 3;
/// `nft`'s byte orders, and expressions.
const HOST_ORDER: u32 = 1;
const NETWORK_ORDER: u32 = 2;
const PAYLOAD: u32 = 7;
const CONCAT: u32 = 13;
const NUMGEN: u32 = 23;
const HASH: u32 = 24;
/// Bits of a payload expression.
const PAYLOAD_BITS: u8 = 4;

/// One part of a key or value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Ipv4,
    Ipv6,
    Mac,
    /// An interface's name, padded with zeros.
    Name,
    /// An IP protocol, by name.
    Protocol,
    /// So many bytes, in network order.
    Big(usize),
    /// So many bytes, in the host's order.
    Native(usize),
}

/// What a key maps to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Data {
    Nothing,
    Verdict,
    Parts(Vec<Part>),
}

/// How the elements of one set or map are laid out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    key: Vec<Part>,
    data: Data,
    /// Parts of keys may be ranges.
    ranges: bool,
}

/// Bytes of a key: where it begins, and in a set of ranges where it ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Key {
    pub(crate) start: Vec<u8>,
    pub(crate) end: Option<Vec<u8>>,
}

impl Layout {
    /// From the kernel's description of a set; `None` if something of it is not known here.
    pub(crate) fn read(set: &[u8]) -> Option<Self> {
        let number = |kind| attribute(set, kind).and_then(be32);
        let flags = number(SET_FLAGS).unwrap_or_default();
        let user = attribute(set, SET_USERDATA).unwrap_or_default();
        let side = |kind, length, which: u8| {
            let order = field(user, USER_ORDER + which).and_then(native);
            let sources = sources(field(user, USER_TYPEOF + which).unwrap_or_default());
            parts(number(kind)?, number(length)? as usize, order, &sources)
        };
        let data = match number(SET_DATA_TYPE) {
            _ if flags & MAP == 0 => Data::Nothing,
            Some(DATA_VERDICT) => Data::Verdict,
            _ => Data::Parts(side(SET_DATA_TYPE, SET_DATA_LEN, 1)?),
        };
        let layout =
            Self { key: side(SET_KEY_TYPE, SET_KEY_LEN, 0)?, data, ranges: flags & INTERVAL != 0 };
        // Ranges of one part alone are kept as two elements each, and numbers of the host's order are turned around first.
        let plain =
            layout.key.len() > 1 && !layout.key.iter().any(|p| matches!(p, Part::Native(_)));
        Some(layout).filter(|layout| !layout.ranges || plain)
    }

    /// Bytes of a key.
    pub(crate) fn key(&self, text: &str) -> Option<Key> {
        if !self.ranges {
            return Some(Key { start: encode(&self.key, text)?, end: None });
        }
        let (mut start, mut end) = (Vec::new(), Vec::new());
        let mut texts = text.split(" . ");
        for part in &self.key {
            let (first, last) = part.range(texts.next()?)?;
            for (bytes, bound) in [(&mut start, first), (&mut end, last)] {
                bytes.extend(bound);
                bytes.resize(bytes.len().next_multiple_of(4), 0);
            }
        }
        texts.next().is_none().then_some(Key { start, end: Some(end) })
    }

    /// The attributes of a value: `NFTA_DATA`.
    pub(crate) fn data(&self, text: &str) -> Option<Attributes> {
        match &self.data {
            Data::Nothing => None,
            Data::Verdict => {
                let (code, chain) = verdict(text)?;
                let mut inner = Attributes::default().put(VERDICT_CODE, &code.to_be_bytes());
                if let Some(chain) = chain {
                    inner = inner.text(VERDICT_CHAIN, chain);
                }
                Some(Attributes::default().nest(DATA_IS_VERDICT, &inner))
            }
            Data::Parts(parts) => {
                Some(Attributes::default().put(DATA_VALUE, &encode(parts, text)?))
            }
        }
    }

    /// Whether keys have values.
    pub(crate) fn is_map(&self) -> bool {
        self.data != Data::Nothing
    }

    /// An element as text, from the bytes of its key and of its key's end, and its value's attributes.
    pub(crate) fn text(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        data: Option<&[u8]>,
    ) -> Option<String> {
        let key = decode(&self.key, start, end.unwrap_or(start))?;
        let data = data.unwrap_or_default();
        Some(match &self.data {
            Data::Nothing => key,
            Data::Verdict => entry(&key, &verdict_text(attribute(data, DATA_IS_VERDICT)?)?),
            Data::Parts(parts) => {
                let value = attribute(data, DATA_VALUE)?;
                entry(&key, &decode(parts, value, value)?)
            }
        })
    }
}

/// The parts of a type that is so many bytes long.
fn parts(kind: u32, length: usize, order: Option<u32>, sources: &[Part]) -> Option<Vec<Part>> {
    let mut kinds: Vec<u32> =
        (0..5).map(|n| kind >> (6 * n) & 0x3f).take_while(|k| *k != 0).collect();
    kinds.reverse();
    let alone = kinds.len() == 1;
    let parts: Option<Vec<Part>> = kinds
        .iter()
        .enumerate()
        .map(|(n, kind)| {
            part(*kind).or_else(|| match (*kind, order) {
                (INTEGER, Some(HOST_ORDER)) if alone => Some(Part::Native(length)),
                (INTEGER, Some(NETWORK_ORDER)) if alone => Some(Part::Big(length)),
                (INTEGER, _) => sources.get(n).copied(),
                _ => None,
            })
        })
        .collect();
    let parts = parts.filter(|parts| parts.iter().all(|p| p.is_sound()))?;
    // What we take it for is as long as the kernel says.
    (!parts.is_empty() && bytes_of(&parts) == length).then_some(parts)
}

/// `nft`'s number of the type *integer*.
const INTEGER: u32 = 4;

/// By `nft`'s number of a type.
fn part(kind: u32) -> Option<Part> {
    Some(match kind {
        7 => Part::Ipv4,
        8 => Part::Ipv6,
        9 => Part::Mac,
        12 => Part::Protocol,
        13 => Part::Big(2),
        19 => Part::Native(4),
        41 => Part::Name,
        _ => return None,
    })
}

/// For each part of a joined type, what an integer there is; parts that are not known are zero bytes long.
fn sources(typeof_: &[u8]) -> Vec<Part> {
    if field(typeof_, 0).and_then(native) != Some(CONCAT) {
        return Vec::new();
    }
    fields(field(typeof_, 1).unwrap_or_default())
        .map(|(_, source)| {
            let bits = || field(field(source, 1)?, PAYLOAD_BITS).and_then(native);
            match field(source, 0).and_then(native) {
                Some(NUMGEN | HASH) => Part::Native(4),
                Some(PAYLOAD) => match bits() {
                    Some(bits) if bits % 8 == 0 => Part::Big(bits as usize / 8),
                    _ => Part::Big(0),
                },
                _ => Part::Big(0),
            }
        })
        .collect()
}

impl Part {
    fn len(self) -> usize {
        match self {
            Self::Ipv4 => 4,
            Self::Ipv6 | Self::Name => IFNAME_BYTES,
            Self::Mac => 6,
            Self::Protocol => 1,
            Self::Big(n) | Self::Native(n) => n,
        }
    }

    fn is_sound(self) -> bool {
        (1..=16).contains(&self.len())
    }

    fn encode(self, text: &str) -> Option<Vec<u8>> {
        Some(match self {
            Self::Ipv4 => text.parse::<Ipv4Addr>().ok()?.octets().into(),
            Self::Ipv6 => text.parse::<Ipv6Addr>().ok()?.octets().into(),
            Self::Mac => parse_mac(text)?.0.into(),
            Self::Name => {
                // A name that ends in `*` is a prefix.
                let fits = !text.is_empty() && text.len() < IFNAME_BYTES;
                let plain = !text.contains(['*', '\\', '"', '\0']);
                let mut bytes = Some(text.as_bytes().to_vec()).filter(|_| fits && plain)?;
                bytes.resize(IFNAME_BYTES, 0);
                bytes
            }
            Self::Protocol => match PROTOCOLS.iter().find(|(name, _)| *name == text) {
                Some((_, number)) => vec![*number],
                None => vec![u8::try_from(parse_number(text)?).ok()?],
            },
            Self::Big(length) => big(parse_number(text)?, length)?,
            Self::Native(length) => {
                let mut bytes = big(parse_number(text)?, length)?;
                if cfg!(target_endian = "little") {
                    bytes.reverse();
                }
                bytes
            }
        })
    }

    /// The first and the last of a range: an address with a prefix length, or two ends. What is not a range is its own first and last.
    fn range(self, text: &str) -> Option<(Vec<u8>, Vec<u8>)> {
        if matches!(self, Self::Ipv4 | Self::Ipv6)
            && let Ok(net) = text.parse::<IpNet>()
        {
            let ends = [net.network(), net.broadcast()].map(|end| self.encode(&end.to_string()));
            let [Some(first), Some(last)] = ends else { return None };
            return Some((first, last));
        }
        let (first, last) = match text.split_once('-') {
            Some(ends) if matches!(self, Self::Ipv4 | Self::Ipv6 | Self::Big(_)) => ends,
            _ => (text, text),
        };
        let (first, last) = (self.encode(first)?, self.encode(last)?);
        (first <= last).then_some((first, last))
    }

    /// A range as `nft` lists it: addresses by prefix length where that says it.
    fn between(self, first: &[u8], last: &[u8]) -> Option<String> {
        if first == last {
            return self.decode(first);
        }
        let differ = unsigned(first.iter()) ^ unsigned(last.iter());
        let whole = differ & differ.wrapping_add(1) == 0 && unsigned(first.iter()) & differ == 0;
        let length = 8 * first.len() - differ.count_ones() as usize;
        Some(match self {
            Self::Ipv4 | Self::Ipv6 if whole => format!("{}/{length}", self.decode(first)?),
            _ => format!("{}-{}", self.decode(first)?, self.decode(last)?),
        })
    }

    fn decode(self, bytes: &[u8]) -> Option<String> {
        Some(match self {
            Self::Ipv4 => Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?).to_string(),
            Self::Ipv6 => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string(),
            Self::Mac => MacAddr(bytes.try_into().ok()?).to_string(),
            Self::Name => text_of(bytes),
            Self::Protocol => match PROTOCOLS.iter().find(|(_, number)| bytes == [*number]) {
                Some((name, _)) => (*name).to_string(),
                None => number((*bytes.first()?).into()),
            },
            Self::Big(_) => number(unsigned(bytes.iter())),
            Self::Native(_) if cfg!(target_endian = "little") => {
                number(unsigned(bytes.iter().rev()))
            }
            Self::Native(_) => number(unsigned(bytes.iter())),
        })
    }
}

/// Names as `nft` prints them, from the system's list of protocols.
const PROTOCOLS: [(&str, u8); 11] = [
    ("icmp", 1),
    ("igmp", 2),
    ("tcp", 6),
    ("udp", 17),
    ("dccp", 33),
    ("gre", 47),
    ("esp", 50),
    ("ah", 51),
    ("ipv6-icmp", 58),
    ("sctp", 132),
    ("udplite", 136),
];

/// Parts are padded where there are several.
fn bytes_of(parts: &[Part]) -> usize {
    match parts {
        [part] => part.len(),
        _ => parts.iter().map(|part| part.len().next_multiple_of(4)).sum(),
    }
}

fn encode(parts: &[Part], text: &str) -> Option<Vec<u8>> {
    let mut texts = text.split(" . ");
    let mut bytes = Vec::with_capacity(bytes_of(parts));
    for part in parts {
        bytes.extend(part.encode(texts.next()?)?);
        if parts.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    texts.next().is_none().then_some(bytes)
}

/// From `start` to `end`, which are the same where there are no ranges.
fn decode(parts: &[Part], mut start: &[u8], mut end: &[u8]) -> Option<String> {
    let mut texts = Vec::new();
    for part in parts {
        let padded = if parts.len() > 1 { part.len().next_multiple_of(4) } else { part.len() };
        let ((first, rest), (last, later)) =
            (start.split_at_checked(padded)?, end.split_at_checked(padded)?);
        texts.push(part.between(&first[..part.len()], &last[..part.len()])?);
        (start, end) = (rest, later);
    }
    (start.is_empty() && end.is_empty()).then(|| texts.join(" . "))
}

/// `linux/netfilter/nf_tables.h` NFT_GOTO and others, `linux/netfilter.h` NF_ACCEPT and NF_DROP.
fn verdict(text: &str) -> Option<(i32, Option<&str>)> {
    let simple = match text {
        "drop" => 0,
        "accept" => 1,
        "continue" => -1,
        "return" => -5,
        _ => {
            let (code, chain) = match text.split_once(' ')? {
                ("jump", chain) => (-3, chain),
                ("goto", chain) => (-4, chain),
                _ => return None,
            };
            let named =
                !chain.is_empty() && chain.len() < NAME_BYTES && !chain.contains([' ', '\0']);
            return named.then_some((code, Some(chain)));
        }
    };
    Some((simple, None))
}

fn verdict_text(attributes: &[u8]) -> Option<String> {
    let chain = || attribute(attributes, VERDICT_CHAIN).map(text_of);
    Some(match be32(attribute(attributes, VERDICT_CODE)?)?.cast_signed() {
        0 => "drop".into(),
        1 => "accept".into(),
        -1 => "continue".into(),
        -5 => "return".into(),
        -3 => format!("jump {}", chain()?),
        -4 => format!("goto {}", chain()?),
        _ => return None,
    })
}

/// The last bytes of a number in network order; `None` if it does not fit.
fn big(n: u128, length: usize) -> Option<Vec<u8>> {
    let bytes = n.to_be_bytes();
    let (high, low) = bytes.split_at_checked(bytes.len().checked_sub(length)?)?;
    high.iter().all(|b| *b == 0).then(|| low.to_vec())
}

fn unsigned<'a>(bytes: impl Iterator<Item = &'a u8>) -> u128 {
    bytes.fold(0, |n, b| n << 8 | u128::from(*b))
}

/// User data: type and length in a byte each, then the value.
fn fields(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let [kind, length, rest @ ..] = bytes else { return None };
        let (value, after) = rest.split_at_checked(usize::from(*length))?;
        bytes = after;
        Some((*kind, value))
    })
}

fn field(bytes: &[u8], wanted: u8) -> Option<&[u8]> {
    fields(bytes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

/// User data has numbers in the host's order.
fn native(value: &[u8]) -> Option<u32> {
    Some(u32::from_ne_bytes(value.try_into().ok()?))
}

#[cfg(test)]
mod tests;
