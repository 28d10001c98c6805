//! The genesis, a cluster's first record. The first manager signs it, and the SHA-256 of its value
//! is the cluster id.

use std::net::Ipv6Addr;

use ipnet::{Ipv4Net, Ipv6Net};
use types::{ClusterId, Hash};

use crate::body::{Body, Family, Genesis, Kind};
use crate::hlc::Hlc;
use crate::keys::{NodeKey, PublicKey};
use crate::live::LiveSet;
use crate::record::{Record, Stamp};
use crate::wire::DecodeError;

/// The parameters of a new cluster. Fields that [`new`](Self::new) does not take have the
/// documented defaults.
#[derive(Clone, Debug)]
pub struct GenesisParams {
    /// The cluster's name, a label of at most 63 bytes.
    pub name: String,
    /// Public half of the recovery key.
    pub recovery: PublicKey,
    /// Family of every underlay address.
    pub underlay: Family,
    /// UDP port of plain VXLAN: 7948.
    pub vxlan_port: u16,
    /// UDP port of WireGuard: 7949.
    pub wireguard_port: u16,
    /// UDP port of VXLAN inside WireGuard: 7950.
    pub encrypted_port: u16,
    /// Pool of IPv4 subnets: 10.128.0.0/9.
    pub pool4: Ipv4Net,
    /// Prefix length of a subnet of that pool: 24.
    pub pool4_prefix: u8,
    /// 32 random bytes, from which the ULA prefix, the VNI offset and the nonce are made.
    pub random: [u8; 32],
}

impl GenesisParams {
    /// The defaults, for a cluster with an IPv4 underlay.
    pub fn new(name: impl Into<String>, recovery: PublicKey, random: [u8; 32]) -> Self {
        Self {
            name: name.into(),
            recovery,
            underlay: Family::V4,
            vxlan_port: 7948,
            wireguard_port: 7949,
            encrypted_port: 7950,
            pool4: "10.128.0.0/9".parse().expect("a valid prefix"),
            pool4_prefix: 24,
            random,
        }
    }
}

/// Why a genesis record cannot be created or is invalid.
#[derive(Debug, thiserror::Error)]
pub enum GenesisError {
    /// Another kind of record.
    #[error("expected a genesis record, found a record of kind {kind}")]
    Kind {
        /// The kind found.
        kind: u16,
    },
    /// Its value does not decode.
    #[error("the genesis record is malformed")]
    Malformed(#[source] DecodeError),
    /// Not signed by the manager it names.
    #[error("the genesis record is not signed by the manager that it names")]
    Forged,
    /// The name is longer than 63 bytes or empty.
    #[error("the cluster name is {len} bytes long; it must be 1 to 63 bytes")]
    Name {
        /// Its length.
        len: usize,
    },
}

/// Creates a cluster's first record, at version 1 of `manager`'s log. Returns it with the cluster
/// id.
///
/// # Errors
/// The name is empty or too long.
pub fn create(
    params: GenesisParams,
    manager: &NodeKey,
    now: Hlc,
) -> Result<(Record, ClusterId), GenesisError> {
    check_name(&params.name)?;
    let random = Hash::of(&[b"ovl-genesis1", &params.random]);
    let [a, b, c, d, e, vni @ ..] = *random.as_bytes();
    let vni = u32::from_le_bytes([vni[0], vni[1], vni[2], 0]) % (VNI_END - VNI_FIRST);
    let ula = Ipv6Addr::from([0xfd, a, b, c, d, e, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    let body = Genesis {
        name: params.name,
        manager: manager.public(),
        recovery: params.recovery,
        underlay: params.underlay,
        vxlan_port: params.vxlan_port,
        wireguard_port: params.wireguard_port,
        encrypted_port: params.encrypted_port,
        pool4: params.pool4,
        pool4_prefix: params.pool4_prefix,
        ula: Ipv6Net::new(ula, 48).expect("48 is a prefix length"),
        vni_offset: VNI_FIRST + vni,
        nonce: Hash::of(&[b"ovl-nonce1", &params.random]).truncated(),
    };
    let stamp = Stamp { epoch: 1, version: 1, hlc: now };
    let record =
        LiveSet::default().sign(manager, stamp, &body.draft()).expect("a name of 63 bytes fits");
    let cluster = cluster_of(&record);
    Ok((record, cluster))
}

/// Verifies a genesis record without other state. Returns the cluster id and the decoded value.
///
/// # Errors
/// The record is not a valid genesis, or is not signed by the manager that it names.
pub fn verify(record: &Record) -> Result<(ClusterId, Genesis), GenesisError> {
    if record.kind != Kind::Genesis as u16 || record.tombstone || !record.key().is_empty() {
        return Err(GenesisError::Kind { kind: record.kind });
    }
    let body = Genesis::decode(record).map_err(GenesisError::Malformed)?;
    check_name(&body.name)?;
    if !record.verify(&body.manager) {
        return Err(GenesisError::Forged);
    }
    Ok((cluster_of(record), body))
}

/// The cluster id of a genesis record.
pub(crate) fn cluster_of(record: &Record) -> ClusterId {
    ClusterId::from_bytes(*Hash::of(&[record.value()]).as_bytes())
}

fn check_name(name: &str) -> Result<(), GenesisError> {
    match name.len() {
        1..=63 => Ok(()),
        len => Err(GenesisError::Name { len }),
    }
}

/// The first VNI of a cluster is at or above this one; Swarm counts from 4096.
const VNI_FIRST: u32 = 1 << 20;
const VNI_END: u32 = 1 << 24;

#[cfg(test)]
mod tests {
    use super::*;

    fn params(random: u8) -> GenesisParams {
        GenesisParams::new("lab", NodeKey::from_seed([9; 32]).public(), [random; 32])
    }

    #[test]
    fn a_genesis_verifies_and_names_its_cluster() {
        let key = NodeKey::from_seed([1; 32]);
        for random in 0..64 {
            let (record, cluster) = create(params(random), &key, Hlc(7)).expect("a short name");
            let (verified, body) = verify(&record).expect("as created");
            assert_eq!(verified, cluster);
            assert_eq!(body.manager, key.public());
            assert!((VNI_FIRST..VNI_END).contains(&body.vni_offset));
            assert!(body.ula.network().is_unique_local());
        }
    }

    #[test]
    fn other_randomness_is_another_cluster() {
        let key = NodeKey::from_seed([1; 32]);
        let (_, one) = create(params(1), &key, Hlc(7)).expect("a short name");
        let (_, two) = create(params(2), &key, Hlc(7)).expect("a short name");
        assert_ne!(one, two);
    }

    #[test]
    fn a_genesis_signed_by_another_key_is_forged() {
        let (record, _) =
            create(params(1), &NodeKey::from_seed([1; 32]), Hlc(7)).expect("a short name");
        let body = Genesis::decode(&record).expect("a genesis");
        let stamp = Stamp { epoch: 1, version: 1, hlc: Hlc(7) };
        let forger = NodeKey::from_seed([2; 32]);
        let forged = LiveSet::default().sign(&forger, stamp, &body.draft()).expect("short");
        assert!(matches!(verify(&forged), Err(GenesisError::Forged)));
    }

    #[test]
    fn a_name_must_be_a_label() {
        for name in [String::new(), "x".repeat(64)] {
            let params = GenesisParams { name, ..params(1) };
            let made = create(params, &NodeKey::from_seed([1; 32]), Hlc(7));
            assert!(matches!(made, Err(GenesisError::Name { .. })));
        }
    }
}
