//! Identifiers: fixed bytes, shown as lower-case base32 without padding (RFC 4648, section 6).

use std::cmp::Ordering;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use data_encoding::{BASE32_NOPAD, Encoding, Specification};
use serde::{Deserialize, Serialize};

/// A text that is not an identifier of the expected kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseIdError {
    /// Not base32, or not the length of this kind of identifier.
    #[error("{text:?} is not {what} (expected {len} characters from a-z and 2-7)")]
    Malformed {
        /// What was expected, with its article.
        what: &'static str,
        /// The text given.
        text: String,
        /// Characters expected.
        len: usize,
    },
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $bytes:literal, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub struct $name([u8; $bytes]);

        /// Orders by bytes. Ids are random, so comparing the first byte nearly always avoids a call
        /// to `memcmp`.
        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                match self.0[0].cmp(&other.0[0]) {
                    Ordering::Equal if self.0 != other.0 => self.0.cmp(&other.0),
                    order => order,
                }
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// Length in bytes.
            pub const LEN: usize = $bytes;

            /// Wraps raw bytes.
            pub const fn from_bytes(bytes: [u8; $bytes]) -> Self {
                Self(bytes)
            }

            /// The raw bytes.
            pub const fn as_bytes(&self) -> &[u8; $bytes] {
                &self.0
            }

            /// The first characters of the id, enough to tell a handful of ids apart.
            pub fn short(&self) -> String {
                self.to_string().chars().take(SHORT_LEN).collect()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(base32().encode_mut_str(&self.0, &mut [0; usize::div_ceil($bytes * 8, 5)]))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.short())
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let bytes = base32().decode(text.to_ascii_lowercase().as_bytes()).ok();
                match bytes.and_then(|b| <[u8; $bytes]>::try_from(b).ok()) {
                    Some(bytes) => Ok(Self(bytes)),
                    None => Err(ParseIdError::Malformed {
                        what: $what,
                        text: text.to_owned(),
                        len: BASE32_NOPAD.encode_len($bytes),
                    }),
                }
            }
        }
    };
}

id!(
    /// A node: the first 16 bytes of the SHA-256 of its public key.
    NodeId,
    16,
    "a node id"
);
id!(
    /// A cluster: the SHA-256 of its genesis value.
    ClusterId,
    32,
    "a cluster id"
);
id!(
    /// A network: the first 16 bytes of the SHA-256 of its immutable record's value.
    NetworkId,
    16,
    "a network id"
);
id!(
    /// An endpoint: 8 random bytes, and 8 that bind them to its node; see [`EndpointId::bound_to`].
    EndpointId,
    16,
    "an endpoint id"
);
id!(
    /// A service: 16 random bytes.
    ServiceId,
    16,
    "a service id"
);
id!(
    /// A policy: the first 16 bytes of the SHA-256 of its network, parties and ports.
    PolicyId,
    16,
    "a policy id"
);
id!(
    /// A SHA-256.
    Hash,
    32,
    "a hash"
);

impl EndpointId {
    /// The range of all entries with `key`, in an index ordered by (key, endpoint id).
    pub fn all_with<K: Clone>(key: K) -> RangeInclusive<(K, Self)> {
        (key.clone(), Self([0; 16]))..=(key, Self([u8::MAX; 16]))
    }

    /// Derives an id that is bound to `node` from a random `seed`. No other node can take it over.
    pub fn bound_to(node: NodeId, seed: [u8; 8]) -> Self {
        let [binding, _] = halves(Hash::of(&[ENDPOINT_DOMAIN, &node.0, &seed]).truncated());
        let mut id = [0; 16];
        id[..8].copy_from_slice(&seed);
        id[8..].copy_from_slice(&binding);
        Self(id)
    }

    /// Whether the id is bound to `node`. Ids from before that binding was introduced are bound to
    /// no node.
    pub fn is_bound_to(&self, node: NodeId) -> bool {
        let [seed, _] = halves(self.0);
        *self == Self::bound_to(node, seed)
    }
}

fn halves(bytes: [u8; 16]) -> [[u8; 8]; 2] {
    let mut halves = [[0; 8]; 2];
    halves[0].copy_from_slice(&bytes[..8]);
    halves[1].copy_from_slice(&bytes[8..]);
    halves
}

impl Hash {
    /// SHA-256 over the concatenation of `parts`.
    pub fn of(parts: &[&[u8]]) -> Self {
        let mut context = ring::digest::Context::new(&ring::digest::SHA256);
        for part in parts {
            context.update(part);
        }
        let mut bytes = [0; 32];
        bytes.copy_from_slice(context.finish().as_ref());
        Self(bytes)
    }

    /// The first 16 bytes.
    pub fn truncated(&self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&self.0[..16]);
        bytes
    }
}

/// An X25519 public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SealPublicKey(pub [u8; 32]);

fn base32() -> &'static Encoding {
    static ENCODING: std::sync::OnceLock<Encoding> = std::sync::OnceLock::new();
    ENCODING.get_or_init(|| {
        let mut spec = Specification::new();
        spec.symbols.push_str("abcdefghijklmnopqrstuvwxyz234567");
        spec.encoding().expect("the alphabet has 32 symbols")
    })
}

const SHORT_LEN: usize = 8;
const ENDPOINT_DOMAIN: &[u8] = b"ovl-endpoint1";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_round_trip_at_the_boundary_values() {
        for bytes in [[0; 16], [0xff; 16]] {
            let id = NodeId::from_bytes(bytes);
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        assert!("".parse::<NodeId>().is_err());
        assert!("a1".parse::<NodeId>().is_err());
    }

    #[test]
    fn an_endpoints_id_is_of_one_node() {
        let (one, other) = (NodeId([1; 16]), NodeId([2; 16]));
        let id = EndpointId::bound_to(one, [7; 8]);
        assert!(id.is_bound_to(one) && !id.is_bound_to(other));
        assert_ne!(id.short(), EndpointId::bound_to(one, [8; 8]).short());
        assert!(!EndpointId([7; 16]).is_bound_to(one));
    }
}
