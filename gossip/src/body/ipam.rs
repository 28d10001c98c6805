//! The IPAM records: range grants, which move address ranges between nodes, and the reclamation of
//! removed nodes' ranges.

use serde::{Deserialize, Serialize};
use types::{Hash, NetworkId, NodeId};

use super::codec::body;
use super::{Body, Kind};
use crate::extension::{Extension, Reader};
use crate::keys::{NodeKey, PublicKey, Signature};
use crate::wire::{self, DecodeError};

/// An index space whose ranges move between nodes by range grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RingId {
    /// VNIs: the index is the VNI.
    Vnis,
    /// IPv4 subnets of the cluster's first pool: index 0 is the pool's first subnet.
    Subnets4,
    /// IPv6 /64s of the cluster's /48: the index is the 16-bit subnet number.
    Subnets6,
    /// IPv4 addresses of a network: the index is the offset from the network address.
    Addresses4(NetworkId),
    /// IPv6 addresses of a network: the index is the offset from the subnet's first address.
    Addresses6(NetworkId),
    /// IPv4 subnets of the [later pool](crate::PoolSetting) with this ID. Its indices mean other
    /// subnets than those of the earlier pools, so it shares no grants with them.
    LaterPool([u8; 8]),
}

impl RingId {
    /// The network whose addresses this ring holds.
    pub fn network(self) -> Option<NetworkId> {
        match self {
            Self::Addresses4(network) | Self::Addresses6(network) => Some(network),
            Self::Vnis | Self::Subnets4 | Self::Subnets6 | Self::LaterPool(_) => None,
        }
    }
}

/// A range grant: transfers a range of a ring from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeGrantBody {
    /// The ring.
    pub ring: RingId,
    /// First index.
    pub first: u128,
    /// Last index, inclusive.
    pub last: u128,
    /// The donor, which signs.
    pub from: NodeId,
    /// The recipient.
    pub to: NodeId,
    /// The range grant by which the donor owns the range; `None` if the donor is the ring's initial
    /// owner.
    pub parent: Option<Hash>,
    /// The donor's epoch when it signed.
    pub epoch: u64,
    /// The donor's grant counter within the epoch. It orders grants with the same parent.
    pub serial: u64,
}

impl RangeGrantBody {
    /// The id that other grants name as their parent: SHA-256 over the encoded grant.
    pub fn id(&self) -> Hash {
        Hash::of(&[&wire::encode(self)])
    }
}

/// A range grant with its donor's signature. It is stored in the donor's log and copied to the
/// recipient's. Key: its hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedRangeGrant {
    /// The grant.
    pub grant: RangeGrantBody,
    /// The donor's signature over the domain separator and the encoded range grant.
    pub signature: Signature,
}

impl SignedRangeGrant {
    /// Signs a range grant as its donor.
    pub fn sign(grant: RangeGrantBody, donor: &NodeKey) -> Self {
        let signature = donor.sign(&Self::message(&grant));
        Self { grant, signature }
    }

    /// Whether `donor` is the range grant's donor and signed it.
    pub fn verify(&self, donor: &PublicKey) -> bool {
        donor.id() == self.grant.from
            && donor.verifies(&Self::message(&self.grant), &self.signature)
    }

    /// See [`RangeGrantBody::id`].
    pub fn id(&self) -> Hash {
        self.grant.id()
    }

    fn message(grant: &RangeGrantBody) -> Vec<u8> {
        [GRANT_DOMAIN, &wire::encode(grant)].concat()
    }
}

/// All builds ignore the extension of a grant, because they must agree on who owns a range. A grant
/// is copied between logs, and its signature covers only the core.
impl Extension for SignedRangeGrant {
    fn read_extension(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        reader.skip();
        Ok(())
    }
}

impl Body for SignedRangeGrant {
    const KIND: Kind = Kind::RangeGrant;

    fn key(&self) -> Vec<u8> {
        self.id().as_bytes().to_vec()
    }
}

/// A node's promise that it uses a grant from a removed node only if the grant is already in its
/// own log. The promise names the manager that may reclaim the remaining ranges. Key: empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReclaimPromise {
    /// The [digest](crate::ClusterState::removed_digest) of the removed nodes in the writer's
    /// state.
    pub removed: Hash,
    /// The manager that may reclaim their ranges.
    #[serde(rename = "heir")]
    pub successor: NodeId,
}

/// Reassigns the ranges of removed nodes. Written by the manager that every member named in its
/// [`ReclaimPromise`]. Key: SHA-256 of the encoded value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reclamation {
    /// Unsigned grants, made on behalf of the removed donors.
    pub grants: Vec<RangeGrantBody>,
}

impl Reclamation {
    /// The number of grants that fit into a record, including the [copy](Kind::Preserved) that a
    /// remover makes of it.
    pub const MAX: usize = 256;
}

body!(ReclaimPromise, ReclaimPromise, |_this| Vec::new());
body!(Reclamation, Reclamation, |this| Hash::of(&[&wire::encode(this)]).as_bytes().to_vec());

const GRANT_DOMAIN: &[u8] = b"ovl-deed1";
