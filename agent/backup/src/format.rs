//! The backup file format.
//!
//! ```text
//!  0                     16        20       28        28 + length
//!  +---------------------+---------+--------+-- - - --+-----------------------+
//!  | "overlayd backup\n" | version | length | payload | SHA-256 of all before |
//!  | 16 bytes            | u32     | u64    | bincode | 32 bytes              |
//!  +---------------------+---------+--------+-- - - --+-----------------------+
//! ```
//!
//! Integers are little endian. Every version keeps this frame, so a reader can tell a newer file
//! from a damaged one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::names::check_project_name;
use api::types::Project;
use gossip::{Hash, NodeId, Record, wire};
use serde::{Deserialize, Serialize};

/// The payload of version 1. Fields are positional: any change needs a new version.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload {
    /// When the backup was made.
    pub created_unix_ms: u64,
    /// The node's name.
    pub node_name: String,
    /// The seed of the node's identity key.
    pub node_key: [u8; 32],
    /// The key for membership probes.
    pub seal_key: [u8; 32],
    /// The content of the `advertise` file, without its newline.
    pub advertise: Option<String>,
    /// The records that admit the node.
    pub admission_chain: Vec<Record>,
    /// All records of the cluster.
    pub records: Vec<Record>,
    /// The last known addresses of the other members.
    pub peer_addresses: BTreeMap<NodeId, Vec<IpAddr>>,
}

/// The files that the managers keep for a project. In version 2, a list of these follows the
/// [`Payload`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedProject {
    /// The project's name. That of the stored secrets and configs is [`Project::STORE`].
    pub name: String,
    /// The file of each release, by digest.
    pub releases: BTreeMap<String, Vec<u8>>,
    /// The file with the keys of its jobs, or "".
    pub job_keys: String,
}

impl SavedProject {
    /// Whether its names are safe as parts of a path.
    fn is_valid(&self) -> bool {
        let is_digest =
            |name: &String| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        (self.name == Project::STORE || check_project_name(&self.name).is_ok())
            && self.releases.keys().all(is_digest)
    }
}

/// Why bytes are not a usable backup.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FormatError {
    #[error("it is empty")]
    Empty,
    #[error("it is not an overlayd backup")]
    Foreign,
    #[error("it is truncated after {len} bytes")]
    Truncated { len: usize },
    #[error("it is larger than the limit of {} MiB", MAX_LEN >> 20)]
    TooLarge,
    #[error("it is damaged: its checksum does not match")]
    Checksum,
    #[error("it has format version {found}, and this overlayd reads versions 1 and 2")]
    Version { found: u32 },
    #[error("it is damaged: its content is malformed")]
    Malformed,
}

/// Returns the file. Without `projects`, it has version 1, which every release can restore.
///
/// # Errors
/// It would be too large.
pub fn encode(payload: &Payload, projects: &[SavedProject]) -> Result<Vec<u8>, FormatError> {
    let bytes = match projects {
        [] => frame(1, &wire::encode(payload)),
        _ => frame(2, &wire::encode(&(payload, projects))),
    };
    if bytes.len() > MAX_LEN { Err(FormatError::TooLarge) } else { Ok(bytes) }
}

fn frame(version: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u64).to_le_bytes();
    let mut bytes = [MAGIC, &version.to_le_bytes(), &length, payload].concat();
    bytes.extend(*Hash::of(&[&bytes]).as_bytes());
    bytes
}

pub(super) fn decode(bytes: &[u8]) -> Result<(Payload, Vec<SavedProject>), FormatError> {
    let truncated = || FormatError::Truncated { len: bytes.len() };
    let rest = match bytes.strip_prefix(MAGIC) {
        Some(_) if bytes.len() > MAX_LEN => return Err(FormatError::TooLarge),
        Some(rest) => rest,
        None if bytes.is_empty() => return Err(FormatError::Empty),
        None if MAGIC.starts_with(bytes) => return Err(truncated()),
        None => return Err(FormatError::Foreign),
    };
    let (version, rest) = rest.split_first_chunk().ok_or_else(truncated)?;
    let (length, rest) = rest.split_first_chunk().ok_or_else(truncated)?;
    let (payload, checksum) = rest.split_last_chunk::<32>().ok_or_else(truncated)?;
    if (payload.len() as u64) < u64::from_le_bytes(*length) {
        return Err(truncated());
    }
    if Hash::of(&[&bytes[..bytes.len() - checksum.len()]]).as_bytes() != checksum {
        return Err(FormatError::Checksum);
    }
    let decoded: Result<(Payload, Vec<SavedProject>), _> = match u32::from_le_bytes(*version) {
        1 => wire::decode::<_, MAX_LEN>(payload).map(|payload| (payload, Vec::new())),
        2 => wire::decode::<_, MAX_LEN>(payload),
        found => return Err(FormatError::Version { found }),
    };
    let valid = decoded.ok().filter(|(_, projects)| projects.iter().all(SavedProject::is_valid));
    valid.ok_or(FormatError::Malformed)
}

/// The first bytes of every backup.
pub(super) const MAGIC: &[u8] = b"overlayd backup\n";
/// Largest file, in bytes: several hundred thousand records. In base64 it still fits into an API
/// response.
pub const MAX_LEN: usize = 128 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn payload() -> Payload {
        Payload {
            created_unix_ms: 7,
            node_name: "h1".into(),
            node_key: [1; 32],
            seal_key: [2; 32],
            advertise: Some("eth0".into()),
            admission_chain: Vec::new(),
            records: Vec::new(),
            peer_addresses: [(NodeId::from_bytes([3; 16]), vec![[192, 0, 2, 1].into()])].into(),
        }
    }

    #[test]
    fn every_truncation_and_every_flipped_bit_is_refused() {
        let bytes = encode(&payload(), &[]).expect("small");
        assert!(decode(&bytes) == Ok((payload(), Vec::new())));
        for len in 1..bytes.len() {
            assert_eq!(decode(&bytes[..len]).err(), Some(FormatError::Truncated { len }));
        }
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let error = decode(&flipped).err();
            assert!(!matches!(error, None | Some(FormatError::Version { .. })), "bit {bit}");
        }
        assert_eq!(decode(&[&bytes, &b"\n"[..]].concat()).err(), Some(FormatError::Checksum));
    }

    #[test]
    fn other_files_are_told_apart() {
        let huge_name = [&[0][..], &wire::encode(&(1_u64 << 50))].concat();
        for (bytes, error) in [
            (Vec::new(), FormatError::Empty),
            (b"#!/bin/sh\n".to_vec(), FormatError::Foreign),
            (frame(3, b"new"), FormatError::Version { found: 3 }),
            (frame(1, &huge_name), FormatError::Malformed),
        ] {
            assert_eq!(decode(&bytes).err(), Some(error));
        }
    }

    #[test]
    fn only_releases_need_version_2_and_their_names_are_no_paths() {
        let saved = |name: &str, digest: &str| {
            let releases = [(digest.repeat(32), b"release".to_vec())].into();
            vec![SavedProject { name: name.into(), releases, job_keys: String::new() }]
        };
        let file = |projects: &[SavedProject]| encode(&payload(), projects).expect("small");
        let valid = saved(".store", "ab");
        assert_eq!([file(&[])[MAGIC.len()], file(&valid)[MAGIC.len()]], [1, 2]);
        assert!(decode(&file(&valid)) == Ok((payload(), valid)));
        for invalid in [saved("../etc", "ab"), saved("shop", "./")] {
            assert_eq!(decode(&file(&invalid)).err(), Some(FormatError::Malformed));
        }
    }
}
