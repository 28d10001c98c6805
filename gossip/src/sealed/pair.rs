//! The pairwise datagram keys. Each direction and each sender process has its own ChaCha20-Poly1305
//! (RFC 8439) key, derived with HKDF-SHA256 (RFC 5869) from the two nodes' X25519 shared secret
//! (RFC 7748).
//!
//! The secret is computed once per peer, because it costs as much as encrypting a few hundred
//! datagrams. At that cost per datagram, late replies cause suspicions, and those cause enough
//! traffic to keep a cluster overloaded.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use types::{ClusterId, NodeId};
use zeroize::Zeroizing;

/// A random value per sender process, sent in cleartext. It gives each process its own key, so that
/// no nonce repeats under one key.
pub(super) type ProcessSalt = [u8; 16];

/// The shared secret of two nodes, and the most recently used keys derived from it.
pub(super) struct Pair {
    secret: Zeroizing<[u8; 32]>,
    sending: Option<Key>,
    receiving: Option<(ProcessSalt, Key)>,
}

/// A key stored as plain bytes to save memory. `LessSafeKey` has room for an AES key schedule, and
/// would take a kilobyte for each peer.
struct Key(Zeroizing<[u8; 32]>);

impl Key {
    fn cipher(&self) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &*self.0);
        LessSafeKey::new(key.expect("a ChaCha20 key has 32 bytes"))
    }
}

impl Pair {
    pub(super) fn new(secret: Zeroizing<[u8; 32]>) -> Self {
        Self { secret, sending: None, receiving: None }
    }

    /// Returns `clear`, which is only authenticated, followed by the encrypted `inner`. The caller
    /// must never reuse a `counter` with the same salt.
    pub(super) fn seal(
        &mut self,
        way: &Direction<'_>,
        salt: &ProcessSalt,
        counter: u64,
        clear: &[u8],
        mut inner: Vec<u8>,
    ) -> Option<Vec<u8>> {
        let key = self.sending.get_or_insert_with(|| derive(&self.secret, way, salt)).cipher();
        key.seal_in_place_append_tag(nonce(counter), Aad::from(clear), &mut inner).ok()?;
        Some([clear, &inner].concat())
    }

    /// Authenticates and decrypts a datagram from the peer.
    pub(super) fn open(
        &mut self,
        way: &Direction<'_>,
        salt: &ProcessSalt,
        counter: u64,
        clear: &[u8],
        sealed: &[u8],
    ) -> Option<Vec<u8>> {
        let open = |key: &Key| {
            let key = key.cipher();
            let mut inner = sealed.to_vec();
            let len = key.open_in_place(nonce(counter), Aad::from(clear), &mut inner).ok()?.len();
            inner.truncate(len);
            Some(inner)
        };
        if let Some((known, key)) = &self.receiving
            && known == salt
        {
            return open(key);
        }
        // Cache the key only after decryption succeeds, because an attacker can send any salt.
        let key = derive(&self.secret, way, salt);
        let inner = open(&key)?;
        self.receiving = Some((*salt, key));
        Some(inner)
    }
}

/// The cluster, sender and receiver that a key is derived for.
pub(super) struct Direction<'a> {
    pub(super) cluster: &'a ClusterId,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
}

fn derive(secret: &[u8; 32], way: &Direction<'_>, salt: &ProcessSalt) -> Key {
    let extracted: Prk = Salt::new(HKDF_SHA256, salt).extract(secret);
    let info = [DOMAIN, way.cluster.as_bytes(), way.from.as_bytes(), way.to.as_bytes()];
    let mut key = Zeroizing::new([0; 32]);
    let filled = extracted.expand(&info, &CHACHA20_POLY1305).and_then(|okm| okm.fill(&mut *key));
    filled.expect("a ChaCha20 key has 32 bytes");
    Key(key)
}

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

const DOMAIN: &[u8] = b"ovl-seal2";
/// The length of the authentication tag, in bytes.
pub(super) const TAG: usize = 16;
