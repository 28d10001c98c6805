//! What the values of the known kinds of record hold.
//!
//! Kinds below 16 are *authority* records: permanent, chained by hash within their origin's log (`previous`), never
//! superseded. Kinds from 16 are a node's own; from 32, cluster scope, counted only from managers.

mod codec;
mod networks;
mod nodes;
mod policies;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use words::spec::PublishedPort;
use words::{Hash, MacAddr, NetworkId, NodeId};

use crate::extension::{Extension, Reader, extension};
use crate::keys::{NodeKey, PublicKey, Signature};
use crate::level::{ClusterLevel, Level};
use crate::record::Record;
use crate::settings::Settings;
use crate::wire::{self, DecodeError};

pub use codec::{Body, OnUnsupported};
pub use networks::{AddressPlan, NetworkBody, NetworkRemoval, NetworkSettings, Parents};
pub use nodes::{Lease, NodeFacts, Surroundings, TunnelKey};
pub use policies::PolicyBody;
pub use services::{
    Claim, Drain, EndpointHealth, Health, Home, ServiceBody, ServiceNetwork, ServiceRemoval, Since,
};

/// The kinds of record this version understands; others are stored and relayed unread, but see [`Kind::MUST_UNDERSTAND`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum Kind {
    /// [`Genesis`].
    Genesis = 1,
    /// [`Admission`].
    Admission = 2,
    /// [`Removal`].
    Removal = 3,
    /// [`SignedDeed`].
    Deed = 4,
    /// [`Removal`] of a manager from among the managers alone: it stays, as a worker.
    Demotion = 5,
    /// [`NodeFacts`].
    NodeFacts = 16,
    /// [`Participation`].
    Participation = 17,
    /// [`EndpointBody`].
    Endpoint = 18,
    /// [`EndpointHealth`].
    EndpointHealth = 19,
    /// [`Fork`](crate::Fork).
    Fork = 20,
    /// [`Surroundings`].
    Surroundings = 21,
    /// [`ReclaimPromise`].
    ReclaimPromise = 22,
    /// [`Lease`].
    Lease = 23,
    /// [`TunnelKey`].
    TunnelKey = 24,
    /// [`TokenBody`].
    Token = 32,
    /// [`TokenRevocation`].
    TokenRevocation = 33,
    /// [`NetworkBody`].
    Network = 34,
    /// [`NetworkSettings`].
    NetworkSettings = 35,
    /// [`NetworkRemoval`].
    NetworkRemoval = 36,
    /// [`ServiceBody`].
    Service = 37,
    /// [`ServiceRemoval`].
    ServiceRemoval = 38,
    /// [`Drain`].
    Drain = 39,
    /// [`Settings`].
    Settings = 40,
    /// [`NameHolders`].
    NameHolders = 41,
    /// Another record of cluster scope, whole: what a removed manager had written, as its remover keeps it. Key: its hash.
    Kept = 42,
    /// [`Reclaimed`].
    Reclaimed = 43,
    /// [`PolicyBody`].
    Policy = 44,
    /// [`Home`].
    Home = 45,
    /// [`ClusterLevel`].
    ClusterLevel = 46,
}

impl Kind {
    /// The numbers for new kinds that restrict something. A node that does not know such a kind [suspends](OnUnsupported::SuspendAll) all networks.
    pub const MUST_UNDERSTAND: RangeInclusive<u16> = 0x8000..=u16::MAX;

    /// What is chained.
    pub(crate) const CHAIN: [Self; 4] =
        [Self::Genesis, Self::Admission, Self::Removal, Self::Demotion];

    /// The kind with this number, if known.
    pub fn from_u16(kind: u16) -> Option<Self> {
        Some(match kind {
            1 => Self::Genesis,
            2 => Self::Admission,
            3 => Self::Removal,
            4 => Self::Deed,
            5 => Self::Demotion,
            16 => Self::NodeFacts,
            17 => Self::Participation,
            18 => Self::Endpoint,
            19 => Self::EndpointHealth,
            20 => Self::Fork,
            21 => Self::Surroundings,
            22 => Self::ReclaimPromise,
            23 => Self::Lease,
            24 => Self::TunnelKey,
            32 => Self::Token,
            33 => Self::TokenRevocation,
            34 => Self::Network,
            35 => Self::NetworkSettings,
            36 => Self::NetworkRemoval,
            37 => Self::Service,
            38 => Self::ServiceRemoval,
            39 => Self::Drain,
            40 => Self::Settings,
            41 => Self::NameHolders,
            42 => Self::Kept,
            43 => Self::Reclaimed,
            44 => Self::Policy,
            45 => Self::Home,
            46 => Self::ClusterLevel,
            _ => return None,
        })
    }
}

/// Most [parts](Body::parts) of each kind that count of what a node says of its own: thousands of endpoints with tens of names and labels. What fits into a
/// node's [share](Role::share) could take thirty times as much memory, on every node.
pub const MAX_PARTS: usize = 256 * 1024;

/// An address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// What a node may write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Its own records and cluster scope.
    Manager,
    /// Its own records.
    Worker,
}

/// The first record of a cluster. The cluster's id is the SHA-256 of the encoded value. Key: empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Genesis {
    /// The cluster's name, a label.
    pub name: String,
    /// Key of the first manager, which signs this record.
    pub manager: PublicKey,
    /// Key that outranks every manager; its private half is kept offline.
    pub recovery: PublicKey,
    /// Family of every underlay address.
    pub underlay: Family,
    /// UDP port of plain VXLAN.
    pub vxlan_port: u16,
    /// UDP port of WireGuard.
    pub wireguard_port: u16,
    /// UDP port of VXLAN inside WireGuard.
    pub encrypted_port: u16,
    /// Pool that IPv4 subnets are taken from.
    pub pool4: Ipv4Net,
    /// Prefix length of an IPv4 subnet taken from the pool.
    pub pool4_prefix: u8,
    /// The cluster's unique local prefix, a /48 (RFC 4193). Networks take /64s; subnet `ffff` is for uplinks.
    pub ula: Ipv6Net,
    /// Where in the VNI space this cluster begins to count.
    pub vni_offset: u32,
    /// Random.
    pub nonce: [u8; 16],
}

/// How a node was let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Via {
    /// By the token with this public key.
    Token(PublicKey),
    /// By a person who typed the joiner's code.
    Approval,
}

/// Lets a node in. Written by a manager. Key: the node's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// Key of the admitted node.
    pub key: PublicKey,
    /// What it may write.
    pub role: Role,
    /// How it was let in.
    pub via: Via,
    /// Hash of the issuer's previous authority record (kinds 1 to 3, and 5).
    pub previous: Option<Hash>,
}

/// Puts a node out, for ever. Written by a manager, or by the node itself on leaving. Key: the node's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The removed node.
    pub node: NodeId,
    /// Epoch, version and hash of the last record of it that the remover knew.
    pub head: Option<(u64, u64, Hash)>,
    /// Hash of the issuer's previous authority record (kinds 1 to 3, and 5).
    pub previous: Option<Hash>,
    /// Hashes of the last authority records of it that the remover knew: they and all before them stay. One, unless its
    /// log has forked. `None` in older records, by which everything up to `head` stays.
    #[serde(skip)]
    pub tips: Option<Vec<Hash>>,
}

impl Body for Removal {
    const KIND: Kind = Kind::Removal;

    fn key(&self) -> Vec<u8> {
        self.node.as_bytes().to_vec()
    }

    fn on_unsupported(&self, _record: &Record) -> OnUnsupported {
        OnUnsupported::Apply
    }
}

extension!(Removal, positional: [tips as present]);

/// An index space whose ownership moves by deeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RingId {
    /// VNIs: the index is the VNI.
    Vnis,
    /// IPv4 subnets of the default pool: index 0 is the pool's first subnet.
    Subnets4,
    /// IPv6 /64s of the cluster's /48: the index is the 16-bit subnet number.
    Subnets6,
    /// IPv4 addresses of a network: the index is the offset from the network address.
    Addresses4(NetworkId),
    /// IPv6 addresses of a network: the index is the offset from the subnet's first address.
    Addresses6(NetworkId),
}

/// Moves a range of a ring from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeedBody {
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
    /// The deed by which the donor holds the range; `None` if as the ring's root.
    pub parent: Option<Hash>,
    /// The donor's epoch when it signed.
    pub epoch: u64,
    /// The donor's deed counter within the epoch: orders two deeds cut from one parent.
    pub serial: u64,
}

impl DeedBody {
    /// What other deeds name as their parent: SHA-256 over the encoded deed.
    pub fn id(&self) -> Hash {
        Hash::of(&[&wire::encode(self)])
    }
}

/// A deed with its donor's signature: it stands in the donor's log, and copied in the recipient's. Key: its hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedDeed {
    /// What is moved.
    pub deed: DeedBody,
    /// The donor's, over the domain separator and the encoded deed.
    pub signature: Signature,
}

impl SignedDeed {
    /// Signs a deed as its donor.
    pub fn sign(deed: DeedBody, donor: &NodeKey) -> Self {
        let signature = donor.sign(&Self::message(&deed));
        Self { deed, signature }
    }

    /// Whether `donor` is the deed's donor and signed it.
    pub fn verify(&self, donor: &PublicKey) -> bool {
        donor.id() == self.deed.from && donor.verifies(&Self::message(&self.deed), &self.signature)
    }

    /// See [`DeedBody::id`].
    pub fn id(&self) -> Hash {
        self.deed.id()
    }

    fn message(deed: &DeedBody) -> Vec<u8> {
        [DEED_DOMAIN, &wire::encode(deed)].concat()
    }
}

/// A grant is copied between logs, and its signature covers only the core. Every build must agree on who owns a range, so all ignore
/// its extension.
impl Extension for SignedDeed {
    fn read_extension(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        reader.skip();
        Ok(())
    }
}

impl Body for SignedDeed {
    const KIND: Kind = Kind::Deed;

    fn key(&self) -> Vec<u8> {
        self.id().as_bytes().to_vec()
    }
}

/// Says that of what removed nodes gave away this node uses nothing but what stands in its log by now, and who may have the rest. Key: empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReclaimPromise {
    /// [Which nodes](crate::ClusterState::removed_digest) are removed, as it knows.
    pub removed: Hash,
    /// The manager that may have it.
    pub heir: NodeId,
}

/// Moves what removed nodes held to who may have it, by the word of the manager that writes this: every member had promised that to it. Key:
/// SHA-256 of the encoded value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reclaimed {
    /// As a removed donor would have signed them.
    pub deeds: Vec<DeedBody>,
}

impl Reclaimed {
    /// Deeds that fit into a record, and from there into what a remover [keeps](Kind::Kept) of it.
    pub const MAX: usize = 256;
}

/// This node takes part in a network. Key: the network's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Participation {
    /// The network.
    pub network: NetworkId,
}

/// An interface of a sandbox on this node. Key: the endpoint's id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointBody {
    /// Its id.
    pub id: words::EndpointId,
    /// The network it is on.
    pub network: NetworkId,
    /// Its name, unique in the network; the first to claim it holds it.
    pub name: Option<String>,
    /// Further names, shared freely.
    pub aliases: Vec<String>,
    /// Fixed for its life.
    pub mac: MacAddr,
    /// Its IPv4 address, if the network has IPv4.
    pub ipv4: Option<Ipv4Addr>,
    /// Its IPv6 address, if the network has IPv6.
    pub ipv6: Option<Ipv6Addr>,
    /// Labels, for selection.
    pub labels: BTreeMap<String, String>,
    /// The service it says it belongs to.
    pub service: Option<String>,
    /// Ports of its node that lead to it, and to nobody else.
    pub ports: Vec<PublishedPort>,
}

impl EndpointBody {
    /// The addresses that it claims, that of IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.ipv4.map(IpAddr::V4).into_iter().chain(self.ipv6.map(IpAddr::V6))
    }

    /// Its name as claims to it are compared: where, and in lower case.
    pub fn name_key(&self) -> Option<(NetworkId, String)> {
        Some((self.network, self.name.as_ref()?.to_lowercase()))
    }

    /// What tells its claim to its name from all others: who claims which name where. `None` without a name.
    pub fn name_claim(&self) -> Option<Hash> {
        let name = self.name.as_ref()?.to_lowercase();
        let (id, network) = (self.id.as_bytes(), self.network.as_bytes());
        Some(Hash::of(&[NAME_DOMAIN, id, network, name.as_bytes()]))
    }
}

impl Extension for EndpointBody {}

impl Body for EndpointBody {
    const KIND: Kind = Kind::Endpoint;

    fn key(&self) -> Vec<u8> {
        self.id.as_bytes().to_vec()
    }

    fn parts(&self) -> usize {
        1 + self.aliases.len() + self.labels.len() + self.ports.len()
    }
}

/// What the manager that writes this saw of claims to names, each as [`EndpointBody::name_claim`] has it. Key: empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameHolders {
    /// Claims that came first, although others are dated before them.
    pub claims: BTreeSet<Hash>,
    /// Claims that gave way to later ones, since nothing of their hosts answered any more.
    pub replaced: BTreeSet<Hash>,
}

impl NameHolders {
    /// Claims of each kind that fit into a record.
    pub const MAX: usize = 1_000;
}

/// A join token: only its public half is shared. Key: the public key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenBody {
    /// Its public key.
    pub key: PublicKey,
    /// What it lets in.
    pub role: Role,
    /// Unix milliseconds after which it is refused.
    pub expires_unix_ms: u64,
    /// How many nodes it lets in; `None` is no limit.
    pub uses: Option<u32>,
}

/// Ends a token. Key: its public key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRevocation {
    /// The token's public key.
    pub key: PublicKey,
}

extension!(Settings, positional: [encrypted as plain]);

impl Body for Settings {
    const KIND: Kind = Kind::Settings;

    fn key(&self) -> Vec<u8> {
        Vec::new()
    }

    fn revision(&self) -> Option<u64> {
        Some(self.revision)
    }

    fn level(&self) -> Level {
        if self.encrypted { Level::ENCRYPTION } else { Level::FIRST }
    }
}

/// A kind without an extension. Further methods of [`Body`] may follow its key.
macro_rules! body {
    ($name:ty, $kind:ident, |$this:ident| $key:expr $(, $($method:item)+)?) => {
        impl Extension for $name {}

        impl Body for $name {
            const KIND: Kind = Kind::$kind;

            fn key(&self) -> Vec<u8> {
                let $this = self;
                $key
            }

            $($($method)+)?
        }
    };
}

macro_rules! on_unsupported {
    ($action:ident) => {
        fn on_unsupported(&self, _record: &Record) -> OnUnsupported {
            OnUnsupported::$action
        }
    };
}

macro_rules! revision {
    () => {
        fn revision(&self) -> Option<u64> {
            Some(self.revision)
        }
    };
}

body!(Genesis, Genesis, |_this| Vec::new());
body!(Admission, Admission, |this| this.key.id().as_bytes().to_vec());
body!(Surroundings, Surroundings, |_this| Vec::new());
body!(Participation, Participation, |this| this.network.as_bytes().to_vec());
body!(EndpointHealth, EndpointHealth, |this| this.endpoint.as_bytes().to_vec());
body!(TokenBody, Token, |this| this.key.0.to_vec(), on_unsupported!(Reject););
body!(TokenRevocation, TokenRevocation, |this| this.key.0.to_vec(), on_unsupported!(Apply););
body!(NetworkRemoval, NetworkRemoval, |it| it.network.as_bytes().to_vec(), on_unsupported!(Apply););
body!(ServiceRemoval, ServiceRemoval, |it| it.service.as_bytes().to_vec(), on_unsupported!(Apply););
body!(Drain, Drain, |this| this.node.as_bytes().to_vec(), revision!(););
body!(Home, Home, |this| this.service.clone().into_bytes(), revision!(););
body!(NameHolders, NameHolders, |_this| Vec::new());
body!(Lease, Lease, |_this| Vec::new());
body!(TunnelKey, TunnelKey, |_this| Vec::new());
body!(ReclaimPromise, ReclaimPromise, |_this| Vec::new());
body!(Reclaimed, Reclaimed, |this| Hash::of(&[&wire::encode(this)]).as_bytes().to_vec());
body!(ClusterLevel, ClusterLevel, |_this| Vec::new());

const DEED_DOMAIN: &[u8] = b"ovl-deed1";
const NAME_DOMAIN: &[u8] = b"ovl-name1";
