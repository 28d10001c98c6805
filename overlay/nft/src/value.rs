//! The typed parts of keys and values, and their `nft` syntax.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use types::MacAddr;
use types::spec::Protocol;

/// One part of a key or a value, by its type in `nft(8)`, "Data types". Prints as `nft` reads it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// `ipv4_addr` or `ipv6_addr`.
    Address(IpAddr),
    /// An address or a prefix in a set with `flags interval`.
    Prefix(IpNet),
    /// `ether_addr`.
    Mac(MacAddr),
    /// `ifname`.
    Name(Box<str>),
    /// `inet_proto`, by its number at IANA.
    Protocol(u8),
    /// `inet_service`.
    Port(u16),
    /// `mark` or `classid`, the type of `meta priority`.
    Number(u32),
    /// A conntrack zone, in a map that declares a big-endian integer of 16 bits for it.
    ///
    /// `nft` 0.9.8 stores every integer value of a map as big-endian, even one declared as
    /// `ct zone`. The kernel reads zones in host byte order, so on a little-endian host the zone is
    /// printed with its bytes swapped.
    Zone(u16),
    /// The bytes of a raw payload match, `@th,OFFSET,128`.
    Raw([u8; 16]),
    /// The verdict that goes to this chain.
    Goto(Box<str>),
}

impl Value {
    /// Whether `nft` parses it as a single word. Interface names in a container are untrusted.
    pub fn is_plain(&self) -> bool {
        let (Self::Name(name) | Self::Goto(name)) = self else { return true };
        !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_".contains(&b))
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut number = |n: u128| if n <= 0xffff { write!(f, "{n}") } else { write!(f, "{n:#x}") };
        match self {
            Self::Port(n) => number((*n).into()),
            Self::Zone(n) => number(u16::from_be_bytes(n.to_ne_bytes()).into()),
            Self::Number(n) => number((*n).into()),
            Self::Raw(bytes) => number(u128::from_be_bytes(*bytes)),
            Self::Address(address) => address.fmt(f),
            Self::Prefix(net) if net.prefix_len() == net.max_prefix_len() => net.addr().fmt(f),
            Self::Prefix(net) => net.fmt(f),
            Self::Mac(mac) => mac.fmt(f),
            Self::Name(name) if is_usual(name) => f.write_str(name),
            Self::Name(name) => write!(f, "\"{name}\""),
            Self::Goto(chain) => write!(f, "goto {chain}"),
            Self::Protocol(n) => match PROTOCOLS.iter().find(|(_, number)| number == n) {
                Some((name, _)) => f.write_str(name),
                None => n.fmt(f),
            },
        }
    }
}

/// Whether a name follows overlayd's naming scheme. `nft` could parse any other as a keyword, such
/// as `log`, or as a number.
fn is_usual(name: &str) -> bool {
    ["eth", "ov-", "p"].iter().any(|start| name.starts_with(start))
        && name.contains(|c: char| c.is_ascii_digit())
}

macro_rules! value_from {
    ($($type:ty => $make:expr;)*) => {$(
        impl From<$type> for Value {
            fn from(value: $type) -> Self {
                $make(value)
            }
        }
    )*};
}

value_from! {
    IpAddr => Self::Address;
    IpNet => |net: IpNet| Self::Prefix(net.trunc());
    MacAddr => Self::Mac;
    &str => |name: &str| Self::Name(name.into());
    Protocol => |protocol: Protocol| Self::Protocol(protocol.number());
    u16 => Self::Port;
    u32 => Self::Number;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_has_one_text() {
        let net = |text: &str| Value::from(text.parse::<IpNet>().expect("a subnet"));
        for (value, text) in [
            (Value::Number(65_535), "65535"),
            (Value::Number(65_537), "0x10001"),
            (Value::Raw(0x242_0000_0005_u128.to_be_bytes()), "0x24200000005"),
            (Value::Zone(u16::from_ne_bytes([1, 0])), "256"),
            (net("10.0.1.7/24"), "10.0.1.0/24"),
            (net("10.0.1.7/32"), "10.0.1.7"),
            (Protocol::Sctp.into(), "sctp"),
            (Value::Protocol(200), "200"),
            ("eth1".into(), "eth1"),
            ("ether".into(), "\"ether\""),
        ] {
            assert_eq!(value.to_string(), text);
        }
    }

    #[test]
    fn names_with_nft_syntax_are_not_plain() {
        assert!(Value::from("ov-1_a.b").is_plain());
        for odd in ["a\ninclude", "a;b", "a}", "\"a", "$a", "@a", "#a", "a,b", "a\\", "é", "a*", ""]
        {
            assert!(!Value::from(odd).is_plain() && !Value::Goto(odd.into()).is_plain(), "{odd:?}");
        }
    }
}
