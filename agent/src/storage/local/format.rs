//! The encoding of `<data-dir>/local`.
//!
//! ```text
//! format (1 byte) | PersistentState | tail: DNS servers by sandbox | tail: SHA-256 of all preceding bytes
//! ```
//! The checksum is a tail inside the first tail. A file without it is valid too.

use std::collections::BTreeMap;
use std::net::IpAddr;

use desired::local::PersistentState;
use gossip::{Hash, wire};

/// Why a state file cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum FormatError {
    #[error("it has format {found}, and this overlayd reads format {FORMAT}")]
    Newer { found: u8 },
    #[error("{0}")]
    Damaged(String),
}

impl From<wire::DecodeError> for FormatError {
    fn from(error: wire::DecodeError) -> Self {
        Self::Damaged(format!("its contents do not decode: {error}"))
    }
}

pub(super) fn encode(persisted: &PersistentState) -> Vec<u8> {
    let checksum_tail = (u32::from(CHECKSUM_BYTES).to_le_bytes(), [0_u8; CHECKSUM_BYTES as usize]);
    let tail = (BTreeMap::from_iter(&persisted.name_servers), checksum_tail);
    let mut bytes = vec![FORMAT];
    bytes.extend(wire::encode_and_tail(persisted, &tail));
    bytes.truncate(bytes.len() - usize::from(CHECKSUM_BYTES));
    let checksum = Hash::of(&[&bytes]);
    bytes.extend(checksum.as_bytes());
    bytes
}

pub(super) fn decode(bytes: &[u8]) -> Result<PersistentState, FormatError> {
    let damaged = |why: &str| FormatError::Damaged(why.into());
    let body = match bytes.split_first() {
        Some((&FORMAT, body)) => body,
        Some((&found, _)) if found > FORMAT => return Err(FormatError::Newer { found }),
        // Format 1 is a database under another file name: see `legacy`.
        Some(_) => return Err(damaged("its first byte is not a known format")),
        None => return Err(damaged("it is empty")),
    };
    let (mut persisted, tail) = wire::decode_and_tail::<PersistentState, LIMIT_BYTES>(body)?;
    let tail = tail.ok_or_else(|| damaged("it is truncated"))?;
    let (name_servers, checksum_tail) =
        wire::decode_and_tail::<BTreeMap<String, Vec<IpAddr>>, LIMIT_BYTES>(tail)?;
    let matches = |(covered, checksum)| Hash::of(&[covered]).as_bytes() == checksum;
    if checksum_tail.is_some() && !bytes.split_last_chunk().is_some_and(matches) {
        return Err(damaged("its checksum does not match"));
    }
    persisted.name_servers = name_servers.into();
    Ok(persisted)
}

const FORMAT: u8 = 2;
const CHECKSUM_BYTES: u8 = 32;
/// The size limit of the state, enough for tens of thousands of endpoints.
const LIMIT_BYTES: usize = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> PersistentState {
        let mut persisted = PersistentState {
            uplinks: BTreeMap::from([(7, 0), (9, 1)]),
            ..PersistentState::default()
        };
        persisted.name_servers.insert("s".into(), vec![[192, 0, 2, 53].into()]);
        persisted
    }

    #[test]
    fn every_truncation_is_reported_as_damage() {
        let whole = encode(&sample());
        assert_eq!(decode(&whole).expect("intact"), sample());
        for length in 0..whole.len() {
            assert!(matches!(decode(&whole[..length]), Err(FormatError::Damaged(_))), "{length}");
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let whole = encode(&sample());
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bytes).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn only_a_higher_format_is_newer() {
        for older in [0, 1] {
            assert!(matches!(decode(&[older, 0]), Err(FormatError::Damaged(_))));
        }
        assert!(matches!(decode(&[3, 0]), Err(FormatError::Newer { found: 3 })));
    }

    #[test]
    fn a_damaged_length_takes_no_memory() {
        let whole = encode(&PersistentState::default());
        for at in 1..whole.len() {
            let damaged = [&whole[..at], &wire::encode(&(1_u64 << 50))].concat();
            assert!(matches!(decode(&damaged), Err(FormatError::Damaged(_))), "at {at}");
        }
    }
}
