//! The hash of a block: 64 bits of its authentication tag, under a random key for each session.
//!
//! With AES instructions, GCM keeps up with a CRC, and SHA-256 does not. A collision does not depend
//! on the data, and is independent of the CRC-32 with which `volume move` verifies the copy.
//! Nothing is kept secret: the ciphertext is discarded, so the constant nonce is harmless.

use std::io;

use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::error::Unspecified;
use ring::rand::{self, SystemRandom};

pub(super) const KEY_BYTES: usize = 32;
pub(super) const HASH_BYTES: usize = 8;

pub(super) type BlockHash = [u8; HASH_BYTES];

pub(super) struct BlockHasher(LessSafeKey);

impl BlockHasher {
    pub(super) fn new(key: &[u8], uses_aes: bool) -> io::Result<Self> {
        let algorithm = if uses_aes { &AES_256_GCM } else { &CHACHA20_POLY1305 };
        Ok(Self(LessSafeKey::new(UnboundKey::new(algorithm, key).map_err(failed)?)))
    }

    /// Overwrites the block.
    pub(super) fn hash(&self, block: &mut [u8]) -> io::Result<BlockHash> {
        let nonce = Nonce::assume_unique_for_key([0; _]);
        let tag = self.0.seal_in_place_separate_tag(nonce, Aad::empty(), block).map_err(failed)?;
        Ok(*tag.as_ref().first_chunk().expect("a tag has 16 bytes"))
    }
}

pub(super) fn random_key() -> io::Result<[u8; KEY_BYTES]> {
    Ok(rand::generate(&SystemRandom::new()).map_err(failed)?.expose())
}

/// A Raspberry Pi 4 and some virtual CPUs lack AES instructions. ChaCha20 is much faster there.
pub(super) fn has_aes_instructions() -> bool {
    cfg_select! {
        target_arch = "x86_64" => {
            is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq")
        }
        target_arch = "aarch64" => { std::arch::is_aarch64_feature_detected!("aes") }
        _ => { false }
    }
}

fn failed(_: Unspecified) -> io::Error {
    io::Error::other("cannot hash the blocks")
}
