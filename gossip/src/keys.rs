//! A node's keys: Ed25519 (RFC 8032) for signatures, X25519 (RFC 7748) for encrypting SWIM
//! datagrams.

use std::fmt;

use data_encoding::BASE64;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use types::{Hash, NodeId};
use zeroize::Zeroizing;

pub(crate) use types::SealPublicKey;

/// An Ed25519 key pair. Printed as `[redacted]`.
pub struct NodeKey {
    seed: Zeroizing<[u8; 32]>,
    pair: Ed25519KeyPair,
}

impl NodeKey {
    /// Derives the pair from a 32-byte seed.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are a seed");
        let seed = Zeroizing::new(seed);
        Self { seed, pair }
    }

    /// The seed, to be kept secret.
    pub fn seed(&self) -> &[u8; 32] {
        &self.seed
    }

    /// The public half.
    pub fn public(&self) -> PublicKey {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(self.pair.public_key().as_ref());
        PublicKey(bytes)
    }

    /// The node id derived from this key.
    pub fn id(&self) -> NodeId {
        self.public().id()
    }

    /// Signs `message`.
    pub fn sign(&self, message: &[u8]) -> Signature {
        let mut bytes = [0; 64];
        bytes.copy_from_slice(self.pair.sign(message).as_ref());
        Signature(bytes)
    }
}

impl Clone for NodeKey {
    fn clone(&self) -> Self {
        Self::from_seed(*self.seed)
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeKey([redacted])")
    }
}

/// An Ed25519 public key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// The node that holds this key.
    pub fn id(&self) -> NodeId {
        NodeId::from_bytes(Hash::of(&[&self.0]).truncated())
    }

    /// Whether `signature` is this key's over `message`.
    pub fn verifies(&self, message: &[u8], signature: &Signature) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.0).verify(message, &signature.0).is_ok()
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({})", BASE64.encode(&self.0))
    }
}

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Signature(pub [u8; 64]);

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Signature({})", BASE64.encode(&self.0))
    }
}

impl Serialize for Signature {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (left, right) = self.0.split_at(32);
        let halves: ([u8; 32], [u8; 32]) =
            (left.try_into().expect("half of 64"), right.try_into().expect("half of 64"));
        halves.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Signature {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (left, right) = <([u8; 32], [u8; 32])>::deserialize(deserializer)?;
        let mut bytes = [0; 64];
        bytes[..32].copy_from_slice(&left);
        bytes[32..].copy_from_slice(&right);
        Ok(Self(bytes))
    }
}

/// An X25519 private key. Printed as `[redacted]`.
#[derive(Clone)]
pub struct SealKey {
    secret: Zeroizing<[u8; 32]>,
    public: SealPublicKey,
}

impl SealKey {
    /// Wraps 32 random bytes.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        let public = x25519_dalek::x25519(bytes, x25519_dalek::X25519_BASEPOINT_BYTES);
        Self { secret: Zeroizing::new(bytes), public: SealPublicKey(public) }
    }

    /// The bytes, to be kept secret.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.secret
    }

    /// The public half.
    pub fn public(&self) -> SealPublicKey {
        self.public
    }

    /// The WireGuard key of the node's link to the hub. It is not rotated on a schedule, because a
    /// node with a new key is cut off until the hub has learned of it.
    #[must_use]
    pub fn hub_key(&self) -> Self {
        Self::from_bytes(*Hash::of(&[b"ovl-hub1", &*self.secret]).as_bytes())
    }

    /// The secret that this key shares with another.
    pub fn agree(&self, peer: &SealPublicKey) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(x25519_dalek::x25519(*self.secret, peer.0))
    }
}

impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SealKey([redacted])")
    }
}

/// Bytes that are not a key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// A key file or text of the wrong length.
    #[error("a key must be 32 bytes long, but this one has {len}")]
    Length {
        /// Bytes found.
        len: usize,
    },
}

impl TryFrom<&[u8]> for NodeKey {
    type Error = KeyError;

    fn try_from(bytes: &[u8]) -> Result<Self, KeyError> {
        let seed = bytes.try_into();
        seed.map(Self::from_seed).map_err(|_| KeyError::Length { len: bytes.len() })
    }
}

impl TryFrom<&[u8]> for SealKey {
    type Error = KeyError;

    fn try_from(bytes: &[u8]) -> Result<Self, KeyError> {
        let key = bytes.try_into();
        key.map(Self::from_bytes).map_err(|_| KeyError::Length { len: bytes.len() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_holds_for_its_message_only() {
        let key = NodeKey::from_seed([7; 32]);
        let signature = key.sign(b"a");
        assert!(key.public().verifies(b"a", &signature));
        assert!(!key.public().verifies(b"b", &signature));
        assert!(!NodeKey::from_seed([8; 32]).public().verifies(b"a", &signature));
    }

    #[test]
    fn secrets_are_not_printed() {
        assert_eq!(format!("{:?}", NodeKey::from_seed([7; 32])), "NodeKey([redacted])");
        assert_eq!(format!("{:?}", SealKey::from_bytes([7; 32])), "SealKey([redacted])");
    }
}
